//! Runs the schedule of consistency checks while this member leads, and checks placement's own
//! state.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_consensus::consistency::{CheckId, ThrottleCallback, mark};
use quorate_consensus::members::GroupMember;
use quorate_consensus::shell::consistency::{CheckHost, ConsistencyService, LocalChecks, connect};
use quorate_consensus::shell::{Monitor, clock};
use quorate_consensus::snapshot::SnapshotSource;
use quorate_engine::{Cf, Engine, EngineError, WriteBatch};
use quorate_proto::forwarding::FORWARD_TO;
use quorate_proto::identity::Recipient;
use quorate_proto::wire::consistency::{CheckRequest, StateChecksum};
use quorate_proto::{NodeId, PeerId, RegionId, StoreId};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::Status;

use super::context::ServiceContext;
use super::state_machine::MemberAddresses;
use crate::core::driver::RaftOutcome;
use crate::core::driver::applied::GROUP;
use crate::core::driver::consistency::{CheckSchedule, state_checksum};
use crate::core::replicated::command::{Command, PlacementMember};
use crate::error::PlacementError;

/// Scheduled checks run concurrently, one for this many stores, so that a store takes part in one.
const STORES_PER_CHECK: usize = 3;
/// The number of concurrent scheduled checks in a small cluster.
const MIN_CONCURRENT: usize = 2;
/// How often the schedule is polled for checks that are due.
const TICK: Duration = Duration::from_secs(1);
/// Number of attempts to start a check, one tick apart. After that, the region is skipped until the
/// next check interval.
const ATTEMPTS: usize = 3;
/// Meta key that holds the reason why this member's state was found to differ from the majority's.
/// While it is set, the member refuses to start.
const DIVERGED: &[u8] = b"diverged";

/// The consistency checks of one member.
pub(super) struct MemberChecks {
    pub(super) service: ConsistencyService,
    context: Arc<ServiceContext>,
    engine: Arc<dyn Engine>,
    divergence: mpsc::Receiver<String>,
}

impl MemberChecks {
    pub(super) fn new(
        context: &Arc<ServiceContext>,
        engine: &Arc<dyn Engine>,
        checks: Arc<LocalChecks>,
        monitor: &Arc<Monitor>,
    ) -> Self {
        let (diverged, divergence) = mpsc::channel(1);
        let host = Arc::new(MemberCheckHost { context: Arc::clone(context), diverged });
        let addresses = Arc::new(MemberAddresses(Arc::downgrade(context)));
        let service = ConsistencyService::new(host, checks, addresses, Arc::clone(monitor));
        Self { service, context: Arc::clone(context), engine: Arc::clone(engine), divergence }
    }

    /// Runs the schedule until this member is found to have diverged. Returns the error to stop
    /// with.
    pub(super) async fn run(mut self, monitor: &Monitor) -> PlacementError {
        let (mut schedule, mut running) = (CheckSchedule::default(), JoinSet::new());
        let reason = loop {
            tokio::select! {
                Some(reason) = self.divergence.recv() => break reason,
                Some(_) = running.join_next() => {}
                () = sleep(TICK) => {}
            }
            let as_leader = self.context.with_leader(|leader, state| {
                let interval = state.settings().consistency_interval_ms();
                let regions = leader.tree().iter().map(|info| info.region.id);
                schedule.advance(clock::wall_ms(), interval, regions.chain([GROUP]));
            });
            if as_leader.is_none() {
                schedule = CheckSchedule::default();
            }
            let concurrent = (self.context.streams.count() / STORES_PER_CHECK).max(MIN_CONCURRENT);
            while running.len() < concurrent
                && let Some(group) = schedule.pop()
            {
                running.spawn(check(Arc::clone(&self.context), self.service.clone(), group));
            }
        };
        let (engine, mut batch) = (self.engine, WriteBatch::new());
        batch.put(Cf::Meta, DIVERGED, reason.clone());
        if let Ok(Err(error)) =
            tokio::task::spawn_blocking(move || engine.write_synced(batch)).await
        {
            tracing::error!(
                %error,
                "cannot record that this member diverged; do not restart it on this data directory"
            );
        }
        let is_in_node = self.context.local.own_store.is_some();
        if is_in_node {
            super::conditions::report_last(&self.context, monitor).await;
        }
        diverged(reason, is_in_node)
    }
}

/// Refuses a data directory whose state was found to differ from the majority's.
pub(super) fn refuse_diverged(engine: &dyn Engine, is_in_node: bool) -> Result<(), PlacementError> {
    match engine.get(Cf::Meta, DIVERGED)? {
        Some(reason) => Err(diverged(String::from_utf8_lossy(&reason).into_owned(), is_in_node)),
        None => Ok(()),
    }
}

/// Returns the error that stops a diverged member. A node then sets the member's directory aside,
/// and keeps running, so that placement can offer it a new seat.
fn diverged(reason: String, is_in_node: bool) -> PlacementError {
    if is_in_node {
        tracing::error!(reason, "this node's placement member has diverged, and gives up its seat");
        return PlacementError::Left(reason);
    }
    EngineError::Corrupt { what: "placement's replicated state".to_owned(), reason }.into()
}

/// Starts one scheduled check. The replicas themselves report what it finds.
async fn check(context: Arc<ServiceContext>, local_service: ConsistencyService, group: RegionId) {
    for attempt in 1..=ATTEMPTS {
        let result = match group {
            GROUP => local_service.run_check(group, None).await.map(drop),
            region => check_region(&context, region, attempt).await,
        };
        match result {
            Ok(()) => return,
            Err(_) if attempt < ATTEMPTS => sleep(TICK).await,
            Err(status) => {
                tracing::info!(%group, reason = status.message(), "skipped a consistency check");
            }
        }
    }
}

/// Asks the region's leader to run a check. If no connection to its store opens, a follower's
/// store relays the call (`docs/design/routing.md#relays`); each attempt chooses a different one.
async fn check_region(
    context: &ServiceContext,
    region: RegionId,
    attempt: usize,
) -> Result<(), Status> {
    let addresses = context.with_leader(|leader, state| {
        let info = leader.tree().get(region)?;
        let target = info.leader?.store;
        let address = |store| state.stores().get(&store).map(|it| it.address.clone());
        let others = info.region.peers.iter().filter(|peer| peer.store != target);
        let relay = others.cycle().nth(attempt).and_then(|peer| address(peer.store));
        Some((address(target)?, relay))
    });
    let (target, relay) =
        addresses.flatten().ok_or_else(|| Status::unavailable("no leader is known"))?;
    let dialer = context.security.dialer();
    let mut request = Recipient::store(context.cluster_id(), StoreId(0))
        .request(CheckRequest { region_id: region.0 });
    let mut store = match connect(&dialer, &target).await {
        Ok(store) => store,
        Err(error) => {
            let (relay, target) = relay.zip(target.parse().ok()).ok_or(error)?;
            request.metadata_mut().insert(FORWARD_TO, target);
            connect(&dialer, &relay).await?
        }
    };
    store.check_scheduled(request).await.map(drop)
}

struct MemberCheckHost {
    context: Arc<ServiceContext>,
    diverged: mpsc::Sender<String>,
}

impl CheckHost for MemberCheckHost {
    fn node(&self) -> NodeId {
        self.context.local.me.id
    }

    fn peer(&self, group: RegionId) -> Option<PeerId> {
        (group == GROUP).then(|| self.context.local.view.peer())
    }

    fn led_members(&self, group: RegionId) -> Option<Vec<GroupMember>> {
        let (local, state) = (&self.context.local, self.context.state.read());
        let is_leader = group == GROUP && local.view.is_leader();
        is_leader.then(|| local.members(&state).map(PlacementMember::to_raft_member).collect())
    }

    fn propose_marker(&self, group: RegionId, id: CheckId) -> BoxFuture<'_, Result<(), String>> {
        // The check's id is attached to a no-op command: an empty `SaveRegions`.
        let command = mark(Command::SaveRegions(Vec::new()).encode(), id);
        Box::pin(async move {
            let outcome = self
                .context
                .submit_to_raft(|raft, token| raft.propose(group, command, token, false));
            match outcome.await {
                Some(RaftOutcome::Applied(_)) => Ok(()),
                Some(RaftOutcome::Refused(refusal)) => Err(refusal.to_string()),
                Some(RaftOutcome::ReadAt) | None => {
                    Err("timed out waiting for the commit".to_owned())
                }
            }
        })
    }

    fn checksum(
        &self,
        source: SnapshotSource,
        throttle: ThrottleCallback<'_>,
    ) -> Result<Option<StateChecksum>, EngineError> {
        state_checksum(source, throttle)
    }

    fn on_diverged(&self, _: RegionId, _: PeerId, reason: String) {
        // If the channel is full or closed, the member is stopping already.
        let _ = self.diverged.try_send(reason);
    }
}
