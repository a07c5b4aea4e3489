//! Resolves the current addresses of placement members.
//!
//! Addresses are replicated through the Raft log, which needs addresses to make progress. A member
//! that has passed its membership check therefore announces its address on every connection:
//!
//! * with the log index at which a leader confirmed it, for members that have not applied that far;
//! * otherwise *provisionally*, so that members that have moved together can elect a leader.
//!
//! Before that, a member without a leader learns provisional addresses from the membership checks
//! that it receives. Addresses only route messages: each connection checks who is at the other end.

use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::wire::peer::Whereabouts;
use quorate_proto::wire::placement::JoinPlacementRequest;
use quorate_proto::{LogIndex, NodeId};

use super::{MembershipStatus, PlacementDriver};
use crate::core::replicated::state::ClusterState;

/// How long an address from a membership check is used, unless the check is repeated.
const REQUEST_LIFETIME: Duration = Duration::from_secs(30);

/// A member's address that no leader has confirmed.
#[derive(Debug)]
pub(super) struct ProvisionalAddress {
    address: String,
    /// `None` once the member takes part in Raft from this address.
    expires_at: Option<Instant>,
}

impl ProvisionalAddress {
    /// Returns whether the member's Raft messages come from the process at `address`.
    pub(super) fn is_running_at(&self, address: &str) -> bool {
        self.expires_at.is_none() && self.address == address
    }

    pub(super) fn has_expired(&self, now: Instant) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }
}

/// Returns whether the requester's data directory has been started at `address`. If that is the
/// registered address, the directory is not a copy that a move has left behind.
pub(super) fn has_used(request: &JoinPlacementRequest, address: &str) -> bool {
    let used = [&request.address, &request.known_address];
    used.into_iter().chain(&request.claimed_addresses).any(|it| it == address)
}

impl PlacementDriver {
    /// Returns the address to announce to other members, once this member may take part in Raft.
    pub fn announced_address(&self) -> Option<Whereabouts> {
        let as_of = match self.membership_check.membership {
            MembershipStatus::Unchecked => return None,
            MembershipStatus::ConfirmedByVoters | MembershipStatus::NoCheckNeeded => 0,
            MembershipStatus::Confirmed(LogIndex(as_of)) => as_of,
        };
        Some(Whereabouts { address: self.local.me.address.clone(), as_of })
    }

    /// Records a member's announced address. Of several confirmed ones, the most recent wins.
    pub(super) fn record_announced_address(&mut self, member: NodeId, announcement: Whereabouts) {
        if announcement.as_of == 0 {
            let running = ProvisionalAddress { address: announcement.address, expires_at: None };
            self.work.provisional_addresses.insert(member, running);
            return;
        }
        self.work.provisional_addresses.remove(&member);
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

    /// Returns the address that this member confirms in a membership check. It accepts a new one
    /// only if it has no leader, which could tell whether the member still runs at the old one.
    pub(super) fn confirm_address(
        &mut self,
        request: &JoinPlacementRequest,
        state: &ClusterState,
        now: Instant,
    ) -> Option<String> {
        let member = NodeId(request.member_id);
        let registered = self.registered_address(member, state)?.to_owned();
        let has_leader = self.leader(state).is_some() && self.view().unresponsive_since().is_none();
        let data_id = state.candidates().get(&member).map_or(0, |candidate| candidate.data_id);
        let is_own_directory =
            request.cluster_id != 0 && request.data_id == data_id && has_used(request, &registered);
        if has_leader || !is_own_directory || request.address.is_empty() {
            return Some(registered);
        }
        let (known, address) = (&mut self.work.provisional_addresses, request.address.clone());
        if known.get(&member).map_or(address != registered, |it| !it.is_running_at(&address)) {
            let expires_at = Some(now + REQUEST_LIFETIME);
            known.insert(member, ProvisionalAddress { address, expires_at });
        }
        Some(request.address.clone())
    }

    /// Returns the `HOST:PORT` at which to reach a member. A removed member's address is free.
    pub fn address<'a>(&'a self, member: NodeId, state: &'a ClusterState) -> Option<&'a str> {
        if state.candidates().get(&member).is_some_and(|it| it.is_removed) {
            return None;
        }
        let provisional = self.work.provisional_addresses.get(&member);
        provisional.map(|it| it.address.as_str()).or_else(|| self.registered_address(member, state))
    }

    /// Returns the newest address of a member that a leader has confirmed. An announced address
    /// takes precedence until this member has applied the log up to the index of its confirmation.
    fn registered_address<'a>(
        &'a self,
        member: NodeId,
        state: &'a ClusterState,
    ) -> Option<&'a str> {
        let announced = self
            .announced_addresses
            .get(&member)
            .filter(|announcement| announcement.as_of > self.view().applied().0);
        let known = || self.local.member(member, state).map(|member| &member.address);
        announced.map(|announcement| &announcement.address).or_else(known).map(String::as_str)
    }
}
