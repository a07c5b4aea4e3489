//! The placement driver: one member of the placement group, as a state machine without I/O.
//!
//! [`PlacementDriver::step`] takes an event and returns effects as data. A request to the leader is
//! a [`LeaderRequest`], executed by a [`LeaderCall`]; the leader's background tasks are in
//! `tasks`. The replicated [`ClusterState`] is passed in, and [`applied::AppliedStatus`] applies
//! the log to it. The I/O layer (`shell`) runs all this with real sockets, disks and clocks, and
//! the simulator runs it in virtual time.
//!
//! A **session** is one term of this member's leadership: the leader state, the timestamp oracle,
//! the reserved ids and the stores' heartbeat streams. It starts when the member has raised the
//! timestamp ceiling (the replicated upper bound of all issued timestamps) in its own term, and
//! ends when it steps down. A leader whose log is stalled (its fsync hangs, or it has no quorum)
//! behaves like a deposed one: it refuses requests, names no leader and closes its streams, so that
//! clients and stores look for the leader that the others elect.

mod addresses;
pub mod applied;
pub(crate) mod bootstrap;
mod call;
pub mod consistency;
mod floor;
pub mod founding;
mod gc;
mod issuer;
pub mod majority_clock;
mod membership_check;
pub mod node_start;
pub mod recovery;
mod refusal;
pub mod requests;
mod session;
mod stalls;
pub mod startup;
mod tasks;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::api;
use quorate_consensus::members;
use quorate_consensus::snapshot::SnapshotProgress;
use quorate_consensus::time::Instant;
use quorate_consensus::view::{GroupView, Lease};
use quorate_proto::wire::peer::Whereabouts;
use quorate_proto::wire::placement as wire;
use quorate_proto::{NodeId, StoreId, Term};

pub use self::call::{CallStep, LeaderCall, LeaderRequest, RaftOutcome, RequestStep};
pub use self::issuer::{IssuedTimestamps, TimestampIssuer};
use self::majority_clock::{MajorityClock, MemberClock};
use self::membership_check::MembershipCheck;
pub use self::membership_check::{KnownGroup, LeaderSearch, MemberResponse, MembershipStatus};
pub use self::refusal::{PlacementRefusal, RefusalKind};
pub use self::session::LeaderContext;
use self::session::{DriverWork, Session, SessionStream};
use self::tasks::PendingProposal;
use super::health::clocks::StoreClocks;
use super::leader::Leader;
use super::leader::oracle::ClockReading;
use crate::core::replicated::command::PlacementMember;
use crate::core::replicated::state::ClusterState;

/// The interval at which [`DriverEvent::Tick`] should be delivered.
pub const TICK_INTERVAL: Duration = Duration::from_millis(20);
/// The log is stalled if one of the leader's proposals is not applied within this time. The
/// timestamp ceiling is raised through the log, and only this far ahead (`CEILING_AHEAD_MS`), so by
/// then the timestamp oracle has reached it.
const LOG_STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// An input of the driver.
#[derive(Debug)]
pub enum DriverEvent {
    /// Time has passed. Carries the progress of the snapshots that this member is sending.
    Tick(Vec<SnapshotProgress>),
    /// The published Raft state (`GroupView`) shows a change of leader.
    LeaderChanged,
    /// The result of [`DriverEffect::Propose`] or [`DriverEffect::ChangeMembers`].
    ProposalResult(u64, RaftOutcome),
    /// The response to [`DriverEffect::CheckMembership`].
    MemberResponse(u64, MemberResponse),
    /// A response to [`DriverEffect::ReadClocks`].
    ClockRead(MemberClock),
    /// A member has connected to this one and announced its address.
    AddressAnnounced(NodeId, Whereabouts),
    /// The store's heartbeat stream with this number has ended.
    Disconnected(StoreId, u64),
    /// Raft has removed this member from its group.
    Removed,
}

/// An action that the I/O layer must perform.
#[derive(Debug)]
pub enum DriverEffect {
    /// Propose a command, and deliver [`DriverEvent::ProposalResult`] with this number.
    Propose(u64, Bytes),
    /// Propose a configuration change with its command, and deliver
    /// [`DriverEvent::ProposalResult`].
    ChangeMembers(u64, Vec<members::GroupMember>, Bytes),
    /// Renew the lease, which is in use and about to expire.
    RenewLease,
    /// Transfer leadership to the given member.
    TransferLeader(NodeId),
    /// Send orders (scheduling commands) to a store. Orders that do not fit into its stream are
    /// resent later.
    Push(StoreId, wire::StoreOrders),
    /// This member now leads in the given term. With `None` it no longer does, and the stores'
    /// streams must be closed.
    LeadershipChanged(Option<Term>),
    /// State has changed: wake each waiting `LeaderCall`.
    WakeCalls,
    /// Ask the member at this address whether this process is still in the group, and deliver
    /// [`DriverEvent::MemberResponse`] with this number.
    CheckMembership(u64, String, Box<wire::JoinPlacementRequest>),
    /// Read the wall clocks of the members at these addresses, for the round that starts at this
    /// time, and deliver [`DriverEvent::ClockRead`] for each one that responds.
    ReadClocks(Instant, Vec<(NodeId, String)>),
    /// The membership check has passed with this status: the member may take part in Raft.
    MembershipConfirmed(MembershipStatus),
    /// Exit the process, for the given reason.
    Exit(ExitReason),
}

/// The reason why a member must exit, with a user-visible message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// This process is no longer a member of the group.
    Removed(String),
    /// This member may not run at its current address.
    WrongAddress(String),
    /// The stored settings keep this member, as the leader, from raising the version to the floor.
    BelowFloor(String),
}

/// A member's configuration.
#[derive(Clone, Debug)]
pub struct DriverOptions {
    /// The id for a new cluster. Chosen at random; never 0.
    pub cluster_id: u64,
    /// The number of stores that a new cluster waits for before creating its first regions.
    pub initial_stores: u32,
    /// The number of voters per region in a new cluster.
    pub replicas: u32,
    /// The cluster version of a new cluster.
    pub version: u32,
    /// Interval at which changed region descriptors and leaders are saved to the replicated state.
    pub save_interval: Duration,
}

/// This member's identity, and its knowledge of the group outside the replicated state.
#[derive(Debug)]
pub struct LocalMember {
    /// This member, with its current address.
    pub me: PlacementMember,
    /// The address of the store in this member's process, if that is a node.
    pub own_store: Option<String>,
    /// A hash of the initial member list, by which members recognize their group.
    pub fingerprint: u64,
    /// The random id of this member's data directory; 0 for an initial member.
    pub data_id: u64,
    /// The address last recorded in this member's data directory; empty if none is recorded.
    pub known_address: String,
    /// The addresses at which this data directory has been started since then.
    pub claimed_addresses: Vec<String>,
    /// Additional addresses to contact, in case those of the members are stale.
    pub seeds: Vec<String>,
    /// The members to use until the replicated state lists any: the initial members, or those in
    /// this member's join response.
    pub initial_members: Vec<PlacementMember>,
    /// The group's Raft state, as published by the Raft worker.
    pub view: Arc<GroupView>,
    /// This member's configuration.
    pub options: DriverOptions,
}

/// The state machine of one placement member.
#[derive(Debug)]
pub struct PlacementDriver {
    local: Arc<LocalMember>,
    session: Option<Session>,
    issuer: Arc<TimestampIssuer>,
    work: DriverWork,
    clock: MajorityClock,
    store_clocks: StoreClocks,
    membership_check: MembershipCheck,
    /// The addresses that other members have announced.
    announced_addresses: BTreeMap<NodeId, Whereabouts>,
}

impl PlacementDriver {
    /// Creates the driver at startup. A member whose membership is unchecked must wait for
    /// [`DriverEffect::MembershipConfirmed`] before it takes part in Raft.
    pub fn new(local: Arc<LocalMember>, membership: MembershipStatus) -> Self {
        let membership_check = MembershipCheck::new(membership);
        Self {
            issuer: Arc::new(TimestampIssuer::new(Arc::clone(&local.view))),
            local,
            session: None,
            work: DriverWork::default(),
            clock: MajorityClock::default(),
            store_clocks: StoreClocks::default(),
            membership_check,
            announced_addresses: BTreeMap::new(),
        }
    }

    /// Handles an event and returns the effects to perform, in order.
    pub fn step(
        &mut self,
        event: DriverEvent,
        state: &ClusterState,
        at: ClockReading,
    ) -> Vec<DriverEffect> {
        self.sync_leadership();
        self.poll_clocks(state, at);
        match event {
            DriverEvent::Tick(sending) => {
                self.work.snapshot_progress = sending;
                self.work.provisional_addresses.retain(|_, it| !it.has_expired(at.now));
                self.check_membership(state, at.now);
                self.run_leader_tasks(state, at);
            }
            DriverEvent::LeaderChanged => {
                self.work.effects.push(DriverEffect::WakeCalls);
                self.run_leader_tasks(state, at);
            }
            DriverEvent::ProposalResult(number, outcome) => {
                self.handle_proposal_result(number, outcome, state, at)
            }
            DriverEvent::MemberResponse(number, reply) => {
                self.handle_member_response(number, reply, state, at.now)
            }
            DriverEvent::ClockRead(clock) => self.record_clock(clock, state, at.now),
            DriverEvent::AddressAnnounced(member, whereabouts) => {
                self.record_announced_address(member, whereabouts)
            }
            DriverEvent::Disconnected(store, number) => self.on_disconnected(store, number),
            DriverEvent::Removed => {
                let message =
                    format!("{} was removed from its placement group", self.local.me.name);
                self.work.effects.push(DriverEffect::Exit(ExitReason::Removed(message)));
            }
        }
        self.publish_to_issuer(state, at.now);
        self.take_effects()
    }

    /// Takes the pending effects. Call it after [`LeaderCall::step`], which may queue effects.
    pub fn take_effects(&mut self) -> Vec<DriverEffect> {
        std::mem::take(&mut self.work.effects)
    }

    /// Ends the session and drops pending proposals if `GroupView` shows a leadership change.
    fn sync_leadership(&mut self) {
        let term = self.local.view.led_term();
        if term == self.work.term {
            return;
        }
        self.work.term = term;
        self.work.pending.clear();
        self.work.has_applied_own_entry = false;
        self.work.log_stalled = false;
        if let Some(session) = self.session.take() {
            let (term, leader) = (session.leader.term(), self.local.view.leader());
            tracing::info!(%term, ?leader, "no longer placement leader");
            self.work
                .effects
                .extend([DriverEffect::LeadershipChanged(None), DriverEffect::WakeCalls]);
        }
    }

    /// Detects whether the log has stalled or recovered.
    fn detect_log_stall(&mut self, now: Instant) {
        let is_overdue = |pending: &PendingProposal| now.since(pending.since) >= LOG_STALL_TIMEOUT;
        let is_stalled = self.work.pending.values().any(is_overdue);
        if is_stalled == self.work.log_stalled {
            return;
        }
        self.work.log_stalled = is_stalled;
        let Some(session) = &mut self.session else { return };
        let term = session.leader.term();
        if is_stalled {
            tracing::warn!(%term, "Raft log is stalled: fsync hangs or there is no quorum");
            for store in std::mem::take(&mut session.streams).into_keys() {
                session.leader.on_disconnected(store);
            }
        }
        let serving_term = (!is_stalled).then_some(term);
        self.work
            .effects
            .extend([DriverEffect::LeadershipChanged(serving_term), DriverEffect::WakeCalls]);
    }

    fn on_disconnected(&mut self, store: StoreId, number: u64) {
        if let Some(session) = &mut self.session
            && session.streams.get(&store).is_some_and(|stream| stream.number == number)
        {
            session.streams.remove(&store);
            session.leader.on_disconnected(store);
        }
    }

    /// Returns whether this member is the leader and is serving requests.
    pub fn is_leader(&self) -> bool {
        let term = self.session.as_ref().map(|session| session.leader.term());
        term.is_some() && term == self.local.view.led_term() && !self.work.log_stalled
    }

    /// Returns whether this member is the Raft leader and not stalled, even if not yet serving.
    pub fn is_raft_leader(&self) -> bool {
        self.local.view.is_leader() && !self.work.log_stalled
    }

    /// Returns the leader state, if this member has a session.
    pub fn leader_state(&self) -> Option<&Leader> {
        self.session.as_ref().map(|session| &session.leader)
    }

    /// Returns this member's identity and configuration.
    pub fn local(&self) -> &Arc<LocalMember> {
        &self.local
    }

    fn view(&self) -> &GroupView {
        &self.local.view
    }

    /// Returns the lease if it is valid at `now`, and requests its renewal if that is due.
    pub fn lease(&mut self, now: Instant) -> Option<Lease> {
        let lease = self.local.view.lease(now)?;
        if lease.should_renew {
            self.work.effects.push(DriverEffect::RenewLease);
        }
        Some(lease)
    }

    /// Returns the group's leader, as far as this member knows.
    pub fn leader(&self, state: &ClusterState) -> Option<PlacementMember> {
        let leader = NodeId(self.local.view.leader()?.0);
        let is_stalled = self.work.log_stalled && leader == self.local.me.id;
        self.local.member(leader, state).filter(|_| !is_stalled).cloned()
    }

    /// Returns the not-leader error, with the leader's address if it is known.
    ///
    /// The Go client recognizes a leader change by the substring `not leader` or `no leader`.
    pub fn not_leader(&self, state: &ClusterState) -> PlacementRefusal {
        let me = &self.local.me;
        if self.work.log_stalled && self.local.view.is_leader() {
            let message = format!(
                "not leader: the log of {} is stalled: its disk hangs or a majority of the \
                 members is down; ask another member",
                me.name
            );
            return PlacementRefusal::new(RefusalKind::Unavailable, message);
        }
        match self.leader(state).filter(|leader| leader.id != me.id) {
            Some(PlacementMember { address, .. }) => {
                let message = format!(
                    "not leader: {} is not the placement leader; the leader is {address}",
                    me.name
                );
                PlacementRefusal {
                    leader: Some(address),
                    ..PlacementRefusal::new(RefusalKind::Unavailable, message)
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
    /// the call itself. `requested_leader` is the URL that the client named.
    ///
    /// The target is always the leader as this member knows it, never an address from the client.
    /// If the client believes that this member is the leader, the call is not forwarded, so that
    /// the not-leader error informs the client of the change.
    pub fn forwarding_target(
        &self,
        requested_leader: &str,
        state: &ClusterState,
    ) -> Option<String> {
        let me = &self.local.me;
        let requested_address =
            requested_leader.split_once("://").map_or(requested_leader, |(_, host)| host);
        let leader = self
            .leader(state)
            .filter(|leader| leader.id != me.id && requested_address != me.address);
        leader.map(|leader| leader.address)
    }

    /// Converts a Raft error to the error for the requester.
    fn refusal(&self, refusal: api::RaftRefusal, state: &ClusterState) -> PlacementRefusal {
        use api::RaftRefusal as R;
        let (kind, message) = match refusal {
            R::NotLeader { .. } | R::NoGroup | R::NoQuorum(_) => return self.not_leader(state),
            R::Busy { reason } => {
                (RefusalKind::Unavailable, format!("placement is busy: {reason}; try again"))
            }
            R::ReadTimedOut => {
                let message =
                    "the placement leader could not confirm that it still leads; try again";
                (RefusalKind::Unavailable, message.to_owned())
            }
            R::TooLarge { .. } => (RefusalKind::InvalidArgument, refusal.to_string()),
            R::Members(_) => (RefusalKind::FailedPrecondition, refusal.to_string()),
            R::Undetermined => {
                let message = "outcome unknown: the placement leader changed or was \
                             cut off; check whether the request took effect before retrying";
                (RefusalKind::Undetermined, message.to_owned())
            }
        };
        PlacementRefusal::new(kind, message)
    }
}

impl LocalMember {
    /// Iterates over the group's members, or over the initial list if the state has none yet.
    pub fn members<'a>(
        &'a self,
        state: &'a ClusterState,
    ) -> impl Iterator<Item = &'a PlacementMember> + Clone {
        let initial_members = self.initial_members.iter().filter(|_| state.members().is_empty());
        state.members().values().chain(initial_members)
    }

    /// Returns a member from the replicated state or from the initial list.
    pub fn member<'a>(
        &'a self,
        id: NodeId,
        state: &'a ClusterState,
    ) -> Option<&'a PlacementMember> {
        state
            .members()
            .get(&id)
            .or_else(|| self.initial_members.iter().find(|member| member.id == id))
    }
}
