//! The requests by which consumers of changes detect a forked history (`docs/adr/0075`).

use quorate_proto::access::BACKUP_SERVICE;
use quorate_wire::placement::{ForkRequest, ForkResponse, HistoryRequest, HistoryResponse};

use super::RequestResult;
use super::recovery::RECOVERY_DONE_EVENT;
use crate::core::driver::{LeaderContext, LeaderRequest, RequestStep};
use crate::core::leader::ids::LOST_IDS;

impl LeaderRequest for HistoryRequest {
    type Response = HistoryResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        ctx.check_cluster(self.cluster_id)?;
        let (now_ms, stream) = (ctx.clock_ms(), format!("{BACKUP_SERVICE}stream "));
        let mut holds = ctx.state.service_safe_points().0.iter();
        Ok(RequestStep::Response(HistoryResponse {
            history: Some(ctx.state.history(self.since_ms, now_ms)),
            last_recovery: ctx.state.events().last_of_kind(RECOVERY_DONE_EVENT).unwrap_or(0),
            has_backup_stream: holds
                .any(|(name, hold)| name.starts_with(&stream) && hold.until_ms > now_ms),
        }))
    }
}

impl LeaderRequest for ForkRequest {
    type Response = ForkResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        ctx.check_cluster(self.cluster_id)?;
        // Placement's own directories may be older copies too, as they are in a node.
        ctx.leader.id_floor = ctx.state.counters().last_id.saturating_add(LOST_IDS);
        ctx.leader.on_copy_accepted();
        let now_ms = ctx.clock_ms();
        Ok(match ctx.state.has_eras() {
            true => RequestStep::ProposeThenRespond(
                ctx.local.begin_era(now_ms, now_ms, true),
                ForkResponse {},
            ),
            false => RequestStep::Response(ForkResponse {}),
        })
    }
}
