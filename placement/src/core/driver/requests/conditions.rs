//! Handles reports of host problems (such as a full disk) from stores and placement members, and of
//! disk latency from stores.

use quorate_proto::{NodeId, StoreId};
use quorate_wire::placement as wire;

use super::RequestResult;
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};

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
