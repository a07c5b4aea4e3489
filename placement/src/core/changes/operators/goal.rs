//! Operator goals, and the candidates from which operators are created.
//!
//! An [`OperatorGoal`] describes a region's desired end state, not the steps that lead to it. The
//! controller repeatedly derives the next step from the goal and the reported region, so any
//! placement leader can resume an operator at any point.

use std::fmt;

use bytes::Bytes;
use quorate_proto::text::plural;
use quorate_proto::{Epoch, RegionId, StoreId};

use crate::core::changes::lifecycle::{MemberChange, ReplicaRole};

/// The desired end state of a region.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant documents its fields")]
pub enum OperatorGoal {
    /// Transfers leadership to the peer on another store.
    TransferLeader { from: StoreId, to: StoreId },
    /// Splits the region at these keys, which ascend and lie strictly inside it. Without keys,
    /// splits it in half by size.
    Split { keys: Vec<Bytes> },
    /// Splits the region into at most this many parts of equal load. Its store chooses the keys,
    /// and refuses if none divide the load.
    SplitByLoad { parts: usize },
    /// Changes the region's replicas or their roles.
    Members(MemberChange),
    /// Leaves a joint configuration that no other operator is driving.
    LeaveJoint,
    /// Merges the region (the source) into the adjacent region `target`. The source freezes (stops
    /// serving), and the target takes over its keys. `start` is the source's first key: after the
    /// merge, the region that contains `start` contains the source's whole range.
    MergeInto { target: RegionId, start: Bytes },
    /// Rolls back a merge, so that the frozen region resumes serving.
    RollBackMerge { target: RegionId, start: Bytes },
}

impl OperatorGoal {
    /// Creates the goal of adding a replica.
    pub fn add_replica(to: StoreId, role: ReplicaRole) -> Self {
        OperatorGoal::Members(MemberChange::Add { to: to.into(), role })
    }

    /// Creates the goal of moving a replica to another store.
    pub fn move_replica(from: StoreId, to: StoreId) -> Self {
        OperatorGoal::Members(MemberChange::Move { from: from.into(), to: to.into() })
    }

    /// Creates the goal of removing a replica.
    pub fn remove_replica(from: StoreId) -> Self {
        OperatorGoal::Members(MemberChange::Remove { from: from.into() })
    }

    /// The names of all kinds of goal.
    pub const KINDS: [&'static str; 10] = [
        "transfer-leader",
        "split",
        "add-replica",
        "move-replica",
        "remove-replica",
        "promote",
        "demote",
        "leave-joint",
        "merge",
        "roll-back-merge",
    ];

    /// Returns the user-visible name of the kind.
    pub const fn kind(&self) -> &'static str {
        match self {
            OperatorGoal::TransferLeader { .. } => "transfer-leader",
            OperatorGoal::Split { .. } | OperatorGoal::SplitByLoad { .. } => "split",
            OperatorGoal::Members(MemberChange::Add { .. }) => "add-replica",
            OperatorGoal::Members(MemberChange::Move { .. }) => "move-replica",
            OperatorGoal::Members(MemberChange::Remove { .. }) => "remove-replica",
            OperatorGoal::Members(MemberChange::Promote { .. }) => "promote",
            OperatorGoal::Members(MemberChange::Demote { .. }) => "demote",
            OperatorGoal::LeaveJoint => "leave-joint",
            OperatorGoal::MergeInto { .. } => "merge",
            OperatorGoal::RollBackMerge { .. } => "roll-back-merge",
        }
    }

    /// Returns whether this is a membership change, which the `lifecycle` state machine drives.
    pub const fn changes_members(&self) -> bool {
        matches!(self, OperatorGoal::Members(_) | OperatorGoal::LeaveJoint)
    }

    /// Returns the store that loses a replica and the store that gains one.
    pub fn moves_replica(&self) -> (Option<StoreId>, Option<StoreId>) {
        let OperatorGoal::Members(change) = self else { return (None, None) };
        match change {
            MemberChange::Add { to, .. } => (None, Some((*to).into())),
            MemberChange::Move { from, to } => (Some((*from).into()), Some((*to).into())),
            MemberChange::Remove { from } => (Some((*from).into()), None),
            MemberChange::Promote { .. } | MemberChange::Demote { .. } => (None, None),
        }
    }

    /// Returns the target region if this is a merge or a merge rollback.
    pub const fn merge_target(&self) -> Option<RegionId> {
        match self {
            OperatorGoal::MergeInto { target, .. } | OperatorGoal::RollBackMerge { target, .. } => {
                Some(*target)
            }
            OperatorGoal::TransferLeader { .. }
            | OperatorGoal::Split { .. }
            | OperatorGoal::SplitByLoad { .. }
            | OperatorGoal::Members(_)
            | OperatorGoal::LeaveJoint => None,
        }
    }

    /// Returns whether the goal has a single step, so that its operator ends when a store executes
    /// or refuses that step.
    pub const fn is_one_step(&self) -> bool {
        !self.changes_members() && self.merge_target().is_none()
    }

    /// Returns whether the goal names a replica on `store`.
    pub fn involves(&self, store: StoreId) -> bool {
        match self {
            OperatorGoal::TransferLeader { from, to } => [from, to].contains(&&store),
            OperatorGoal::Members(change) => change.nodes().contains(&store.into()),
            OperatorGoal::Split { .. }
            | OperatorGoal::SplitByLoad { .. }
            | OperatorGoal::LeaveJoint
            | OperatorGoal::MergeInto { .. }
            | OperatorGoal::RollBackMerge { .. } => false,
        }
    }

    /// Returns how long the operator may run without progress, in milliseconds.
    pub fn timeout_ms(&self) -> u64 {
        super::millis(match self {
            OperatorGoal::TransferLeader { .. } => super::TRANSFER_TIMEOUT,
            OperatorGoal::Split { .. } | OperatorGoal::SplitByLoad { .. } => super::SPLIT_TIMEOUT,
            OperatorGoal::Members(_) | OperatorGoal::LeaveJoint => super::CHANGE_TIMEOUT,
            OperatorGoal::MergeInto { .. } => super::MERGE_TIMEOUT,
            OperatorGoal::RollBackMerge { .. } => super::ROLLBACK_TIMEOUT,
        })
    }
}

impl fmt::Display for OperatorGoal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OperatorGoal::TransferLeader { from, to } => {
                write!(f, "leadership from {from} to {to}")
            }
            OperatorGoal::Split { keys } if keys.is_empty() => write!(f, "split in half"),
            OperatorGoal::Split { keys } => write!(f, "split at {}", plural(keys.len(), "key")),
            OperatorGoal::SplitByLoad { parts } => write!(f, "split by load into {parts} parts"),
            OperatorGoal::Members(change) => {
                f.write_str(&change.describe(|node| StoreId::from(node).to_string()))
            }
            OperatorGoal::LeaveJoint => write!(f, "leave the joint configuration"),
            OperatorGoal::MergeInto { target, .. } => write!(f, "merge into {target}"),
            OperatorGoal::RollBackMerge { target, .. } => {
                write!(f, "roll back the merge into {target}")
            }
        }
    }
}

/// A proposed operator that has not started yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperatorCandidate {
    /// The region to change.
    pub region: RegionId,
    /// The region's epoch when the operator was planned.
    pub epoch: Epoch,
    /// The desired end state.
    pub goal: OperatorGoal,
    /// The proposer, such as `replica-checker`, `balance-region` or `request`.
    pub proposer: &'static str,
    /// Why the operator is proposed, for display to users.
    pub reason: String,
}
