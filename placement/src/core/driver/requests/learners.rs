//! The request to remove the learners whose purpose is unknown.

use quorate_proto::StoreId;
use quorate_proto::wire::placement as wire;

use super::REPLICATION_POLL;
use super::once::{AdminChange, BeginResult, ChangeEffect, ChangeResult};
use crate::core::driver::{LeaderContext, PlacementRefusal, RefusalKind, RequestStep};

impl AdminChange for wire::PruneLearnersRequest {
    type Response = wire::PruneLearnersResponse;
    type Memo = Self::Response;
    const RECORDS_COMPLETION: bool = true;

    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self> {
        let store = selected_store(self.store_id);
        if let Some(store) = store.filter(|store| !ctx.state.stores().contains_key(store)) {
            let message = format!("{store} is not known to this cluster");
            return Err(PlacementRefusal::new(RefusalKind::NotFound, message));
        }
        let learners = ctx.leader.unexplained_learners(ctx.state, store).len() as u64;
        Ok((ChangeEffect::None, Self::Response { learners }))
    }

    /// The records may need several log entries, so a new leader continues with the rest.
    fn complete(
        &mut self,
        response: Self::Memo,
        ctx: &mut LeaderContext<'_>,
    ) -> ChangeResult<Self> {
        ctx.leader.prune_learners(ctx.state, selected_store(self.store_id), ctx.at.now);
        Ok(match ctx.leader.is_pruning_replicated(ctx.state) {
            true => RequestStep::Response(response),
            false => RequestStep::Wait(REPLICATION_POLL),
        })
    }

    fn replay(&mut self, response: Self::Memo, _: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        Ok(RequestStep::Response(response))
    }
}

fn selected_store(id: u64) -> Option<StoreId> {
    (id != 0).then_some(StoreId(id))
}
