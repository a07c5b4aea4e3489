//! The requests by which consumers of changes detect a forked history
//! (`docs/design/damage.md#eras`).

use std::time::Duration;

use quorate_proto::access::BACKUP_SERVICE;
use quorate_proto::wire::placement::{ForkRequest, ForkResponse, HistoryRequest, HistoryResponse};

use super::RequestResult;
use super::recovery::RECOVERY_DONE_EVENT;
use crate::core::driver::{LeaderContext, LeaderRequest, RequestStep};
use crate::core::leader::ids::LOST_IDS;
use crate::core::replicated::command::Command;

/// Interval at which a fork checks whether the lost ids have been skipped.
const SKIP_POLL: Duration = Duration::from_millis(20);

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
        let last_id = ctx.state.counters().last_id;
        let id_floor = *ctx.side_effect_id.get_or_insert(last_id.saturating_add(LOST_IDS));
        ctx.leader.raise_id_floor(id_floor);
        // A member repeats its report only until it gets a response.
        if self.is_member && last_id < id_floor {
            return Ok(RequestStep::Wait(SKIP_POLL));
        }
        let now_ms = ctx.clock_ms();
        let mut era = ctx.local.new_era(now_ms, now_ms);
        if self.is_member {
            era.min_epoch_version = ctx.leader.version_above_lost_history();
        } else {
            era.is_fork = true;
        }
        Ok(RequestStep::ProposeThenRespond(Command::BeginEra(era), ForkResponse {}))
    }
}
