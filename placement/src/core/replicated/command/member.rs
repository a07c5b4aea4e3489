//! Members of the placement group, their join requests, and the reasons for refusing a join.

use quorate_consensus::members;
use quorate_proto::wire::metapb::PeerRole;
use quorate_proto::wire::placement_state as wire;
use quorate_proto::{NodeId, PeerId, Role};
use thiserror::Error;

use super::BadCommand;

/// Maximum number of processes waiting to become members.
pub const MAX_PENDING_MEMBERS: usize = 16;

/// A member of the placement group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacementMember {
    /// The id of both its process and its Raft peer.
    pub id: NodeId,
    /// Display name.
    pub name: String,
    /// `HOST:PORT` where clients, stores and the other members reach it.
    pub address: String,
    /// Its role in the group's Raft configuration.
    pub role: Role,
}

impl PlacementMember {
    /// Returns the Raft group member for `id`. The peer id equals the node id.
    pub fn peer(id: NodeId, role: Role) -> members::GroupMember {
        members::GroupMember { peer: PeerId(id.0), node: id, role }
    }

    /// Converts this member to a Raft group member.
    pub fn to_raft_member(&self) -> members::GroupMember {
        Self::peer(self.id, self.role)
    }

    /// Returns whether the member votes in the outgoing or the incoming configuration.
    pub fn votes(&self) -> bool {
        match self.role {
            Role::Voter | Role::IncomingVoter | Role::DemotingVoter => true,
            Role::Learner => false,
        }
    }
}

/// A process's request to become a member, or to confirm that it still is one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberJoinRequest {
    /// The id of the cluster that it belongs to; 0 if not yet known.
    pub cluster_id: u64,
    /// Its member id; `None` if not yet assigned.
    pub id: Option<NodeId>,
    /// Display name; defaults to `placement-ID` if empty.
    pub name: String,
    /// Its advertised `HOST:PORT`.
    pub address: String,
    /// Random id of its data directory; 0 for an initial member, which already has a member id.
    pub data_id: u64,
}

impl MemberJoinRequest {
    /// Returns the requester's id if it is an initial member.
    pub fn initial_member(&self) -> Option<NodeId> {
        self.id.filter(|_| self.data_id == 0)
    }
}

/// The record of a process that requested membership. It is kept forever, so that its id is never
/// reused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberCandidate {
    /// Its member id.
    pub id: NodeId,
    /// Display name.
    pub name: String,
    /// Its advertised `HOST:PORT`.
    pub address: String,
    /// Random id of its data directory; 0 for an initial member.
    pub data_id: u64,
    /// Whether it was removed from the group. A removed member cannot rejoin.
    pub is_removed: bool,
}

impl MemberCandidate {
    /// Returns this candidate as a member with the given role.
    pub fn member(&self, role: Role) -> PlacementMember {
        PlacementMember {
            id: self.id,
            name: self.name.clone(),
            address: self.address.clone(),
            role,
        }
    }
}

/// The reason why a process is refused membership of the placement group.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum MemberRefusal {
    #[error("the placement group is still starting; try again in a second")]
    NotInitialized,
    #[error(
        "the member belongs to cluster {theirs}, this is cluster {ours}: list members of its own \
         cluster in --join, or start it with an empty data directory"
    )]
    WrongCluster { theirs: u64, ours: u64 },
    #[error(
        "{address} is the address of placement-{}, which is alive: give the new member another \
         address, or stop placement-{} first", member.0, member.0
    )]
    AddressInUse { member: NodeId, address: String },
    #[error(
        "placement-{} was removed from this placement group: start it with an empty data \
         directory and join to get a new id", .0.0
    )]
    Left(NodeId),
    #[error(
        "placement-{} is not a member of this placement group: its data directory comes from \
         elsewhere; start it with an empty data directory and join", .0.0
    )]
    Unknown(NodeId),
    #[error(
        "placement-{} is or was recently running at {address}: it can change address once it stops \
         responding there; never run two processes from copies of one data directory", member.0
    )]
    StillRunning { member: NodeId, address: String },
    #[error(
        "{MAX_PENDING_MEMBERS} processes are already waiting to become members; try again later"
    )]
    TooMany,
    #[error("a member's join request must include {0}")]
    Incomplete(&'static str),
}

impl From<&PlacementMember> for wire::Member {
    fn from(member: &PlacementMember) -> Self {
        Self {
            id: member.id.0,
            name: member.name.clone(),
            address: member.address.clone(),
            role: role_to_wire(member.role).into(),
        }
    }
}

impl TryFrom<wire::Member> for PlacementMember {
    type Error = BadCommand;

    fn try_from(wire: wire::Member) -> Result<Self, BadCommand> {
        if wire.id == 0 || wire.address.is_empty() {
            return Err(BadCommand::Missing("a member's id or address"));
        }
        let role = role_from_wire(wire.role)?;
        Ok(Self { id: NodeId(wire.id), name: wire.name, address: wire.address, role })
    }
}

impl From<&MemberCandidate> for wire::Candidate {
    fn from(candidate: &MemberCandidate) -> Self {
        Self {
            id: candidate.id.0,
            name: candidate.name.clone(),
            address: candidate.address.clone(),
            data_id: candidate.data_id,
            left: candidate.is_removed,
        }
    }
}

impl From<wire::Candidate> for MemberCandidate {
    fn from(wire: wire::Candidate) -> Self {
        let wire::Candidate { id, name, address, data_id, left } = wire;
        Self { id: NodeId(id), name, address, data_id, is_removed: left }
    }
}

/// Encodes member roles for a `ChangeMembers` command.
pub(super) fn roles_to_wire(members: &[(NodeId, Role)]) -> Vec<wire::Member> {
    let member = |(id, role): &(NodeId, Role)| wire::Member {
        id: id.0,
        role: role_to_wire(*role).into(),
        ..wire::Member::default()
    };
    members.iter().map(member).collect()
}

/// Decodes member roles.
pub(super) fn roles_from_wire(members: &[wire::Member]) -> Result<Vec<(NodeId, Role)>, BadCommand> {
    members.iter().map(|member| Ok((NodeId(member.id), role_from_wire(member.role)?))).collect()
}

fn role_to_wire(role: Role) -> PeerRole {
    match role {
        Role::Voter => PeerRole::Voter,
        Role::Learner => PeerRole::Learner,
        Role::IncomingVoter => PeerRole::IncomingVoter,
        Role::DemotingVoter => PeerRole::DemotingVoter,
    }
}

fn role_from_wire(role: i32) -> Result<Role, BadCommand> {
    Ok(match PeerRole::try_from(role).map_err(|_| BadCommand::Bound("a member's role"))? {
        PeerRole::Voter => Role::Voter,
        PeerRole::Learner => Role::Learner,
        PeerRole::IncomingVoter => Role::IncomingVoter,
        PeerRole::DemotingVoter => Role::DemotingVoter,
    })
}
