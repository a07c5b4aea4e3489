//! The context that all services of a member share: the driver, the replicated state and the IO
//! handles. It makes no decisions: it feeds events to the driver and executes the effects.

#[cfg(test)]
#[path = "context_tests.rs"]
mod tests;

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock};
use quorate_consensus::api::RaftRefusal;
use quorate_consensus::shell::{Monitor, Node, NodeCounters, clock};
use quorate_proto::{LogIndex, Term};
use quorate_server::security::Security;
use quorate_server::status::ProcessHealth;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tonic::{Request, Response, Status};

use super::access::StoreTransports;
use super::clocks::ClockReader;
use super::founding::FoundingGuard;
use super::joining;
use super::key_encodings::NumberedConnections;
use super::metrics::PlacementMetrics;
use super::state_machine::{ProposalToken, member_list};
use super::streams::Streams;
use crate::config::PlacementConfig;
use crate::core::driver::applied::GROUP;
use crate::core::driver::{
    self, CallStep, DriverEffect, DriverEvent, ExitReason, LeaderCall, LocalMember, MemberResponse,
    MembershipStatus, PlacementDriver, RaftOutcome, TICK_INTERVAL, TimestampIssuer,
};
use crate::core::health::links::MemberLinks;
use crate::core::leader::health_scan::{HealthScan, STEP_PAUSE};
use crate::core::leader::oracle::ClockReading;
use crate::core::leader::zones::ZoneRisks;
use crate::core::leader::{Leader, StatusCounts};
use crate::core::replicated::state::ClusterState;

/// The longest step of the driver for which a request blocks its thread.
const SHORT_STEP: Duration = Duration::from_micros(200);

/// Sends events to the driver. The queue is bounded in practice by the operations that the driver
/// has started, plus leadership changes.
pub(crate) type DriverEvents = mpsc::UnboundedSender<DriverEvent>;

/// The state shared by all gRPC services and status pages of a member.
pub(crate) struct ServiceContext {
    pub(crate) local: Arc<LocalMember>,
    pub(crate) state: Arc<RwLock<ClusterState>>,
    pub(crate) issuer: Arc<TimestampIssuer>,
    pub(crate) metrics: PlacementMetrics,
    pub(crate) security: Arc<Security>,
    /// The TLS status and the revision of role bindings that each store last reported.
    pub(crate) transports: watch::Sender<StoreTransports>,
    /// The heartbeat streams of the stores connected to this member.
    pub(crate) streams: Streams,
    /// What this member receives directly from other processes.
    pub(crate) links: Mutex<MemberLinks>,
    /// Client connections that were given region boundaries rounded to memcomparable keys.
    pub(crate) connections: NumberedConnections,
    /// The members' addresses in `state`, as [`KNOWN_MEMBERS`](quorate_proto::metadata::KNOWN_MEMBERS)
    /// lists them.
    pub(crate) member_list: watch::Sender<String>,
    /// Set when shutdown begins.
    pub(crate) stopping: watch::Sender<bool>,
    /// Set to the reason if the driver decides that the member must exit.
    pub(crate) exit_reason: watch::Sender<Option<ExitReason>>,
    /// Whether this member's membership is confirmed, so that it may take part in Raft.
    pub(crate) membership: watch::Sender<MembershipStatus>,
    pub(crate) founding: FoundingGuard,
    pub(crate) events: DriverEvents,
    request_timeout: Duration,
    clock_reader: ClockReader,
    raft: OnceLock<Arc<Node<ProposalToken>>>,
    /// Must be locked before `state`.
    driver: Mutex<PlacementDriver>,
    /// Held by the one request that may block its thread while it tries again to lock `driver`.
    blocking_retry: Mutex<()>,
    /// The term in which this member is leader, or 0.
    leader_term: watch::Sender<Term>,
    /// Signaled whenever a waiting request may be able to make progress.
    progress: watch::Sender<()>,
}

impl ServiceContext {
    /// Creates a context without a Raft node (see [`ServiceContext::attach`]). The returned
    /// receiver must be passed to [`drive`].
    pub(crate) fn new(
        local: LocalMember,
        membership: MembershipStatus,
        state: ClusterState,
        config: &PlacementConfig,
        security: &Arc<Security>,
    ) -> (Arc<Self>, mpsc::UnboundedReceiver<DriverEvent>) {
        let (events, event_rx) = mpsc::unbounded_channel();
        // Empty role bindings allow all access, and this member may have missed the first grant.
        // So empty bindings are enforced only after the next entry is applied.
        if let Some(rules) = state.roles().filter(|rules| !rules.is_empty()) {
            security.enforce(rules);
        }
        let local = Arc::new(local);
        let driver = PlacementDriver::new(Arc::clone(&local), membership);
        let context = Self {
            local,
            issuer: Arc::clone(driver.timestamps()),
            member_list: watch::Sender::new(member_list(&state)),
            state: Arc::new(RwLock::new(state)),
            metrics: PlacementMetrics::default(),
            security: Arc::clone(security),
            transports: watch::Sender::default(),
            streams: Streams::default(),
            links: Mutex::default(),
            connections: NumberedConnections::default(),
            stopping: watch::Sender::new(false),
            exit_reason: watch::Sender::new(None),
            membership: watch::Sender::new(membership),
            founding: FoundingGuard::default(),
            events,
            request_timeout: Duration::from_millis(config.request_timeout_ms),
            clock_reader: ClockReader::default(),
            raft: OnceLock::new(),
            driver: Mutex::new(driver),
            blocking_retry: Mutex::new(()),
            leader_term: watch::Sender::new(Term(0)),
            progress: watch::Sender::new(()),
        };
        (Arc::new(context), event_rx)
    }

    /// Attaches the Raft node. Must be called once, before the driver can emit a Raft effect.
    pub(crate) fn attach(&self, raft: Arc<Node<ProposalToken>>) {
        assert!(self.raft.set(raft).is_ok(), "a Raft node is already attached");
    }

    /// Returns true once the Raft node is attached.
    pub(crate) fn is_attached(&self) -> bool {
        self.raft.get().is_some()
    }

    /// Returns the monitor of the machine's health, which exists once the Raft node is attached.
    pub(crate) fn monitor(&self) -> Option<&Arc<Monitor>> {
        self.raft.get().map(|raft| raft.monitor())
    }

    /// Returns the Raft node, once it is attached.
    pub(crate) fn raft_node(&self) -> Option<&Arc<Node<ProposalToken>>> {
        self.raft.get()
    }

    /// Returns the Raft node's counters, once it is attached.
    pub(crate) fn raft_counters(&self) -> Option<&NodeCounters> {
        self.raft.get().map(|raft| raft.counters())
    }

    /// Calls `act` on the driver and executes the resulting effects.
    pub(crate) fn with_driver<R>(
        &self,
        act: impl FnOnce(&mut PlacementDriver, &ClusterState, ClockReading) -> R,
    ) -> R {
        self.act_on(&mut self.driver.lock(), act)
    }

    /// Like [`Self::with_driver`], for the handler of a request: other connections of its thread,
    /// and their timestamps, are served while it waits.
    pub(crate) async fn ask_driver<R>(
        &self,
        act: impl FnOnce(&mut PlacementDriver, &ClusterState, ClockReading) -> R,
    ) -> R {
        self.act_on(&mut *self.lock_driver().await, act)
    }

    /// Locks the driver. During a long step, the thread serves its other connections instead of
    /// waiting. An asynchronous mutex would not do: a call whose client has stopped reading could be
    /// granted the lock and never be polled again.
    async fn lock_driver(&self) -> MutexGuard<'_, PlacementDriver> {
        if let Some(driver) = self.driver.try_lock_for(SHORT_STEP) {
            return driver;
        }
        loop {
            sleep(SHORT_STEP).await;
            // A blocked retry is handed the lock between two steps, but many would occupy all threads.
            let turn = self.blocking_retry.try_lock();
            let attempt = match turn {
                Some(_) => self.driver.try_lock_for(SHORT_STEP),
                None => self.driver.try_lock(),
            };
            if let Some(driver) = attempt {
                return driver;
            }
        }
    }

    /// Like [`Self::run`], for a call that leaves its effects in the driver.
    fn act_on<R>(
        &self,
        driver: &mut PlacementDriver,
        act: impl FnOnce(&mut PlacementDriver, &ClusterState, ClockReading) -> R,
    ) -> R {
        self.run(driver, |driver, state, at| (act(driver, state, at), driver.take_effects()))
    }

    /// Calls `act` and executes its effects while holding the driver lock, so that the driver sees
    /// monotonic time and its effects run in order. No effect blocks.
    fn run<R>(
        &self,
        driver: &mut PlacementDriver,
        act: impl FnOnce(&mut PlacementDriver, &ClusterState, ClockReading) -> (R, Vec<DriverEffect>),
    ) -> R {
        let (result, effects) = act(driver, &self.state.read(), read_clocks());
        effects.into_iter().for_each(|effect| self.execute_effect(effect));
        result
    }

    /// Reads the leader's state, if this member is leader. Checks no lease, so it may be stale.
    pub(crate) fn with_leader<R>(
        &self,
        read: impl FnOnce(&Leader, &ClusterState) -> R,
    ) -> Option<R> {
        self.with_driver(|driver, state, _| driver.leader_state().map(|leader| read(leader, state)))
    }

    /// Scans the health of all regions, and then calls `act` with the leader state and the scan's
    /// results, which are empty on a follower. Blocks the thread, but releases the driver lock
    /// between the scan's steps.
    pub(crate) fn with_counts<R>(
        &self,
        mut act: impl FnMut(Option<&Leader>, &ClusterState, ClockReading, StatusCounts, ZoneRisks) -> R,
    ) -> R {
        let mut scan = HealthScan::default();
        loop {
            let result = self.with_driver(|driver, state, at| {
                let leader = driver.leader_state();
                let (counts, zone_risks) = match leader {
                    Some(leader) => leader
                        .scan_health(&mut scan, state, at.now)
                        .map(|it| (it.counts, it.zone_risks))?,
                    None => Default::default(),
                };
                Some(act(leader, state, at, counts, zone_risks))
            });
            match result {
                Some(result) => return result,
                None => std::thread::sleep(STEP_PAUSE),
            }
        }
    }

    /// Executes a request that only the leader can serve.
    ///
    /// # Errors
    /// The request's own error, or `UNAVAILABLE` if this member is not the leader.
    pub(crate) async fn execute<R>(&self, request: R) -> Result<R::Response, Status>
    where
        R: driver::LeaderRequest + Send,
        R::Response: Send,
    {
        let mut call = LeaderCall::new(request, clock::now());
        let mut progress = self.progress.subscribe();
        loop {
            progress.borrow_and_update();
            let (step, proposal) = {
                let mut driver = self.lock_driver().await;
                let mut step =
                    self.act_on(&mut driver, |driver, state, at| call.step(driver, state, at));
                // Under the lock, so that the log has commands in the order of their evaluation.
                let proposal = match &mut step {
                    CallStep::Propose(command) => {
                        let command = std::mem::take(command);
                        self.send_to_raft(|raft, token| raft.propose(GROUP, command, token, false))
                    }
                    _ => None,
                };
                (step, proposal)
            };
            match step {
                CallStep::Again => {}
                CallStep::ReadIndex => {
                    let outcome = self.submit_to_raft(|raft, token| raft.read(GROUP, token)).await;
                    call.raft_result(
                        outcome.unwrap_or(RaftOutcome::Refused(RaftRefusal::ReadTimedOut)),
                    );
                }
                CallStep::Propose(_) => {
                    let outcome = self.await_raft(proposal).await;
                    call.raft_result(
                        outcome.unwrap_or(RaftOutcome::Refused(RaftRefusal::Undetermined)),
                    );
                }
                CallStep::Wait(pause) => _ = timeout(pause, progress.changed()).await,
                CallStep::Done(result) => return result.map_err(Into::into),
            }
        }
    }

    /// Like [`ServiceContext::execute`], for a gRPC message that is itself the request.
    ///
    /// # Errors
    /// See [`ServiceContext::execute`].
    pub(crate) async fn handle<R>(
        &self,
        request: Request<R>,
    ) -> Result<Response<R::Response>, Status>
    where
        R: driver::LeaderRequest + Send,
        R::Response: Send,
    {
        Ok(Response::new(self.execute(request.into_inner()).await?))
    }

    /// Submits a request to the Raft node. Returns `None` if its outcome is unknown.
    pub(super) async fn submit_to_raft(
        &self,
        execute: impl FnOnce(&Node<ProposalToken>, ProposalToken),
    ) -> Option<RaftOutcome> {
        self.await_raft(self.send_to_raft(execute)).await
    }

    /// Returns `None` if the Raft node is not attached yet.
    fn send_to_raft(
        &self,
        execute: impl FnOnce(&Node<ProposalToken>, ProposalToken),
    ) -> Option<oneshot::Receiver<RaftOutcome>> {
        let (sender, receiver) = oneshot::channel();
        execute(self.raft.get()?, ProposalToken::Call(sender));
        Some(receiver)
    }

    async fn await_raft(
        &self,
        sent: Option<oneshot::Receiver<RaftOutcome>>,
    ) -> Option<RaftOutcome> {
        timeout(self.request_timeout, sent?).await.ok()?.ok()
    }

    fn execute_effect(&self, effect: DriverEffect) {
        let driver_token = |number| ProposalToken::Driver(number, self.events.clone());
        match (effect, self.raft.get()) {
            (DriverEffect::Propose(number, command), Some(raft)) => {
                raft.propose(GROUP, command, driver_token(number), false);
            }
            (DriverEffect::ChangeMembers(number, members, command), Some(raft)) => {
                raft.change_members(GROUP, members, command, driver_token(number));
            }
            (DriverEffect::RenewLease, Some(raft)) => raft.renew_lease(GROUP),
            (DriverEffect::TransferLeader(to), Some(raft)) => raft.transfer_leader(GROUP, to),
            (
                DriverEffect::Propose(..)
                | DriverEffect::ChangeMembers(..)
                | DriverEffect::RenewLease
                | DriverEffect::TransferLeader(_),
                None,
            ) => unreachable!("the driver emitted a Raft effect before the Raft node was attached"),
            (DriverEffect::Push(store, orders), _) => {
                let count = orders.orders.len() as u64;
                if self.streams.push(store, orders) {
                    self.metrics.orders.add(count);
                }
            }
            (DriverEffect::LeadershipChanged(term), _) => {
                self.leader_term.send_replace(term.unwrap_or_default());
                if term.is_none() {
                    self.streams.clear();
                }
            }
            (DriverEffect::WakeCalls, _) => self.progress.send_replace(()),
            (DriverEffect::CheckMembership(number, address, request), _) => {
                let (events, dialer) = (self.events.clone(), self.security.dialer());
                tokio::spawn(async move {
                    let reply = match joining::call(&dialer, &address, &request).await {
                        MemberResponse::Accepted(response) => {
                            MemberResponse::Accepted(LogIndex(response.as_of))
                        }
                        MemberResponse::Refused(refusal) => MemberResponse::Refused(refusal),
                        MemberResponse::NoResponse(why) => MemberResponse::NoResponse(why),
                    };
                    // The receiver is gone during shutdown.
                    let _ = events.send(DriverEvent::MemberResponse(number, reply));
                });
            }
            (DriverEffect::ReadClocks(round, members), _) => {
                self.clock_reader.read(self, round, members);
            }
            (DriverEffect::MembershipConfirmed(membership), _) => {
                _ = self.membership.send_replace(membership)
            }
            (DriverEffect::Exit(exit_reason), _) => {
                _ = self.exit_reason.send_replace(Some(exit_reason))
            }
        }
    }

    /// Returns the not-leader error, with a hint of the current leader.
    pub(crate) fn not_leader(&self) -> Status {
        self.with_driver(|driver, state, _| driver.not_leader(state)).into()
    }

    /// Fails fast unless this member is the Raft leader, even if not yet serving. Used before
    /// opening a stream.
    ///
    /// # Errors
    /// `UNAVAILABLE`, with a leader hint.
    pub(crate) fn check_leader(&self) -> Result<(), Status> {
        if self.issuer.is_serving() {
            return Ok(());
        }
        let refuse = |driver: &mut PlacementDriver, state: &ClusterState, _| {
            (!driver.is_leader() && !driver.is_raft_leader()).then(|| driver.not_leader(state))
        };
        self.with_driver(refuse).map_or(Ok(()), |refusal| Err(refusal.into()))
    }

    /// Returns true if this member holds a valid leader lease.
    pub(crate) fn holds_lease(&self) -> bool {
        self.with_driver(|driver, _, at| driver.lease(at.now).is_some())
    }

    /// Returns the cluster id, or 0 if none is assigned yet.
    pub(crate) fn cluster_id(&self) -> u64 {
        self.state.read().cluster().map_or(0, |cluster| cluster.id)
    }

    /// Signals shutdown to all services. Health watch streams report the shutdown and then end,
    /// because the server waits for open streams.
    pub(crate) async fn stop(&self, health: ProcessHealth) {
        health.close().await;
        self.stopping.send_replace(true);
    }

    /// Returns the term in which this member is leader, or 0.
    pub(crate) fn leader_term(&self) -> Term {
        *self.leader_term.borrow()
    }

    /// Resolves once this member is no longer leader in `term`. The `leader_term` channel is
    /// private: it is written under the driver lock, so calling the driver while borrowing it would
    /// deadlock.
    pub(crate) async fn leadership_lost(&self, term: Term) {
        let _ = self.leader_term.subscribe().wait_for(|current| *current != term).await;
    }

    /// Resolves once the driver decides that the member must exit.
    pub(crate) async fn exit_requested(&self) -> ExitReason {
        let mut exit_reason = self.exit_reason.subscribe();
        loop {
            if let Some(exit_reason) = exit_reason.borrow_and_update().clone() {
                return exit_reason;
            }
            // The sender lives as long as `self`.
            let _ = exit_reason.changed().await;
        }
    }
}

/// Reads the local clocks.
pub(super) fn read_clocks() -> ClockReading {
    ClockReading { wall_ms: clock::wall_ms(), now: clock::now() }
}

/// Feeds events and ticks to the driver. Never returns.
pub(crate) async fn drive(
    context: Arc<ServiceContext>,
    mut event_rx: mpsc::UnboundedReceiver<DriverEvent>,
) -> Infallible {
    let mut ticker = interval(TICK_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        let event = tokio::select! {
            _ = ticker.tick() => {
                let snapshots = context.raft.get().map(|raft| raft.snapshots());
                DriverEvent::Tick(snapshots.unwrap_or_default())
            }
            Some(event) = event_rx.recv() => event,
        };
        let mut driver = context.driver.lock();
        context.run(&mut driver, |driver, state, at| ((), driver.step(event, state, at)));
        // With a backlog of events, this loop would take the lock again before a waiter wakes.
        MutexGuard::unlock_fair(driver);
    }
}
