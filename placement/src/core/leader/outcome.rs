//! Decides whether a membership operator has succeeded or failed.

use quorate_proto::{NodeId, Role};

use crate::core::changes::lifecycle::{
    ConfChange, ConfStep, Group, MemberChange, MemberRecord, MemberState,
};
use crate::core::changes::operators::OperatorGoal;

/// `None` while the operator is running; otherwise success, or the reason for its failure.
pub(super) type GoalOutcome = Option<Result<(), String>>;

/// Evaluates an operator against the reported group, its records and their next step.
pub(super) fn outcome(
    goal: &OperatorGoal,
    group: &Group,
    records: &[MemberRecord],
    next: &ConfStep,
) -> GoalOutcome {
    if group.is_joint() {
        return None;
    }
    let change = match goal {
        OperatorGoal::Members(change) => change,
        OperatorGoal::LeaveJoint => return Some(Ok(())),
        // These are not driven by lifecycles.
        OperatorGoal::TransferLeader { .. }
        | OperatorGoal::Split { .. }
        | OperatorGoal::MergeInto { .. }
        | OperatorGoal::RollBackMerge { .. } => return None,
    };
    let role = |node: &NodeId| group.on(*node).map(|member| member.role);
    let record = |node: &NodeId| records.iter().find(|record| record.node == *node);
    let gone =
        |node: &NodeId| Err(format!("{} no longer has a change in progress", group.name(*node)));
    let done = |is: bool| is.then_some(Ok(()));
    match change {
        MemberChange::Add { to, .. } => addition_outcome(role(to), record(to), next),
        MemberChange::Move { from, to } => match (role(from), role(to)) {
            (None, Some(_)) => Some(Ok(())),
            (None, None) if record(to).is_none_or(is_removed) => {
                let (from, to) = (group.name(*from), group.name(*to));
                Some(Err(format!("neither {from} nor {to} has a replica any more")))
            }
            // The new replica votes, so the move can only go forward.
            (Some(_), Some(Role::Voter)) => None,
            (Some(_) | None, _) => record(to).map_or(Some(gone(to)), promotion_failure),
        },
        MemberChange::Remove { from } => {
            let operator = record(from).map_or(0, |record| record.operator);
            let leaving = records.iter().any(|record| {
                operator != 0 && record.operator == operator && group.on(record.node).is_some()
            });
            done(role(from).is_none() && !leaving)
        }
        MemberChange::Promote { nodes } => {
            let mut learners =
                nodes.iter().filter(|node| role(node) != Some(Role::Voter)).peekable();
            if learners.peek().is_none() {
                return Some(Ok(()));
            }
            learners.find_map(|node| record(node).map_or(Some(gone(node)), promotion_failure))
        }
        MemberChange::Demote { nodes } => {
            done(nodes.iter().all(|node| role(node) != Some(Role::Voter)))
        }
    }
}

fn is_removed(record: &MemberRecord) -> bool {
    record.state == MemberState::Removed
}

/// An addition is complete once the new replica is settled: a voter, a permanent learner, or a
/// learner that waits for a partner or for its promotion delay.
fn addition_outcome(
    role: Option<Role>,
    record: Option<&MemberRecord>,
    next: &ConfStep,
) -> GoalOutcome {
    let Some(record) = record else {
        return match role {
            Some(_) => Some(Ok(())),
            None => Some(Err("the replica is no longer being added".to_owned())),
        };
    };
    match record.state {
        MemberState::Joining { .. } | MemberState::Syncing | MemberState::Promoting { .. } => None,
        // About to be promoted together with others.
        MemberState::Ready { .. } => match next {
            ConfStep::Change(ConfChange::EnterJoint { .. }) | ConfStep::TransferLeader { .. } => {
                None
            }
            ConfStep::Change(
                ConfChange::AddLearner { .. }
                | ConfChange::LeaveJoint
                | ConfChange::RemoveLearner { .. },
            )
            | ConfStep::Nothing
            | ConfStep::Wait(_) => Some(Ok(())),
        },
        MemberState::StandbyLearner if record.stale => Some(Err(record.reason.clone())),
        MemberState::Pairing { .. }
        | MemberState::StandbyLearner
        | MemberState::KeepAsLearner
        | MemberState::Active => Some(Ok(())),
        MemberState::Zombie | MemberState::Removed => Some(Err(record.reason.clone())),
    }
}

/// Returns a failure if the member will no longer be promoted.
fn promotion_failure(record: &MemberRecord) -> GoalOutcome {
    match record.state {
        MemberState::StandbyLearner | MemberState::Zombie | MemberState::Removed => {
            Some(Err(record.reason.clone()))
        }
        MemberState::Joining { .. }
        | MemberState::Syncing
        | MemberState::Ready { .. }
        | MemberState::Pairing { .. }
        | MemberState::Promoting { .. }
        | MemberState::KeepAsLearner
        | MemberState::Active => None,
    }
}
