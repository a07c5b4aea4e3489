//! One Raft worker as an IO-free state machine that processes its input in turns (iterations of its
//! event loop).
//!
//! A turn starts with all queued input ([`Worker::begin_turn`]) and never blocks: its steps
//! ([`Worker::step`]) only send messages and complete requests. Work that needs the disk is queued
//! as jobs in three [lanes](Lane) that each run one job at a time: for the log, the state machine
//! and received snapshots. The caller takes a job ([`Worker::take_job`]), runs it, and reports its outcome
//! ([`Worker::finish_job`]). It may run further turns meanwhile, so heartbeats, lease renewals and
//! reads do not wait for the disk (`docs/design/raft.md#workers`).
//!
//! Production runs turns and jobs on a few threads. The simulator lets time pass between any two
//! steps and during each job, in which the process may crash, pause or serve requests.

mod deferred;
mod disk_job;
mod disk_load;
mod disk_queue;
mod environment;
mod turn;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use quorate_engine::EngineError;
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{NodeId, PeerId, RegionId};

pub use disk_job::{DiskJob, JobOutcome, Lane};
pub use disk_load::{BEHIND, DiskLoad};
pub use environment::{ApplyOutcome, ApplyProgress, Environment, InstallOutcome, StateMachine};
pub use turn::TurnStep;

use crate::api::{RaftEvent, RaftRefusal, Reply, SnapshotRequest};
use crate::group::staged_file;
use crate::multi_raft::MultiRaft;
use crate::snapshot::SendTicket;
use crate::time::Instant;
use deferred::DeferredAppends;
use disk_queue::DiskQueue;

/// [`DiskLimits::hang_timeout`] of a store. A throttled volume may need a few seconds for a write,
/// because one write can take several fsyncs.
pub const STORE_HANG_TIMEOUT: Duration = Duration::from_secs(5);
/// [`DiskLimits::hang_timeout`] of a placement member. It is shorter than a store's, because every
/// transaction needs timestamps from the placement leader, and failover takes one election instead
/// of one per region.
pub const PLACEMENT_HANG_TIMEOUT: Duration = Duration::from_secs(2);

/// A job of the state machine may take this many hang timeouts. Installing a snapshot needs many
/// fsyncs, and the job may also wait for another worker's job.
const MACHINE_TIMEOUT_FACTOR: u32 = 6;

const BACKLOGGED: RaftRefusal =
    RaftRefusal::Busy { reason: "too many Raft log writes are waiting for the disk" };

/// Limits on a worker's unfinished disk work.
#[derive(Debug, Clone, Copy)]
pub struct DiskLimits {
    /// A log write that takes this long counts as hung, unless the disk is merely busy; see
    /// [`Worker::last_progress`].
    pub hang_timeout: Duration,
    /// Maximum bytes of log writes queued behind a running job. Beyond it, proposals are rejected
    /// as busy and appends are dropped; their leader resends them. Deferred appends have the same limit.
    pub backlog_bytes: usize,
}

/// An input to a worker.
#[derive(Debug)]
pub enum WorkerMsg<T> {
    /// An event for the worker's groups.
    Event(RaftEvent<T>),
    /// Raft messages from another node.
    Frame(NodeId, Vec<Envelope>),
    /// Generate this snapshot now: the `SendQueue` is ready to send it.
    Snapshot(SendTicket, SnapshotRequest),
    /// Finish the queued work and stop.
    Stop,
}

/// Returns the index of the worker that hosts a group. Region ids have regular gaps, because peer
/// ids come from the same sequence, so a plain modulo could leave workers without groups.
pub fn worker_index(group: RegionId, workers: usize) -> usize {
    ((u64::from(crate::group::fibonacci_hash(group)) * workers as u64) >> 32) as usize
}

/// Drives a [`MultiRaft`] through turns of input, and schedules its disk jobs.
pub struct Worker<T> {
    multi_raft: MultiRaft<T>,
    /// The remaining steps of the current turn.
    steps: VecDeque<TurnStep<T>>,
    disk: DiskQueue<T>,
    deferred: DeferredAppends,
    limits: DiskLimits,
    /// Received snapshots that wait until their groups have applied earlier entries.
    waiting_snapshots: Vec<(NodeId, Envelope)>,
    tick: Duration,
    next_tick: Instant,
    stopping: bool,
}

impl<T> Worker<T> {
    /// Creates a worker for the groups of `multi_raft`, which ticks every `tick` from `now` on.
    pub fn new(multi_raft: MultiRaft<T>, tick: Duration, limits: DiskLimits, now: Instant) -> Self {
        Self {
            multi_raft,
            steps: VecDeque::new(),
            disk: DiskQueue::new(),
            deferred: DeferredAppends::default(),
            limits,
            waiting_snapshots: Vec::new(),
            tick,
            next_tick: now + tick,
            stopping: false,
        }
    }

    /// Makes the worker use the estimate of its node's other workers.
    #[must_use]
    pub fn with_disk_load(mut self, load: Arc<DiskLoad>) -> Self {
        self.disk.load = load;
        self
    }

    /// Returns the load on the node's disk.
    pub fn disk_load(&self) -> &DiskLoad {
        &self.disk.load
    }

    /// Returns the worker's groups.
    pub fn multi_raft(&self) -> &MultiRaft<T> {
        &self.multi_raft
    }

    /// Returns the step that [`Worker::step`] executes next, or `None` if the turn is over.
    pub fn peek_step(&self) -> Option<&TurnStep<T>> {
        self.steps.front()
    }

    /// Returns until when the worker may sleep, if no input arrives and no job finishes. Returns
    /// `None` if the current turn is unfinished or the groups have work for another.
    pub fn sleeps_until(&self) -> Option<Instant> {
        (self.steps.is_empty() && !self.multi_raft.has_work()).then_some(self.next_tick)
    }

    /// Returns true if the worker was stopped and has no work left.
    pub fn has_ended(&self) -> bool {
        self.stopping && self.sleeps_until().is_some() && self.disk.is_idle()
    }

    /// Returns when the running log write started.
    pub fn writing_since(&self) -> Option<Instant> {
        self.disk.busy_since(Lane::Log)
    }

    /// Returns true while a snapshot is being installed, for which other jobs may have to wait.
    pub fn is_installing(&self) -> bool {
        self.disk.busy_since(Lane::Install).is_some()
    }

    /// Returns the time from which the hang timeout of the running log write counts, or `now`. That
    /// is its start. If the write is too large to finish within the timeout, it is the last time that
    /// the disk completed another fsync. The size still sets a limit, because one file can hang alone.
    pub fn last_progress(&self, now: Instant) -> Instant {
        let Some(start) = self.writing_since() else { return now };
        let timeout = self.limits.hang_timeout;
        let allowed = self.disk.allowed_write_time();
        let latest = start + allowed.min(timeout * MACHINE_TIMEOUT_FACTOR).saturating_sub(timeout);
        self.disk.load.progress_at().clamp(start, latest)
    }

    /// Returns true while a job is overdue; see [`DiskLimits::hang_timeout`]. The caller must then
    /// begin no turn. All heartbeats stop, and the other replicas elect new leaders.
    pub fn is_hung(&self, now: Instant) -> bool {
        let timeout = self.limits.hang_timeout;
        let starts = [Lane::Machine, Lane::Install].map(|lane| self.disk.busy_since(lane));
        let machine_start = starts.into_iter().flatten().min().unwrap_or(now);
        now.since(self.last_progress(now)) >= timeout
            || now.since(machine_start) >= timeout * MACHINE_TIMEOUT_FACTOR
    }

    /// Begins a turn with all queued input. Returns true if a tick was due.
    pub fn begin_turn(
        &mut self,
        msgs: &mut Vec<WorkerMsg<T>>,
        environment: &mut impl Environment<T>,
    ) -> bool {
        assert!(self.steps.is_empty(), "the previous turn has not finished");
        // Read the clock after taking the input, so that every queued read arrived before `now`.
        // Otherwise a read could be served under a lease that expired before the read arrived.
        let now = environment.now();
        self.multi_raft.set_placement_time(environment.placement_ms(now));
        self.multi_raft.set_disk_busy(self.disk.load.has_backlog());
        for (from, envelope) in std::mem::take(&mut self.waiting_snapshots) {
            self.on_message(from, envelope, now, environment);
        }
        for msg in msgs.drain(..) {
            match msg {
                WorkerMsg::Event(RaftEvent::Propose { token, .. }) if self.is_backlogged() => {
                    environment.reply(token, Reply::Refused(BACKLOGGED));
                }
                WorkerMsg::Event(RaftEvent::Message { from, envelope }) => {
                    self.on_message(from, *envelope, now, environment);
                }
                WorkerMsg::Event(event) => self.multi_raft.step(event, now),
                WorkerMsg::Frame(from, envelopes) => {
                    for envelope in envelopes {
                        self.on_message(from, envelope, now, environment);
                    }
                }
                WorkerMsg::Snapshot(ticket, request) => {
                    if self.multi_raft.wants_snapshot(&request) {
                        self.disk.push(DiskJob::TakeSnapshot(ticket, request));
                    } else {
                        environment.snapshot_taken(ticket, None);
                    }
                }
                WorkerMsg::Stop => self.stopping = true,
            }
        }
        for (from, append) in self.deferred.release(&self.disk.load, now) {
            if !self.is_backlogged() {
                self.multi_raft.message(from, append, now);
            }
        }
        self.deferred.shrink_to(self.limits.backlog_bytes);
        let is_tick_due = now >= self.next_tick;
        if is_tick_due {
            // Missed ticks are skipped. Otherwise a paused process would count its own pause as
            // time without a leader.
            self.next_tick = now + self.tick;
            self.multi_raft.step(RaftEvent::Tick, now);
        }
        self.steps.push_back(TurnStep::Collect(now));
        is_tick_due
    }

    fn is_backlogged(&self) -> bool {
        self.disk.backlog_bytes() > self.limits.backlog_bytes
    }

    /// Handles a peer message. A snapshot is checked again for conflicts with local regions,
    /// because neighbouring regions may have changed since its first chunk arrived. The group's own
    /// entries may change those regions too, so the check waits until the entries are applied.
    fn on_message(
        &mut self,
        from: NodeId,
        envelope: Envelope,
        now: Instant,
        environment: &mut impl Environment<T>,
    ) {
        if !envelope.entries.is_empty() && self.is_backlogged() {
            return;
        }
        let Some(envelope) = self.deferred.admit(from, envelope, &self.disk.load, now) else {
            return;
        };
        if envelope.snapshot.is_some() {
            let (group, staged) = (RegionId(envelope.group), staged_file(&envelope));
            // If this snapshot was rejected before, cancel the queued deletion of its file.
            staged.iter().for_each(|id| self.disk.keep_staged(id));
            if self.multi_raft.is_applying(group) {
                return self.waiting_snapshots.push((from, envelope));
            }
            if !environment.admits_snapshot(&envelope) {
                tracing::info!(%group, "dropped a snapshot that was rejected after its transfer");
                return staged.into_iter().for_each(|id| self.disk.push(DiskJob::Discard(id)));
            }
        }
        self.multi_raft.message(from, envelope, now);
    }

    /// Executes the next step of the turn.
    ///
    /// # Errors
    /// An engine error. The process must stop and acknowledge nothing more.
    pub fn step(&mut self, environment: &mut impl Environment<T>) -> Result<(), EngineError> {
        let Some(step) = self.steps.pop_front() else { return Ok(()) };
        match step {
            TurnStep::Collect(now) => {
                let effects = self.multi_raft.collect(now);
                if let Some(error) = self.multi_raft.take_failure() {
                    return Err(error);
                }
                turn::queue_effects(effects, &mut self.steps, &mut self.disk, now);
            }
            TurnStep::Send(messages) => environment.send(messages),
            TurnStep::Reply(replies) => {
                for (token, reply) in replies {
                    environment.reply(token, reply);
                }
            }
            TurnStep::Leaders(changes) => {
                changes.into_iter().for_each(|change| environment.leader_changed(change));
            }
            TurnStep::UnknownPeers(unknown_peers) => {
                let respond = |unknown_peer| environment.unknown_peer(unknown_peer);
                let responses: Vec<_> = unknown_peers.into_iter().filter_map(respond).collect();
                if !responses.is_empty() {
                    environment.send(responses);
                }
            }
            TurnStep::EnqueueSnapshot(request) => environment.enqueue_snapshot(request),
        }
        Ok(())
    }

    /// Returns true if the next job is an fsync that may wait for another turn, whose writes then
    /// share it. Returns true at most once for each fsync (`tests/bench/README.md#the-write-path`).
    pub fn try_postpone_sync(&mut self) -> bool {
        self.disk.try_postpone_sync()
    }

    /// Starts a job whose lane is free. Call it between turns, until it returns `None`.
    pub fn take_job(&mut self, now: Instant) -> Option<DiskJob<T>> {
        assert!(self.steps.is_empty(), "take_job was called during a turn");
        self.disk.take(now)
    }

    /// Passes a job's outcome to the groups. Call it between turns.
    pub fn finish_job(&mut self, outcome: JobOutcome, environment: &mut impl Environment<T>) {
        assert!(self.steps.is_empty(), "finish_job was called during a turn");
        match outcome {
            JobOutcome::Written(number) => {
                if self.disk.finish_write(number, environment.now()) {
                    self.multi_raft.on_persisted(number);
                }
                return;
            }
            JobOutcome::Applied(groups, outcome) => {
                self.on_applied(outcome, environment);
                groups.into_iter().for_each(|group| self.multi_raft.apply_finished(group));
            }
            JobOutcome::SnapshotTaken(ticket, request, source) => {
                let (group, to) = (request.group, request.to);
                let is_wanted = self.multi_raft.wants_snapshot(&request);
                if is_wanted {
                    let event = match &source {
                        Some(source) => RaftEvent::SnapshotTaken { group, to, index: source.index },
                        None => RaftEvent::SnapshotSent { group, to, delivered: false },
                    };
                    self.multi_raft.step(event, environment.now());
                }
                environment.snapshot_taken(ticket, source.filter(|_| is_wanted));
            }
            JobOutcome::Installed(group, index, InstallOutcome { members, merged }) => {
                let event = RaftEvent::Installed { group, index, members };
                self.multi_raft.step(event, environment.now());
                self.stop_hosting(merged, environment);
                return self.disk.finish_install();
            }
            JobOutcome::Merged(removed) => self.stop_hosting(removed, environment),
            JobOutcome::Destroyed(group) => self.multi_raft.on_deleted(group),
            JobOutcome::Discarded => {}
        }
        self.disk.finish_machine_job();
    }

    fn on_applied(&mut self, outcome: ApplyOutcome, environment: &mut impl Environment<T>) {
        let now = environment.now();
        for new in outcome.created {
            self.dispatch(new.group, RaftEvent::Create(Box::new(new)), environment);
        }
        for change in outcome.reconfigured {
            let group = change.group;
            self.multi_raft.step(RaftEvent::Reconfigured(change), now);
            environment.report_change(group);
        }
        self.stop_hosting(outcome.merged, environment);
        outcome.changed.into_iter().for_each(|group| environment.report_change(group));
        for ApplyProgress { group, index, term } in outcome.progress {
            self.multi_raft.step(RaftEvent::Applied { group, index, term }, now);
        }
    }

    /// Destroys the peers of merged groups, each on its own worker.
    fn stop_hosting(
        &mut self,
        merged: Vec<(RegionId, PeerId)>,
        environment: &mut impl Environment<T>,
    ) {
        for (group, peer) in merged {
            self.dispatch(group, RaftEvent::Destroy { group, peer }, environment);
        }
    }

    /// Sends an event to the worker that hosts the group, which may be this one.
    fn dispatch(
        &mut self,
        group: RegionId,
        event: RaftEvent<T>,
        environment: &mut impl Environment<T>,
    ) {
        if let Some(event) = environment.forward(group, event) {
            self.multi_raft.step(event, environment.now());
        }
    }
}
