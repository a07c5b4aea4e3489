//! The membership check: asks the other members whether this process is still a member of the
//! group, and at which address they know it.
//!
//! A member that joined runs the check before it takes part in Raft. Its data directory may be an
//! old copy: the member may since have moved and be voting elsewhere, or have been removed. The
//! leader's response is final. If there is no leader (all members were stopped, and this one is
//! needed for an election), enough other voters to form a majority with it must know it at this
//! address. A move is committed by a majority that excludes this member, so one of those voters
//! would know of it, unless it has not yet applied the move. The member therefore keeps asking
//! until there is a leader.
//!
//! Later, a member repeats the check whenever it has no leader. That is the only way for it to
//! learn that it was removed while it was down.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::wire::placement::JoinPlacementRequest;
use quorate_proto::{LogIndex, NodeId, Role};

use super::refusal::{PlacementRefusal, RefusalKind};
use super::{DriverEffect, LocalMember, MemberEnding, PlacementDriver};
use crate::core::command::PlacementMember;
use crate::core::state::ClusterState;

/// Timeout of one request to another member.
const PATIENCE: Duration = Duration::from_secs(2);
/// The intervals between rounds: before a leader has confirmed this member, and afterwards.
const AGAIN: Duration = Duration::from_millis(200);
const DOUBT: Duration = Duration::from_secs(5);
/// Maximum number of members asked per round, since leader hints may form a cycle.
const MAX_HOPS: usize = 16;

/// The result of a request to another member. By default, the leader's response is the commit index
/// as of which it knows the requester at its address.
#[derive(Debug)]
pub enum MemberAnswer<A = LogIndex> {
    /// The leader accepted the request.
    Yes(A),
    /// The leader refused the request, or the member is not the leader.
    No(PlacementRefusal),
    /// There was no response, for this reason.
    Silence(String),
}

/// A member's view of the group, sent in response to a membership check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KnownGroup {
    /// The number of membership changes so far.
    pub version: u64,
    /// Whether the responding member is a voter.
    pub votes: bool,
    /// How many voters must confirm the requester's address.
    pub enough: usize,
}

/// The response of a member that is not the leader.
#[derive(Debug)]
struct Witness {
    address: String,
    /// The address at which it knows the requester.
    known_at: String,
    /// `None` from an older version.
    group: Option<KnownGroup>,
}

/// One round of requests to the members of a group, until the leader responds. It can start from
/// any member's address, because a follower redirects to the leader.
#[derive(Debug)]
pub struct Inquiry {
    next: VecDeque<String>,
    asked: Vec<String>,
    /// The responses of members that are not the leader.
    know: Vec<Witness>,
    /// The last error, with the address that it came from.
    last: String,
}

impl Inquiry {
    /// Starts a round with these addresses.
    pub fn new(seeds: impl IntoIterator<Item = String>) -> Self {
        let last = "no address to ask".to_owned();
        Self { next: seeds.into_iter().collect(), asked: Vec::new(), know: Vec::new(), last }
    }

    /// Returns the next address to ask, or `None` if the round is over.
    pub fn ask(&mut self) -> Option<String> {
        while let Some(address) = self.next.pop_front().filter(|_| self.asked.len() < MAX_HOPS) {
            if !self.asked.contains(&address) {
                self.asked.push(address.clone());
                return Some(address);
            }
        }
        None
    }

    /// Records the last request's result. Returns the leader's decision, which ends the round.
    pub fn heard<A>(&mut self, told: MemberAnswer<A>) -> Option<Result<A, PlacementRefusal>> {
        let address = self.asked.last().cloned().unwrap_or_default();
        let words = match told {
            MemberAnswer::Yes(answer) => return Some(Ok(answer)),
            MemberAnswer::No(refusal) if refusal.is_final() => return Some(Err(refusal)),
            MemberAnswer::No(refusal) => {
                if let Some(leader) = refusal.leader {
                    self.next.push_front(leader);
                }
                let group = refusal.known_group;
                let witness = |known_at| Witness { address: address.clone(), known_at, group };
                self.know.extend(refusal.known_at.map(witness));
                refusal.words
            }
            MemberAnswer::Silence(words) => words,
        };
        self.last = format!("{address}: {words}");
        None
    }

    /// Returns why the round reached no leader.
    pub fn why(&self) -> &str {
        &self.last
    }

    /// Returns whether enough voters know `me` at its address, and none at another. The newest
    /// known configuration decides: `own` may predate `me`'s promotion and others' removal.
    fn agrees(&self, me: &PlacementMember, own: KnownGroup, voters: &[&PlacementMember]) -> bool {
        let groups = self.know.iter().filter_map(|witness| witness.group);
        let newest = groups.chain([own]).max_by_key(|group| group.version).unwrap_or(own);
        let votes = |witness: &Witness| match witness.group {
            Some(group) if group.version >= own.version => group.votes,
            // A member that has not yet applied its own promotion still votes.
            Some(_) | None => voters.iter().any(|voter| voter.address == witness.address),
        };
        let agree = self.know.iter().filter(|it| it.known_at == me.address && votes(it)).count();
        // A member that knows no address has not yet applied the join.
        let is_elsewhere = |it: &Witness| !it.known_at.is_empty() && it.known_at != me.address;
        agree >= newest.enough && !self.know.iter().any(is_elsewhere)
    }
}

impl LocalMember {
    /// Returns the voters needed to elect a leader. In a joint configuration that is the incoming
    /// half: every later commit has a majority of it, while the outgoing voters may be gone.
    fn voters<'a>(&'a self, state: &'a ClusterState) -> Vec<&'a PlacementMember> {
        let stays = |member: &&PlacementMember| match member.role {
            Role::Voter | Role::IncomingVoter => true,
            Role::DemotingVoter | Role::Learner => false,
        };
        self.members(state).filter(stays).collect()
    }

    /// Returns this member's view of the group for the membership check of `asks`.
    pub(super) fn known_group(&self, asks: NodeId, state: &ClusterState) -> KnownGroup {
        let voters = self.voters(state);
        let is_one = |id| voters.iter().any(|voter| voter.id == id);
        let enough = match is_one(asks) {
            true => voters.len() / 2,
            // It may have become a needed voter through a change that is not applied here yet.
            false => voters.len() / 2 + 1,
        };
        KnownGroup { version: state.counters().members_version, votes: is_one(self.me.id), enough }
    }
}

/// How far a member has confirmed its membership and its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Certainty {
    /// Unchecked. It must not take part in Raft yet.
    Asks,
    /// Confirmed by enough voters, but not yet by a leader.
    Assumed,
    /// No check is needed, because it has never had another address.
    Known,
    /// Confirmed by the leader as of this commit index.
    Confirmed(LogIndex),
}

/// The state of the membership check.
#[derive(Debug)]
pub(super) struct Belonging {
    pub(super) certainty: Certainty,
    /// The current round, with the number and start time of its request in flight.
    inquiry: Option<(Inquiry, u64, Instant)>,
    next: Instant,
    said: String,
}

impl Belonging {
    pub(super) fn new(certainty: Certainty) -> Self {
        Self { certainty, inquiry: None, next: Instant::default(), said: String::new() }
    }
}

impl PlacementDriver {
    /// Starts a membership check if one is needed, and times out the request in flight.
    pub(super) fn belong(&mut self, state: &ClusterState, now: Instant) {
        let view = &self.local.view;
        let doubts = match self.belonging.certainty {
            Certainty::Asks => true,
            // A removed member never learns of a leader through Raft.
            Certainty::Assumed => !view.is_leader(),
            Certainty::Known | Certainty::Confirmed(_) => {
                view.leader().is_none() || view.silent_since().is_some()
            }
        };
        if let Some((_, number, since)) = self.belonging.inquiry {
            if now.since(since) >= PATIENCE {
                self.told(
                    number,
                    MemberAnswer::Silence("request timed out".to_owned()),
                    state,
                    now,
                );
            }
        } else if doubts && now >= self.belonging.next {
            let me = self.local.me.id;
            let others: Vec<&PlacementMember> =
                self.local.members(state).filter(|member| member.id != me).collect();
            if !others.iter().any(|member| member.votes()) {
                // There is no other voter to ask.
                return self.enter(Certainty::Known);
            }
            let seeds = others.into_iter().map(|member| member.address.clone());
            let inquiry = Inquiry::new(seeds.chain(self.local.seeds.iter().cloned()));
            self.go_on_asking(inquiry, state, now);
        }
    }

    fn go_on_asking(&mut self, mut inquiry: Inquiry, state: &ClusterState, now: Instant) {
        if let Some(address) = inquiry.ask() {
            let PlacementMember { id, name, address: own, .. } = &self.local.me;
            let request = JoinPlacementRequest {
                cluster_id: state.cluster().map_or(0, |cluster| cluster.id),
                member_id: id.0,
                name: name.clone(),
                address: own.clone(),
                data_id: self.local.data_id,
                known_address: self.local.known_address.clone(),
                known_version: quorate_proto::limits::KNOWN_VERSION,
            };
            self.work.last += 1;
            self.work.effects.push(DriverEffect::Ask(self.work.last, address, Box::new(request)));
            self.belonging.inquiry = Some((inquiry, self.work.last, now));
            return;
        }
        let waits = self.belonging.certainty == Certainty::Asks;
        let unconfirmed = waits || self.belonging.certainty == Certainty::Assumed;
        self.belonging.next = now + if unconfirmed { AGAIN } else { DOUBT };
        let (own, voters) =
            (self.local.known_group(self.local.me.id, state), self.local.voters(state));
        if waits && inquiry.agrees(&self.local.me, own, &voters) {
            self.enter(Certainty::Assumed);
        } else if waits && self.belonging.said != inquiry.why() {
            inquiry.why().clone_into(&mut self.belonging.said);
            tracing::warn!(
                reason = inquiry.why(),
                "placement group has not confirmed this member yet; retrying"
            );
        }
    }

    /// Handles the response to a membership check request, or its failure.
    pub(super) fn told(
        &mut self,
        number: u64,
        told: MemberAnswer,
        state: &ClusterState,
        now: Instant,
    ) {
        let Some((mut inquiry, asked, since)) = self.belonging.inquiry.take() else { return };
        if asked != number {
            self.belonging.inquiry = Some((inquiry, asked, since));
            return;
        }
        match inquiry.heard(told) {
            None => return self.go_on_asking(inquiry, state, now),
            Some(Ok(as_of)) => self.enter(Certainty::Confirmed(as_of)),
            Some(Err(refusal)) => {
                // A confirmed member ignores refusals other than its removal.
                if refusal.kind == RefusalKind::NotFound {
                    self.work.effects.push(DriverEffect::End(MemberEnding::Left(refusal.words)));
                } else if matches!(self.belonging.certainty, Certainty::Asks | Certainty::Assumed) {
                    self.work
                        .effects
                        .push(DriverEffect::End(MemberEnding::Misplaced(refusal.words)));
                }
            }
        }
        self.belonging.next = now + DOUBT;
    }

    fn enter(&mut self, certainty: Certainty) {
        if self.belonging.certainty == Certainty::Asks {
            self.work.effects.push(DriverEffect::Enter(certainty));
        }
        self.belonging.certainty = certainty;
    }
}
