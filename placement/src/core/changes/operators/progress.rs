//! Describes an operator's progress as a list of steps.

use quorate_proto::{NodeId, Region, Role, StoreId};

use super::OperatorGoal;
use crate::core::changes::lifecycle::{MemberChange, MemberRecord, MemberState, ReplicaRole};

/// An operator's steps in readable form. The first `done` of them are complete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OperatorProgress {
    /// The descriptions of all steps.
    pub steps: Vec<String>,
    /// The number of completed steps.
    pub steps_done: usize,
}

impl OperatorProgress {
    fn push(&mut self, step: String, done: bool) {
        // A step counts as done only if all earlier steps are.
        if done && self.steps_done == self.steps.len() {
            self.steps_done += 1;
        }
        self.steps.push(step);
    }
}

/// Lists a goal's steps and checks them against the reported region and the records of its members
/// in transition.
pub fn progress(
    goal: &OperatorGoal,
    region: &Region,
    records: &[MemberRecord],
) -> OperatorProgress {
    let role = |node: NodeId| region.peer_on(node.into()).map(|peer| peer.role);
    let has_replica = |node| role(node).is_some();
    let is_voter = |node| role(node) == Some(Role::Voter);
    let has_joint_role =
        |node| matches!(role(node), Some(Role::IncomingVoter | Role::DemotingVoter));
    let is_joint = region.peers.iter().any(|peer| has_joint_role(peer.store.into()));
    let record = |node| records.iter().find(|record| record.node == node);
    let synced = |node| {
        let by_record = record(node).map(|record| match record.state {
            MemberState::Joining { .. }
            | MemberState::Syncing
            | MemberState::Zombie
            | MemberState::Removed => false,
            MemberState::Ready { .. }
            | MemberState::Pairing { .. }
            | MemberState::Promoting { .. }
            | MemberState::StandbyLearner
            | MemberState::KeepAsLearner
            | MemberState::Active => true,
        });
        has_replica(node) && by_record.unwrap_or(true)
    };
    let mut progress = OperatorProgress::default();
    let change = match goal {
        OperatorGoal::TransferLeader { from, to } => {
            progress.push(format!("transfer leadership from {from} to {to}"), false);
            return progress;
        }
        OperatorGoal::LeaveJoint => {
            progress.push(goal.to_string(), !is_joint);
            return progress;
        }
        // A merge's progress depends on both regions; `scheduling::merge::progress` computes it.
        OperatorGoal::Split { .. }
        | OperatorGoal::SplitByLoad { .. }
        | OperatorGoal::MergeInto { .. }
        | OperatorGoal::RollBackMerge { .. } => {
            progress.push(goal.to_string(), false);
            return progress;
        }
        OperatorGoal::Members(change) => change,
    };
    let name = |node: NodeId| StoreId::from(node);
    match change.clone() {
        MemberChange::Add { to: node, role } => {
            let to = name(node);
            progress.push(format!("add a learner on {to}"), has_replica(node));
            progress.push(format!("sync {to}"), synced(node));
            match role {
                ReplicaRole::Standard => progress.push(
                    format!("promote {to} with a second learner, or keep it on standby"),
                    is_voter(node),
                ),
                ReplicaRole::PermanentLearner => {
                    progress.push(format!("{to} stays a learner"), synced(node))
                }
            }
        }
        MemberChange::Move { from: old, to: new } => {
            let (from, to) = (name(old), name(new));
            let was_learner = role(old) == Some(Role::Learner) && !is_voter(new);
            progress.push(format!("add a learner on {to}"), has_replica(new));
            progress.push(format!("sync {to}"), synced(new));
            if record(new).is_none_or(|record| record.role() != ReplicaRole::PermanentLearner) {
                let entered = has_joint_role(new) || is_voter(new);
                progress.push(format!("enter a joint configuration: {to} in, {from} out"), entered);
                progress
                    .push("leave the joint configuration".to_owned(), is_voter(new) && !is_joint);
            }
            let removed = !has_replica(old) && !was_learner;
            progress.push(format!("remove the learner on {from}"), removed);
            progress.push(format!("destroy the data on {from}"), removed);
        }
        MemberChange::Remove { from: node } => {
            let from = name(node);
            progress.push(format!("demote {from}"), !is_voter(node));
            progress.push(format!("remove the learner on {from}"), !has_replica(node));
            progress.push(format!("destroy the data on {from}"), !has_replica(node));
        }
        MemberChange::Promote { nodes } => {
            let entered = nodes.iter().all(|node| has_joint_role(*node) || is_voter(*node));
            let done = nodes.into_iter().all(is_voter) && !is_joint;
            progress.push(format!("enter a joint configuration to {goal}"), entered);
            progress.push("leave the joint configuration".to_owned(), done);
        }
        MemberChange::Demote { nodes } => {
            let entered = !nodes.into_iter().any(is_voter);
            progress.push(format!("enter a joint configuration to {goal}"), entered);
            progress.push("leave the joint configuration".to_owned(), entered && !is_joint);
        }
    }
    progress
}
