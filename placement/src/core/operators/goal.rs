//! What an operator is for, and the drafts from which operators are made.
//!
//! A [`Goal`] says what shall be true of a region in the end, not how to get there. The controller
//! derives the next primitive step from the goal and from the region as it is reported, again and
//! again, so that a goal can be pursued by whoever leads placement, from any point on the way.

use std::fmt;

use bytes::Bytes;
use quorate_proto::{Epoch, RegionId, StoreId};

use crate::core::lifecycle::{MemberChange, ReplicaRole};

/// What shall become true of a region.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "a variant says what its fields are")]
pub enum Goal {
    /// Leadership goes to the peer on another store.
    TransferLeader { from: StoreId, to: StoreId },
    /// The region is split at these keys, ascending and each strictly inside it; or in half by size
    /// where there are none.
    Split { keys: Vec<Bytes> },
    /// Who replicates the region changes, or who of them votes.
    Members(MemberChange),
    /// A joint configuration that nobody is busy with is completed.
    LeaveJoint,
    /// The region is merged into its neighbour: it stops, and its keys become the neighbour's. The region
    /// that holds its first key, `start`, afterwards holds them all.
    MergeInto { target: RegionId, start: Bytes },
    /// The region was stopped to be merged, which shall not come about: it goes on.
    RollBackMerge { target: RegionId, start: Bytes },
}

impl Goal {
    /// A new replica.
    pub fn add_replica(to: StoreId, role: ReplicaRole) -> Self {
        Goal::Members(MemberChange::Add { to: to.into(), role })
    }

    /// One in place of another.
    pub fn move_replica(from: StoreId, to: StoreId) -> Self {
        Goal::Members(MemberChange::Move { from: from.into(), to: to.into() })
    }

    /// One less.
    pub fn remove_replica(from: StoreId) -> Self {
        Goal::Members(MemberChange::Remove { from: from.into() })
    }

    /// All kinds.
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

    /// The kind, as people read it.
    pub const fn kind(&self) -> &'static str {
        match self {
            Goal::TransferLeader { .. } => "transfer-leader",
            Goal::Split { .. } => "split",
            Goal::Members(MemberChange::Add { .. }) => "add-replica",
            Goal::Members(MemberChange::Move { .. }) => "move-replica",
            Goal::Members(MemberChange::Remove { .. }) => "remove-replica",
            Goal::Members(MemberChange::Promote { .. }) => "promote",
            Goal::Members(MemberChange::Demote { .. }) => "demote",
            Goal::LeaveJoint => "leave-joint",
            Goal::MergeInto { .. } => "merge",
            Goal::RollBackMerge { .. } => "roll-back-merge",
        }
    }

    /// True where lifecycles pursue it.
    pub const fn changes_members(&self) -> bool {
        matches!(self, Goal::Members(_) | Goal::LeaveJoint)
    }

    /// The store that gives a replica away, and the one that gets one.
    pub fn moves_replica(&self) -> (Option<StoreId>, Option<StoreId>) {
        let Goal::Members(change) = self else { return (None, None) };
        match change {
            MemberChange::Add { to, .. } => (None, Some((*to).into())),
            MemberChange::Move { from, to } => (Some((*from).into()), Some((*to).into())),
            MemberChange::Remove { from } => (Some((*from).into()), None),
            MemberChange::Promote { .. } | MemberChange::Demote { .. } => (None, None),
        }
    }

    /// The neighbour that the region is merged into, or was to be: pursued from both as reported.
    pub const fn merges_with(&self) -> Option<RegionId> {
        match self {
            Goal::MergeInto { target, .. } | Goal::RollBackMerge { target, .. } => Some(*target),
            Goal::TransferLeader { .. }
            | Goal::Split { .. }
            | Goal::Members(_)
            | Goal::LeaveJoint => None,
        }
    }

    /// True for what one order does: it ends with that order's effect, or its refusal.
    pub const fn is_one_step(&self) -> bool {
        !self.changes_members() && self.merges_with().is_none()
    }

    /// True where something is done to a replica on that store.
    pub fn concerns(&self, store: StoreId) -> bool {
        match self {
            Goal::TransferLeader { from, to } => [from, to].contains(&&store),
            Goal::Members(change) => change.nodes().contains(&store.into()),
            Goal::Split { .. }
            | Goal::LeaveJoint
            | Goal::MergeInto { .. }
            | Goal::RollBackMerge { .. } => false,
        }
    }

    /// How long it may take without getting on, in milliseconds.
    pub fn time_ms(&self) -> u64 {
        super::millis(match self {
            Goal::TransferLeader { .. } => super::TRANSFER_DEADLINE,
            Goal::Split { .. } => super::SPLIT_DEADLINE,
            Goal::Members(_) | Goal::LeaveJoint => super::CHANGE_DEADLINE,
            Goal::MergeInto { .. } => super::MERGE_DEADLINE,
            Goal::RollBackMerge { .. } => super::ROLL_BACK_DEADLINE,
        })
    }
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Goal::TransferLeader { from, to } => write!(f, "leadership from {from} to {to}"),
            Goal::Split { keys } if keys.is_empty() => write!(f, "split in half"),
            Goal::Split { keys } => write!(f, "split at {} keys", keys.len()),
            Goal::Members(change) => {
                f.write_str(&change.in_words(|node| StoreId::from(node).to_string()))
            }
            Goal::LeaveJoint => write!(f, "leave the joint configuration"),
            Goal::MergeInto { target, .. } => write!(f, "merge into {target}"),
            Goal::RollBackMerge { target, .. } => write!(f, "roll back the merge into {target}"),
        }
    }
}

/// An operator to be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Draft {
    /// Of which region.
    pub region: RegionId,
    /// At which epoch it was planned.
    pub epoch: Epoch,
    /// What for.
    pub goal: Goal,
    /// Who wants it: `replica-checker`, `balance-region`, `request`…
    pub by: &'static str,
    /// Why, in words.
    pub reason: String,
}
