//! Reports this store's progress (its process starts and the number of its latest fsync) to the
//! placement members. They can then refuse an older copy of its data directory, even if no store
//! that saw the writes missing from that copy is running.
//!
//! Every member is called directly and keeps its own records. A member that is down cannot check
//! the directory, and the store proceeds without it. The calls also test the link to each member,
//! for `quorate status`.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use quorate_consensus::host::conditions::FaultDetector;
use quorate_consensus::shell::{
    ACCEPTED_STALE_KEY, ALIVE_WINDOW, AddressResolver as _, Witness, clock, mark_stale,
    next_history,
};
use quorate_engine::{Cf, EngineError, WriteBatch};
use quorate_proto::identity::Recipient;
use quorate_proto::wire::placement::witness_client::WitnessClient;
use quorate_proto::wire::placement::{ConditionReport, ObserveRequest};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::addresses::AddressBook;
use super::{Joiner, PlacementHandle};
use crate::config::without_scheme;
use crate::error::StoreError;
use crate::shell::process::identity::StoreIdentity;

/// Interval between calls to a member. Well below [`ALIVE_WINDOW`].
const INTERVAL: Duration = Duration::from_millis(500);
/// The interval after a failure. A member with an empty disk listens for these calls before it
/// founds a cluster (`docs/design/routing.md#identity`).
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout of one call, and so the longest that an unresponsive member delays a start.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Makes a request larger than a jumbo frame, so that it fails on a link that loses large packets.
static PADDING: [u8; 9_000] = [0; 9_000];
/// One call in this many is padded, and so is every call after a failure.
const PAD_EVERY: u64 = 10;
/// How long a store whose directory was rejected tries to report that to placement's leader.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Asks all reachable placement members to check the data directory. Call it before the Raft groups
/// start.
///
/// # Errors
/// Fails if the directory is an older copy, if another running process has the same store id, or if
/// the engine fails.
pub(crate) async fn check_directory(
    placement: &Arc<PlacementHandle>,
    joiner: &Joiner,
    identity: &StoreIdentity,
) -> Result<(), StoreError> {
    // The history lists the starts of processes on this data directory.
    let history = next_history(joiner.engine.as_ref(), joiner.incarnation)?;
    let request = ObserveRequest { history, ..empty_request(identity) };
    let mut addresses = BTreeSet::from_iter(joiner.addresses.cluster.placement());
    addresses.extend(placement.configured_members.iter().map(|it| without_scheme(it).to_owned()));
    let mut members: Vec<_> = addresses.into_iter().map(Member::new).collect();
    // Retry until this deadline, because the members consider this store's previous process alive
    // for `ALIVE_WINDOW` after its last report.
    let deadline = Instant::now() + ALIVE_WINDOW + INTERVAL;
    loop {
        let is_last_attempt = Instant::now() >= deadline;
        let calls = members.iter_mut().map(|it| it.observe(&joiner.addresses, request.clone()));
        let results = join_all(calls).await;
        let refusal = |code: Code| {
            members.iter().zip(&results).find_map(|(member, result)| {
                Some((member, result.as_ref().err().filter(|status| status.code() == code)?))
            })
        };
        if refusal(Code::FailedPrecondition).is_none() {
            let Some((member, status)) = refusal(Code::DataLoss) else {
                return report_fork(placement, joiner).await;
            };
            let error = mark_stale(Arc::clone(&joiner.engine), member.name(), status).await;
            report_refusal(placement, joiner, identity, &error).await;
            return Err(error.into());
        }
        if is_last_attempt {
            return Err(StoreError::Refused(format!(
                "{} is in use by another data directory: do not copy a store's directory; start \
                 this store with an empty one to get a new id",
                identity.store
            )));
        }
        sleep(INTERVAL).await;
    }
}

/// If the directory was accepted with `ACCEPT_STALE`, has placement invalidate the positions of
/// feeds, watches and backups. After a timeout this continues in the background, because rebuilding
/// a lost placement group requires running stores.
async fn report_fork(placement: &Arc<PlacementHandle>, joiner: &Joiner) -> Result<(), StoreError> {
    if joiner.engine.get(Cf::Meta, ACCEPTED_STALE_KEY)?.is_none() {
        return Ok(());
    }
    let (placement, engine) = (Arc::clone(placement), Arc::downgrade(&joiner.engine));
    let reporting = tokio::spawn(async move {
        while placement.client().await.fork_history().await.is_err() {
            sleep(INTERVAL).await;
        }
        let mut batch = WriteBatch::new();
        batch.delete(Cf::Meta, ACCEPTED_STALE_KEY);
        let write = move || engine.upgrade().map(|engine| engine.write_synced(batch));
        if let Ok(Some(Err(error))) = tokio::task::spawn_blocking(write).await {
            tracing::error!(%error, "cannot record that the fork was reported to placement");
        }
    });
    if timeout(REPORT_TIMEOUT, reporting).await.is_err() {
        tracing::warn!("placement has not yet recorded that this store accepted a stale directory");
    }
    Ok(())
}

/// Reports this process's start and latest fsync to all current placement members. Never returns.
pub(crate) async fn report_loop(
    witness: Arc<Witness>,
    addresses: Arc<AddressBook>,
    identity: StoreIdentity,
) {
    loop {
        let members = addresses.cluster.placement();
        addresses.unreachable_members.lock().clear();
        let reports = async {
            let mut reports = Vec::new();
            for address in members.clone() {
                reports.push(report_to(address, &witness, &addresses, &identity));
            }
            join_all(reports).await;
            pending::<()>().await;
        };
        let members_changed = async {
            while addresses.cluster.placement() == members {
                sleep(INTERVAL).await;
            }
        };
        tokio::select! {
            () = reports => {}
            () = members_changed => {}
        }
    }
}

/// Reports to one member until it refuses the directory, which stops the store.
async fn report_to(
    address: String,
    witness: &Witness,
    addresses: &AddressBook,
    identity: &StoreIdentity,
) {
    let mut member = Member::new(address);
    let mut request = ObserveRequest { history: witness.history(), ..empty_request(identity) };
    let (mut has_joined, mut is_recorded) = (false, false);
    let mut successes = 0_u64;
    loop {
        // Report no progress (`point`, the latest fsync) until placement has accepted this process.
        // If it runs on a copy of a live store's directory, recording its progress would make the
        // original look stale.
        has_joined |= addresses.placement_connected.load(Ordering::Relaxed);
        if has_joined {
            request.point = witness.run_point();
        }
        let padding = match successes % PAD_EVERY {
            0 => Bytes::from_static(&PADDING),
            _ => Bytes::new(),
        };
        let result = member.observe(addresses, ObserveRequest { padding, ..request.clone() }).await;
        successes = if result.is_ok() { successes + 1 } else { 0 };
        if result.is_ok() {
            addresses.unreachable_members.lock().remove(&member.address);
        } else {
            addresses.unreachable_members.lock().insert(member.address.clone());
        }
        match result {
            Ok(()) => {
                request.history.clear();
                if has_joined && !is_recorded {
                    tracing::info!(member = member.address, "placement recorded this store start");
                    is_recorded = true;
                }
            }
            Err(status) if status.code() == Code::DataLoss => {
                return witness.stop_if_rejected(member.name(), &status).await;
            }
            Err(status) => {
                tracing::debug!(member = member.address, %status, "failed to report the last WAL sync to a placement member")
            }
        }
        sleep(if successes == 0 { RETRY_INTERVAL } else { INTERVAL }).await;
    }
}

/// Keeps calling the recorded members without reporting anything, so that one with an empty disk
/// does not found another cluster while this store waits for the floor.
pub(crate) async fn show_presence(addresses: &AddressBook, identity: &StoreIdentity) -> Infallible {
    let call = async |address: String| {
        let mut member = Member::new(address);
        loop {
            // Only the call matters, not its result.
            let _ = member.observe(addresses, empty_request(identity)).await;
            sleep(RETRY_INTERVAL).await;
        }
    };
    let _: Vec<()> = join_all(addresses.cluster.placement().into_iter().map(call)).await;
    pending().await
}

/// Calls each recorded member in the name of this store's cluster, before a running store exits
/// because placement has refused it. That stops a member that lost its disk and founded another
/// cluster between two calls of [`report_loop`], and that no other survivor might call.
pub(crate) async fn report_survival(addresses: &AddressBook, identity: &StoreIdentity) {
    let call = async |address: String| {
        Member::new(address).call(addresses, identity.cluster_id, empty_request(identity)).await
    };
    join_all(addresses.cluster.placement().into_iter().map(call)).await;
}

/// Reports to placement's leader that this store's replicas are lost, so that repair starts at
/// once.
async fn report_refusal(
    placement: &PlacementHandle,
    joiner: &Joiner,
    identity: &StoreIdentity,
    error: &EngineError,
) {
    let mut detector = FaultDetector::default();
    detector.record_failure(&error.to_string());
    detector.refused_as_older_copy(false);
    let report = ConditionReport {
        cluster_id: identity.cluster_id,
        node_id: identity.store.0,
        incarnation: joiner.incarnation,
        incidents: detector.incidents(),
        ..ConditionReport::default()
    };
    let reporting = async {
        while placement.client().await.report_conditions(report.clone()).await.is_err() {
            sleep(INTERVAL).await;
        }
    };
    if timeout(REPORT_TIMEOUT, reporting).await.is_err() {
        tracing::warn!(
            "cannot report the stale data directory to placement; its replicas will be replaced \
             only after store.down_ms"
        );
    }
}

fn empty_request(identity: &StoreIdentity) -> ObserveRequest {
    let (cluster_id, store_id) = (identity.cluster_id, identity.store.0);
    ObserveRequest { cluster_id, store_id, ..ObserveRequest::default() }
}

/// A placement member, with the connection of the last call that it responded to.
struct Member {
    address: String,
    channel: Option<Channel>,
}

impl Member {
    fn new(address: String) -> Self {
        Self { address, channel: None }
    }

    fn name(&self) -> String {
        format!("the placement member at {}", self.address)
    }

    async fn observe(
        &mut self,
        address_book: &AddressBook,
        request: ObserveRequest,
    ) -> Result<(), Status> {
        // Naming the cluster can stop a member that has just founded another one, so only a store
        // that its own cluster has accepted does that.
        let cluster_id = if request.point.is_empty() { 0 } else { request.cluster_id };
        self.call(address_book, cluster_id, request).await
    }

    /// Calls the member as one of the cluster `cluster_id`, or of any cluster if that is 0.
    async fn call(
        &mut self,
        address_book: &AddressBook,
        cluster_id: u64,
        request: ObserveRequest,
    ) -> Result<(), Status> {
        let call = async {
            let channel = match self.channel.take() {
                Some(channel) => channel,
                None => {
                    address_book.dialer().dial(&self.address).await.map_err(Status::unavailable)?
                }
            };
            let request = ObserveRequest { wall_ms: Some(clock::wall_ms()), ..request };
            let request = Recipient::any_member(cluster_id).request(request);
            let result = WitnessClient::new(channel.clone()).observe(request).await;
            // A channel reconnects by itself after an error, but not after a timeout.
            self.channel = Some(channel);
            result.map(drop)
        };
        let result = timeout(CALL_TIMEOUT, call).await;
        result.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")))
    }
}
