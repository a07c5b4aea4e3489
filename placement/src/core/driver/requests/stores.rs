//! Requests from stores: joins, heartbeats, and id allocation for splits.

use quorate_proto::wire::placement as wire;
use quorate_proto::{Region, StoreId, Term};

use super::{EvaluationResult, convert};
use crate::core::command::{Command, CommandOutcome, Joining, labels_from_wire};
use crate::core::driver::{
    DriverEffect, Evaluation, LeaderRequest, Leading, PlacementRefusal, RefusalKind, SessionStream,
};
use crate::core::ids::IDS_PER_ALLOCATION;
use crate::core::report::ReceivedReport;

/// Maximum number of new regions per split that ids are allocated for.
const MAX_CHILDREN: u32 = 1_024;
/// Maximum number of peers per region that ids are allocated for.
const MAX_PEERS: usize = 16;

impl From<wire::JoinRequest> for Joining {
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

impl LeaderRequest for Joining {
    type Answer = wire::JoinResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let state = led.state;
        state.may_join(self)?;
        led.leader.may_use_address(state, self, led.at.now)?;
        let Some(store) = state.has_joined(self) else {
            return Ok(Evaluation::Propose(Command::JoinStore(self.clone())));
        };
        if led.lacks_regions() {
            return Ok(Evaluation::Propose(Command::Bootstrap));
        }
        let here = |region: &&Region| region.peer_on(store).is_some();
        let initial = state.initial_regions().unwrap_or_default();
        Ok(Evaluation::Answer(wire::JoinResponse {
            cluster_id: led.cluster_id(),
            store_id: store.0,
            bootstrapped: state.initial_regions().is_some(),
            initial_regions: initial.iter().filter(here).map(Into::into).collect(),
            missing_stores: state.missing_stores(),
            last_id: state.counters().last_id,
            stores: state.stores().values().map(|store| convert::store(store)).collect(),
        }))
    }

    fn applied(
        &mut self,
        answer: &CommandOutcome,
        led: &mut Leading<'_>,
    ) -> EvaluationResult<Self> {
        if let CommandOutcome::Joined(store) = answer {
            tracing::info!(%store, "store joined");
        }
        self.answer(led)
    }
}

/// One report on a store's heartbeat stream. A stream starts with a full report and ends with the
/// leader's session. A store has one stream at a time; a newer one replaces the older.
#[derive(Debug)]
pub struct Heartbeat {
    cluster_id: u64,
    stream: u64,
    /// `None` once it has been processed.
    report: Option<ReceivedReport>,
    answer: ReportOutcome,
}

/// The response to a heartbeat.
#[derive(Clone, Debug, Default)]
pub struct ReportOutcome {
    /// The term of the leader that processed it. The stream ends with that term.
    pub term: Term,
    /// The orders for the store.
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
        Ok(Self { cluster_id, stream, report, answer: ReportOutcome::default() })
    }

    fn begin(
        &self,
        report: &ReceivedReport,
        led: &mut Leading<'_>,
    ) -> Result<(), PlacementRefusal> {
        let store = report.store;
        match led.streams.get(&store).map(|stream| stream.number) {
            Some(number) if number == self.stream => return Ok(()),
            Some(number) if number > self.stream => {
                let words = "the store has opened a newer stream";
                return Err(PlacementRefusal::new(RefusalKind::Overtaken, words));
            }
            Some(_) | None => {}
        }
        if !report.full {
            let words = format!(
                "{store} has not reported the regions it leads: a stream starts with all of them"
            );
            let leader = Some(led.local.me.address.clone());
            return Err(PlacementRefusal {
                leader,
                ..PlacementRefusal::new(RefusalKind::Unavailable, words)
            });
        }
        led.streams.insert(store, SessionStream { number: self.stream, stores: 0 });
        Ok(())
    }
}

impl LeaderRequest for Heartbeat {
    type Answer = ReportOutcome;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let Some(report) = &self.report else { return Ok(Evaluation::Answer(self.answer.clone())) };
        let (store, ours) = (report.store, led.cluster_id());
        if self.cluster_id != ours {
            return Err(PlacementRefusal::wrong_cluster(self.cluster_id, ours));
        }
        let Some(known) = led.state.stores().get(&store) else {
            let words = format!("{store} is not known to this cluster; join first");
            return Err(PlacementRefusal::new(RefusalKind::NotFound, words));
        };
        if report.incarnation != known.incarnation {
            let words = format!("{store} has been restarted since this process joined; join again");
            return Err(PlacementRefusal::new(RefusalKind::Overtaken, words));
        }
        self.begin(report, led)?;
        let Some(report) = self.report.take() else {
            return Ok(Evaluation::Answer(ReportOutcome::default()));
        };
        let sequence = report.sequence;
        let reported = led.leader.report(known, report, led.at.now);
        if reported.routes {
            led.work.effects.push(DriverEffect::News);
        }
        if reported.activate {
            led.activate(store);
        }
        let time_ms = led.oracle.clock_ms(led.at);
        let safe_points = led.told_safe_points();
        let mut orders = wire::StoreOrders { sequence, time_ms, safe_points, ..led.orders(store) };
        let generation = led.state.stores_generation() + 1;
        if let Some(stream) = led.streams.get_mut(&store).filter(|it| it.stores != generation) {
            stream.stores = generation;
            let stores = led.state.stores().values();
            orders.stores = stores.map(|store| convert::store(store)).collect();
        }
        self.answer = ReportOutcome { term: led.leader.term(), orders, stale: reported.stale };
        Ok(Evaluation::Answer(self.answer.clone()))
    }
}

impl LeaderRequest for wire::AskSplitRequest {
    type Answer = wire::AskSplitResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let invalid = |words: String| PlacementRefusal::new(RefusalKind::InvalidArgument, words);
        let region =
            self.region.clone().ok_or_else(|| invalid("the request has no region".to_owned()))?;
        let region = Region::try_from(region).map_err(|error| invalid(error.to_string()))?;
        if self.count == 0 || self.count > MAX_CHILDREN || region.peers.len() > MAX_PEERS {
            return Err(invalid(format!(
                "ids can be allocated for 1 to {MAX_CHILDREN} new regions of at most {MAX_PEERS} peers"
            )));
        }
        led.check_cluster(self.cluster_id)?;
        let known = led.leader.tree().get(region.id);
        if known.is_some_and(|known| region.epoch.is_stale_against(known.region.epoch)) {
            let words =
                format!("{} is known in a newer epoch: another store leads it by now", region.id);
            return Err(PlacementRefusal::new(RefusalKind::FailedPrecondition, words));
        }
        let (each, count) = (1 + region.peers.len() as u64, u64::from(self.count));
        // If the request is evaluated again, the ids it took are wasted but never reused.
        let Some(first) = led.ids.take(each * count) else {
            let count = (each * count).max(IDS_PER_ALLOCATION);
            return Ok(Evaluation::Propose(Command::AllocateIds { count }));
        };
        let ids = (0..count).map(|child| {
            let region_id = first + child * each;
            wire::SplitIds { region_id, peer_ids: (region_id + 1..region_id + each).collect() }
        });
        Ok(Evaluation::Answer(wire::AskSplitResponse { ids: ids.collect() }))
    }
}
