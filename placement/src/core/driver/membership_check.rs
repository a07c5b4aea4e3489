//! The membership check: asks the other members whether this process is still a member of the
//! group, and which address they have on record for it.
//!
//! A member that has joined or moved runs the check before it takes part in Raft. Its data
//! directory may be an old copy: the member may since have been removed, or have moved to another
//! address and be voting there. The leader's response is final.
//!
//! There may be no leader, because all members were stopped and this one is needed for an election.
//! The member may then start if it forms a majority together with the voters that confirm its
//! address. An address change is committed by a majority that excludes this member, and any two
//! majorities intersect, so one of those voters would have the change in its log. That voter may
//! not have applied it yet, so the member keeps checking until there is a leader.
//!
//! Voters without a leader also confirm a new address, so that a majority can move at once.
//!
//! Later, a member repeats the check whenever it has no leader. That is the only way for it to
//! learn that it was removed while it was down.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::wire::placement::JoinPlacementRequest;
use quorate_proto::{LogIndex, NodeId, Role};

use super::refusal::{PlacementRefusal, RefusalKind};
use super::{DriverEffect, ExitReason, LocalMember, PlacementDriver};
use crate::core::replicated::command::PlacementMember;
use crate::core::replicated::state::ClusterState;

/// Timeout of one request to another member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between rounds until a leader has confirmed this member. [`RECHECK_INTERVAL`]
/// applies afterwards.
const UNCONFIRMED_INTERVAL: Duration = Duration::from_millis(200);
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of members asked per round, since leader hints may form a cycle.
const MAX_HOPS: usize = 16;

/// The result of a request to another member. The default payload is the commit index at which the
/// leader confirmed the requester's address.
#[derive(Debug)]
pub enum MemberResponse<A = LogIndex> {
    /// The leader accepted the request.
    Accepted(A),
    /// The leader refused the request, or the member is not the leader.
    Refused(PlacementRefusal),
    /// There was no response, for this reason.
    NoResponse(String),
}

/// A member's view of the group, sent in response to a membership check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KnownGroup {
    /// The number of membership changes so far.
    pub version: u64,
    /// Whether the responding member is a voter.
    pub is_voter: bool,
    /// How many voters must confirm the requester's address.
    pub required_confirmations: usize,
}

/// The response of a member that is not the leader.
#[derive(Debug)]
struct FollowerResponse {
    id: NodeId,
    /// The requester's address as recorded by this follower.
    recorded_address: String,
    /// The follower's view of the group.
    group: KnownGroup,
}

/// One round of requests to the members of a group, until the leader responds. It can start from
/// any member's address, because a follower redirects to the leader.
#[derive(Debug)]
pub struct LeaderSearch {
    to_query: VecDeque<String>,
    queried: Vec<String>,
    /// The responses of members that are not the leader.
    followers: Vec<FollowerResponse>,
    /// The last error, with the address that it came from.
    last_error: String,
}

impl LeaderSearch {
    /// Starts a round with these addresses.
    pub fn new(seeds: impl IntoIterator<Item = String>) -> Self {
        let last = "no member address is known".to_owned();
        Self {
            to_query: seeds.into_iter().collect(),
            queried: Vec::new(),
            followers: Vec::new(),
            last_error: last,
        }
    }

    /// Returns the next address to ask, or `None` if the round is over.
    pub fn next_address(&mut self) -> Option<String> {
        while let Some(address) =
            self.to_query.pop_front().filter(|_| self.queried.len() < MAX_HOPS)
        {
            if !self.queried.contains(&address) {
                self.queried.push(address.clone());
                return Some(address);
            }
        }
        None
    }

    /// Records the last request's result. Returns the leader's decision, which ends the round.
    pub fn on_response<A>(
        &mut self,
        reply: MemberResponse<A>,
    ) -> Option<Result<A, PlacementRefusal>> {
        let address = self.queried.last().cloned().unwrap_or_default();
        let message = match reply {
            MemberResponse::Accepted(response) => return Some(Ok(response)),
            MemberResponse::Refused(refusal) if refusal.is_final() => return Some(Err(refusal)),
            MemberResponse::Refused(refusal) => {
                if let Some(leader) = refusal.leader {
                    self.to_query.push_front(leader);
                }
                if let Some(id) = refusal.responder
                    && let Some(recorded_address) = refusal.recorded_address
                    && let Some(group) = refusal.known_group
                {
                    self.followers.retain(|earlier| earlier.id != id);
                    self.followers.push(FollowerResponse { id, recorded_address, group });
                }
                refusal.message
            }
            MemberResponse::NoResponse(message) => message,
        };
        self.last_error = format!("{address}: {message}");
        None
    }

    /// Returns why the round reached no leader.
    pub fn last_error(&self) -> &str {
        &self.last_error
    }

    /// Returns whether enough voters confirm `me`'s address and no member reports a different one.
    /// The newest known configuration sets the required count, because `own` (the local view) may
    /// predate `me`'s promotion or the removal of other members.
    fn is_confirmed(
        &self,
        me: &PlacementMember,
        own: KnownGroup,
        voters: &[&PlacementMember],
    ) -> bool {
        let groups = self.followers.iter().map(|follower| follower.group);
        let newest = groups.chain([own]).max_by_key(|group| group.version).unwrap_or(own);
        let is_from_voter = |follower: &FollowerResponse| {
            if follower.group.version >= own.version {
                follower.group.is_voter
            } else {
                // The follower's view is older, so use the local one: a follower that has not yet
                // applied its own promotion is a voter nevertheless.
                voters.iter().any(|voter| voter.id == follower.id)
            }
        };
        let confirmations = self
            .followers
            .iter()
            .filter(|it| it.recorded_address == me.address && is_from_voter(it))
            .count();
        // An empty address is no conflict: that member has not yet applied this member's join.
        let is_elsewhere = |it: &FollowerResponse| {
            !it.recorded_address.is_empty() && it.recorded_address != me.address
        };
        confirmations >= newest.required_confirmations && !self.followers.iter().any(is_elsewhere)
    }
}

impl LocalMember {
    /// Returns the voters needed to elect a leader. In a joint configuration these are the incoming
    /// voters: every later commit needs a majority of them, while the outgoing voters may be gone.
    fn voters<'a>(&'a self, state: &'a ClusterState) -> Vec<&'a PlacementMember> {
        let is_incoming_voter = |member: &&PlacementMember| match member.role {
            Role::Voter | Role::IncomingVoter => true,
            Role::DemotingVoter | Role::Learner => false,
        };
        self.members(state).filter(is_incoming_voter).collect()
    }

    /// Returns this member's view of the group for the membership check of `requester`.
    pub(super) fn known_group(&self, requester: NodeId, state: &ClusterState) -> KnownGroup {
        let voters = self.voters(state);
        let is_voter = |id| voters.iter().any(|voter| voter.id == id);
        let required_confirmations = match is_voter(requester) {
            true => voters.len() / 2,
            // Require a full majority: the requester may have been promoted by a change that this
            // member has not applied yet.
            false => voters.len() / 2 + 1,
        };
        KnownGroup {
            version: state.counters().members_version,
            is_voter: is_voter(self.me.id),
            required_confirmations,
        }
    }
}

/// How far a member has confirmed its membership and its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipStatus {
    /// Not checked yet. The member must not take part in Raft.
    Unchecked,
    /// Confirmed by enough voters, but not yet by a leader.
    ConfirmedByVoters,
    /// No check is needed, because the member has never had another address, or there is no other
    /// voter to ask.
    NoCheckNeeded,
    /// Confirmed by the leader as of this commit index.
    Confirmed(LogIndex),
}

/// The state of the membership check.
#[derive(Debug)]
pub(super) struct MembershipCheck {
    pub(super) membership: MembershipStatus,
    /// The current round, with the sequence number and start time of its request in flight.
    search: Option<(LeaderSearch, u64, Instant)>,
    /// The earliest time at which the next round may start.
    next_round_at: Instant,
    logged_error: String,
}

impl MembershipCheck {
    pub(super) fn new(membership: MembershipStatus) -> Self {
        Self {
            membership,
            search: None,
            next_round_at: Instant::default(),
            logged_error: String::new(),
        }
    }
}

impl PlacementDriver {
    /// Starts a membership check if one is needed, and times out the request in flight.
    pub(super) fn check_membership(&mut self, state: &ClusterState, now: Instant) {
        let view = &self.local.view;
        let needs_check = match self.membership_check.membership {
            MembershipStatus::Unchecked => true,
            // Keep asking until a leader confirms this member. Do not wait for Raft to report a
            // leader first: if this member was removed, that never happens.
            MembershipStatus::ConfirmedByVoters => !view.is_leader(),
            MembershipStatus::NoCheckNeeded | MembershipStatus::Confirmed(_) => {
                view.leader().is_none() || view.unresponsive_since().is_some()
            }
        };
        if let Some((_, number, since)) = self.membership_check.search {
            if now.since(since) >= REQUEST_TIMEOUT {
                self.handle_member_response(
                    number,
                    MemberResponse::NoResponse("request timed out".to_owned()),
                    state,
                    now,
                );
            }
        } else if needs_check && now >= self.membership_check.next_round_at {
            let me = self.local.me.id;
            let others: Vec<&PlacementMember> =
                self.local.members(state).filter(|member| member.id != me).collect();
            if !others.iter().any(|member| member.votes()) {
                // There is no other voter to ask.
                return self.confirm_membership(MembershipStatus::NoCheckNeeded);
            }
            let seeds = others.into_iter().filter_map(|member| self.address(member.id, state));
            let seeds = seeds.chain(self.local.seeds.iter().map(String::as_str));
            let seeds = seeds.filter(|seed| *seed != self.local.me.address);
            let search = LeaderSearch::new(seeds.map(str::to_owned));
            self.send_next_request(search, state, now);
        }
    }

    fn send_next_request(&mut self, mut search: LeaderSearch, state: &ClusterState, now: Instant) {
        if let Some(address) = search.next_address() {
            let PlacementMember { id, name, address: own, .. } = &self.local.me;
            let request = JoinPlacementRequest {
                cluster_id: state.cluster().map_or(0, |cluster| cluster.id),
                member_id: id.0,
                name: name.clone(),
                address: own.clone(),
                data_id: self.local.data_id,
                known_address: self.local.known_address.clone(),
                claimed_addresses: self.local.claimed_addresses.clone(),
                known_version: quorate_proto::version::KNOWN_VERSION,
            };
            self.work.last_number += 1;
            self.work.effects.push(DriverEffect::CheckMembership(
                self.work.last_number,
                address,
                Box::new(request),
            ));
            self.membership_check.search = Some((search, self.work.last_number, now));
            return;
        }
        let is_unchecked = self.membership_check.membership == MembershipStatus::Unchecked;
        let unconfirmed =
            is_unchecked || self.membership_check.membership == MembershipStatus::ConfirmedByVoters;
        self.membership_check.next_round_at =
            now + if unconfirmed { UNCONFIRMED_INTERVAL } else { RECHECK_INTERVAL };
        let (own, voters) =
            (self.local.known_group(self.local.me.id, state), self.local.voters(state));
        if is_unchecked && search.is_confirmed(&self.local.me, own, &voters) {
            self.confirm_membership(MembershipStatus::ConfirmedByVoters);
        } else if is_unchecked && self.membership_check.logged_error != search.last_error() {
            search.last_error().clone_into(&mut self.membership_check.logged_error);
            tracing::warn!(
                reason = search.last_error(),
                "placement group has not confirmed this member yet; retrying"
            );
        }
    }

    /// Handles the response to a membership check request, or its failure.
    pub(super) fn handle_member_response(
        &mut self,
        number: u64,
        reply: MemberResponse,
        state: &ClusterState,
        now: Instant,
    ) {
        let Some((mut search, request, since)) = self.membership_check.search.take() else {
            return;
        };
        if request != number {
            self.membership_check.search = Some((search, request, since));
            return;
        }
        match search.on_response(reply) {
            None => return self.send_next_request(search, state, now),
            Some(Ok(as_of)) => self.confirm_membership(MembershipStatus::Confirmed(as_of)),
            Some(Err(refusal)) => {
                // A confirmed member ignores refusals other than its removal.
                if refusal.kind == RefusalKind::NotFound {
                    self.work
                        .effects
                        .push(DriverEffect::Exit(ExitReason::Removed(refusal.message)));
                } else if matches!(
                    self.membership_check.membership,
                    MembershipStatus::Unchecked | MembershipStatus::ConfirmedByVoters
                ) {
                    self.work
                        .effects
                        .push(DriverEffect::Exit(ExitReason::WrongAddress(refusal.message)));
                }
            }
        }
        self.membership_check.next_round_at = now + RECHECK_INTERVAL;
    }

    fn confirm_membership(&mut self, membership: MembershipStatus) {
        if self.membership_check.membership == MembershipStatus::Unchecked {
            self.work.effects.push(DriverEffect::MembershipConfirmed(membership));
        }
        self.membership_check.membership = membership;
    }
}
