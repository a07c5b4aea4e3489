//! The decisions that a member makes at startup: how to enter the group, and at which address.

use std::sync::Arc;

use quorate_consensus::api::NewGroup;
use quorate_proto::{NodeId, PeerId};

use super::applied::{AppliedStatus, GROUP};
use super::{LocalMember, MembershipStatus};

/// The way in which a process became a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberOrigin {
    /// The process is in the group's initial member list.
    Initial,
    /// The process joined during its current run.
    JustJoined,
    /// The data directory records that the member joined in an earlier run.
    JoinedBefore,
}

/// The membership that a data directory records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataDirState {
    /// The directory is empty.
    Empty,
    /// The directory belongs to this initial member.
    InitialMember(NodeId),
    /// A join was requested, but no response is recorded.
    Joining,
    /// The directory belongs to a member that joined and was assigned this id.
    Joined(NodeId),
}

/// The way in which a process enters the group at startup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartPath {
    /// Bootstrap a new group with the other initial members.
    Bootstrap,
    /// Request an id from an existing group. A retry uses the same data directory id.
    Join,
    /// Resume as an initial member.
    Resume,
    /// Resume as this member, after the other members have confirmed its membership.
    Rejoin(NodeId),
}

/// A conflict between the data directory and the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartRefusal {
    /// The process is configured to join, but the directory belongs to this initial member.
    NotEmpty(NodeId),
    /// A join was started, but no group to join is configured.
    JoinIncomplete,
    /// The configured id differs from this one, which the directory records.
    OtherMember(NodeId),
}

impl DataDirState {
    /// Chooses the start path, given whether the process is configured to join and with which id.
    ///
    /// # Errors
    /// If the data directory contradicts the configuration.
    pub fn path(self, joins: bool, id: Option<NodeId>) -> Result<StartPath, StartRefusal> {
        match (self, joins) {
            (Self::Empty, false) => Ok(StartPath::Bootstrap),
            (Self::Empty | Self::Joining, true) => Ok(StartPath::Join),
            (Self::Joining, false) => Err(StartRefusal::JoinIncomplete),
            (Self::InitialMember(_), false) => Ok(StartPath::Resume),
            (Self::InitialMember(member), true) => Err(StartRefusal::NotEmpty(member)),
            (Self::Joined(member), _) if id.is_some_and(|id| id != member) => {
                Err(StartRefusal::OtherMember(member))
            }
            (Self::Joined(member), _) => Ok(StartPath::Rejoin(member)),
        }
    }
}

/// The result of probing the address at which a member is registered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressProbe {
    /// No process accepts connections there.
    NoListener,
    /// The same member is running there, from another copy of its data directory.
    SameMember,
    /// The address leads to this process, for example through a proxy.
    ThisProcess,
    /// Another process is there.
    Other,
}

/// A starting member whose address may differ from its registered one.
#[derive(Clone, Debug)]
pub struct AddressCheck {
    /// The result of probing the member's registered address.
    pub probe: AddressProbe,
    /// Whether the member can ask its group to update its address.
    pub may_register: bool,
    /// Whether it is an initial member, and the only one in its group.
    pub is_alone: bool,
    /// The configured address, if it differs from the registered one.
    pub advertised: Option<String>,
    /// The listen address, if it may replace the registered one. `None` if `members` or `advertise`
    /// is configured, or if the registered address is a host name.
    pub listen_address: Option<String>,
}

/// The decision about a starting member's address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressDecision {
    /// Keep the registered address.
    Keep,
    /// Keep the registered address, although it is unreachable.
    Unreachable,
    /// Record this new address locally, since there is no other member to inform.
    UpdateLocally(String),
    /// Ask the group to record this new address.
    Register(String),
    /// Exit, because two processes would vote as one member.
    DuplicateRunning,
    /// Exit, because the other members would not contact the member at this address.
    WrongAddress(String),
}

impl AddressCheck {
    /// Decides which address the member uses, or that it must exit.
    pub fn decide(self) -> AddressDecision {
        let listen_address = match self.probe {
            AddressProbe::SameMember => return AddressDecision::DuplicateRunning,
            AddressProbe::NoListener | AddressProbe::Other => self.listen_address,
            AddressProbe::ThisProcess => None,
        };
        match self.advertised.or(listen_address) {
            Some(address) if self.is_alone => AddressDecision::UpdateLocally(address),
            Some(address) if self.may_register => AddressDecision::Register(address),
            Some(address) => AddressDecision::WrongAddress(address),
            None if self.probe == AddressProbe::NoListener => AddressDecision::Unreachable,
            None => AddressDecision::Keep,
        }
    }
}

impl AppliedStatus {
    /// Returns the membership status of a member that starts from this state; `None` if removed.
    pub fn membership(&self, member: NodeId, origin: MemberOrigin) -> Option<MembershipStatus> {
        // A joining member has no member list until its first snapshot.
        let is_member = self.index.0 == 0 || self.members.iter().any(|it| it.id == member);
        is_member.then_some(match origin {
            MemberOrigin::Initial | MemberOrigin::JustJoined => MembershipStatus::NoCheckNeeded,
            MemberOrigin::JoinedBefore => MembershipStatus::Unchecked,
        })
    }

    /// Returns the description of the Raft group that this member hosts.
    pub fn group(&self, local: &LocalMember) -> NewGroup {
        NewGroup {
            group: GROUP,
            peer: PeerId(local.me.id.0),
            members: self.raft_members(),
            applied: (self.index, self.term),
            view: Arc::clone(&local.view),
            campaign: false,
        }
    }
}
