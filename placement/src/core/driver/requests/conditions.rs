//! Handles reports of host problems (such as a full disk) from stores and placement members, and of
//! disk latency and consistency checks from stores.

use quorate_proto::limits::MAX_KEY_BYTES;
use quorate_proto::wire::placement as wire;
use quorate_proto::wire::placement_state::DisputeKeys;
use quorate_proto::{KeyRange, NodeId, StoreId};

use super::RequestResult;
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};
use crate::core::replicated::command::Command;

impl LeaderRequest for wire::ConditionReport {
    type Response = wire::ConditionReportResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        ctx.check_cluster(self.cluster_id)?;
        let process = match self.placement {
            true => ctx.local.member(NodeId(self.node_id), ctx.state).map(|it| it.name.clone()),
            false => ctx.state.stores().get(&StoreId(self.node_id)).map(|it| it.id.to_string()),
        };
        let Some(process) = process else {
            let message = format!("{} is not known to this cluster; join first", self.node_id);
            return Err(PlacementRefusal::new(RefusalKind::NotFound, message));
        };
        let record = || ctx.leader.report_conditions(&process, self, ctx.at.now);
        let last_event = *ctx.side_effect_id.get_or_insert_with(record);
        let is_durable = self.incidents.is_empty()
            || ctx.state.events().replicated_in(ctx.leader.term()) >= last_event;
        Ok(ctx.when_durable(is_durable).map(|()| wire::ConditionReportResponse {}))
    }
}

impl LeaderRequest for wire::DiskLatencyReport {
    type Response = wire::DiskLatencyResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        ctx.check_cluster(self.cluster_id)?;
        let store = StoreId(self.store_id);
        if !ctx.state.stores().contains_key(&store) {
            let message = format!("{store} is not known to this cluster; join first");
            return Err(PlacementRefusal::new(RefusalKind::NotFound, message));
        }
        // The request may be evaluated again, but must yield only one latency sample.
        if ctx.side_effect_id.replace(0).is_none() {
            ctx.leader.report_disk_latency(self, ctx.at.now);
        }
        Ok(RequestStep::Response(wire::DiskLatencyResponse {}))
    }
}

impl LeaderRequest for wire::CheckFinding {
    type Response = wire::CheckFindingResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        ctx.check_cluster(self.cluster_id)?;
        let keys = KeyRange::new(self.start_key.clone(), self.end_key.clone());
        // A boundary may be the memcomparable form of a key, which is longer.
        if !keys.contains(&keys.start) || keys.start.len().max(keys.end.len()) > 2 * MAX_KEY_BYTES {
            let message = "the checked keys are not those of a region".to_owned();
            return Err(PlacementRefusal::new(RefusalKind::InvalidArgument, message));
        }
        let now = ctx.at.now;
        ctx.leader.follow_alerts(ctx.state, now);
        let was_disputed = ctx.leader.is_disputed(ctx.state, &keys);
        if self.is_disputed == Some(false) {
            ctx.leader.close_alerts(&keys, now);
        }
        Ok(match self.is_disputed {
            Some(is_disputed) if is_disputed || was_disputed => {
                let change = DisputeKeys { start_key: keys.start, end_key: keys.end, is_disputed };
                RequestStep::ProposeThenRespond(
                    Command::DisputeKeys(change),
                    wire::CheckFindingResponse { is_disputed },
                )
            }
            Some(_) | None => {
                RequestStep::Response(wire::CheckFindingResponse { is_disputed: was_disputed })
            }
        })
    }
}
