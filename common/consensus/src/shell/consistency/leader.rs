//! The leader's part in a consistency check: announce it, propose the *marker* (the no-op log entry
//! at which every replica computes its checksum), collect the checksums, and send them to the
//! replicas in a report.

use std::hash::{BuildHasher as _, RandomState};
use std::num::NonZeroU64;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use quorate_proto::wire::consistency::check_step::Step;
use quorate_proto::wire::consistency::{
    CheckBegin, CheckReport, CheckStep, RepairRequest, StateChecksum,
};
use quorate_proto::wire::placement::CheckFinding;
use quorate_proto::{KeyRange, PeerId, RegionId};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{
    CALL_TIMEOUT, CHECK_TIMEOUT, ChecksumStream, ConsistencyService, MARKER_TIMEOUT, connect,
};
use crate::consistency::{
    CheckHistory, CheckId, ConsistencyVerdict, checked_replica, judge, repair_source,
};
use crate::members::GroupMember;

/// The leader's end of the stream to one replica.
struct CheckSession {
    steps: mpsc::Sender<CheckStep>,
    checksums: ChecksumStream,
}

impl ConsistencyService {
    /// Checks a group that this process leads, or repairs it from the local replica.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the group is not led here, the marker does not commit, the leader, members
    /// or keys change before it is applied, or placement cannot record the result.
    pub async fn run_check(
        &self,
        group: RegionId,
        repair: Option<&RepairRequest>,
    ) -> Result<CheckReport, Status> {
        let name = CheckHistory::group_name(group);
        let Some(members) = self.host.led_members(group) else {
            return Err(Status::unavailable(format!(
                "{name} is not led by this node, or is being merged"
            )));
        };
        let keys = self.host.keys(group);
        if let Some(repair) = repair {
            self.check_source(repair)?;
        }
        // Random, so that the marker of an earlier check or process is never mistaken for this one.
        let id = CheckId(NonZeroU64::MIN | RandomState::new().hash_one(group));
        let open_stream =
            |member| with_timeout(CALL_TIMEOUT, self.open_replica_stream(group, member, id));
        let mut sessions = join_all(members.iter().map(open_stream)).await;

        let proposed = timeout(MARKER_TIMEOUT, self.host.propose_marker(group, id)).await;
        let proposed = proposed
            .unwrap_or_else(|_| Err("the check's log entry did not commit in time".to_owned()));
        proposed.map_err(|why| Status::unavailable(format!("cannot start the check: {why}")))?;
        // The verdict must use the membership at the checked index.
        if self.host.led_members(group).as_ref() != Some(&members) || self.host.keys(group) != keys
        {
            return Err(Status::unavailable(format!(
                "{name} changed leader, members or keys; retry"
            )));
        }

        let checksums = join_all(sessions.iter_mut().map(receive)).await;
        let replicas = members.iter().zip(checksums).map(|(it, sum)| checked_replica(it, sum));
        let mut report = CheckReport {
            region_id: group.0,
            replicas: replicas.collect(),
            is_disputed: repair.is_some(),
            source_peer_id: 0,
        };
        let recorded = self.record(keys, &mut report).await;
        // Without placement, the replicas may raise an alert, but must not rebuild anything.
        if repair.is_some() || judge(&report) != ConsistencyVerdict::Unresolved {
            recorded.clone()?;
        }
        if let Some(repair) = repair {
            self.check_source(repair)?;
            report.source_peer_id = repair_source(&report, repair).map_or(0, |peer| peer.0);
        }
        self.checks.history.lock().count(&judge(&report));

        // Deliver to the local replica last, because a diverged placement member stops its process.
        let (mut local, mut remote) = (Vec::new(), Vec::new());
        for (member, session) in members.iter().zip(sessions) {
            if member.node == self.host.node() { &mut local } else { &mut remote }.extend(session);
        }
        for sessions in [remote, local] {
            join_all(sessions.into_iter().map(|session| deliver(session, &report))).await;
        }
        recorded.map(|()| report)
    }

    /// Checks that the source of a repair is the local replica of a region, and leads it.
    fn check_source(&self, repair: &RepairRequest) -> Result<(), Status> {
        let (region, source) = (RegionId(repair.region_id), PeerId(repair.source_peer_id));
        let leads = self.host.peer(region) == Some(source)
            && self.host.keys(region).is_some()
            && self.host.led_members(region).is_some();
        leads
            .then_some(())
            .ok_or_else(|| Status::unavailable(format!("{source} does not lead {region}")))
    }

    /// Has placement record a region's verdict, and notes in the report if its keys are disputed.
    async fn record(&self, keys: Option<KeyRange>, report: &mut CheckReport) -> Result<(), Status> {
        let verdict = judge(report);
        let is_recorded = verdict != ConsistencyVerdict::Incomplete;
        let Some(KeyRange { start, end }) = keys.filter(|_| is_recorded) else { return Ok(()) };
        let finding = CheckFinding {
            cluster_id: 0,
            start_key: start,
            end_key: end,
            is_disputed: verdict.disputes_keys(),
        };
        report.is_disputed |= self.host.record_check(finding).await.map_err(|why| {
            Status::unavailable(format!(
                "placement has not recorded the verdict `{}`: {why}",
                verdict.name()
            ))
        })?;
        Ok(())
    }

    async fn open_replica_stream(
        &self,
        group: RegionId,
        member: &GroupMember,
        id: CheckId,
    ) -> Result<CheckSession, Status> {
        let begin = CheckBegin { region_id: group.0, peer_id: member.peer.0, check_id: id.0.get() };
        let (steps, receiver) = mpsc::channel(1);
        let first = tokio_stream::once(CheckStep { step: Some(Step::Begin(begin)) });
        let requests = first.chain(ReceiverStream::new(receiver));
        let checksums = if member.node == self.host.node() {
            self.join(requests.map(Ok).boxed()).await?
        } else {
            let address = self.addresses.address(member.node);
            let address =
                address.ok_or_else(|| Status::unavailable("the replica's address is not known"))?;
            let mut client = connect(&self.addresses.dialer(), &address).await?;
            client.participate(requests).await?.into_inner().boxed()
        };
        Ok(CheckSession { steps, checksums })
    }
}

async fn receive(session: &mut Result<CheckSession, String>) -> Result<StateChecksum, String> {
    let checksums = &mut session.as_mut().map_err(|why| why.clone())?.checksums;
    let ended = || Err(Status::aborted("the replica closed the stream without a checksum"));
    with_timeout(CHECK_TIMEOUT, async { checksums.next().await.unwrap_or_else(ended) }).await
}

/// Sends the report and waits until the replica has handled it. If the report is lost, the next
/// check detects the same divergence.
async fn deliver(mut session: CheckSession, report: &CheckReport) {
    let step = CheckStep { step: Some(Step::Report(report.clone())) };
    if session.steps.try_send(step).is_ok() {
        let _ = timeout(CALL_TIMEOUT, session.checksums.next()).await;
    }
}

async fn with_timeout<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, String> {
    match timeout(limit, call).await {
        Ok(result) => result.map_err(|status| status.message().to_owned()),
        Err(_) => Err(format!("no response in {} s", limit.as_secs())),
    }
}
