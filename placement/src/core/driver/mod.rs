//! The placement driver: one member of the placement group, as a plain value.
//!
//! [`PlacementDriver::step`] takes what happens and returns what is to be done, as data. What is
//! asked of the leader is a [`LeaderRequest`], carried by a [`LeaderCall`]; what it does without
//! being asked is in [`duties`]. The replicated [`ClusterState`] is handed in: [`Applied`] applies
//! the log to it. The shell runs all of this with real sockets, disks and clocks, and the simulator
//! in virtual time.
//!
//! A **session** is one term of this member's leadership: the leader's core, its timestamps, its ids,
//! the streams of stores. It exists from when the member has raised the ceiling of timestamps in its
//! own term until it leads no more. One whose log stands still (its disk does not sync, or no majority
//! answers) leads as little as one that was deposed: it answers nobody, names nobody as leader, and
//! lets go of its streams, so that clients and stores look for the one that the others elect.

pub mod applied;
mod belonging;
mod call;
mod collect;
mod duties;
mod refusal;
pub mod requests;
mod session;
mod stalls;
pub mod starting;
mod whereabouts;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::multi_raft;
use quorate_consensus::node::SnapshotProgress;
use quorate_consensus::time::Instant;
use quorate_consensus::view::{GroupView, Lease};
use quorate_proto::wire::peer::Whereabouts;
use quorate_proto::wire::placement as wire;
use quorate_proto::{NodeId, StoreId, Term};

use self::belonging::Belonging;
pub use self::belonging::{Certainty, Inquiry, KnownGroup, MemberAnswer};
pub use self::call::{CallStep, Evaluation, LeaderCall, LeaderRequest, RaftOutcome};
use self::duties::PendingProposal;
pub use self::refusal::{PlacementRefusal, RefusalKind};
pub use self::session::Leading;
use self::session::{DriverWork, Session, SessionStream};
use super::command::PlacementMember;
use super::leader::Leader;
use super::state::ClusterState;

/// How often [`DriverEvent::Tick`] should come.
pub const BEAT: Duration = Duration::from_millis(20);
/// A log in which nothing that its leader proposed is applied for so long stands still. By then
/// timestamps have reached their ceiling.
const STANDSTILL: Duration = Duration::from_secs(3);

/// A moment, by both clocks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Moment {
    /// The monotonic clock.
    pub now: Instant,
    /// Milliseconds since the Unix epoch by this machine's clock, which may jump.
    pub wall_ms: u64,
}

/// What happens to a member.
#[derive(Debug)]
pub enum DriverEvent {
    /// Time has passed. With the snapshots on their way from here.
    Tick(Vec<SnapshotProgress>),
    /// Leadership of the group changed, as its view says.
    LeaderChanged,
    /// What became of [`DriverEffect::Propose`] or [`DriverEffect::ChangeMembers`].
    Ended(u64, RaftOutcome),
    /// The answer to [`DriverEffect::Ask`].
    Told(u64, MemberAnswer),
    /// A member has connected to this one, and said where it is.
    Heard(NodeId, Whereabouts),
    /// That stream of a store has ended.
    Disconnected(StoreId, u64),
    /// Raft has removed this member from its group.
    Removed,
}

/// What is to be done.
#[derive(Debug)]
pub enum DriverEffect {
    /// Replicate a command: [`DriverEvent::Ended`] with that number.
    Propose(u64, Bytes),
    /// Change the members of the group, with the command that goes with it: [`DriverEvent::Ended`].
    ChangeMembers(u64, Vec<multi_raft::GroupMember>, Bytes),
    /// Renew the lease, which is used and about to lapse.
    RenewLease,
    /// Offer leadership to that member.
    TransferLeader(NodeId),
    /// Orders for a store. What its stream has no room for is sent again later.
    Push(StoreId, wire::StoreOrders),
    /// This member leads in that term, or no more: then the streams of stores end.
    Leads(Option<Term>),
    /// Something has changed that calls may wait for.
    News,
    /// Ask the member at that address about this one: [`DriverEvent::Told`] with that number.
    Ask(u64, String, Box<wire::JoinPlacementRequest>),
    /// This member belongs to its group, that surely: it may take part from now on.
    Enter(Certainty),
    /// The process ends, and says why.
    End(MemberEnding),
}

/// Why a member ends, in words for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberEnding {
    /// It is no member any more.
    Left(String),
    /// It cannot be where it is.
    Misplaced(String),
}

/// Settings of a member.
#[derive(Clone, Debug)]
pub struct DriverOptions {
    /// Of a new cluster. Drawn at random; never 0.
    pub cluster_id: u64,
    /// How many stores the first regions of a new cluster wait for.
    pub initial_stores: u32,
    /// Wanted voters of a region of a new cluster.
    pub replicas: u32,
    /// The form that a new cluster begins with.
    pub version: u32,
    /// Between two writes of changed routes.
    pub save_every: Duration,
}

/// This member, and what it knows of its group beside the replicated state.
#[derive(Debug)]
pub struct LocalMember {
    /// Where it is reached now.
    pub me: PlacementMember,
    /// By what the members know each other: a hash of their first list.
    pub fingerprint: u64,
    /// Of its data folder; 0 of a founding member.
    pub data_id: u64,
    /// Where it was when its folder was written last; empty where the folder does not say.
    pub known_address: String,
    /// Further addresses to ask, where those of the members are out of date.
    pub seeds: Vec<String>,
    /// The group before the state names any: its founders, or those that it was told of when it
    /// joined.
    pub first: Vec<PlacementMember>,
    /// What its worker publishes of the group.
    pub view: Arc<GroupView>,
    /// Settings.
    pub options: DriverOptions,
}

/// See the module.
#[derive(Debug)]
pub struct PlacementDriver {
    local: Arc<LocalMember>,
    session: Option<Session>,
    work: DriverWork,
    belonging: Belonging,
    /// Where members have said that they are.
    heard: BTreeMap<NodeId, Whereabouts>,
}

impl PlacementDriver {
    /// A member at its start. One that has to ask waits for [`DriverEffect::Enter`] before it takes
    /// part.
    pub fn new(local: Arc<LocalMember>, certainty: Certainty) -> Self {
        let belonging = Belonging::new(certainty);
        Self {
            local,
            session: None,
            work: DriverWork::default(),
            belonging,
            heard: BTreeMap::new(),
        }
    }

    /// Something happens. Returns what is to be done, in order.
    pub fn step(
        &mut self,
        event: DriverEvent,
        state: &ClusterState,
        at: Moment,
    ) -> Vec<DriverEffect> {
        self.follow();
        match event {
            DriverEvent::Tick(sending) => {
                self.work.sending = sending;
                self.belong(state, at.now);
                self.lead(state, at);
            }
            DriverEvent::LeaderChanged => {
                self.work.effects.push(DriverEffect::News);
                self.lead(state, at);
            }
            DriverEvent::Ended(number, ended) => self.ended(number, ended, state, at),
            DriverEvent::Told(number, told) => self.told(number, told, state, at.now),
            DriverEvent::Heard(member, whereabouts) => self.heard(member, whereabouts),
            DriverEvent::Disconnected(store, number) => self.disconnected(store, number),
            DriverEvent::Removed => {
                let words = format!("{} was taken out of its placement group", self.local.me.name);
                self.work.effects.push(DriverEffect::End(MemberEnding::Left(words)));
            }
        }
        self.effects()
    }

    /// What calls have led to beside their own steps.
    pub fn effects(&mut self) -> Vec<DriverEffect> {
        std::mem::take(&mut self.work.effects)
    }

    /// What the group's view says of leadership counts.
    fn follow(&mut self) {
        let view = &self.local.view;
        let term = view.is_leader().then(|| view.term());
        if term == self.work.term {
            return;
        }
        self.work.term = term;
        self.work.pending.clear();
        self.work.stands_still = false;
        if let Some(session) = self.session.take() {
            let (term, leader) = (session.leader.term(), view.leader());
            tracing::info!(%term, ?leader, "leads no more");
            self.work.effects.extend([DriverEffect::Leads(None), DriverEffect::News]);
        }
    }

    /// Finds out whether its log still moves.
    fn look_at_log(&mut self, now: Instant) {
        let stands = |pending: &PendingProposal| now.since(pending.since) >= STANDSTILL;
        let stands_still = self.work.pending.values().any(stands);
        if stands_still == self.work.stands_still {
            return;
        }
        self.work.stands_still = stands_still;
        let Some(session) = &mut self.session else { return };
        let term = session.leader.term();
        if stands_still {
            tracing::warn!(%term, "the log stands still: the disk does not sync, or no majority answers");
            for store in std::mem::take(&mut session.streams).into_keys() {
                session.leader.disconnected(store);
            }
        }
        let leads = (!stands_still).then_some(term);
        self.work.effects.extend([DriverEffect::Leads(leads), DriverEffect::News]);
    }

    fn disconnected(&mut self, store: StoreId, number: u64) {
        if let Some(session) = &mut self.session
            && session.streams.get(&store).is_some_and(|stream| stream.number == number)
        {
            session.streams.remove(&store);
            session.leader.disconnected(store);
        }
    }

    /// True where this member leads, and answers.
    pub fn leads(&self) -> bool {
        let term = self.session.as_ref().map(|session| session.leader.term());
        term.is_some()
            && self.local.view.is_leader()
            && term == Some(self.local.view.term())
            && !self.work.stands_still
    }

    /// True where it was elected, and does not answer yet.
    pub fn takes_over(&self) -> bool {
        self.local.view.is_leader() && !self.work.stands_still
    }

    /// What it has planned and heard, if it leads.
    pub fn planner(&self) -> Option<&Leader> {
        self.session.as_ref().map(|session| &session.leader)
    }

    /// The member itself.
    pub fn local(&self) -> &Arc<LocalMember> {
        &self.local
    }

    fn view(&self) -> &GroupView {
        &self.local.view
    }

    /// A lease that holds now.
    pub fn lease(&mut self, now: Instant) -> Option<Lease> {
        let lease = self.local.view.lease(now)?;
        if lease.renew {
            self.work.effects.push(DriverEffect::RenewLease);
        }
        Some(lease)
    }

    /// The leader of the group as far as this member knows.
    pub fn leader(&self, state: &ClusterState) -> Option<PlacementMember> {
        let leader = NodeId(self.local.view.leader()?.0);
        let stands_still = self.work.stands_still && leader == self.local.me.id;
        self.local.member(leader, state).filter(|_| !stands_still).cloned()
    }

    /// The refusal of a member that does not lead, with the one that does.
    ///
    /// The Go client recognizes a leader change by the substring `not leader` or `no leader`.
    pub fn not_leader(&self, state: &ClusterState) -> PlacementRefusal {
        let me = &self.local.me;
        if self.work.stands_still && self.local.view.is_leader() {
            let words = format!(
                "not leader: the log of {} stands still, as its disk does, or a majority of the \
                 members is away; ask another member",
                me.name
            );
            return PlacementRefusal::new(RefusalKind::Unavailable, words);
        }
        match self.leader(state).filter(|leader| leader.id != me.id) {
            Some(PlacementMember { address, .. }) => {
                let words =
                    format!("not leader: {} is not the placement leader, it is {address}", me.name);
                PlacementRefusal {
                    leader: Some(address),
                    ..PlacementRefusal::new(RefusalKind::Unavailable, words)
                }
            }
            None => PlacementRefusal::new(
                RefusalKind::Unavailable,
                format!(
                    "no leader: {} knows no placement leader now; a majority of the members must be \
                     up; try again",
                    me.name
                ),
            ),
        }
    }

    /// Returns the address to which this member forwards a client's call, or `None` if it handles
    /// the call itself. `believed_leader` is the URL that the client named.
    ///
    /// The target is always the leader as this member knows it, never an address from the client.
    /// A client that takes this member for the leader is refused, so that it learns of the change.
    pub fn forwarding_target(&self, believed_leader: &str, state: &ClusterState) -> Option<String> {
        let me = &self.local.me;
        let named = believed_leader.split_once("://").map_or(believed_leader, |(_, host)| host);
        let leader = self.leader(state).filter(|leader| leader.id != me.id && named != me.address);
        leader.map(|leader| leader.address)
    }

    /// What the Raft group has refused, for whoever asked.
    fn refusal(&self, refusal: multi_raft::RaftRefusal, state: &ClusterState) -> PlacementRefusal {
        use multi_raft::RaftRefusal as R;
        let (kind, words) = match refusal {
            R::NotLeader { .. } | R::NoGroup | R::NoQuorum(_) => return self.not_leader(state),
            R::Busy { reason } => {
                (RefusalKind::Unavailable, format!("placement is busy: {reason}; try again"))
            }
            R::ReadTimedOut => {
                let words = "the placement leader could not confirm that it still leads; try again";
                (RefusalKind::Unavailable, words.to_owned())
            }
            R::TooLarge { .. } => (RefusalKind::InvalidArgument, refusal.to_string()),
            R::Members(_) => (RefusalKind::FailedPrecondition, refusal.to_string()),
            R::Undetermined => {
                let words = "nobody can say whether this was done: the placement leader changed or was \
                             cut off; look before you try again";
                (RefusalKind::Undetermined, words.to_owned())
            }
        };
        PlacementRefusal::new(kind, words)
    }
}

impl LocalMember {
    /// Those who are in the group; before the state names any, those it began with.
    pub fn members<'a>(
        &'a self,
        state: &'a ClusterState,
    ) -> impl Iterator<Item = &'a PlacementMember> + Clone {
        let first = self.first.iter().filter(|_| state.members().is_empty());
        state.members().values().chain(first)
    }

    /// One of them, or one that was told of.
    pub fn member<'a>(
        &'a self,
        id: NodeId,
        state: &'a ClusterState,
    ) -> Option<&'a PlacementMember> {
        state.members().get(&id).or_else(|| self.first.iter().find(|member| member.id == id))
    }
}
