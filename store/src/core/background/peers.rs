//! Turns placement's membership steps into Raft configuration changes.
//!
//! A step names only the peers that change. The resulting change lists all peers, both for Raft (as
//! group members) and for the state machine (in the accompanying command). Both reject illegal
//! changes; this module rejects them before they are proposed, with the same errors.

use bytes::Bytes;
use quorate_consensus::members::{
    GroupMember, MAX_BEHIND, MembersRefusal, check_members, replaces_only_voter,
};
use quorate_consensus::view::GroupView;
use quorate_proto::wire::placement::change_peers_step::Change as ConfChange;
use quorate_proto::{Epoch, Peer, PeerId, Region, RegionId, Role, StoreId};
use thiserror::Error;

use crate::core::format::command::{self, CommandError};
use crate::core::format::region_error::RegionError;
use crate::core::state::directory::{AdmittedRegion, LocalRegion, ReplicaState, members};

/// The leader's action for a membership step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeersPlan {
    /// Propose a change of the group's members: see `RaftEvent::ChangeMembers`.
    Change {
        /// All members after the change.
        members: Vec<GroupMember>,
        /// The command for the state machine.
        command: Bytes,
    },
    /// The leader would lose its vote, so first transfer leadership to this store. Placement then
    /// repeats the step there.
    TransferLeader(StoreId),
}

/// The reason why a membership step is not proposed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PeersError {
    /// The store id or the peer id is zero.
    #[error("the membership change names no store or no replica: an id is zero")]
    NoId,
    /// The peer is not a member of the region.
    #[error("{peer} is not a replica of {region}")]
    NoPeer {
        /// The region whose peer list was checked.
        region: RegionId,
        /// The peer that is not in it.
        peer: PeerId,
    },
    /// The peer has the wrong role: only learners can be promoted or removed, only voters demoted.
    #[error("{peer} of {region} is {}: wrong role for this membership change", role(*.is))]
    Role {
        /// The peer's region.
        region: RegionId,
        /// The peer with the wrong role.
        peer: PeerId,
        /// The peer's current role.
        is: Role,
    },
    /// There is no joint configuration to leave.
    #[error("{0} is not in a joint configuration")]
    NotJoint(RegionId),
    /// No store could lead the region afterwards.
    #[error("{0} has no other voter that could become leader now")]
    NoSuccessor(RegionId),
    /// The voter lags too far behind or is unreachable.
    #[error("{peer} of {region} cannot become leader: {reason}")]
    NotReady {
        /// The peer's region.
        region: RegionId,
        /// The proposed leader.
        peer: PeerId,
        /// The reason why the peer is not ready.
        reason: String,
    },
    /// The change violates a membership rule.
    #[error(transparent)]
    Members(#[from] MembersRefusal),
    /// The region has changed, or this store is not its leader.
    #[error(transparent)]
    Region(#[from] RegionError),
    /// The command is invalid or exceeds a size limit.
    #[error(transparent)]
    Command(#[from] CommandError),
}

fn role(role: Role) -> &'static str {
    match role {
        Role::Voter => "a voter",
        Role::Learner => "a learner",
        Role::IncomingVoter => "an incoming voter",
        Role::DemotingVoter => "an outgoing voter",
    }
}

/// Returns the action that the leader of `admitted` takes for a membership step.
///
/// # Errors
/// Returns the failed precondition. The caller must not propose the step.
pub fn plan(
    admitted: &AdmittedRegion,
    step: &ConfChange,
    time_ms: u64,
) -> Result<PeersPlan, PeersError> {
    admitted.check_leader()?;
    let region = &admitted.region;
    if admitted.local.merging().is_some() {
        return Err(RegionError::Merging(region.id).into());
    }
    if !admitted.is_unchanged() {
        let current = admitted.local.region().unwrap_or_else(|| region.clone());
        return Err(RegionError::EpochNotMatch { current: vec![current] }.into());
    }
    let peers = peers_after(region, step)?;
    let after = Region { peers, ..region.as_ref().clone() };
    let wanted = members(&after);
    check_members(&members(region), &wanted)?;
    let keeps_vote = after.peer(admitted.local.peer()).is_some_and(remains_voter);
    // A sole voter has no successor until the joint configuration gives its replacement a vote, so
    // it proposes the change first and transfers leadership afterwards.
    if !keeps_vote && !replaces_only_voter(&members(region), &wanted) {
        let next = successor(region, &after, admitted.local.view());
        return next.map(PeersPlan::TransferLeader).ok_or(PeersError::NoSuccessor(region.id));
    }
    let command = command::change_peers(admitted.stamp(time_ms), &after.peers)?;
    Ok(PeersPlan::Change { members: wanted, command })
}

fn remains_voter(peer: &Peer) -> bool {
    match peer.role {
        Role::Voter | Role::IncomingVoter => true,
        Role::Learner | Role::DemotingVoter => false,
    }
}

/// Checks that the voter `peer` can take over leadership now, based on its replication progress.
///
/// # Errors
/// The peer is not a voter, is unreachable, lags behind or is poorly connected.
pub fn check_successor(region: &Region, view: &GroupView, peer: &Peer) -> Result<(), PeersError> {
    match peer.role {
        Role::Voter | Role::IncomingVoter => {}
        Role::Learner | Role::DemotingVoter => {
            return Err(PeersError::Role { region: region.id, peer: peer.id, is: peer.role });
        }
    }
    let Some(replication) = view.replication() else { return Ok(()) };
    let Some(progress) = replication.peers.iter().find(|it| it.peer == peer.id) else {
        return Ok(());
    };
    let behind = replication.last_index.0.saturating_sub(progress.matched.0);
    let unapplied = replication.unapplied(progress);
    let reason = if progress.unresponsive_since.is_some() {
        "it is unreachable".to_owned()
    } else if progress.needs_snapshot || behind > MAX_BEHIND {
        format!("it is {behind} entries behind")
    } else if unapplied > MAX_BEHIND {
        format!("it has the log but is {unapplied} entries behind in applying")
    } else if progress.poorly_connected && region.peers.iter().all(|it| it.role == Role::Voter) {
        // With a learner, the transfer may be needed to replace this leader.
        "it has a broken link or a full disk".to_owned()
    } else {
        return Ok(());
    };
    Err(PeersError::NotReady { region: region.id, peer: peer.id, reason })
}

/// Picks the next leader: the most up-to-date peer that votes both now and `after` the step.
fn successor(region: &Region, after: &Region, view: &GroupView) -> Option<StoreId> {
    let replication = view.replication();
    let matched = |peer: &Peer| {
        let progress = replication.as_ref()?.peers.iter().find(|it| it.peer == peer.id)?;
        Some(progress.matched)
    };
    let keeps_vote = |peer: &Peer| after.peer(peer.id).is_some_and(remains_voter);
    let is_eligible = |peer: &&Peer| {
        peer.id != view.peer() && keeps_vote(peer) && check_successor(region, view, peer).is_ok()
    };
    region.peers.iter().filter(is_eligible).max_by_key(|peer| matched(peer)).map(|peer| peer.store)
}

fn peers_after(region: &Region, step: &ConfChange) -> Result<Vec<Peer>, PeersError> {
    let mut peers = region.peers.clone();
    match step {
        ConfChange::AddLearner(step) => {
            if step.store_id == 0 || step.peer_id == 0 {
                return Err(PeersError::NoId);
            }
            let (id, store) = (PeerId(step.peer_id), StoreId(step.store_id));
            peers.push(Peer { id, store, role: Role::Learner });
        }
        ConfChange::EnterJoint(step) => {
            for id in &step.promote {
                change_role(region, &mut peers, *id, Role::Learner, Role::IncomingVoter)?;
            }
            for id in &step.demote {
                change_role(region, &mut peers, *id, Role::Voter, Role::DemotingVoter)?;
            }
        }
        ConfChange::LeaveJoint(_) => {
            let mut joint = false;
            for peer in &mut peers {
                let role = match peer.role {
                    Role::IncomingVoter => Role::Voter,
                    Role::DemotingVoter => Role::Learner,
                    role @ (Role::Voter | Role::Learner) => role,
                };
                joint |= role != peer.role;
                peer.role = role;
            }
            if !joint {
                return Err(PeersError::NotJoint(region.id));
            }
        }
        ConfChange::RemoveLearner(step) => {
            change_role(region, &mut peers, step.peer_id, Role::Learner, Role::Learner)?;
            peers.retain(|peer| peer.id.0 != step.peer_id);
        }
    }
    Ok(peers)
}

fn change_role(
    region: &Region,
    peers: &mut [Peer],
    id: u64,
    from: Role,
    to: Role,
) -> Result<(), PeersError> {
    let (region, id) = (region.id, PeerId(id));
    let peer = peers.iter_mut().find(|peer| peer.id == id);
    let peer = peer.ok_or(PeersError::NoPeer { region, peer: id })?;
    if peer.role != from {
        return Err(PeersError::Role { region, peer: id, is: peer.role });
    }
    peer.role = to;
    Ok(())
}

/// Returns the `conf_ver` known to the local replica, or `None` for a tombstone. For an
/// uninitialized replica, returns the `conf_ver` of the epoch for which it was created.
pub fn known_conf_ver(local: &LocalRegion) -> Option<u64> {
    match &*local.state() {
        ReplicaState::Uninitialized { since, .. } => Some(since.conf_ver),
        ReplicaState::Serving(region)
        | ReplicaState::Merging(region, _)
        | ReplicaState::Installing(region)
        | ReplicaState::Removing(region) => Some(region.epoch.conf_ver),
        ReplicaState::Tombstone => None,
    }
}

/// Returns true if a configuration at `epoch` that excludes the local replica proves its removal.
/// That is the case if the replica's own `conf_ver` is older. Otherwise the configuration may be
/// from before the replica was added.
pub fn epoch_proves_removal(local: &LocalRegion, epoch: Epoch) -> bool {
    // This also holds for a replica that is frozen for a merge: a frozen region cannot change its
    // peers, so a newer configuration implies that the merge was rolled back.
    known_conf_ver(local).is_none_or(|known| known < epoch.conf_ver)
}

/// Returns true if placement's `region` has a newer configuration that excludes the local replica.
pub fn is_removed(local: &LocalRegion, region: &Region) -> bool {
    region.peer(local.peer()).is_none() && epoch_proves_removal(local, region.epoch)
}
