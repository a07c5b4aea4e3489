//! The thread of a Raft worker: drains the mailbox and executes the steps of each turn.
//!
//! The same thread writes the log and applies entries. On a small machine this causes fewer
//! wake-ups than a pipeline of three threads. While it waits for an fsync its mailbox fills, which
//! yields group commit. It sleeps only when it has no work. [`crate::worker`] defines the steps and
//! their order.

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
use super::{NodeCounters, RaftCallbacks, StateMachine, clock};
use crate::multi_raft::{
    LeaderChange, OutgoingMessage, RaftEvent, Reply, SnapshotRequest, UnknownPeer,
};
use crate::snapshot::{SendTicket, SnapshotSource};
use crate::time::Instant;
use crate::worker::{Environment, TurnStep, Worker, WorkerMsg};

/// The status that a worker publishes to the rest of the node.
#[derive(Default)]
pub(super) struct WorkerStatus {
    /// When the worker last made progress.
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
    pub(super) awake: AtomicU64,
}

/// The production [`Environment`] of a worker.
pub(super) struct WorkerContext<M: StateMachine> {
    pub(super) number: usize,
    pub(super) mailboxes: Arc<Mailboxes<M::Token>>,
    pub(super) engine: Arc<dyn Engine>,
    pub(super) machine: Arc<Mutex<M>>,
    pub(super) replies: Arc<dyn RaftCallbacks<M::Token>>,
    pub(super) links: Arc<Links>,
    pub(super) sender: Arc<SnapshotSender>,
    pub(super) counters: Arc<NodeCounters>,
    pub(super) worker_status: Arc<WorkerStatus>,
}

/// Runs a worker until it is stopped or the engine fails.
pub(super) fn run<M: StateMachine>(
    mut worker: Worker<M::Token>,
    mailbox: &Mailbox<M::Token>,
    mut node: WorkerContext<M>,
) -> Result<(), EngineError> {
    let mut msgs = Vec::new();
    node.worker_status.has_started.store(true, Ordering::Relaxed);
    while !(worker.has_ended() && mailbox.is_empty()) {
        let wait = worker.sleeps_until().map(|until| until.since(clock::now()));
        mailbox.take(&mut msgs, wait);
        node.worker_status.record_progress(clock::now());
        node.counters.count_msgs(&msgs);
        if worker.begin(&mut msgs, &mut node)? {
            node.worker_status.update(&worker);
        }
        while let Some(step) = worker.next() {
            node.counters.count_step(step);
            worker.step(&mut node)?;
        }
    }
    Ok(())
}

impl<M: StateMachine> Environment<M::Token> for WorkerContext<M> {
    type StateMachine = M;

    fn now(&self) -> Instant {
        clock::now()
    }

    fn placement_ms(&self, now: Instant) -> u64 {
        self.replies.placement_ms(now)
    }

    fn send(&mut self, messages: Vec<OutgoingMessage>) {
        self.links.send(messages);
    }

    fn reply(&mut self, token: M::Token, reply: Reply) {
        self.replies.reply(token, reply);
    }

    fn leader_changed(&mut self, change: LeaderChange) {
        self.sender.leader_changed(&change);
        self.replies.leader_changed(change);
    }

    fn changed(&mut self, group: RegionId) {
        self.replies.changed(group);
    }

    fn unknown_peer(&mut self, unknown: UnknownPeer) -> Option<OutgoingMessage> {
        self.replies.unknown_peer(unknown)
    }

    fn admits_snapshot(&mut self, message: &Envelope) -> bool {
        let admitted = self.replies.admit_snapshot(message);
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
        let began = clock::now();
        if sync {
            self.engine.write_synced(batch)?;
        } else {
            self.engine.write(batch)?;
        }
        let done = clock::now();
        self.counters.log_nanoseconds.add(done.since(began).as_nanos() as u64);
        self.worker_status.record_progress(done);
        Ok(())
    }

    fn discard(&mut self, id: &str) {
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

    fn count_step<T>(&self, step: &TurnStep<T>) {
        match step {
            TurnStep::Leaders(changes) => self.leader_changes.add(changes.len() as u64),
            TurnStep::Apply(tasks) => {
                let entries: usize = tasks.iter().map(|task| task.entries.len()).sum();
                self.applied_entries.add(entries as u64);
            }
            TurnStep::Write(persist, truncated) => {
                self.log_writes.add(u64::from(!persist.batch.is_empty()));
                self.log_syncs.add(u64::from(!persist.batch.is_empty() && persist.sync));
                self.log_truncations.add(truncated.len() as u64);
                self.log_truncated_entries.add(truncated.iter().sum());
            }
            TurnStep::Installed(..) => self.snapshots_installed.add(1),
            TurnStep::Collect(_)
            | TurnStep::Send(_)
            | TurnStep::Reply(_)
            | TurnStep::UnknownPeers(_)
            | TurnStep::Applied(_)
            | TurnStep::Written(_)
            | TurnStep::EnqueueSnapshot(_)
            | TurnStep::Install(_)
            | TurnStep::Merged(_)
            | TurnStep::Destroy(..)
            | TurnStep::Discard(_) => {}
        }
    }
}

impl WorkerStatus {
    pub(super) fn record_progress(&self, now: Instant) {
        self.last_progress.store(now.0, Ordering::Relaxed);
    }

    /// Returns true if the worker has made progress within `limit`.
    pub(super) fn is_making_progress(&self, now: Instant, limit: Duration) -> bool {
        now.since(Instant(self.last_progress.load(Ordering::Relaxed))) < limit
    }

    fn update<T>(&self, worker: &Worker<T>) {
        let multi_raft = worker.multi_raft();
        let (groups, awake) = multi_raft.counts();
        self.groups.store(groups as u64, Ordering::Relaxed);
        self.awake.store(awake as u64, Ordering::Relaxed);
        let mut neighbours = self.neighbours.lock();
        neighbours.clear();
        neighbours.extend(multi_raft.neighbours());
        let mut unreachable_nodes = self.unreachable_nodes.lock();
        unreachable_nodes.clear();
        unreachable_nodes.extend(multi_raft.unreachable_nodes());
    }
}
