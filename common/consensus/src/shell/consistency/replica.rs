//! A replica's part in a consistency check: wait for the *marker* (the no-op log entry at which
//! every replica computes its checksum), send the checksum, and act on the leader's report of all
//! checksums.

use std::num::NonZeroU64;
use std::ops::ControlFlow;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use quorate_proto::wire::consistency::check_step::Step;
use quorate_proto::wire::consistency::{CheckReport, CheckStep, StateChecksum};
use quorate_proto::wire::placement::incident::Level;
use quorate_proto::{PeerId, RegionId, reason};
use quorate_server::background;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{CALL_TIMEOUT, CHECK_TIMEOUT, ChecksumStream, ConsistencyService, MARKER_TIMEOUT};
use crate::consistency::{
    CheckHistory, CheckId, ConsistencyVerdict, PendingCheck, RESOLVED, UNRESOLVED, differing_parts,
    judge,
};
use crate::snapshot::SnapshotSource;

type StepStream = BoxStream<'static, Result<CheckStep, Status>>;

impl ConsistencyService {
    /// Joins the check that the leader's first message announces. The marker may be proposed once
    /// this returns.
    pub(super) async fn join(&self, mut steps: StepStream) -> Result<ChecksumStream, Status> {
        let invalid = || Status::invalid_argument("consistency check got no valid `Begin` message");
        let Ok(Some(Step::Begin(begin))) = timeout(CALL_TIMEOUT, next(&mut steps)).await else {
            return Err(invalid());
        };
        let id = CheckId(NonZeroU64::new(begin.check_id).ok_or_else(invalid)?);
        let (group, peer) = (RegionId(begin.region_id), PeerId(begin.peer_id));
        if self.host.peer(group) != Some(peer) {
            return Err(Status::not_found("the replica has no data yet, or was removed"));
        }
        let check = PendingCheck { group, id };
        let (guard, snapshot) = self.checks.open(check)?;
        let (responses, receiver) = mpsc::channel(1);
        let this = self.clone();
        tokio::spawn(async move {
            let work = async {
                let checksum = this.compute(id, snapshot).await;
                responses.send(checksum.clone()).await.ok()?;
                let checksum = checksum.ok()?;
                if let Step::Report(report) = next(&mut steps).await? {
                    this.handle_report(check, peer, &checksum, &report);
                }
                Some(())
            };
            tokio::select! {
                _ = timeout(CHECK_TIMEOUT + MARKER_TIMEOUT, work) => {}
                () = responses.closed() => {}
            }
            // Close the check before the stream ends, so that the next check finds a free slot.
            drop(guard);
        });
        Ok(ReceiverStream::new(receiver).boxed())
    }

    async fn compute(
        &self,
        id: CheckId,
        snapshot: oneshot::Receiver<SnapshotSource>,
    ) -> Result<StateChecksum, Status> {
        let replaced = || Status::aborted("the replica was replaced or removed during the check");
        let source = timeout(MARKER_TIMEOUT, snapshot)
            .await
            .map_err(|_| Status::deadline_exceeded("the replica did not catch up in time"))?
            .map_err(|_| replaced())?;
        let (host, checks) = (Arc::clone(&self.host), Arc::clone(&self.checks));
        let computed = background::spawn("checksum", move || {
            host.checksum(source, &mut |bytes| {
                std::thread::sleep(checks.pause_for(bytes));
                if checks.is_open(id) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })
        });
        match computed.await {
            Ok(Ok(checksum)) => checksum.ok_or_else(replaced),
            Ok(Err(error)) => Err(Status::data_loss(error.to_string())),
            Err(_) => Err(Status::internal("the checksum thread failed")),
        }
    }

    /// Acts on a report, unless it is about a different replica or state.
    fn handle_report(
        &self,
        check: PendingCheck,
        peer: PeerId,
        own: &StateChecksum,
        report: &CheckReport,
    ) {
        let PendingCheck { group, id } = check;
        let is_listed =
            report.replicas.iter().any(|it| it.peer_id == peer.0 && it.checksum == Some(*own));
        if !is_listed || !self.checks.is_open(id) || self.host.peer(group) != Some(peer) {
            return;
        }
        let (outcome, name, index) = (judge(report), CheckHistory::group_name(group), own.index);
        if report.source_peer_id != 0 && outcome != ConsistencyVerdict::Consistent {
            return self.handle_repair(group, peer, &outcome);
        }
        if let Some(is_disputed) = outcome.disputes_keys() {
            self.host.on_verdict(group, is_disputed);
        }
        let has_changed = self.checks.history.lock().record(group, &outcome);
        if has_changed && outcome == ConsistencyVerdict::Unresolved {
            let text = reason::replicas_differ(&name, index, report.is_disputed);
            self.monitor.record_event(Level::Critical, UNRESOLVED, text);
        } else if has_changed {
            self.monitor.record_event(Level::Info, RESOLVED, reason::replicas_agree(&name));
        }
        if let ConsistencyVerdict::Divergent { majority, minority } = outcome
            && minority.contains(&peer)
        {
            let parts = differing_parts(own, &majority);
            let reason = format!("differs from the majority at index {index} ({parts})");
            let text = format!("has a replica of {name} that {reason}");
            self.monitor.record_event(Level::Critical, "replica-diverged", text);
            self.host.on_diverged(group, peer, format!("the replica {reason}"));
        }
    }

    /// Rebuilds the local replica if it differs from the source of a repair.
    fn handle_repair(&self, group: RegionId, peer: PeerId, verdict: &ConsistencyVerdict) {
        // A replica that leads by now may be the source of another repair. If both took effect,
        // no replica would be left.
        if let ConsistencyVerdict::Divergent { minority, .. } = verdict
            && minority.contains(&peer)
            && self.host.led_members(group).is_none()
        {
            let text = format!("rebuilds its replica of {group} from the one chosen for a repair");
            self.monitor.record_event(Level::Warning, "replica-overwritten", text);
            self.host.on_repair(group, peer);
        }
    }
}

async fn next(steps: &mut StepStream) -> Option<Step> {
    steps.next().await?.ok()?.step
}
