//! Membership changes that users and schedulers request, the Raft configuration changes that they
//! consist of, and the result of one step of the *lifecycle*: the state machine that adds, promotes
//! and removes members.

use quorate_proto::{NodeId, PeerId};

use super::{MemberRecord, ReplicaRole};
use crate::core::cluster::events::PendingEvent;

/// A requested change of a group's members. It never changes a configuration directly: it creates a
/// `MemberRecord` for each affected member ([`super::begin()`]), from which the lifecycle derives
/// the configuration changes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant documents its fields")]
pub enum MemberChange {
    /// Adds a member. A future voter (`ReplicaRole::Standard`) waits as a learner until it can be
    /// promoted together with a second learner (its partner), so that the number of voters stays
    /// odd.
    Add { to: NodeId, role: ReplicaRole },
    /// Replaces a member with a new one, or with an existing learner, in the same role: add, catch
    /// up, swap in one joint change, remove.
    Move { from: NodeId, to: NodeId },
    /// Removes a member: a learner alone, or a voter together with a second voter, so that the
    /// number of voters stays odd.
    Remove { from: NodeId },
    /// Promotes caught-up learners to voters in one joint change.
    Promote { nodes: Vec<NodeId> },
    /// Demotes voters to learners in one joint change.
    Demote { nodes: Vec<NodeId> },
}

impl MemberChange {
    /// Returns the nodes that the change names.
    pub fn nodes(&self) -> Vec<NodeId> {
        match self {
            MemberChange::Add { to, .. } => vec![*to],
            MemberChange::Move { from, to } => vec![*from, *to],
            MemberChange::Remove { from } => vec![*from],
            MemberChange::Promote { nodes } | MemberChange::Demote { nodes } => nodes.clone(),
        }
    }

    /// Returns whether voters other than the named ones may have to change too, because voters
    /// leave in pairs.
    pub fn needs_partners(&self) -> bool {
        matches!(self, MemberChange::Remove { .. } | MemberChange::Demote { .. })
    }

    /// Describes the change, using `name` to display nodes.
    pub fn describe(&self, name: impl Fn(NodeId) -> String) -> String {
        // The same notation as `Group::names`.
        let list =
            |nodes: &[NodeId]| nodes.iter().map(|node| name(*node)).collect::<Vec<_>>().join("+");
        match self {
            MemberChange::Add { to, role } => {
                let article = match role {
                    ReplicaRole::Standard => "a",
                    ReplicaRole::PermanentLearner => "an",
                };
                format!("add {article} {} replica on {}", role.name(), name(*to))
            }
            MemberChange::Move { from, to } => {
                format!("move a replica from {} to {}", name(*from), name(*to))
            }
            MemberChange::Remove { from } => format!("remove the replica on {}", name(*from)),
            MemberChange::Promote { nodes } => format!("promote {}", list(nodes)),
            MemberChange::Demote { nodes } => format!("demote {}", list(nodes)),
        }
    }
}

/// One Raft configuration change. Each is a compare-and-set on the region's epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant documents its fields")]
pub enum ConfChange {
    /// Adds a learner, with a peer id that has never been used.
    AddLearner { node: NodeId, peer: PeerId },
    /// Enters a joint configuration: the learners in `promote` become incoming voters, and the
    /// voters in `demote` become demoting voters.
    EnterJoint { promote: Vec<PeerId>, demote: Vec<PeerId> },
    /// Leaves the joint configuration: incoming voters become voters, and demoting voters become
    /// learners.
    LeaveJoint,
    /// Removes a learner.
    RemoveLearner { peer: PeerId },
}

/// The next action for a group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant documents its fields")]
pub enum ConfStep {
    /// There is nothing to do or to wait for.
    Nothing,
    /// Wait, for the given reason.
    Wait(String),
    /// Propose this configuration change.
    Change(ConfChange),
    /// First transfer leadership to this voter, for the given reason.
    TransferLeader { to: NodeId, why: String },
}

/// The result of one lifecycle step.
#[derive(Clone, Debug, PartialEq)]
pub struct StepResult {
    /// The updated records.
    pub records: Vec<MemberRecord>,
    /// The next action.
    pub next: ConfStep,
    /// The resulting events in order, such as `member-joined`, `member-ready`, `member-promoted`.
    pub events: Vec<PendingEvent>,
}
