//! The replicated list of nodes, and which placement member belongs to which.
//!
//! A member is matched to its node by address once, when it joins or when the node first reports
//! it. From then on the two are linked by id.

use std::collections::BTreeMap;

use quorate_engine::WriteBatch;
use quorate_proto::wire::placement_state::{OfferSeat, RegisterNode};
use quorate_proto::{NodeId, StoreId};

use super::ClusterState;
use crate::core::cluster::nodes::NodeInfo;
use crate::core::replicated::command::{CommandOutcome, PlacementMember};
use crate::core::replicated::record::StoredRecord;

impl ClusterState {
    /// Returns all nodes, including removed ones.
    pub fn nodes(&self) -> &BTreeMap<StoreId, NodeInfo> {
        &self.nodes
    }

    /// Returns the newest of a node's members that is in the placement group.
    pub fn seat_of(&self, store: StoreId) -> Option<&PlacementMember> {
        self.nodes.get(&store)?.members.iter().rev().find_map(|id| self.members.get(id))
    }

    /// Returns the node of a member, or `None` if the member is a separate process.
    pub fn node_of(&self, member: NodeId) -> Option<&NodeInfo> {
        self.nodes.values().find(|node| node.members.contains(&member))
    }

    /// Returns the node that was chosen to take a member's seat on request.
    pub fn successor_of(&self, member: NodeId) -> Option<&NodeInfo> {
        self.nodes.values().find(|node| node.replacing == Some(member))
    }

    /// Returns whether a node has a member that waits to be added to the group.
    pub fn has_pending_member(&self, node: &NodeInfo) -> bool {
        self.pending_candidates().any(|candidate| node.members.contains(&candidate.id))
    }

    pub(super) fn register_node(
        &mut self,
        RegisterNode { store_id, address, member_id }: RegisterNode,
        batch: &mut WriteBatch,
    ) -> CommandOutcome {
        let store = StoreId(store_id);
        let node = self.nodes.entry(store).or_default();
        (node.store, node.address) = (store, address);
        StoredRecord::Node(node.clone()).put(batch);
        if member_id != 0 {
            self.assign_member(NodeId(member_id), store, batch);
        }
        CommandOutcome::Done
    }

    pub(super) fn offer_seat(
        &mut self,
        offer: OfferSeat,
        batch: &mut WriteBatch,
    ) -> CommandOutcome {
        if let Some(node) = self.nodes.get_mut(&StoreId(offer.store_id)) {
            node.is_offered_seat = offer.is_offered;
            if let Some(member) = offer.replacing {
                node.replacing = (member != 0).then_some(NodeId(member));
            }
            StoredRecord::Node(node.clone()).put(batch);
        }
        CommandOutcome::Done
    }

    /// Assigns a joining member to the node at its address, if that node was offered a seat.
    pub(super) fn accept_seat(&mut self, member: NodeId, batch: &mut WriteBatch) {
        let Some(joining) = self.pending_candidates().find(|it| it.id == member) else { return };
        let is_host = |node: &&NodeInfo| node.is_offered_seat && node.address == joining.address;
        if let Some(store) = self.nodes.values().rfind(is_host).map(|node| node.store) {
            self.assign_member(member, store, batch);
        }
    }

    fn assign_member(&mut self, member: NodeId, store: StoreId, batch: &mut WriteBatch) {
        let is_removed = |id: &NodeId| self.candidates.get(id).is_some_and(|it| it.is_removed);
        let nodes = self.nodes.values_mut();
        for node in nodes.filter(|node| node.store == store || node.members.contains(&member)) {
            node.members.retain(|id| *id != member && !is_removed(id));
            if node.store == store {
                node.members.push(member);
                node.is_offered_seat = false;
            }
            StoredRecord::Node(node.clone()).put(batch);
        }
    }
}
