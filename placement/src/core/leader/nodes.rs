//! Nodes' reports, their status, and the conditions for removing a node.

use std::sync::Arc;

use quorate_consensus::time::Instant;
use quorate_proto::{NodeId, StoreId};
use quorate_wire::placement::{NodeReport, NodeStatus};
use quorate_wire::placement_state::RegisterNode;
use quorate_wire::{advice, phrase};

use super::{Leader, MAX_VOTERS, RaftProgress, RemoveRefusal};
use crate::core::cluster::events::{PendingEvent, Severity};
use crate::core::cluster::nodes::{MIN_REDUNDANT_NODES, NodeInfo, Seat};
use crate::core::cluster::stores::{Liveness, PersistedStoreState, StoreInfo, StoreState};
use crate::core::replicated::command::{Command, PlacementMember};
use crate::core::replicated::state::ClusterState;

/// What this leader has observed of a node.
#[derive(Debug, Default)]
pub(super) struct NodeContact {
    /// When the node last reported.
    pub(super) at: Instant,
    /// Whether it then had a member's data directory.
    pub(super) has_member: bool,
    /// When the timeout of its open offer started.
    pub(super) offered_at: Option<Instant>,
    /// How often it has failed to fill a seat.
    pub(super) failures: u32,
}

/// Returns the number of voters with which placement survives as many failures as the regions.
pub(super) fn min_voters(state: &ClusterState) -> usize {
    state.cluster().map_or(1, |cluster| cluster.replicas as usize).min(MAX_VOTERS)
}

/// Returns the members that belong to no node.
fn separate_members(state: &ClusterState) -> impl Iterator<Item = &PlacementMember> {
    state.members().values().filter(|member| state.node_of(member.id).is_none())
}

/// Returns the two nodes that remain, if a removal with `--shrink` leaves no other store.
pub(super) fn shrinking_to(state: &ClusterState) -> Option<[StoreId; 2]> {
    let is_leaving =
        |it: &Arc<StoreInfo>| matches!(it.persisted_state, PersistedStoreState::Leaving { .. });
    state.stores().values().any(is_leaving).then(|| last_two_nodes(state, None))?
}

/// Returns the stores other than `without` that are not being removed, if they are exactly two
/// nodes and the cluster has no separate placement member. Two nodes have one voter and one learner,
/// as they do while a cluster grows.
fn last_two_nodes(state: &ClusterState, without: Option<StoreId>) -> Option<[StoreId; 2]> {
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
pub(super) fn shrink_roles(state: &ClusterState) -> Option<(StoreId, StoreId)> {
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

impl Leader {
    /// Records the report of a node whose store has joined. Returns a command if the node's
    /// replicated record must change.
    pub fn handle_node_report(
        &mut self,
        state: &ClusterState,
        raft_progress: &RaftProgress,
        report: &NodeReport,
        now: Instant,
    ) -> Option<Command> {
        if !state.supports_nodes() {
            return None;
        }
        let (store, address) = (StoreId(report.store_id), report.address.clone());
        let known = state.nodes().get(&store);
        if known.is_none() && !self.node_contacts.contains_key(&store) {
            let text = phrase![store, format!(" is a node at {address}")];
            let event = PendingEvent::new(Severity::Info, "node-joined", text, self.time_ms(now));
            self.batcher.emit(event.with_node(store));
        }
        // Placement may yet refuse a process that claims a new address, which can be another node's.
        if known.is_some_and(|node| node.address != address) && !self.stores.is_alive(store, now) {
            return None;
        }
        let contact = self.node_contacts.entry(store).or_default();
        (contact.at, contact.has_member) = (now, report.has_member);
        let lacks_member = report.has_member
            && state.seat_of(store).is_none()
            && known.is_none_or(|node| !state.has_pending_member(node));
        let member = match lacks_member {
            // A converted machine's member may not have responded yet, but already stops with it.
            true => self.unclaimed_member(state, raft_progress, &address, now).or_else(|| {
                let converted = separate_members(state).filter(|it| it.address == address).last();
                converted.filter(|_| known.is_none()).map(|it| it.id)
            }),
            false => None,
        };
        // A node that answers an offer has a new member, not that of its predecessor.
        let is_offered = known.is_some_and(|node| node.is_offered_seat);
        let member = member.filter(|id| !is_offered || state.node_of(*id).is_none());
        if member.is_none() && known.is_some_and(|node| node.address == address) {
            return None;
        }
        let member_id = member.map_or(0, |member| member.0);
        Some(Command::RegisterNode(RegisterNode { store_id: store.0, address, member_id }))
    }

    /// Returns the running member at an address, unless it belongs to a node that still has its
    /// store. This finds the members that did not join on an offer, such as the founder's.
    fn unclaimed_member(
        &self,
        state: &ClusterState,
        raft_progress: &RaftProgress,
        address: &str,
        now: Instant,
    ) -> Option<NodeId> {
        let at_address = state.members().values().filter(|member| member.address == address);
        at_address.map(|member| member.id).rfind(|id| {
            let owner = state.node_of(*id).and_then(|node| state.stores().get(&node.store));
            let progress = raft_progress.others.iter().find(|other| other.member == *id);
            owner.is_none_or(|store| self.stores.is_lost(store, now))
                && progress.is_none_or(|it| it.silent_ms == 0 && it.matched.0 > 0)
        })
    }

    /// Lists the nodes that are part of the cluster.
    pub fn node_statuses(&self, state: &ClusterState) -> Vec<NodeStatus> {
        self.list_nodes(state, false)
    }

    /// Lists the nodes that were removed or replaced.
    pub fn former_nodes(&self, state: &ClusterState) -> Vec<NodeStatus> {
        self.list_nodes(state, true)
    }

    fn list_nodes(&self, state: &ClusterState, retired: bool) -> Vec<NodeStatus> {
        let is_listed = |node: &&NodeInfo| {
            state.stores().get(&node.store).is_some_and(|it| self.is_retired(state, it) == retired)
        };
        let status = |node: &NodeInfo| {
            let member = state.seat_of(node.store);
            let seat = match member {
                Some(member) => member.role.into(),
                None if node.is_offered_seat || state.has_pending_member(node) => Seat::Joining,
                None => Seat::None,
            };
            NodeStatus {
                store_id: node.store.0,
                address: node.address.clone(),
                member_id: member.map_or(0, |member| member.id.0),
                seat: seat.name().to_owned(),
            }
        };
        state.nodes().values().filter(is_listed).map(status).collect()
    }

    /// Returns the state of each store for the metrics. A node that has been replaced counts as
    /// left, because no process is missing.
    pub fn store_state_names(&self, state: &ClusterState, now: Instant) -> Vec<&'static str> {
        let names = state.stores().values().map(|store| {
            match state.nodes().contains_key(&store.id) && self.is_retired(state, store) {
                true => StoreState::Left.name(),
                false => self.state_name(store, now),
            }
        });
        names.collect()
    }

    /// Returns whether a store was removed, or has lost its data and been replaced everywhere.
    fn is_retired(&self, state: &ClusterState, store: &StoreInfo) -> bool {
        store.persisted_state == PersistedStoreState::Left
            || (self.stores.data_loss(store).is_some()
                && !self.health.saved_copies.is_held(store.id)
                && self.tree.hosted_by(store.id).next().is_none()
                && state.seat_of(store.id).is_none())
    }

    /// Returns whether the cluster consists of one or two nodes. It then lacks replicas by choice.
    pub(super) fn is_small(&self, state: &ClusterState) -> bool {
        let stores = state.stores().values().filter(|store| !self.is_retired(state, store));
        !state.nodes().is_empty() && stores.count() < MIN_REDUNDANT_NODES
    }

    /// Returns whether a store is neither lost nor being removed.
    pub(super) fn is_staying(&self, store: &StoreInfo, now: Instant) -> bool {
        !matches!(store.persisted_state, PersistedStoreState::Leaving { .. })
            && !self.stores.is_lost(store, now)
    }

    /// Returns whether `store` is a node without which two working nodes would remain.
    pub(super) fn may_shrink(&self, state: &ClusterState, store: StoreId, now: Instant) -> bool {
        let works = |id: &StoreId| {
            !self.is_removal_approved(*id, now)
                && state
                    .stores()
                    .get(id)
                    .is_some_and(|it| self.stores.liveness(it, now) == Liveness::Reporting)
                && self.stores.last(*id).is_none_or(|it| !it.stats.disk_full)
        };
        state.nodes().contains_key(&store)
            && last_two_nodes(state, Some(store)).is_some_and(|pair| pair.iter().all(works))
    }

    /// Checks that placement can keep enough voters without the node of `store`, if it is a node.
    pub(super) fn check_node_removal(
        &self,
        state: &ClusterState,
        store: StoreId,
        dead: bool,
        now: Instant,
    ) -> Result<(), RemoveRefusal> {
        let stays = |id: &StoreId| {
            !self.is_removal_approved(*id, now)
                && state.stores().get(id).is_some_and(|store| self.is_staying(store, now))
        };
        let could_vote = !dead && state.nodes().contains_key(&store) && stays(&store);
        if !could_vote && state.seat_of(store).is_none_or(|member| !member.votes()) {
            return Ok(());
        }
        // A separate member cannot return to an address that a node has taken.
        let nodes = self.node_statuses(state);
        let separate = separate_members(state)
            .filter(|member| nodes.iter().all(|it| it.address != member.address));
        let others = state.nodes().keys().filter(|id| **id != store && stays(id));
        let remaining = separate.count() + others.count();
        let voters = state.members().values().filter(|it| it.to_raft_member().is_incoming());
        let needed = voters.count().min(min_voters(state));
        match remaining {
            0 => Err(RemoveRefusal::LastNode(store)),
            _ if remaining < needed => {
                let advice = if self.may_shrink(state, store, now) {
                    let host = format!("{store}:");
                    let is_host = state.nodes().values().any(|it| it.address.starts_with(&host));
                    advice::shrink(store, is_host, dead).when("to accept that")
                } else if min_voters(state) > MIN_REDUNDANT_NODES {
                    let replicas = ((remaining - 1) | 1).max(MIN_REDUNDANT_NODES);
                    advice::set_replicas(replicas).when("to accept that")
                } else {
                    // With `replicas=1`, each node would hold the only copy of some regions.
                    advice::resolve_problems().when("if another node is down, leaving or full")
                };
                let advice = advice.to_string();
                Err(RemoveRefusal::TooFewNodes { store, remaining, needed, advice })
            }
            _ => Ok(()),
        }
    }

    /// Describes the seat that a leaving node has yet to hand over.
    pub(super) fn remaining_seat(&self, state: &ClusterState, store: StoreId) -> Option<String> {
        let member = &state.seat_of(store)?.name;
        Some(match self.placement_wait_reason() {
            "" => format!("its member {member} has not handed over its placement seat yet"),
            why => format!("its member {member} is handing over its placement seat: {why}"),
        })
    }
}
