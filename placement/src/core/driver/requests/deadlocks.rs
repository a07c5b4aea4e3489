//! Handles deadlock detection requests.

use quorate_proto::wire::placement as wire;

use super::RequestResult;
use crate::core::driver::{LeaderContext, LeaderRequest, RequestStep};

impl LeaderRequest for wire::DetectDeadlockRequest {
    type Response = wire::DetectDeadlockResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        ctx.check_cluster(self.cluster_id)?;
        let now = ctx.at.now;
        let detector = ctx.leader.deadlocks();
        // Add the request's edge to the wait-for graph. If it would close a cycle, return the
        // cycle's other edges instead. A request without an edge lists the whole graph.
        let chain = match &self.wait {
            Some(wait) => detector.add_wait(wait, now),
            None => detector.waits(now),
        };
        Ok(RequestStep::Response(Self::Response { way: chain }))
    }

    /// Needs no proof of leadership: a deposed leader may miss some lock waits and thus some
    /// deadlocks, which is safe.
    fn needs_leader_check(&self) -> bool {
        false
    }
}
