//! Handles reports of host conditions from stores and members.

use quorate_proto::wire::placement as wire;
use quorate_proto::{NodeId, StoreId};

use super::EvaluationResult;
use crate::core::driver::{LeaderRequest, Leading, PlacementRefusal, RefusalKind};

impl LeaderRequest for wire::ConditionReport {
    type Answer = wire::ConditionReportResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        led.check_cluster(self.cluster_id)?;
        let process = match self.placement {
            true => led.local.member(NodeId(self.node_id), led.state).map(|it| it.name.clone()),
            false => led.state.stores().get(&StoreId(self.node_id)).map(|it| it.id.to_string()),
        };
        let Some(process) = process else {
            let words = format!("{} is not known to this cluster; join first", self.node_id);
            return Err(PlacementRefusal::new(RefusalKind::NotFound, words));
        };
        let take_in = || led.leader.report_conditions(&process, self, led.at.now);
        let last = *led.begun.get_or_insert_with(take_in);
        let is_durable =
            self.incidents.is_empty() || led.state.events().told_by(led.leader.term()) >= last;
        Ok(led.once(is_durable).map(|()| wire::ConditionReportResponse {}))
    }
}
