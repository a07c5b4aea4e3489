//! Group membership and its legal changes.
//!
//! Membership changes in four primitive steps, each a log entry: add a learner, enter a joint
//! configuration, leave it, and remove a learner. A voter is never added or removed directly. Any
//! quorums of two consecutive configurations intersect, and both voter sets have an odd size.

use std::collections::BTreeSet;

use quorate_proto::wire::peer::ConfState;
use quorate_proto::{NodeId, PeerId, RegionId, Role};
use thiserror::Error;

/// Maximum number of voters in a group.
pub const MAX_VOTERS: usize = 7;
/// Maximum lag in entries, in replication or in apply, of a member that counts as caught up. Only
/// such a member is promoted or given leadership. A member must be able to catch up this many
/// entries within one election timeout; a follower applies about ten thousand small entries in that
/// time.
pub const MAX_BEHIND: u64 = 1_024;

/// One member of a group: its peer id, node and role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupMember {
    /// The peer.
    pub peer: PeerId,
    /// The process that hosts it.
    pub node: NodeId,
    /// Its role.
    pub role: Role,
}

impl GroupMember {
    /// Returns true if it votes in the incoming configuration, or in the only one.
    pub fn is_incoming(&self) -> bool {
        matches!(self.role, Role::Voter | Role::IncomingVoter)
    }
    /// Returns true if it votes in the outgoing configuration, or in the only one.
    pub fn is_outgoing(&self) -> bool {
        matches!(self.role, Role::Voter | Role::DemotingVoter)
    }
}

/// Returns true if a majority of the voters `counts`, on both sides of a joint configuration.
pub(crate) fn has_majority(members: &[GroupMember], counts: impl Fn(&GroupMember) -> bool) -> bool {
    [GroupMember::is_incoming, GroupMember::is_outgoing].into_iter().all(|votes| {
        let voters = || members.iter().filter(|member| votes(member));
        voters().filter(|voter| counts(voter)).count() > voters().count() / 2
    })
}

/// Returns true if the members form a joint configuration.
pub fn is_joint(members: &[GroupMember]) -> bool {
    members.iter().any(|m| matches!(m.role, Role::IncomingVoter | Role::DemotingVoter))
}

/// Converts members to a raft-rs configuration. In a joint configuration, plain voters count on
/// both sides.
pub fn conf_of(members: &[GroupMember]) -> ConfState {
    let joint = is_joint(members);
    let mut conf = ConfState::default();
    for member in members {
        let peer = member.peer.0;
        match member.role {
            Role::Voter => {
                conf.voters.push(peer);
                if joint {
                    conf.voters_outgoing.push(peer);
                }
            }
            Role::Learner => conf.learners.push(peer),
            Role::IncomingVoter => conf.voters.push(peer),
            Role::DemotingVoter => {
                conf.voters_outgoing.push(peer);
                conf.learners_next.push(peer);
            }
        }
    }
    conf
}

/// The members of a group after an applied entry that changed them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reconfigured {
    /// The group.
    pub group: RegionId,
    /// The new members. The local peer is absent if it was removed.
    pub members: Vec<GroupMember>,
}

/// One side of a membership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The current, or outgoing, configuration.
    Current,
    /// The proposed, or incoming, configuration.
    Next,
}

impl std::fmt::Display for Side {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Side::Current => "current",
            Side::Next => "next",
        })
    }
}

/// Why a membership change was rejected. Nothing was changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum MembersRefusal {
    /// The change is not one of the four single steps.
    #[error(
        "the change must be a single step: add a learner, enter a joint configuration, leave it, or \
         remove a learner"
    )]
    InvalidStep,
    /// A peer or a node is listed twice.
    #[error("duplicate peer or store: each store can have at most one replica")]
    Duplicate,
    /// A new peer is not a learner.
    #[error("{0} must join as a learner before it can vote")]
    NotLearner(PeerId),
    /// A voter would be removed without being demoted first.
    #[error("{0} is a voter: demote it before it is removed")]
    VoterRemoved(PeerId),
    /// The group is in a joint configuration, and the change does not leave it.
    #[error("a joint configuration is in force: leave it first")]
    Joint,
    /// An even number of voters, or too many.
    #[error("the {side} configuration would have {voters} voters: 1, 3, 5 or 7 are allowed")]
    Voters {
        /// The offending configuration.
        side: Side,
        /// Its number of voters.
        voters: usize,
    },
    /// The leader would lose its vote.
    #[error("the leader would lose its vote: transfer leadership first")]
    LeaderDemoted,
    /// An earlier change is not applied yet.
    #[error("another membership change is not applied yet: wait for it")]
    Pending,
    /// The leader must first apply an entry of its own term (Ongaro 2015, on single-server
    /// changes).
    #[error("the leader has not applied an entry of its term yet: try again")]
    NoEntryInTerm,
    /// A leadership transfer is in progress, or the leader is quarantined (its data must be
    /// replaced by a snapshot).
    #[error("leadership is being transferred: retry on the new leader")]
    TransferringLeader,
    /// A configuration has no live quorum, so the change or later entries could not commit.
    #[error("the {0} configuration has no majority on reachable stores")]
    NoQuorum(Side),
    /// The learner's node is unreachable, so it would delay commits.
    #[error("{0} is unreachable and cannot be promoted")]
    Unreachable(PeerId),
    /// The learner needs a snapshot or has acknowledged no entry, so it would delay commits.
    #[error("{0} needs a snapshot or has not acknowledged any entry, so it cannot be promoted")]
    NoData(PeerId),
    /// The learner's log lags, so it would delay commits.
    #[error("{peer} is {behind} entries behind, too far to be promoted")]
    Behind {
        /// The learner.
        peer: PeerId,
        /// Entries it lacks.
        behind: u64,
    },
    /// The learner lags in apply, so it could not lead for a while and would serve old data.
    #[error(
        "{peer} has the log but is {behind} entries behind in applying, too far to be promoted"
    )]
    Applying {
        /// The learner.
        peer: PeerId,
        /// Committed entries that it has not applied.
        behind: u64,
    },
    /// raft-rs turned the change into an empty entry.
    #[error("Raft dropped the membership change: try again")]
    Dropped,
}

/// The primitive steps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ConfigurationStep {
    AddLearner(PeerId),
    RemoveLearner(PeerId),
    EnterJoint { promote: Vec<PeerId>, demote: Vec<PeerId> },
    LeaveJoint,
}

/// Checks that one legal step leads from `current` to `wanted`. State machines check this again
/// when they apply a change, because raft-rs must be able to follow every change that they accept.
///
/// # Errors
/// The violated rule.
pub fn check_members(
    current: &[GroupMember],
    wanted: &[GroupMember],
) -> Result<(), MembersRefusal> {
    step_between(current, wanted).map(|_| ())
}

/// Returns true if the step replaces a group's only voter. That voter is the leader, and has no
/// transfer target until the joint configuration is entered. It must transfer leadership then,
/// because a leader that is being demoted cannot leave a joint configuration.
pub fn replaces_only_voter(current: &[GroupMember], wanted: &[GroupMember]) -> bool {
    let voters = current.iter().filter(|member| member.is_incoming()).count();
    match step_between(current, wanted) {
        Ok(ConfigurationStep::EnterJoint { promote, demote }) => {
            voters == 1 && promote.len() == 1 && demote.len() == 1
        }
        Ok(
            ConfigurationStep::AddLearner(_)
            | ConfigurationStep::RemoveLearner(_)
            | ConfigurationStep::LeaveJoint,
        )
        | Err(_) => false,
    }
}

/// Returns the step that leads from `current` to `wanted`, ignoring the order of members.
pub(crate) fn step_between(
    current: &[GroupMember],
    wanted: &[GroupMember],
) -> Result<ConfigurationStep, MembersRefusal> {
    let peers: BTreeSet<PeerId> = wanted.iter().map(|member| member.peer).collect();
    let nodes: BTreeSet<NodeId> = wanted.iter().map(|member| member.node).collect();
    if peers.len() != wanted.len() || nodes.len() != wanted.len() {
        return Err(MembersRefusal::Duplicate);
    }
    let removed: Vec<&GroupMember> =
        current.iter().filter(|old| !peers.contains(&old.peer)).collect();
    let mut added = Vec::new();
    let (mut promote, mut demote, mut leaves_joint) = (Vec::new(), Vec::new(), false);
    for new in wanted {
        let Some(old) = current.iter().find(|old| old.peer == new.peer) else {
            added.push(new);
            continue;
        };
        if old.node != new.node {
            return Err(MembersRefusal::InvalidStep);
        }
        match (old.role, new.role) {
            (Role::Learner, Role::Learner)
            | (Role::Voter, Role::Voter)
            | (Role::IncomingVoter, Role::IncomingVoter)
            | (Role::DemotingVoter, Role::DemotingVoter) => {}
            (Role::Learner, Role::IncomingVoter) => promote.push(new.peer),
            (Role::Voter, Role::DemotingVoter) => demote.push(new.peer),
            (Role::IncomingVoter, Role::Voter) | (Role::DemotingVoter, Role::Learner) => {
                leaves_joint = true;
            }
            (Role::Learner, Role::Voter | Role::DemotingVoter)
            | (Role::Voter, Role::Learner | Role::IncomingVoter)
            | (Role::IncomingVoter, Role::Learner | Role::DemotingVoter)
            | (Role::DemotingVoter, Role::Voter | Role::IncomingVoter) => {
                return Err(MembersRefusal::InvalidStep);
            }
        }
    }
    let enters_joint = !promote.is_empty() || !demote.is_empty();
    if is_joint(current) && (enters_joint || !added.is_empty() || !removed.is_empty()) {
        return Err(MembersRefusal::Joint);
    }
    match (added.as_slice(), removed.as_slice(), enters_joint, leaves_joint) {
        ([new], [], false, false) if new.role == Role::Learner => {
            Ok(ConfigurationStep::AddLearner(new.peer))
        }
        ([new], [], false, false) => Err(MembersRefusal::NotLearner(new.peer)),
        ([], [old], false, false) if old.role == Role::Learner => {
            Ok(ConfigurationStep::RemoveLearner(old.peer))
        }
        ([], [old], false, false) => Err(MembersRefusal::VoterRemoved(old.peer)),
        ([], [], false, true) if !is_joint(wanted) => Ok(ConfigurationStep::LeaveJoint),
        ([], [], true, false) => {
            check_voters(Side::Current, wanted.iter().filter(|m| m.is_outgoing()).count())?;
            check_voters(Side::Next, wanted.iter().filter(|m| m.is_incoming()).count())?;
            Ok(ConfigurationStep::EnterJoint { promote, demote })
        }
        _ => Err(MembersRefusal::InvalidStep),
    }
}

fn check_voters(side: Side, voters: usize) -> Result<(), MembersRefusal> {
    if voters % 2 == 1 && voters <= MAX_VOTERS {
        Ok(())
    } else {
        Err(MembersRefusal::Voters { side, voters })
    }
}

#[cfg(test)]
mod tests;
