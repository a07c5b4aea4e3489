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
