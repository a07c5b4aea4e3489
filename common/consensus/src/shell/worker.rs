//! The threads of a Raft worker, which run its *turns* (passes over its queued input) and its *disk
//! jobs* (log writes and state machine calls).
//!
//! Any thread can run a turn or a job; `worker_slot` decides which does what. While the disk is
//! fast, one thread does everything, which causes the fewest wake-ups. Input that arrives during an
//! fsync is then batched into the next turn. [`crate::worker`] defines the turns and jobs.

use std::ops::DerefMut;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_engine::{Engine, EngineError, WriteBatch};
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{NodeId, RegionId};

use super::links::Links;
use super::mailbox::{Mailbox, Mailboxes};
use super::snapshot_sender::SnapshotSender;
use super::worker_slot::{JobSpeed, WorkerSlot};
use super::{Node, NodeCounters, RaftCallbacks, RecentSyncs, clock};
use crate::api::{LeaderChange, OutgoingMessage, RaftEvent, Reply, SnapshotRequest, UnknownPeer};
use crate::snapshot::{SendTicket, SnapshotSource};
use crate::time::Instant;
use crate::worker::{
    DiskJob, DiskLoad, Environment, JobOutcome, Lane, StateMachine, TurnStep, Worker, WorkerMsg,
};

/// Number of threads per worker, so that a job in each lane and a turn can run concurrently. Any
/// thread can run any of them.
pub(super) const THREADS: usize = 4;
/// How often a worker with a hung job checks whether it has finished.
const HUNG_POLL: Duration = Duration::from_millis(20);

/// The status that a worker publishes to the rest of the node.
#[derive(Default)]
pub(super) struct WorkerStatus {
    /// When the worker last began a turn.
    last_turn: AtomicU64,
    /// When the worker's running log write started, or 0.
    writing_since: AtomicU64,
    /// [`Worker::last_progress`] as of its last turn.
    pub(super) last_progress: AtomicU64,
    /// Whether the worker has opened its groups, which can be slow even on a healthy disk.
    pub(super) has_started: AtomicBool,
    /// The nodes that share a group with the worker.
    pub(super) neighbours: Mutex<Vec<NodeId>>,
    /// The neighbours whose heartbeats have timed out.
    pub(super) unreachable_nodes: Mutex<Vec<NodeId>>,
    /// Number of hosted groups.
    pub(super) groups: AtomicU64,
    /// Number of hosted groups that are not quiescent.
    pub(super) awake_groups: AtomicU64,
}

/// The production [`Environment`] of a worker.
pub(super) struct WorkerContext<M: StateMachine> {
    pub(super) number: usize,
    pub(super) mailboxes: Arc<Mailboxes<M::Token>>,
    pub(super) engine: Arc<dyn Engine>,
    pub(super) machine: Arc<Mutex<M>>,
    pub(super) callbacks: Arc<dyn RaftCallbacks<M::Token>>,
    pub(super) links: Arc<Links>,
    pub(super) sender: Arc<SnapshotSender>,
    pub(super) counters: Arc<NodeCounters>,
    pub(super) worker_status: Arc<WorkerStatus>,
}

/// A worker, with the state that moves between its threads.
pub(super) struct RunningWorker<T> {
    worker: Worker<T>,
    fsync_speed: JobSpeed,
    machine_jobs: JobSpeed,
    recent_syncs: RecentSyncs,
}

impl<T> RunningWorker<T> {
    pub(super) fn new(worker: Worker<T>) -> Box<Self> {
        Box::new(Self {
            worker,
            fsync_speed: JobSpeed::default(),
            machine_jobs: JobSpeed::default(),
            recent_syncs: RecentSyncs::default(),
        })
    }

    fn speed(&mut self, kind: JobKind) -> Option<&mut JobSpeed> {
        match kind {
            JobKind::SyncedWrite => Some(&mut self.fsync_speed),
            JobKind::UnsyncedWrite => None,
            JobKind::StateMachineCall => Some(&mut self.machine_jobs),
        }
    }
}

/// A class of disk jobs with similar durations, used to predict whether a job will be slow.
#[derive(Clone, Copy)]
enum JobKind {
    SyncedWrite,
    UnsyncedWrite,
    StateMachineCall,
}

/// A job's outcome and how long it took.
pub(super) struct FinishedJob {
    outcome: JobOutcome,
    kind: JobKind,
    start: Instant,
    took: Duration,
}

pub(super) type Slot<T> = WorkerSlot<Box<RunningWorker<T>>, FinishedJob>;

/// Runs one of a worker's threads until the worker is stopped or the engine fails. The caller must
/// then close the slot.
pub(super) fn run<M: StateMachine>(
    slot: &Slot<M::Token>,
    mailbox: &Mailbox<M::Token>,
    mut node: WorkerContext<M>,
) -> Result<(), EngineError> {
    let (mut msgs, mut finished) = (Vec::new(), Vec::new());
    let Some(mut running) = slot.take() else { return Ok(()) };
    node.worker_status.has_started.store(true, Ordering::Relaxed);
    // A thread that takes over runs a turn first, because none may have run for a while.
    let mut needs_turn = true;
    while slot.take_outcomes(&mut finished) {
        for FinishedJob { outcome, kind, start, took } in finished.drain(..) {
            if let Some(speed) = running.speed(kind) {
                speed.record(took);
            }
            if matches!(kind, JobKind::SyncedWrite) {
                running.recent_syncs.record(start, start + took);
            }
            if matches!(outcome, JobOutcome::Applied(..)) {
                node.counters.apply.record(took);
            }
            if matches!(outcome, JobOutcome::Installed(..)) {
                node.counters.snapshots_installed.add(1);
            }
            running.worker.finish_job(outcome, &mut node);
        }
        let now = clock::now();
        if running.worker.is_hung(now) {
            std::thread::sleep(HUNG_POLL);
            continue;
        }
        if !needs_turn && running.worker.try_postpone_sync() {
            needs_turn = !mailbox.is_empty();
        }
        if !needs_turn && let Some(mut job) = running.worker.take_job(now) {
            node.report_applying(&mut job, &running, now);
            node.worker_status.record_write(running.worker.writing_since());
            let kind = match &job {
                DiskJob::Write(persist, _) if persist.sync => JobKind::SyncedWrite,
                DiskJob::Write(..) => JobKind::UnsyncedWrite,
                _ => JobKind::StateMachineCall,
            };
            // These sync files or may wait for an installation, whatever the speed of recent applies.
            let is_slow = matches!(job, DiskJob::Destroy(..) | DiskJob::Discard(_))
                || (job.lane() != Lane::Log && running.worker.is_installing())
                || running.speed(kind).is_some_and(|speed| speed.is_slow());
            slot.put(running, is_slow);
            node.counters.count_job(&job);
            let outcome = job.run(&mut node)?;
            let resumed = slot.finish(FinishedJob {
                outcome,
                kind,
                start: now,
                took: clock::now().since(now),
            });
            needs_turn = resumed.is_none();
            if needs_turn {
                mailbox.interrupt();
            }
            let Some(next) = resumed.or_else(|| slot.take()) else { break };
            running = next;
            continue;
        }
        let worker = &mut running.worker;
        if worker.has_ended() && mailbox.is_empty() {
            break;
        }
        let wait = worker.sleeps_until().filter(|_| !needs_turn).map(|until| until.since(now));
        needs_turn = false;
        mailbox.take(&mut msgs, wait);
        let now = clock::now();
        node.worker_status.record_turn(now, Some(worker.last_progress(now)));
        node.worker_status.record_write(worker.writing_since());
        node.report_proposing(&mut msgs, now);
        node.counters.count_msgs(&msgs);
        if worker.begin_turn(&mut msgs, &mut node) {
            node.worker_status.update(worker);
        }
        while let Some(step) = worker.peek_step() {
            if let TurnStep::Leaders(changes) = step {
                node.counters.leader_changes.add(changes.len() as u64);
            }
            worker.step(&mut node)?;
        }
    }
    Ok(())
}

impl<M: StateMachine> WorkerContext<M> {
    fn report_proposing(&self, msgs: &mut [WorkerMsg<M::Token>], now: Instant) {
        for msg in msgs {
            if let WorkerMsg::Event(
                RaftEvent::Propose { token, .. } | RaftEvent::ChangeMembers { token, .. },
            ) = msg
            {
                self.callbacks.before_propose(token, now);
            }
        }
    }

    fn report_applying(
        &self,
        job: &mut DiskJob<M::Token>,
        running: &RunningWorker<M::Token>,
        now: Instant,
    ) {
        let DiskJob::Apply(tasks) = job else { return };
        let (raft, syncs) = (running.worker.multi_raft(), &running.recent_syncs);
        for task in tasks {
            for entry in task.entries.iter_mut().filter(|entry| !entry.tokens.is_empty()) {
                let follower = raft.awaited_follower(task.group, entry.index);
                self.callbacks.before_apply(&mut entry.tokens, follower, syncs, now);
            }
        }
    }
}

impl<M: StateMachine> Environment<M::Token> for WorkerContext<M> {
    type StateMachine = M;

    fn now(&self) -> Instant {
        clock::now()
    }

    fn placement_ms(&self, now: Instant) -> u64 {
        self.callbacks.placement_ms(now)
    }

    fn send(&mut self, messages: Vec<OutgoingMessage>) {
        self.links.send(messages);
    }

    fn reply(&mut self, token: M::Token, reply: Reply) {
        self.callbacks.reply(token, reply);
    }

    fn leader_changed(&mut self, change: LeaderChange) {
        self.sender.leader_changed(&change);
        self.callbacks.leader_changed(change);
    }

    fn report_change(&mut self, group: RegionId) {
        self.callbacks.on_group_changed(group);
    }

    fn unknown_peer(&mut self, unknown: UnknownPeer) -> Option<OutgoingMessage> {
        self.callbacks.unknown_peer(unknown)
    }

    fn admits_snapshot(&mut self, message: &Envelope) -> bool {
        let admitted = self.callbacks.admit_snapshot(message);
        if let Err(reason) = &admitted {
            tracing::info!(group = %RegionId(message.group), %reason, "rejected a received snapshot");
        }
        admitted.is_ok()
    }

    fn forward(
        &mut self,
        group: RegionId,
        event: RaftEvent<M::Token>,
    ) -> Option<RaftEvent<M::Token>> {
        if self.mailboxes.worker_of(group) == self.number {
            return Some(event);
        }
        self.mailboxes.notify(group, event);
        None
    }

    fn enqueue_snapshot(&mut self, request: SnapshotRequest) {
        self.sender.enqueue(request);
    }

    fn snapshot_taken(&mut self, ticket: SendTicket, source: Option<SnapshotSource>) {
        self.sender.snapshot_taken(ticket, source);
    }

    fn write(&mut self, batch: WriteBatch, sync: bool) -> Result<(), EngineError> {
        let started_at = clock::now();
        if sync {
            self.engine.write_synced(batch)?;
        } else {
            self.engine.write(batch)?;
        }
        let took = clock::now().since(started_at);
        self.counters.log_write_time.add(took);
        if sync {
            self.counters.fsync.record(took);
        }
        Ok(())
    }

    fn discard_staged(&mut self, id: &str) {
        super::snapshot_receiver::remove(&*self.engine, id);
    }

    fn machine(&mut self) -> impl DerefMut<Target = M> {
        self.machine.lock()
    }
}

impl NodeCounters {
    fn count_msgs<T>(&self, msgs: &[WorkerMsg<T>]) {
        let (mut proposals, mut reads) = (0, 0);
        for msg in msgs {
            match msg {
                WorkerMsg::Event(RaftEvent::Propose { .. } | RaftEvent::ChangeMembers { .. }) => {
                    proposals += 1
                }
                WorkerMsg::Event(RaftEvent::Read { .. }) => reads += 1,
                WorkerMsg::Event(_)
                | WorkerMsg::Frame(..)
                | WorkerMsg::Snapshot(..)
                | WorkerMsg::Stop => {}
            }
        }
        self.proposals.add(proposals);
        self.read_indexes.add(reads);
    }

    fn count_job<T>(&self, job: &DiskJob<T>) {
        match job {
            DiskJob::Apply(tasks) => {
                let entries: usize = tasks.iter().map(|task| task.entries.len()).sum();
                self.applied_entries.add(entries as u64);
            }
            DiskJob::Write(persist, truncated) => {
                self.log_writes.add(u64::from(!persist.batch.is_empty()));
                self.log_syncs.add(u64::from(!persist.batch.is_empty() && persist.sync));
                self.log_truncations.add(truncated.len() as u64);
                self.log_truncated_entries.add(truncated.iter().sum());
            }
            DiskJob::TakeSnapshot(..)
            | DiskJob::Install(_)
            | DiskJob::Merged(_)
            | DiskJob::Destroy(..)
            | DiskJob::Discard(_) => {}
        }
    }
}

impl<T> Node<T> {
    /// Returns the load on the node's disk.
    pub fn disk_load(&self) -> &Arc<DiskLoad> {
        &self.disk_load
    }

    /// Returns the start of the oldest running log write.
    pub fn writing_since(&self) -> Option<Instant> {
        let starts = self.worker_statuses.iter().map(|it| it.writing_since.load(Ordering::Relaxed));
        starts.filter(|start| *start > 0).min().map(Instant)
    }
}

impl WorkerStatus {
    /// Records the start of a turn, and the disk's last progress.
    pub(super) fn record_turn(&self, now: Instant, progress: Option<Instant>) {
        self.last_turn.store(now.0, Ordering::Relaxed);
        self.last_progress.store(progress.unwrap_or(now).0, Ordering::Relaxed);
    }

    fn record_write(&self, since: Option<Instant>) {
        self.writing_since.store(since.unwrap_or_default().0, Ordering::Relaxed);
    }

    /// Returns true if the worker has begun a turn within `limit`.
    pub(super) fn is_making_progress(&self, now: Instant, limit: Duration) -> bool {
        now.since(Instant(self.last_turn.load(Ordering::Relaxed))) < limit
    }

    fn update<T>(&self, worker: &Worker<T>) {
        let multi_raft = worker.multi_raft();
        let (groups, awake) = multi_raft.group_counts();
        self.groups.store(groups as u64, Ordering::Relaxed);
        self.awake_groups.store(awake as u64, Ordering::Relaxed);
        let mut neighbours = self.neighbours.lock();
        neighbours.clear();
        neighbours.extend(multi_raft.neighbours());
        let mut unreachable_nodes = self.unreachable_nodes.lock();
        unreachable_nodes.clear();
        unreachable_nodes.extend(multi_raft.unreachable_nodes());
    }
}
