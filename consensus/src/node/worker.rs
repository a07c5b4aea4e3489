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
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{NodeId, RegionId};

use super::links::Links;
use super::mailbox::{Mailbox, Mailboxes};
use super::transmit::Transmitter;
use super::{Machine, NodeCounters, Replies, clock};
use crate::engine::{Engine, EngineError, WriteBatch};
use crate::multi_raft::{LeaderChange, MakeSnapshot, OutgoingMessage, RaftEvent, Reply, Stranger};
use crate::snapshot::{SendTicket, SnapshotSource};
use crate::time::Instant;
use crate::worker::{Environment, Mail, TurnStep, Worker};

/// The status that a worker publishes to the rest of the node.
#[derive(Default)]
pub(super) struct Pulse {
    /// When the worker last made progress.
    pub(super) at: AtomicU64,
    /// Whether the worker has opened its groups, which can be slow even on a healthy disk.
    pub(super) has_started: AtomicBool,
    /// The nodes that share a group with the worker.
    pub(super) neighbours: Mutex<Vec<NodeId>>,
    /// The neighbours whose heartbeats have timed out.
    pub(super) silent: Mutex<Vec<NodeId>>,
    /// Groups hosted.
    pub(super) groups: AtomicU64,
    /// Groups awake.
    pub(super) awake: AtomicU64,
}

/// The production [`Environment`] of a worker.
pub(super) struct WorkerContext<M: Machine> {
    pub(super) number: usize,
    pub(super) mailboxes: Arc<Mailboxes<M::Token>>,
    pub(super) engine: Arc<dyn Engine>,
    pub(super) machine: Arc<Mutex<M>>,
    pub(super) replies: Arc<dyn Replies<M::Token>>,
    pub(super) links: Arc<Links>,
    pub(super) transmitter: Arc<Transmitter>,
    pub(super) counters: Arc<NodeCounters>,
    pub(super) pulse: Arc<Pulse>,
}

/// Runs a worker until it is stopped or the engine fails.
pub(super) fn run<M: Machine>(
    mut worker: Worker<M::Token>,
    mailbox: &Mailbox<M::Token>,
    mut node: WorkerContext<M>,
) -> Result<(), EngineError> {
    let mut mails = Vec::new();
    node.pulse.has_started.store(true, Ordering::Relaxed);
    while !(worker.has_ended() && mailbox.is_empty()) {
        let wait = worker.sleeps_until().map(|until| until.since(clock::now()));
        mailbox.take(&mut mails, wait);
        node.pulse.moved(clock::now());
        node.counters.count_mails(&mails);
        if worker.begin(&mut mails, &mut node)? {
            node.pulse.tell(&worker);
        }
        while let Some(step) = worker.next() {
            node.counters.count_step(step);
            worker.step(&mut node)?;
        }
    }
    Ok(())
}

impl<M: Machine> Environment<M::Token> for WorkerContext<M> {
    type Machine = M;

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
        self.transmitter.leader_changed(&change);
        self.replies.leader_changed(change);
    }

    fn changed(&mut self, group: RegionId) {
        self.replies.changed(group);
    }

    fn stranger(&mut self, stranger: Stranger) -> Option<OutgoingMessage> {
        self.replies.stranger(stranger)
    }

    fn admits(&mut self, message: &Envelope) -> bool {
        let admitted = self.replies.admit_snapshot(message);
        if let Err(reason) = &admitted {
            tracing::info!(group = %RegionId(message.group), %reason, "rejected a received snapshot");
        }
        admitted.is_ok()
    }

    fn pass_on(
        &mut self,
        group: RegionId,
        event: RaftEvent<M::Token>,
    ) -> Option<RaftEvent<M::Token>> {
        if self.mailboxes.worker_of(group) == self.number {
            return Some(event);
        }
        self.mailboxes.tell(group, event);
        None
    }

    fn ask_for_turn(&mut self, make: MakeSnapshot) {
        self.transmitter.ask(make);
    }

    fn snapshot_taken(&mut self, ticket: SendTicket, source: Option<SnapshotSource>) {
        self.transmitter.snapshot_taken(ticket, source);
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
        self.pulse.moved(done);
        Ok(())
    }

    fn discard(&mut self, id: &str) {
        super::receive::remove(&*self.engine, id);
    }

    fn machine(&mut self) -> impl DerefMut<Target = M> {
        self.machine.lock()
    }
}

impl NodeCounters {
    fn count_mails<T>(&self, mails: &[Mail<T>]) {
        let (mut proposals, mut reads) = (0, 0);
        for mail in mails {
            match mail {
                Mail::Event(RaftEvent::Propose { .. } | RaftEvent::ChangeMembers { .. }) => {
                    proposals += 1
                }
                Mail::Event(RaftEvent::Read { .. }) => reads += 1,
                Mail::Event(_) | Mail::Frame(..) | Mail::Snapshot(..) | Mail::Stop => {}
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
            | TurnStep::Strangers(_)
            | TurnStep::Applied(_)
            | TurnStep::Written(_)
            | TurnStep::AskForTurn(_)
            | TurnStep::Install(_)
            | TurnStep::Merged(_)
            | TurnStep::Destroy(..)
            | TurnStep::Discard(_) => {}
        }
    }
}

impl Pulse {
    pub(super) fn moved(&self, now: Instant) {
        self.at.store(now.0, Ordering::Relaxed);
    }

    /// Returns true if the worker has made progress within `limit`.
    pub(super) fn beats(&self, now: Instant, limit: Duration) -> bool {
        now.since(Instant(self.at.load(Ordering::Relaxed))) < limit
    }

    fn tell<T>(&self, worker: &Worker<T>) {
        let multi_raft = worker.multi_raft();
        let (groups, awake) = multi_raft.counts();
        self.groups.store(groups as u64, Ordering::Relaxed);
        self.awake.store(awake as u64, Ordering::Relaxed);
        let mut neighbours = self.neighbours.lock();
        neighbours.clear();
        neighbours.extend(multi_raft.neighbours());
        let mut silent = self.silent.lock();
        silent.clear();
        silent.extend(multi_raft.silent());
    }
}
