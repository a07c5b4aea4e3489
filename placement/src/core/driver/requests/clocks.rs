//! Reports how placement's clock and each process's wall clock differ from the majority clock.

use quorate_consensus::time::Instant;
use quorate_proto::StoreId;
use quorate_proto::clock_offset::describe_offset;
use quorate_proto::wire::placement::{ClockRequest, ClockResponse, Condition};

use super::RequestResult;
use crate::core::driver::{LeaderContext, LeaderRequest, PlacementDriver, RequestStep};
use crate::core::health::clocks::{CLOCK_WRONG, ClockOffset, TIME_AHEAD, TOLERANCE_MS};

/// The lead of placement's clock at which the cluster is degraded. Failovers and a rebuild of
/// placement cause less.
const MAX_LEAD_MS: i64 = 180_000;

impl LeaderRequest for ClockRequest {
    type Response = ClockResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        ctx.check_cluster(self.cluster_id)?;
        // The oracle is behind the majority only until its ceiling has been raised.
        let majority_ms = ctx.at.wall_ms;
        let placement_ms = ctx.clock_ms().max(majority_ms);
        Ok(RequestStep::Response(ClockResponse { placement_ms, majority_ms }))
    }
}

impl PlacementDriver {
    /// Records the wall clock that a store has reported.
    pub fn record_store_clock(&mut self, store: StoreId, wall_ms: u64, now: Instant) {
        self.store_clocks.record(store, wall_ms, now);
    }
}

impl LeaderContext<'_> {
    /// Returns a condition for each clock that differs from the majority's.
    pub(super) fn clock_conditions(&mut self) -> Vec<Condition> {
        let now = self.at.now;
        let majority = ClockOffset::at(self.at.wall_ms, now);
        let lead_ms = ClockOffset::at(self.clock_ms(), now).ahead_of(majority);
        let members = self.local.members(self.state);
        let members = members.filter_map(|it| Some((it.name.clone(), self.clock.latest(it.id)?)));
        let stores = self.store_clocks.recent(now).map(|(id, clock)| (id.to_string(), clock));
        let wrong = members.chain(stores).filter_map(|(process, clock)| {
            let ahead_ms = clock.ahead_of(majority);
            (ahead_ms.unsigned_abs() >= TOLERANCE_MS).then(|| Condition {
                kind: CLOCK_WRONG.to_owned(),
                text: format!("has a clock {} placement's majority", describe_offset(ahead_ms)),
                process,
            })
        });
        let ahead = (lead_ms >= MAX_LEAD_MS).then(|| Condition {
            kind: TIME_AHEAD.to_owned(),
            text: format!("issues timestamps {} its members' clocks", describe_offset(lead_ms)),
            process: "placement".to_owned(),
        });
        wrong.chain(ahead).collect()
    }
}
