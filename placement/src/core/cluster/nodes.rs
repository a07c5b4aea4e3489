//! Nodes: stores whose process can also run a placement member (`quorate start`).
//!
//! A node is identified by its store. If it runs a member, it has a *seat* in the placement group.

use quorate_proto::wire::placement_state as wire;
use quorate_proto::{NodeId, Role, StoreId};

/// The smallest number of nodes that survives the failure of one.
pub const MIN_REDUNDANT_NODES: usize = 3;

/// The replicated record of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeInfo {
    /// Its store.
    pub store: StoreId,
    /// The `HOST:PORT` at which it runs, or would run, a placement member.
    pub address: String,
    /// Its placement members, newest last. Only the newest can be running, and any of them may have
    /// been removed from the group.
    pub members: Vec<NodeId>,
    /// Whether it is asked to start a new member.
    pub is_offered_seat: bool,
    /// A member that an administrator has asked to leave. If this node cannot take its seat,
    /// another one does.
    pub replacing: Option<NodeId>,
}

/// A node's part in the placement group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seat {
    /// It runs only a store.
    None,
    /// It is starting a member.
    Joining,
    /// Its member is a learner.
    Learner,
    /// Its member is being promoted or demoted in a joint configuration.
    Changing,
    /// Its member is a voter.
    Voter,
}

impl Seat {
    /// Returns the user-visible name.
    pub const fn name(self) -> &'static str {
        match self {
            Seat::None => "none",
            Seat::Joining => "joining",
            Seat::Learner => "learner",
            Seat::Changing => "changing",
            Seat::Voter => "voter",
        }
    }
}

impl From<Role> for Seat {
    fn from(role: Role) -> Self {
        match role {
            Role::Voter => Seat::Voter,
            Role::Learner => Seat::Learner,
            Role::IncomingVoter | Role::DemotingVoter => Seat::Changing,
        }
    }
}

impl From<&NodeInfo> for wire::Node {
    fn from(node: &NodeInfo) -> Self {
        Self {
            store_id: node.store.0,
            address: node.address.clone(),
            member_ids: node.members.iter().map(|member| member.0).collect(),
            is_offered_seat: node.is_offered_seat,
            replacing: node.replacing.map_or(0, NodeId::get),
        }
    }
}

impl From<wire::Node> for NodeInfo {
    fn from(node: wire::Node) -> Self {
        Self {
            store: StoreId(node.store_id),
            address: node.address,
            members: node.member_ids.into_iter().map(NodeId).collect(),
            replacing: (node.replacing != 0).then_some(NodeId(node.replacing)),
            is_offered_seat: node.is_offered_seat,
        }
    }
}
