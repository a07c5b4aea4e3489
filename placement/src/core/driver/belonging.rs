//! Whether this process is still a member of its group, and where the others look for it: they are
//! asked.
//!
//! A member that joined asks before it takes part in anything. Its folder may be an old copy: the
//! member may have moved since and vote elsewhere, or have been taken out. The leader's word decides.
//! Without a leader (all were stopped, and this one is needed to elect one) as many other voters as
//! make a majority with it have to know it here. A move is committed by a majority that this member is
//! no part of, so that one of them would know better, unless it has yet to apply the move; so it goes
//! on asking until there is a leader.
//!
//! Later a member asks whenever it hears no leader: nobody else would tell one that was taken out while
//! it was away.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::wire::placement::JoinPlacementRequest;
use quorate_proto::{LogIndex, NodeId, Role};

use super::refusal::{PlacementRefusal, RefusalKind};
use super::{DriverEffect, LocalMember, MemberEnding, PlacementDriver};
use crate::core::command::PlacementMember;
use crate::core::state::ClusterState;

/// How long one that is asked may take.
const PATIENCE: Duration = Duration::from_secs(2);
/// Between two rounds of a member that no leader has confirmed yet, and of one that is sure.
const AGAIN: Duration = Duration::from_millis(200);
const DOUBT: Duration = Duration::from_secs(5);
/// Members asked in one round at most: hints may lead in circles.
const MAX_HOPS: usize = 16;

/// What came of a question to a member. The leader says up to which entry of the log it knew the one
/// that asks there.
#[derive(Debug)]
pub enum MemberAnswer<A = LogIndex> {
    /// The leader's answer.
    Yes(A),
    /// The leader's refusal, or that of a member that does not lead.
    No(PlacementRefusal),
    /// Nobody answered there, for that reason.
    Silence(String),
}

/// The group as a member knows it, for another one that asks whether it belongs to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KnownGroup {
    /// Changes of its members so far.
    pub version: u64,
    /// Whether the one that says so votes.
    pub votes: bool,
    /// How many voters have to know the one that asks where it is.
    pub enough: usize,
}

/// What a member that does not lead has said.
#[derive(Debug)]
struct Witness {
    address: String,
    /// Where it knows the one that asks.
    known_at: String,
    /// Unknown of an older version.
    group: Option<KnownGroup>,
}

/// A round of questions to the members of a group, until the leader answers. Any address will do to
/// begin with: a member that does not lead names the one that does.
#[derive(Debug)]
pub struct Inquiry {
    next: VecDeque<String>,
    asked: Vec<String>,
    /// Those who do not lead.
    know: Vec<Witness>,
    /// What the last one said.
    last: String,
}

impl Inquiry {
    /// Of these members.
    pub fn new(seeds: impl IntoIterator<Item = String>) -> Self {
        let last = "no address to ask".to_owned();
        Self { next: seeds.into_iter().collect(), asked: Vec::new(), know: Vec::new(), last }
    }

    /// Whom to ask now; nobody where the round is over.
    pub fn ask(&mut self) -> Option<String> {
        while let Some(address) = self.next.pop_front().filter(|_| self.asked.len() < MAX_HOPS) {
            if !self.asked.contains(&address) {
                self.asked.push(address.clone());
                return Some(address);
            }
        }
        None
    }

    /// What the one said that was asked last. Returns the leader's word, which ends the round.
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

    /// Why the round came to nothing.
    pub fn why(&self) -> &str {
        &self.last
    }

    /// Whether enough voters know `me` where it is, and nobody anywhere else. The newest configuration that
    /// anybody knows decides: `own` may be from before `me` became a voter, and others have gone.
    fn agrees(&self, me: &PlacementMember, own: KnownGroup, voters: &[&PlacementMember]) -> bool {
        let groups = self.know.iter().filter_map(|witness| witness.group);
        let newest = groups.chain([own]).max_by_key(|group| group.version).unwrap_or(own);
        let votes = |witness: &Witness| match witness.group {
            Some(group) if group.version >= own.version => group.votes,
            // One that lags behind its own promotion votes all the same.
            Some(_) | None => voters.iter().any(|voter| voter.address == witness.address),
        };
        let agree = self.know.iter().filter(|it| it.known_at == me.address && votes(it)).count();
        // One that knows it nowhere lags behind its joining.
        let is_elsewhere = |it: &Witness| !it.known_at.is_empty() && it.known_at != me.address;
        agree >= newest.enough && !self.know.iter().any(is_elsewhere)
    }
}

impl LocalMember {
    /// Who is needed to elect a leader. Of a joint configuration the incoming half: whatever is committed
    /// while that is in force, or has been left, has a majority of it. Those who go may be gone.
    fn voters<'a>(&'a self, state: &'a ClusterState) -> Vec<&'a PlacementMember> {
        let stays = |member: &&PlacementMember| match member.role {
            Role::Voter | Role::IncomingVoter => true,
            Role::DemotingVoter | Role::Learner => false,
        };
        self.members(state).filter(stays).collect()
    }

    /// The group for another member, or for itself, that asks whether it belongs to it.
    pub(super) fn known_group(&self, asks: NodeId, state: &ClusterState) -> KnownGroup {
        let voters = self.voters(state);
        let is_one = |id| voters.iter().any(|voter| voter.id == id);
        let enough = match is_one(asks) {
            true => voters.len() / 2,
            // It may vote by now, and be needed, without anybody here having applied that.
            false => voters.len() / 2 + 1,
        };
        KnownGroup { version: state.counters().members_version, votes: is_one(self.me.id), enough }
    }
}

/// How sure a member is that it belongs to its group, where it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Certainty {
    /// It takes no part before it has asked.
    Asks,
    /// Others said so, and no leader yet.
    Assumed,
    /// It was never anywhere else.
    Known,
    /// Its leader has said so, when the log was committed up to there.
    Confirmed(LogIndex),
}

/// See the module.
#[derive(Debug)]
pub(super) struct Belonging {
    pub(super) certainty: Certainty,
    /// The number of the question, and when it was asked.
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
    /// Asks where there is a doubt.
    pub(super) fn belong(&mut self, state: &ClusterState, now: Instant) {
        let view = &self.local.view;
        let doubts = match self.belonging.certainty {
            Certainty::Asks => true,
            // One that was taken out never hears of a leader.
            Certainty::Assumed => !view.is_leader(),
            Certainty::Known | Certainty::Confirmed(_) => {
                view.leader().is_none() || view.silent_since().is_some()
            }
        };
        if let Some((_, number, since)) = self.belonging.inquiry {
            if now.since(since) >= PATIENCE {
                self.told(
                    number,
                    MemberAnswer::Silence("no answer in time".to_owned()),
                    state,
                    now,
                );
            }
        } else if doubts && now >= self.belonging.next {
            let me = self.local.me.id;
            let others: Vec<&PlacementMember> =
                self.local.members(state).filter(|member| member.id != me).collect();
            if !others.iter().any(|member| member.votes()) {
                // It has nobody to ask but itself.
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
                "the group does not let it in yet; trying again"
            );
        }
    }

    /// One of the others has answered, or has not.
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
                // One that is a member may be told of a rule that does not concern it.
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
