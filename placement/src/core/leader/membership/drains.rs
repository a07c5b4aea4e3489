//! Drained stores, which keep their replicas and votes but lead nothing until a user reverses that.
//!
//! The evict-leader scheduler moves the leaders of regions. This module moves placement's own, which
//! also leaves a node whose store is slow or failing.

use quorate_proto::wire::placement::Condition;
use quorate_proto::wire::placement_state::DrainStore;
use quorate_proto::{NodeId, RegionId, Role, StoreId};
use thiserror::Error;

use super::placement_membership::{PlacementGroupStep, placement_group};
use crate::core::cluster::tree::{RegionStatus, RegionTree};
use crate::core::leader::raft_progress::RaftProgress;
use crate::core::leader::running::{PLACEMENT_GROUP, RunningChanges};
use crate::core::replicated::command::Command;
use crate::core::replicated::state::ClusterState;
use crate::core::scheduling::schedulers::evict_leader;

/// The kind of the status condition of a drained store. It is not a problem.
pub const STORE_DRAINED: &str = "store-drained";

/// The reason why a drain or its reverse is refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum DrainRefusal {
    #[error("{0} is not a store of this cluster; `quorate store list` shows the stores")]
    Unknown(StoreId),
    #[error("{0} cannot be drained: it has the only voter of {1}")]
    SoleVoter(StoreId, RegionId),
    #[error(
        "{0} cannot be drained: all other voters of {1} are drained; undrain one of them first"
    )]
    OthersDrained(StoreId, RegionId),
    #[error("no leader would move: run `quorate scheduler resume evict-leader` first")]
    Paused,
}

/// Returns the command that drains a store, or that lets it lead again.
///
/// # Errors
/// If the store is unknown, or its leaders could never move.
pub(crate) fn drain_store(
    tree: &RegionTree,
    state: &ClusterState,
    store: StoreId,
    drained: bool,
) -> Result<Command, DrainRefusal> {
    if !is_present(state, store) {
        return Err(DrainRefusal::Unknown(store));
    }
    if drained {
        if state.settings().paused_schedulers().contains(evict_leader::NAME) {
            return Err(DrainRefusal::Paused);
        }
        tree.hosted_by(store).try_for_each(|info| check_successor(state, info, store))?;
    }
    Ok(Command::DrainStore(DrainStore { store_id: store.0, drained }))
}

/// Returns why a placement member should not lead, if its node's store may not.
pub(crate) fn member_eviction(state: &ClusterState, member: NodeId) -> Option<String> {
    let store = state.node_of(member)?.store;
    if state.drained_stores().contains(&store) {
        Some(format!("{store} is drained"))
    } else {
        // The next leader must know the mark, or it could hand leadership back.
        state.slow_stores().get(&store).map(|slow| format!("{store} {slow}"))
    }
}

/// Returns a transfer of placement's leadership, if this member should not lead and another can.
/// A membership change has priority, because it may need this member as the leader.
pub(crate) fn evict_placement_leader(
    changes: &RunningChanges,
    state: &ClusterState,
    raft_progress: &RaftProgress,
) -> Option<PlacementGroupStep> {
    let why = member_eviction(state, raft_progress.me)?;
    let records = changes.lifecycles().of(PLACEMENT_GROUP);
    let group = placement_group(changes, state, raft_progress);
    let successor = group.members.iter().find(|it| {
        it.can_lead
            && it.silent_ms == 0
            && !it.poorly_connected
            && member_eviction(state, it.node).is_none()
    })?;
    let is_changing = group.is_joint() || records.iter().any(|it| it.has_pending_change());
    (!is_changing).then_some(PlacementGroupStep::Transfer { to: successor.node, why })
}

/// Describes the drained stores.
pub fn conditions(state: &ClusterState) -> impl Iterator<Item = Condition> {
    state.drained_stores().iter().filter(|id| is_present(state, **id)).map(|id| Condition {
        kind: STORE_DRAINED.to_owned(),
        text: "is drained".to_owned(),
        process: id.to_string(),
    })
}

fn is_present(state: &ClusterState, store: StoreId) -> bool {
    state.stores().get(&store).is_some_and(|it| !it.persisted_state.is_gone())
}

/// Checks that a region has a voter that may lead once `store` is drained.
fn check_successor(
    state: &ClusterState,
    info: &RegionStatus,
    store: StoreId,
) -> Result<(), DrainRefusal> {
    let mut others = info
        .region
        .peers
        .iter()
        .filter(|it| it.store != store && it.role != Role::Learner)
        .peekable();
    if others.peek().is_none() {
        Err(DrainRefusal::SoleVoter(store, info.region.id))
    } else if others.all(|it| state.drained_stores().contains(&it.store)) {
        Err(DrainRefusal::OthersDrained(store, info.region.id))
    } else {
        Ok(())
    }
}
