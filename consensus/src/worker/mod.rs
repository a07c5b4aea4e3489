//! One raft worker as a plain value: mail goes in, and a turn is carried out step by step.
//!
//! A turn begins with the mail that has come ([`Worker::begin`]). Its groups then say what they want
//! done, and [`order`] puts that into the one order in which it is done; crash safety rests on it.
//! [`Worker::step`] takes the next step against an [`Environment`], and what comes back from it goes
//! to the groups before anything else happens. Production takes the steps one after the other, on a
//! thread that waits for the disk; the simulator lets time pass between them, in which the process
//! may die, stand still, or serve requests.
//!
//! Absent on purpose: a second turn beside one that waits for its write. While it waits, mail
//! gathers, and the next turn writes all of it at once: that is the group commit.

mod environment;
mod order;

use std::collections::VecDeque;
use std::hash::BuildHasher as _;
use std::time::Duration;

use quorate_proto::wire::peer::Envelope;
use quorate_proto::{NodeId, PeerId, RegionId};

pub use environment::{ApplyOutcome, ApplyProgress, Environment, Installed, Machine};
pub use order::TurnStep;

use crate::engine::EngineError;
use crate::group::staged_file;
use crate::hash::FixedState;
use crate::multi_raft::{MakeSnapshot, MultiRaft, RaftEvent};
use crate::snapshot::SendTicket;
use crate::time::Instant;

/// What a worker receives.
#[derive(Debug)]
pub enum Mail<T> {
    /// Something happened.
    Event(RaftEvent<T>),
    /// Messages of another process.
    Frame(NodeId, Vec<Envelope>),
    /// It is this snapshot's turn to be sent: its data is to be read.
    Snapshot(SendTicket, MakeSnapshot),
    /// Finish what is queued, and end.
    Stop,
}

/// Which of `workers` a group belongs to. Region ids have regular gaps, since their peers take ids
/// from the same source, so that a plain remainder would leave workers without groups.
pub fn spread(group: RegionId, workers: usize) -> usize {
    (((FixedState.hash_one(group) >> 32) * workers as u64) >> 32) as usize
}

/// See the module.
pub struct Worker<T> {
    multi_raft: MultiRaft<T>,
    /// What is left of the turn.
    steps: VecDeque<TurnStep<T>>,
    tick: Duration,
    next_tick: Instant,
    /// The last write that the groups were told to be durable.
    written: u64,
    stopping: bool,
}

impl<T> Worker<T> {
    /// A worker for the groups of `multi_raft`, which ticks as often from `now` on.
    pub fn new(multi_raft: MultiRaft<T>, tick: Duration, now: Instant) -> Self {
        let (steps, next_tick) = (VecDeque::new(), now + tick);
        Self { multi_raft, steps, tick, next_tick, written: 0, stopping: false }
    }

    /// Its groups.
    pub fn multi_raft(&self) -> &MultiRaft<T> {
        &self.multi_raft
    }

    /// What the next call of [`Worker::step`] does; `None` where the turn is over.
    pub fn next(&self) -> Option<&TurnStep<T>> {
        self.steps.front()
    }

    /// Until when it may sleep where no mail comes; `None` where the next turn is to begin at once.
    pub fn sleeps_until(&self) -> Option<Instant> {
        let idle = self.steps.is_empty() && !self.multi_raft.has_work() && !self.stopping;
        idle.then_some(self.next_tick)
    }

    /// True where it was told to stop and nothing is left to do.
    pub fn has_ended(&self) -> bool {
        self.stopping && self.steps.is_empty() && !self.multi_raft.has_work()
    }

    /// Begins a turn with all mail that is here. True where a tick was due.
    ///
    /// # Errors
    /// As [`Worker::step`].
    pub fn begin(
        &mut self,
        mails: &mut Vec<Mail<T>>,
        environment: &mut impl Environment<T>,
    ) -> Result<bool, EngineError> {
        assert!(self.steps.is_empty(), "one turn at a time");
        // After the mail was taken: whoever waits for a read asked before this moment.
        let now = environment.now();
        self.multi_raft.tell_time(environment.placement_ms(now));
        for mail in mails.drain(..) {
            match mail {
                Mail::Event(event) => self.multi_raft.step(event, now),
                Mail::Frame(from, envelopes) => {
                    for envelope in envelopes {
                        self.hear(from, envelope, now, environment);
                    }
                }
                Mail::Snapshot(ticket, make) => self.take_snapshot(ticket, &make, environment)?,
                Mail::Stop => self.stopping = true,
            }
        }
        let ticks = now >= self.next_tick;
        if ticks {
            // Ticks that were missed stay missed: a paused process must not believe that its
            // leader was silent all the time.
            self.next_tick = now + self.tick;
            self.multi_raft.step(RaftEvent::Tick, now);
        }
        self.steps.push_back(TurnStep::Collect(now));
        Ok(ticks)
    }

    /// A snapshot was admitted when its first chunk came; the regions around may have changed
    /// since.
    fn hear(
        &mut self,
        from: NodeId,
        envelope: Envelope,
        now: Instant,
        environment: &mut impl Environment<T>,
    ) {
        if envelope.snapshot.is_some() && !environment.admits(&envelope) {
            tracing::info!(group = %RegionId(envelope.group), "dropped a snapshot");
            return staged_file(&envelope).iter().for_each(|id| environment.discard(id));
        }
        self.multi_raft.message(from, envelope, now);
    }

    fn take_snapshot(
        &mut self,
        ticket: SendTicket,
        make: &MakeSnapshot,
        environment: &mut impl Environment<T>,
    ) -> Result<(), EngineError> {
        let mut source = None;
        if self.multi_raft.wants_snapshot(make) {
            let (group, to) = (make.group, make.to);
            source = environment.machine().snapshot(group)?;
            source = source.filter(|source| source.index >= make.at_least);
            let event = match &source {
                Some(source) => RaftEvent::SnapshotTaken { group, to, index: source.index },
                None => RaftEvent::SnapshotSent { group, to, delivered: false },
            };
            self.multi_raft.step(event, environment.now());
        }
        environment.snapshot_taken(ticket, source);
        Ok(())
    }

    /// Takes the next step of the turn.
    ///
    /// # Errors
    /// An error of the engine: stop the process, and acknowledge nothing any more.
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
            TurnStep::Strangers(strangers) => {
                let known = |stranger| environment.stranger(stranger);
                let answers: Vec<_> = strangers.into_iter().filter_map(known).collect();
                if !answers.is_empty() {
                    environment.send(answers);
                }
            }
            TurnStep::Apply(tasks) => {
                let outcome = environment.machine().apply(tasks)?;
                self.steps.push_front(TurnStep::Applied(outcome));
            }
            TurnStep::Applied(outcome) => self.applied(outcome, environment),
            TurnStep::Write(persist, _) => {
                assert!(persist.number > self.written, "no write is told to be durable before it");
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
            TurnStep::AskForTurn(make) => environment.ask_for_turn(make),
            TurnStep::Install(install) => {
                let (group, index) = (install.group, install.index);
                let installed = environment.machine().install(install)?;
                tracing::info!(%group, %index, "installed a snapshot");
                self.steps.push_front(TurnStep::Installed(group, index, installed));
            }
            TurnStep::Installed(group, index, Installed { members, merged }) => {
                let event = RaftEvent::Installed { group, index, members };
                self.multi_raft.step(event, environment.now());
                self.stop_hosting(merged, environment);
            }
            TurnStep::Merged(told) => {
                let gone = environment.machine().merged(told)?;
                self.stop_hosting(gone, environment);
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
            self.tell(new.group, RaftEvent::Create(Box::new(new)), environment);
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

    /// These groups were merged into another one. Each is told on its own worker.
    fn stop_hosting(
        &mut self,
        merged: Vec<(RegionId, PeerId)>,
        environment: &mut impl Environment<T>,
    ) {
        for (group, peer) in merged {
            self.tell(group, RaftEvent::Destroy { group, peer }, environment);
        }
    }

    /// Tells the worker that hosts a group, which may be this one.
    fn tell(
        &mut self,
        group: RegionId,
        event: RaftEvent<T>,
        environment: &mut impl Environment<T>,
    ) {
        if let Some(event) = environment.pass_on(group, event) {
            self.multi_raft.step(event, environment.now());
        }
    }
}
