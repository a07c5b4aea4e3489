//! Resolves the current addresses of placement members.
//!
//! Addresses are replicated through the Raft log. If the leader dies just after a member has
//! changed its address, the others may still use the old one and be unable to elect a leader. So
//! once the leader has confirmed a member's address, the member announces it on every connection,
//! with the log index of the confirmation. The leader never confirms a process that runs on an old
//! copy of the data directory, so such a process cannot take over the member's traffic.

use quorate_proto::{LogIndex, NodeId};
use quorate_wire::peer::Whereabouts;

use super::{MembershipStatus, PlacementDriver};
use crate::core::replicated::state::ClusterState;

impl PlacementDriver {
    /// Returns the address to announce to other members, once the leader has confirmed it.
    pub fn announced_address(&self) -> Option<Whereabouts> {
        let MembershipStatus::Confirmed(LogIndex(as_of)) = self.membership_check.membership else {
            return None;
        };
        Some(Whereabouts { address: self.local.me.address.clone(), as_of })
    }

    /// Records a member's announced address. If several processes claim to be that member, the most
    /// recently confirmed one wins.
    pub(super) fn record_announced_address(&mut self, member: NodeId, announcement: Whereabouts) {
        let applied = self.view().applied().0;
        self.announced_addresses.retain(|_, known| known.as_of > applied);
        if self
            .announced_addresses
            .get(&member)
            .is_none_or(|known| known.as_of <= announcement.as_of)
        {
            self.announced_addresses.insert(member, announcement);
        }
    }

    /// Returns a member's `HOST:PORT`. An announced address takes precedence until this member has
    /// applied the log up to the index at which it was confirmed.
    pub fn address<'a>(&'a self, member: NodeId, state: &'a ClusterState) -> Option<&'a str> {
        let announced = self
            .announced_addresses
            .get(&member)
            .filter(|announcement| announcement.as_of > self.view().applied().0);
        let known = || self.local.member(member, state).map(|member| &member.address);
        announced.map(|announcement| &announcement.address).or_else(known).map(String::as_str)
    }
}
