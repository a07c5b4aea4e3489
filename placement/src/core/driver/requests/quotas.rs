//! Requests that list and change quotas.

use quorate_proto::wire::placement::{
    ListQuotasRequest, ListQuotasResponse, Quota, QuotaChange, QuotaUpdate,
};
use quorate_proto::{phrase, quota};

use super::audit::AdminAction;
use super::once::{AdminChange, BeginResult, ChangeResult};
use super::{REPLICATION_POLL, REPLICATION_TIMEOUT, RequestResult};
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};
use crate::core::leader::quotas::Usage;
use crate::core::replicated::command::Command;

impl LeaderRequest for ListQuotasRequest {
    type Response = ListQuotasResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        Ok(RequestStep::Response(ListQuotasResponse { quotas: ctx.leader.quota_usage(ctx.state) }))
    }
}

impl AdminChange for QuotaChange {
    type Response = ListQuotasResponse;
    type Memo = ();

    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self> {
        let refusal = |reason| PlacementRefusal::new(RefusalKind::FailedPrecondition, reason);
        let mut keys = self.keys.clone().unwrap_or_default();
        keys.keyspace_id = match ctx.state.keyspaces().named(&keys.keyspace) {
            _ if keys.keyspace.is_empty() => 0,
            Some(entry) => entry.id,
            None => {
                return Err(refusal(format!(
                    "there is no keyspace \"{:.64}\"; see `quorate keyspace list`",
                    keys.keyspace
                )));
            }
        };
        let known = ctx.state.quota(&keys).cloned();
        let mut update = QuotaUpdate { at_ms: ctx.clock_ms(), ..QuotaUpdate::default() };
        if !self.remove {
            ctx.state.check_quota(&keys).map_err(refusal)?;
            let known = known.unwrap_or_default();
            let mut new = Quota {
                keys: Some(keys),
                limit_bytes: self.limit_bytes,
                limits_live_data: !self.counts_old_versions,
                ..known
            };
            let usage = Usage::counted(&new, ctx.leader.tree());
            // A raised limit takes effect at once, even if some of the regions are unavailable.
            if self.limit_bytes > known.limit_bytes.max(usage.bytes) {
                new.is_exceeded = false;
            }
            update.put.push(usage.judge(&new));
        } else if known.is_some() {
            update.remove.push(keys);
        } else {
            let keys = quota::describe(&keys);
            return Err(refusal(format!("{keys:.400} has no quota; see `quorate quota list`")));
        }
        Ok((Command::UpdateQuotas(update).into(), ()))
    }

    fn complete(&mut self, (): (), ctx: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        let mut running = ctx.streams.keys().filter_map(|store| ctx.leader.stores().last(*store));
        let is_behind = running.any(|it| it.stats.quota_revision != ctx.state.quotas().revision);
        if is_behind && ctx.waited < REPLICATION_TIMEOUT {
            return Ok(RequestStep::Wait(REPLICATION_POLL));
        }
        ListQuotasRequest {}.evaluate(ctx)
    }
}

impl AdminAction for QuotaChange {
    fn description(&self) -> String {
        let keys = quota::describe(&self.keys.clone().unwrap_or_default());
        match (self.remove, self.limit_bytes) {
            (true, _) => format!("remove the quota of {keys:.400}"),
            (false, 0) => format!("measure {keys:.400}"),
            (false, limit) if self.counts_old_versions => {
                format!("limit {keys:.400} to {}, with old versions", phrase::size(limit))
            }
            (false, limit) => format!("limit {keys:.400} to {}", phrase::size(limit)),
        }
    }
}
