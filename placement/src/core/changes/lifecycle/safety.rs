//! Safety checks for a joint consensus change, simulated before it is proposed.

use quorate_proto::{PeerId, Role};
use thiserror::Error;

use super::group::{Group, MemberStatus};

/// The reason why a configuration change is unsafe.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum UnsafeChange {
    #[error("a joint configuration is in effect and must be completed first")]
    Joint,
    #[error("{0} is not a {1} of this group")]
    WrongRole(PeerId, &'static str),
    /// The leader must transfer leadership before it is demoted. The exception is a sole voter,
    /// which can transfer only after entering the joint configuration.
    #[error("the change would demote the leader: leadership must be transferred first")]
    DemotesLeader,
    #[error("{0} voters would be an even number, which adds no fault tolerance")]
    EvenVoters(usize),
    #[error("only {alive} of {voters} voters are alive: no majority can agree on a change")]
    OldQuorum { alive: usize, voters: usize },
    #[error("only {alive} of the {voters} resulting voters are alive: the quorum would be lost")]
    NewQuorum { alive: usize, voters: usize },
    #[error(
        "the change would reduce the number of tolerated failures from {before} to {after}: \
         replace the dead voters first"
    )]
    LessTolerant { before: usize, after: usize },
}

/// Checks a joint change from a non-joint configuration by simulating it. The result must have an
/// odd number of voters, there must be a live majority before and after, and a change that leaves
/// dead voters must not reduce fault tolerance. The leader must not be demoted unless it is the
/// only voter. A sole voter has no transfer target, so it transfers leadership after the joint
/// configuration has made its replacement a voter.
///
/// # Errors
/// The rule that the change violates.
pub fn check_joint_change(
    group: &Group,
    promote: &[PeerId],
    demote: &[PeerId],
) -> Result<(), UnsafeChange> {
    if group.is_joint() {
        return Err(UnsafeChange::Joint);
    }
    for peer in promote {
        if group.peer(*peer).is_none_or(|member| member.role != Role::Learner) {
            return Err(UnsafeChange::WrongRole(*peer, "learner"));
        }
    }
    for peer in demote {
        if group.peer(*peer).is_none_or(|member| member.role != Role::Voter) {
            return Err(UnsafeChange::WrongRole(*peer, "voter"));
        }
    }
    let before: Vec<&MemberStatus> =
        group.members.iter().filter(|member| member.role == Role::Voter).collect();
    let replaces_only_voter = before.len() == 1 && promote.len() == 1 && demote.len() == 1;
    if group.leader.is_some_and(|leader| demote.contains(&leader)) && !replaces_only_voter {
        return Err(UnsafeChange::DemotesLeader);
    }
    let after: Vec<&MemberStatus> = group
        .members
        .iter()
        .filter(|member| match member.role {
            Role::Voter => !demote.contains(&member.peer),
            Role::Learner => promote.contains(&member.peer),
            Role::IncomingVoter | Role::DemotingVoter => false,
        })
        .collect();
    if after.len().is_multiple_of(2) {
        return Err(UnsafeChange::EvenVoters(after.len()));
    }
    let (alive, voters) = (count_alive(&before), before.len());
    let spare_before =
        alive.checked_sub(majority(voters)).ok_or(UnsafeChange::OldQuorum { alive, voters })?;
    let (alive, voters) = (count_alive(&after), after.len());
    let spare_after =
        alive.checked_sub(majority(voters)).ok_or(UnsafeChange::NewQuorum { alive, voters })?;
    if alive < voters && spare_after < spare_before {
        return Err(UnsafeChange::LessTolerant { before: spare_before, after: spare_after });
    }
    Ok(())
}

/// Checks that both halves of the current configuration have a live majority, so that an entry can
/// be committed.
///
/// # Errors
/// If one half has no live majority.
pub(super) fn can_commit(group: &Group) -> Result<(), UnsafeChange> {
    let (old, new): (Vec<&MemberStatus>, Vec<&MemberStatus>) =
        (group.outgoing().collect(), group.voters().collect());
    let (alive, voters) = (count_alive(&old), old.len());
    if alive < majority(voters) {
        return Err(UnsafeChange::OldQuorum { alive, voters });
    }
    let (alive, voters) = (count_alive(&new), new.len());
    if alive < majority(voters) {
        return Err(UnsafeChange::NewQuorum { alive, voters });
    }
    Ok(())
}

fn count_alive(members: &[&MemberStatus]) -> usize {
    members.iter().filter(|member| member.alive).count()
}

fn majority(voters: usize) -> usize {
    voters / 2 + 1
}
