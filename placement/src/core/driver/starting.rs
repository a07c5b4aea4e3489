//! How a member takes its place in the group when its process starts.

use std::sync::Arc;

use quorate_consensus::multi_raft::NewGroup;
use quorate_proto::{NodeId, PeerId};

use super::applied::{AppliedStatus, GROUP};
use super::{Certainty, LocalMember};

/// How a process came to be a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberOrigin {
    /// It is in the list that the group was founded with.
    Founder,
    /// The group gave this very process its id.
    JustJoined,
    /// Its folder says that it joined.
    JoinedBefore,
}

/// What a data folder says of its member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FolderHistory {
    /// Nothing.
    Empty,
    /// It is in the list that the group was founded with.
    Founded(NodeId),
    /// It has asked to join, and no answer is written down.
    Joining,
    /// The group gave it this id.
    Joined(NodeId),
}

/// What a process does first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartPath {
    /// Founds a group, with the others of its list.
    Found,
    /// Asks a group for an id; one that has asked before asks as the same.
    Join,
    /// Goes on as the founding member that it is.
    Resume,
    /// Goes on as this member, once the others have said that it still is one.
    Reenter(NodeId),
}

/// Why a folder and the settings do not go together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartRefusal {
    /// It is told to join, and its folder is this founding member's.
    NotEmpty(NodeId),
    /// It has begun to join, and is not told whom.
    JoinBegun,
    /// It is told another id than this one, which its folder has.
    OtherMember(NodeId),
}

impl FolderHistory {
    /// What follows for a process that is told to join or not, and perhaps told its id.
    ///
    /// # Errors
    /// The folder is not what the settings say.
    pub fn path(self, joins: bool, id: Option<NodeId>) -> Result<StartPath, StartRefusal> {
        match (self, joins) {
            (Self::Empty, false) => Ok(StartPath::Found),
            (Self::Empty | Self::Joining, true) => Ok(StartPath::Join),
            (Self::Joining, false) => Err(StartRefusal::JoinBegun),
            (Self::Founded(_), false) => Ok(StartPath::Resume),
            (Self::Founded(member), true) => Err(StartRefusal::NotEmpty(member)),
            (Self::Joined(member), _) if id.is_some_and(|id| id != member) => {
                Err(StartRefusal::OtherMember(member))
            }
            (Self::Joined(member), _) => Ok(StartPath::Reenter(member)),
        }
    }
}

/// Who answers at the address at which a member is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occupant {
    /// Nobody takes a connection.
    Nobody,
    /// The same member, from another copy of its folder.
    Twin,
    /// Anybody else, such as a proxy that passes connections on to it.
    Other,
}

/// A member that starts, and may not be where it is known.
#[derive(Clone, Debug)]
pub struct Displaced {
    /// Who is where it is known.
    pub occupant: Occupant,
    /// It joined its group, and so asks that to know it elsewhere.
    pub has_joined: bool,
    /// Its group has no other member.
    pub is_alone: bool,
    /// Another address that its settings give it.
    pub advertised: Option<String>,
    /// Where it listens, unless a list or a name says where it is.
    pub listens: Option<String>,
}

/// What becomes of such a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressVerdict {
    /// It keeps its address.
    Stays,
    /// It keeps its address, though nobody answers there.
    Unreachable,
    /// It writes this address down: there is nobody to tell.
    MovesAlone(String),
    /// It ends: two processes would vote as one.
    RunsElsewhere,
    /// It ends: nobody would look for it at this address.
    Misplaced(String),
}

impl Displaced {
    /// Decides.
    pub fn verdict(self) -> AddressVerdict {
        let listens = match self.occupant {
            Occupant::Twin => return AddressVerdict::RunsElsewhere,
            Occupant::Nobody | Occupant::Other if self.has_joined => return AddressVerdict::Stays,
            Occupant::Nobody => self.listens,
            Occupant::Other => None,
        };
        match self.advertised.or(listens) {
            Some(address) if self.is_alone => AddressVerdict::MovesAlone(address),
            Some(address) => AddressVerdict::Misplaced(address),
            None if self.occupant == Occupant::Nobody => AddressVerdict::Unreachable,
            None => AddressVerdict::Stays,
        }
    }
}

impl AppliedStatus {
    /// How sure a member that starts from here is of its place. `None`: it was taken out.
    pub fn certainty(&self, member: NodeId, origin: MemberOrigin) -> Option<Certainty> {
        // One that joins knows nobody before its first snapshot.
        let belongs = self.index.0 == 0 || self.members.iter().any(|one| one.id == member);
        belongs.then_some(match origin {
            MemberOrigin::Founder | MemberOrigin::JustJoined => Certainty::Known,
            MemberOrigin::JoinedBefore => Certainty::Asks,
        })
    }

    /// The Raft group that it hosts.
    pub fn group(&self, local: &LocalMember) -> NewGroup {
        NewGroup {
            group: GROUP,
            peer: PeerId(local.me.id.0),
            members: self.raft(),
            applied: (self.index, self.term),
            view: Arc::clone(&local.view),
            campaign: false,
        }
    }
}
