//! Requests from stores: joins, heartbeats, and id allocation for splits.

use std::time::Duration;

use quorate_proto::wire::placement as wire;
use quorate_proto::{Region, StoreId, Term};

use super::{RequestResult, convert};
use crate::core::cluster::report::ReceivedReport;
use crate::core::driver::{
    DriverEffect, LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
    SessionStream,
};
use crate::core::leader::ids::IDS_PER_ALLOCATION;
use crate::core::replicated::command::{
    Command, CommandOutcome, JoinRefusal, StoreJoinRequest, labels_from_wire,
};

/// Maximum number of new regions per split that ids are allocated for.
const MAX_CHILDREN: u32 = 1_024;
/// Maximum number of peers per region that ids are allocated for.
const MAX_PEERS: usize = 16;
/// How long a returning store's request waits for a sign of life from the process in its way.
const CONFLICT_WAIT: Duration = Duration::from_millis(1_500);
const CONFLICT_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl From<wire::JoinRequest> for StoreJoinRequest {
    fn from(request: wire::JoinRequest) -> Self {
        Self {
            cluster_id: request.cluster_id,
            store: (request.store_id != 0).then_some(StoreId(request.store_id)),
            address: request.address,
            status_address: request.status_address,
            labels: labels_from_wire(request.labels),
            version: request.version,
            incarnation: request.incarnation,
            data_id: request.data_id,
        }
    }
}

impl LeaderRequest for StoreJoinRequest {
    type Response = wire::JoinResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let state = ctx.state;
        state.may_join(self)?;
        // A forgotten flag must not change which rules a store matches. A node saves its own labels.
        if self.labels.is_empty()
            && let Some(known) = state.store_of(self)
            && !state.nodes().contains_key(&known.id)
        {
            self.labels.clone_from(&known.labels);
        }
        // The first store gets the regions' only voters. On another machine than placement's only
        // voter, the failure of either would stop the cluster.
        let is_other = ctx.local.own_store.as_ref().is_some_and(|own| *own != self.address);
        if is_other && state.stores().is_empty() {
            let reason = "the store of the founding node joins first; try again".to_owned();
            return Err(PlacementRefusal::new(RefusalKind::Unavailable, reason));
        }
        if let Err(conflict) = ctx.leader.may_use_address(state, self, ctx.at.now) {
            // The stream of a machine that has vanished stays open for a while. A returning store
            // is refused for good only if the other process reports after this request.
            if let JoinRefusal::IdInUse { store, .. } | JoinRefusal::AddressInUse { store, .. } =
                &conflict
                && self.store.is_some()
                && ctx
                    .leader
                    .stores()
                    .last(*store)
                    .is_some_and(|it| ctx.at.now.since(it.at) >= ctx.waited)
            {
                return match ctx.waited < CONFLICT_WAIT {
                    true => Ok(RequestStep::Wait(CONFLICT_POLL_INTERVAL)),
                    false => Err(PlacementRefusal::new(
                        RefusalKind::Unavailable,
                        format!(
                            "{store} has not been silent at its old address for long; try again"
                        ),
                    )),
                };
            }
            return Err(conflict.into());
        }
        let Some(store) = state.has_joined(self) else {
            return Ok(RequestStep::Propose(Command::JoinStore(self.clone())));
        };
        if ctx.needs_bootstrap() {
            return Ok(RequestStep::Propose(Command::Bootstrap));
        }
        let is_on_store = |region: &&Region| region.peer_on(store).is_some();
        let initial = state.initial_regions().unwrap_or_default();
        Ok(RequestStep::Response(wire::JoinResponse {
            cluster_id: ctx.cluster_id(),
            store_id: store.0,
            bootstrapped: state.initial_regions().is_some(),
            initial_regions: initial.iter().filter(is_on_store).map(Into::into).collect(),
            missing_stores: state.missing_stores(),
            last_id: state.counters().last_id,
            stores: state.stores().values().map(|store| convert::store(store)).collect(),
        }))
    }

    fn on_applied(
        &mut self,
        outcome: &CommandOutcome,
        ctx: &mut LeaderContext<'_>,
    ) -> RequestResult<Self> {
        if let CommandOutcome::Joined(store) = outcome {
            tracing::info!(%store, "store joined");
        }
        self.evaluate(ctx)
    }
}

/// One report on a store's heartbeat stream. A stream starts with a full report (of all regions
/// that the store leads) and ends when the leader steps down. A store has one stream at a time; a
/// newer one replaces the older.
#[derive(Debug)]
pub struct Heartbeat {
    cluster_id: u64,
    stream: u64,
    /// The report; `None` once it has been processed.
    report: Option<ReceivedReport>,
    response: ReportOutcome,
}

/// The response to a heartbeat.
#[derive(Clone, Debug, Default)]
pub struct ReportOutcome {
    /// The term of the leader that processed the heartbeat. The stream ends with that term.
    pub term: Term,
    /// The scheduling commands and cluster updates for the store.
    pub orders: wire::StoreOrders,
    /// Number of regions that were rejected as stale.
    pub stale: usize,
}

impl Heartbeat {
    /// Parses a report received on `stream`. A newer stream has a higher number.
    ///
    /// # Errors
    /// If the report is invalid.
    pub fn new(report: wire::StoreReport, stream: u64) -> Result<Self, PlacementRefusal> {
        let cluster_id = report.cluster_id;
        let report = Some(ReceivedReport::try_from(report)?);
        Ok(Self { cluster_id, stream, report, response: ReportOutcome::default() })
    }

    /// Registers the stream at its first report. Refuses it if the store has a newer stream, or if
    /// that first report is not a full one.
    fn begin(
        &self,
        report: &ReceivedReport,
        ctx: &mut LeaderContext<'_>,
    ) -> Result<(), PlacementRefusal> {
        let store = report.store;
        match ctx.streams.get(&store).map(|stream| stream.number) {
            Some(number) if number == self.stream => return Ok(()),
            Some(number) if number > self.stream => {
                let message = "the store has opened a newer stream";
                return Err(PlacementRefusal::new(RefusalKind::Superseded, message));
            }
            Some(_) | None => {}
        }
        if !report.full {
            let message = format!(
                "{store} opened a heartbeat stream without a full report of the regions it leads"
            );
            let leader = Some(ctx.local.me.address.clone());
            return Err(PlacementRefusal {
                leader,
                ..PlacementRefusal::new(RefusalKind::Unavailable, message)
            });
        }
        ctx.streams.insert(store, SessionStream { number: self.stream, store_list_generation: 0 });
        Ok(())
    }
}

impl LeaderRequest for Heartbeat {
    type Response = ReportOutcome;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let Some(report) = &self.report else {
            return Ok(RequestStep::Response(self.response.clone()));
        };
        let (store, ours) = (report.store, ctx.cluster_id());
        if self.cluster_id != ours {
            return Err(PlacementRefusal::wrong_cluster(self.cluster_id, ours));
        }
        let Some(known) = ctx.state.stores().get(&store) else {
            let message = format!("{store} is not known to this cluster; join first");
            return Err(PlacementRefusal::new(RefusalKind::NotFound, message));
        };
        if report.incarnation != known.incarnation {
            let message =
                format!("another process has since joined as {store}; join the cluster again");
            return Err(PlacementRefusal::new(RefusalKind::Superseded, message));
        }
        self.begin(report, ctx)?;
        let Some(report) = self.report.take() else {
            return Ok(RequestStep::Response(ReportOutcome::default()));
        };
        let (sequence, quota_revision) = (report.sequence, report.stats.quota_revision);
        let reported = ctx.leader.handle_report(known, report, ctx.at.now);
        if reported.routes_changed {
            ctx.work.effects.push(DriverEffect::WakeCalls);
        }
        if reported.needs_activation {
            ctx.activate(store);
        }
        let time_ms = ctx.oracle.lock().clock_ms(ctx.at);
        let safe_points = ctx.safe_points_for_stores();
        let mut orders =
            wire::StoreOrders { sequence, time_ms, safe_points, ..ctx.take_due_orders(store) };
        orders.stale_region_ids = reported.to_repeat.iter().map(|region| region.0).collect();
        let disputed = ctx.leader.disputed_regions(ctx.state);
        orders.disputed_region_ids = disputed.iter().map(|region| region.0).collect();
        orders.disputed_bounds = ctx.leader.disputed_keys(ctx.state).to_bounds();
        orders.quotas =
            Some(ctx.state.quotas()).filter(|it| it.revision != quota_revision).cloned();
        let generation = ctx.state.stores_generation() + 1;
        if let Some(stream) =
            ctx.streams.get_mut(&store).filter(|it| it.store_list_generation != generation)
        {
            stream.store_list_generation = generation;
            let stores = ctx.state.stores().values();
            orders.stores = stores.map(|store| convert::store(store)).collect();
        }
        self.response = ReportOutcome { term: ctx.leader.term(), orders, stale: reported.stale };
        Ok(RequestStep::Response(self.response.clone()))
    }
}

impl LeaderRequest for wire::AskSplitRequest {
    type Response = wire::AskSplitResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let invalid =
            |message: String| PlacementRefusal::new(RefusalKind::InvalidArgument, message);
        let region =
            self.region.clone().ok_or_else(|| invalid("the request has no region".to_owned()))?;
        let region = Region::try_from(region).map_err(|error| invalid(error.to_string()))?;
        if self.count == 0 || self.count > MAX_CHILDREN || region.peers.len() > MAX_PEERS {
            return Err(invalid(format!(
                "ids can be allocated for 1 to {MAX_CHILDREN} new regions of at most {MAX_PEERS} peers"
            )));
        }
        ctx.check_cluster(self.cluster_id)?;
        let known = ctx.leader.tree().get(region.id);
        if known.is_some_and(|known| region.epoch.is_stale_against(known.region.epoch)) {
            let message = format!("the split request for {} has a stale region epoch", region.id);
            return Err(PlacementRefusal::new(RefusalKind::FailedPrecondition, message));
        }
        let (ids_per_region, count) = (1 + region.peers.len() as u64, u64::from(self.count));
        // If the request is evaluated again, the ids it took are wasted but never reused.
        let Some(first) = ctx.ids.take(ids_per_region * count) else {
            let count = (ids_per_region * count).max(IDS_PER_ALLOCATION);
            return Ok(RequestStep::Propose(Command::AllocateIds { count }));
        };
        let ids = (0..count).map(|child| {
            let region_id = first + child * ids_per_region;
            wire::SplitIds {
                region_id,
                peer_ids: (region_id + 1..region_id + ids_per_region).collect(),
            }
        });
        Ok(RequestStep::Response(wire::AskSplitResponse { ids: ids.collect() }))
    }
}
