//! Converts the placement group to a lifecycle group, and its changes to member lists.

use quorate_consensus::multi_raft::MAX_BEHIND;
use quorate_consensus::view::unapplied;
use quorate_proto::{NodeId, PeerId, Role};

use super::placement_membership::{MAX_VOTERS, PLACEMENT_GROUP};
use super::raft_progress::RaftProgress;
use crate::core::changes::lifecycle::{
    self, ConfChange, Group, LifecycleLimits, MemberIntent, MemberRecord, MemberState,
};
use crate::core::replicated::command::PlacementMember;
use crate::core::replicated::state::ClusterState;

/// Builds the group from the replicated member list and the leader's Raft progress.
pub(super) fn group(
    state: &ClusterState,
    raft_progress: &RaftProgress,
    records: &[MemberRecord],
    limits: &LifecycleLimits,
) -> Group {
    let members = state.members().values().map(|member| {
        let leads = member.id == raft_progress.me;
        let other = raft_progress.others.iter().find(|other| other.member == member.id);
        let silent_ms = other.map_or(0, |other| other.silent_ms);
        let alive = leads || silent_ms < limits.contact_ms;
        let close = other.is_none_or(|other| {
            other.snapshot.is_none()
                && other.matched.0 + MAX_BEHIND >= raft_progress.last.0
                && unapplied(raft_progress.committed, other.applied) <= MAX_BEHIND
        });
        let host = member.address.rsplit_once(':').map_or("", |(host, _)| host);
        lifecycle::MemberStatus {
            node: member.id,
            peer: PeerId(member.id.0),
            role: member.role,
            matched: match leads {
                true => Some(raft_progress.last),
                false => other.map(|other| other.matched),
            },
            applied: other.and_then(|other| other.applied),
            snapshot: other.and_then(|other| other.snapshot),
            // A snapshot queues only behind others of the same group, so the wait is short.
            queue: 0,
            silent_ms,
            alive,
            can_lead: alive && close && member.votes(),
            leaves: false,
            leaders: 0,
            domain: vec![format!("host={host}")],
        }
    });
    let members: Vec<lifecycle::MemberStatus> = members.collect();
    Group {
        id: PLACEMENT_GROUP,
        // Starts at 1, because 0 means never seen.
        conf_ver: state.counters().members_version + 1,
        leader: Some(PeerId(raft_progress.me.0)),
        last_index: raft_progress.last,
        committed: raft_progress.committed,
        target: target(&members, records),
        members,
    }
}

/// Returns the smallest odd number that includes all intended voters, at most `MAX_VOTERS`.
fn target(members: &[lifecycle::MemberStatus], records: &[MemberRecord]) -> usize {
    let intent = |node: NodeId| {
        let record = records.iter().find(|record| record.node == node);
        record.map(|record| (record.intent, record.state))
    };
    let stays = members.iter().filter(|member| match (intent(member.node), member.role) {
        (_, Role::DemotingVoter) => false,
        (Some((MemberIntent::Leave { .. } | MemberIntent::Learn, _)), _) => false,
        (Some((MemberIntent::Vote { .. }, state)), _) => state != MemberState::Zombie,
        (None, Role::Voter | Role::IncomingVoter) => true,
        (None, Role::Learner) => false,
    });
    let joining = records.iter().filter(|record| {
        matches!(record.intent, MemberIntent::Vote { .. })
            && matches!(record.state, MemberState::Joining { .. })
            && members.iter().all(|member| member.node != record.node)
    });
    let wanted = (stays.count() + joining.count()).clamp(1, MAX_VOTERS);
    if wanted.is_multiple_of(2) { wanted + 1 } else { wanted }
}

/// Returns the members after `change` is applied.
pub(super) fn members_after(state: &ClusterState, change: &ConfChange) -> Vec<(NodeId, Role)> {
    let is = |peers: &[PeerId], member: &PlacementMember| peers.contains(&PeerId(member.id.0));
    let mut after: Vec<(NodeId, Role)> = Vec::new();
    for member in state.members().values() {
        let role = match (change, member.role) {
            (ConfChange::EnterJoint { promote, .. }, Role::Learner) if is(promote, member) => {
                Role::IncomingVoter
            }
            (ConfChange::EnterJoint { demote, .. }, Role::Voter) if is(demote, member) => {
                Role::DemotingVoter
            }
            (ConfChange::LeaveJoint, Role::IncomingVoter) => Role::Voter,
            (ConfChange::LeaveJoint, Role::DemotingVoter) => Role::Learner,
            (ConfChange::RemoveLearner { peer }, Role::Learner) if is(&[*peer], member) => continue,
            (
                ConfChange::AddLearner { .. }
                | ConfChange::EnterJoint { .. }
                | ConfChange::LeaveJoint
                | ConfChange::RemoveLearner { .. },
                role,
            ) => role,
        };
        after.push((member.id, role));
    }
    if let ConfChange::AddLearner { node, .. } = change {
        after.push((*node, Role::Learner));
    }
    after
}

/// Describes a configuration change.
pub(super) fn describe_change(group: &Group, change: &ConfChange) -> String {
    let names = |peers: &[PeerId]| group.names(peers.iter().map(|peer| NodeId(peer.0)));
    match change {
        ConfChange::AddLearner { node, .. } => format!("add {} as a learner", group.name(*node)),
        ConfChange::EnterJoint { promote, demote } if demote.is_empty() => {
            format!("promote {}", names(promote))
        }
        ConfChange::EnterJoint { promote, demote } if promote.is_empty() => {
            format!("demote {}", names(demote))
        }
        ConfChange::EnterJoint { promote, demote } => {
            format!("promote {} in place of {}", names(promote), names(demote))
        }
        ConfChange::LeaveJoint => "leave the joint configuration".to_owned(),
        ConfChange::RemoveLearner { peer } => format!("remove {}", names(&[*peer])),
    }
}
