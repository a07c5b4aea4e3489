//! How many nodes and placement voters the cluster keeps, and which nodes remain after a removal
//! with `--shrink`. All of this follows from the replicated state.

use std::sync::Arc;

use quorate_proto::StoreId;

use crate::core::cluster::nodes::MIN_REDUNDANT_NODES;
use crate::core::cluster::stores::{PersistedStoreState, StoreInfo};
use crate::core::replicated::command::PlacementMember;
use crate::core::replicated::state::ClusterState;

/// Maximum number of voters in the placement group; more would only slow it down.
pub const MAX_VOTERS: usize = 5;

/// Returns the number of voters with which placement survives as many failures as the regions.
pub(crate) fn min_voters(state: &ClusterState) -> usize {
    state.cluster().map_or(1, |cluster| cluster.replicas as usize).min(MAX_VOTERS)
}

/// Returns the members that belong to no node.
pub(crate) fn separate_members(state: &ClusterState) -> impl Iterator<Item = &PlacementMember> {
    state.members().values().filter(|member| state.node_of(member.id).is_none())
}

/// Returns the two nodes that remain, if a removal with `--shrink` leaves no other store.
pub(crate) fn shrinking_to(state: &ClusterState) -> Option<[StoreId; 2]> {
    let is_leaving =
        |it: &Arc<StoreInfo>| matches!(it.persisted_state, PersistedStoreState::Leaving { .. });
    state.stores().values().any(is_leaving).then(|| last_two_nodes(state, None))?
}

/// Returns the stores other than `without` that are not being removed, if they are exactly two
/// nodes and the cluster has no separate placement member. Two nodes have one voter and one learner,
/// as they do while a cluster grows.
pub(crate) fn last_two_nodes(
    state: &ClusterState,
    without: Option<StoreId>,
) -> Option<[StoreId; 2]> {
    // The store on a replaced disk stays active for a moment after the others have taken over.
    let is_replaced =
        |store: &StoreInfo| store.is_address_taken() && state.seat_of(store.id).is_none();
    let staying = state.stores().values().filter(|store| !is_replaced(store)).filter(|store| {
        matches!(store.persisted_state, PersistedStoreState::Joining | PersistedStoreState::Active)
            && Some(store.id) != without
    });
    let pair: [StoreId; 2] = staying.map(|store| store.id).collect::<Vec<_>>().try_into().ok()?;
    let are_nodes = pair.iter().all(|store| state.nodes().contains_key(store))
        && separate_members(state).next().is_none();
    (are_nodes && min_voters(state) == MIN_REDUNDANT_NODES).then_some(pair)
}

/// Returns the node that keeps the votes of a cluster that shrinks to two nodes, and then the other.
/// The regions follow placement, so that one node can stop without an outage.
pub(crate) fn shrink_roles(state: &ClusterState) -> Option<(StoreId, StoreId)> {
    let [one, other] = shrinking_to(state)?;
    // Until placement has a single voter, it is open which node keeps that vote.
    if state.members().values().filter(|member| member.votes()).count() != 1 {
        return None;
    }
    let votes = |store| state.seat_of(store).is_some_and(|member| member.votes());
    match (votes(one), votes(other)) {
        (true, false) => Some((one, other)),
        (false, true) => Some((other, one)),
        (true, true) | (false, false) => None,
    }
}
