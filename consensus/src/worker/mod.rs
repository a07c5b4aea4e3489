//! One Raft worker as an IO-free state machine that processes its input in turns.
//!
//! A turn starts with all queued input ([`Worker::begin`]). The groups then produce effects, which
//! `order` sorts into the fixed order that crash safety depends on. [`Worker::step`] executes the
//! next step against an [`Environment`] and feeds its result to the groups before any other step.
//! Production executes the steps back to back on a thread that blocks on the disk. The simulator
//! lets time pass between them, during which the process may crash, pause or serve requests.
//!
//! Turns deliberately do not overlap. While one waits for its write, input accumulates, and the
//! next turn writes it all in one batch: this is the group commit.

mod environment;
mod order;

use std::collections::VecDeque;
use std::time::Duration;

use quorate_engine::EngineError;
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{NodeId, PeerId, RegionId};

pub use environment::{ApplyOutcome, ApplyProgress, Environment, InstallOutcome, StateMachine};
pub use order::TurnStep;

use crate::group::staged_file;
use crate::multi_raft::{MultiRaft, RaftEvent, SnapshotRequest};
use crate::snapshot::SendTicket;
use crate::time::Instant;

/// An input to a worker.
#[derive(Debug)]
pub enum WorkerMsg<T> {
    /// An event for the worker's groups.
    Event(RaftEvent<T>),
    /// Raft messages from another node.
    Frame(NodeId, Vec<Envelope>),
    /// A send slot is free for this snapshot, so take it now.
    Snapshot(SendTicket, SnapshotRequest),
    /// Finish the queued work and stop.
    Stop,
}

/// Returns the index of the worker that hosts a group. Region ids have regular gaps, because peer
/// ids come from the same sequence, so a plain modulo could leave workers without groups.
pub fn worker_index(group: RegionId, workers: usize) -> usize {
    ((u64::from(crate::group::spread(group)) * workers as u64) >> 32) as usize
}

/// Drives a [`MultiRaft`] through turns of input, log write and apply.
pub struct Worker<T> {
    multi_raft: MultiRaft<T>,
    /// The remaining steps of the current turn.
    steps: VecDeque<TurnStep<T>>,
    tick: Duration,
    next_tick: Instant,
    /// The number of the last write that was reported to the groups as durable.
    written: u64,
    stopping: bool,
}

impl<T> Worker<T> {
    /// Creates a worker for the groups of `multi_raft`, which ticks every `tick` from `now` on.
    pub fn new(multi_raft: MultiRaft<T>, tick: Duration, now: Instant) -> Self {
        let (steps, next_tick) = (VecDeque::new(), now + tick);
        Self { multi_raft, steps, tick, next_tick, written: 0, stopping: false }
    }

    /// Returns the worker's groups.
    pub fn multi_raft(&self) -> &MultiRaft<T> {
        &self.multi_raft
    }

    /// Returns the step that [`Worker::step`] executes next, or `None` if the turn is over.
    pub fn next(&self) -> Option<&TurnStep<T>> {
        self.steps.front()
    }

    /// Returns until when the worker may sleep without input, or `None` if it has work.
    pub fn sleeps_until(&self) -> Option<Instant> {
        let idle = self.steps.is_empty() && !self.multi_raft.has_work() && !self.stopping;
        idle.then_some(self.next_tick)
    }

    /// Returns true if the worker was stopped and has no work left.
    pub fn has_ended(&self) -> bool {
        self.stopping && self.steps.is_empty() && !self.multi_raft.has_work()
    }

    /// Begins a turn with all queued input. Returns true if a tick was due.
    ///
    /// # Errors
    /// As [`Worker::step`].
    pub fn begin(
        &mut self,
        msgs: &mut Vec<WorkerMsg<T>>,
        environment: &mut impl Environment<T>,
    ) -> Result<bool, EngineError> {
        assert!(self.steps.is_empty(), "one turn at a time");
        // Read the clock after taking the input, so that every queued read arrived before `now`.
        let now = environment.now();
        self.multi_raft.set_placement_time(environment.placement_ms(now));
        for msg in msgs.drain(..) {
            match msg {
                WorkerMsg::Event(event) => self.multi_raft.step(event, now),
                WorkerMsg::Frame(from, envelopes) => {
                    for envelope in envelopes {
                        self.on_message(from, envelope, now, environment);
                    }
                }
                WorkerMsg::Snapshot(ticket, request) => {
                    self.take_snapshot(ticket, &request, environment)?
                }
                WorkerMsg::Stop => self.stopping = true,
            }
        }
        let ticks = now >= self.next_tick;
        if ticks {
            // Missed ticks are skipped. Otherwise a paused process would count its own pause as
            // time without a leader.
            self.next_tick = now + self.tick;
            self.multi_raft.step(RaftEvent::Tick, now);
        }
        self.steps.push_back(TurnStep::Collect(now));
        Ok(ticks)
    }

    /// Handles a peer message. A snapshot's admission is checked again, because neighbouring
    /// regions may have changed since its first chunk arrived.
    fn on_message(
        &mut self,
        from: NodeId,
        envelope: Envelope,
        now: Instant,
        environment: &mut impl Environment<T>,
    ) {
        if envelope.snapshot.is_some() && !environment.admits_snapshot(&envelope) {
            tracing::info!(group = %RegionId(envelope.group), "dropped a snapshot");
            return staged_file(&envelope).iter().for_each(|id| environment.discard(id));
        }
        self.multi_raft.message(from, envelope, now);
    }

    fn take_snapshot(
        &mut self,
        ticket: SendTicket,
        request: &SnapshotRequest,
        environment: &mut impl Environment<T>,
    ) -> Result<(), EngineError> {
        let mut source = None;
        if self.multi_raft.wants_snapshot(request) {
            let (group, to) = (request.group, request.to);
            source = environment.machine().snapshot(group)?;
            source = source.filter(|source| source.index >= request.min_index);
            let event = match &source {
                Some(source) => RaftEvent::SnapshotTaken { group, to, index: source.index },
                None => RaftEvent::SnapshotSent { group, to, delivered: false },
            };
            self.multi_raft.step(event, environment.now());
        }
        environment.snapshot_taken(ticket, source);
        Ok(())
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
                order::order(effects, &mut self.steps);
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
                let known = |unknown_peer| environment.unknown_peer(unknown_peer);
                let responses: Vec<_> = unknown_peers.into_iter().filter_map(known).collect();
                if !responses.is_empty() {
                    environment.send(responses);
                }
            }
            TurnStep::Apply(tasks) => {
                let outcome = environment.machine().apply(tasks)?;
                self.steps.push_front(TurnStep::Applied(outcome));
            }
            TurnStep::Applied(outcome) => self.applied(outcome, environment),
            TurnStep::Write(persist, _) => {
                assert!(persist.number > self.written, "write was reported durable before it ran");
                if !persist.batch.is_empty() {
                    environment.write(persist.batch, persist.sync)?;
                }
                self.steps.push_front(TurnStep::Written(persist.number));
            }
            TurnStep::Written(number) => {
                assert_eq!(number, self.written + 1, "each write is durable once, in order");
                self.written = number;
                self.multi_raft.persisted(number);
            }
            TurnStep::EnqueueSnapshot(request) => environment.enqueue_snapshot(request),
            TurnStep::Install(install) => {
                let (group, index) = (install.group, install.index);
                let installed = environment.machine().install(install)?;
                tracing::info!(%group, %index, "installed a snapshot");
                self.steps.push_front(TurnStep::Installed(group, index, installed));
            }
            TurnStep::Installed(group, index, InstallOutcome { members, merged }) => {
                let event = RaftEvent::Installed { group, index, members };
                self.multi_raft.step(event, environment.now());
                self.stop_hosting(merged, environment);
            }
            TurnStep::Merged(notice) => {
                let removed = environment.machine().merged(notice)?;
                self.stop_hosting(removed, environment);
            }
            TurnStep::Destroy(group, peer) => {
                environment.machine().destroy(group, peer)?;
                tracing::info!(%group, %peer, "removed a replica");
            }
            TurnStep::Discard(id) => environment.discard(&id),
        }
        Ok(())
    }

    fn applied(&mut self, outcome: ApplyOutcome, environment: &mut impl Environment<T>) {
        let now = environment.now();
        for new in outcome.created {
            self.dispatch(new.group, RaftEvent::Create(Box::new(new)), environment);
        }
        for change in outcome.reconfigured {
            let group = change.group;
            self.multi_raft.step(RaftEvent::Reconfigured(change), now);
            environment.changed(group);
        }
        self.stop_hosting(outcome.merged, environment);
        outcome.changed.into_iter().for_each(|group| environment.changed(group));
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
