//! Handles the reports of nodes, and tells each node whether to start a placement member.

use quorate_proto::StoreId;
use quorate_proto::wire::placement as wire;

use super::RequestResult;
use crate::core::cluster::stores::PersistedStoreState;
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};

/// Maximum length of an address: a DNS name and a port.
const MAX_ADDRESS_BYTES: usize = 260;

impl LeaderRequest for wire::NodeReport {
    type Response = wire::NodeOrders;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let (state, id) = (ctx.state, StoreId(self.store_id));
        if !(1..=MAX_ADDRESS_BYTES).contains(&self.address.len()) {
            let message = format!("a node's address must have 1 to {MAX_ADDRESS_BYTES} bytes");
            return Err(PlacementRefusal::new(RefusalKind::InvalidArgument, message));
        }
        let Some(store) = state.stores().get(&id) else {
            let message = format!("{id} is not known to this cluster; join first");
            return Err(PlacementRefusal::new(RefusalKind::NotFound, message));
        };
        let (raft_progress, now) = (ctx.raft_progress(), ctx.at.now);
        if !store.persisted_state.is_gone()
            && let Some(command) = ctx.leader.handle_node_report(state, &raft_progress, self, now)
        {
            return Ok(RequestStep::Propose(command));
        }
        Ok(RequestStep::Response(wire::NodeOrders {
            run_member: state.nodes().get(&id).is_some_and(|node| node.is_offered_seat),
            members: ctx.local.members(state).map(|member| member.address.clone()).collect(),
            removed: store.persisted_state == PersistedStoreState::Left,
        }))
    }
}
