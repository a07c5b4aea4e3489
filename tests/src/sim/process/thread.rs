//! The simulated thread of a Raft worker, which models the latency of its steps.
//!
//! Each step is atomic. Between steps the thread waits for the disk or a CPU, and meanwhile the
//! process may crash or pause, other workers run, and requests are served.

use quorate_consensus::worker::{TurnStep, Worker, WorkerMsg};
use quorate_engine::{Engine, EngineError};

use super::Process;
use super::environment::SimEnvironment;
use crate::sim::cx::Cx;
use crate::sim::event_queue::MS;
use crate::sim::messages::{SimEvent, SimToken};
use crate::sim::mutant::Mutant;
use crate::sim::random::StreamId;

/// A Raft worker with its mailbox and scheduling state.
pub(super) struct Thread {
    /// `None` during a step.
    worker: Option<Box<Worker<SimToken>>>,
    mail: Vec<WorkerMsg<SimToken>>,
    /// Whether it is idle until the next message or tick.
    is_idle: bool,
    /// The number of the event that resumes it. Events with older numbers are ignored.
    event: u64,
    /// When the pending fsync completes.
    pub(super) synced_at: Option<u64>,
    /// When it last began a turn or completed a write.
    pub(super) last_progress: u64,
}

impl Thread {
    pub(super) fn new(worker: Worker<SimToken>, now: u64) -> Self {
        let worker = Some(Box::new(worker));
        Self {
            worker,
            mail: Vec::new(),
            is_idle: true,
            event: 0,
            synced_at: None,
            last_progress: now,
        }
    }

    pub(super) fn worker(&self) -> &Worker<SimToken> {
        self.worker.as_ref().expect("a worker is not accessed during its own step")
    }
}

impl Process {
    /// Posts a message to a worker and wakes it.
    pub(super) fn post(&mut self, worker: usize, mail: WorkerMsg<SimToken>, cx: &mut Cx) {
        self.running().threads[worker].mail.push(mail);
        self.wake(worker, cx);
    }

    pub(super) fn wake(&mut self, worker: usize, cx: &mut Cx) {
        if std::mem::take(&mut self.running().threads[worker].is_idle) {
            let step_delay = cx.within(StreamId::Process(self.id), (0, MS / 10));
            self.schedule_turn(worker, step_delay, cx);
        }
    }

    /// Schedules the thread to resume after `after` nanoseconds.
    fn schedule_turn(&mut self, worker: usize, after: u64, cx: &mut Cx) {
        let (node, life) = (self.id, self.life);
        let thread = &mut self.running().threads[worker];
        thread.event += 1;
        cx.after(after, SimEvent::Turn { node, life, worker, number: thread.event });
    }

    /// Resumes a worker thread.
    pub(crate) fn turn(
        &mut self,
        index: usize,
        number: u64,
        cx: &mut Cx,
    ) -> Result<(), EngineError> {
        let now = cx.now();
        let thread = &mut self.running().threads[index];
        if thread.event != number {
            return Ok(());
        }
        thread.is_idle = false;
        if thread.synced_at.take_if(|at| *at <= now).is_some() {
            thread.last_progress = now;
            self.sync(index, cx)?;
        }
        let thread = &mut self.running().threads[index];
        let Some(mut worker) = thread.worker.take() else { return Ok(()) };
        let step_delay = self.take_steps(&mut worker, index, cx)?;
        self.running().threads[index].worker = Some(worker);
        self.schedule_turn(index, step_delay, cx);
        Ok(())
    }

    /// Runs steps until one needs a delay, and returns that delay.
    fn take_steps(
        &mut self,
        worker: &mut Worker<SimToken>,
        index: usize,
        cx: &mut Cx,
    ) -> Result<u64, EngineError> {
        loop {
            if worker.next().is_some() {
                worker.step(&mut SimEnvironment { process: self, worker: index, cx })?;
            } else {
                let thread = &mut self.running().threads[index];
                thread.last_progress = cx.now();
                let mut mail = std::mem::take(&mut thread.mail);
                worker
                    .begin(&mut mail, &mut SimEnvironment { process: self, worker: index, cx })?;
            }
            let Some(next) = worker.next() else { break };
            let step_delay = self.step_delay(index, next, cx);
            if step_delay > 0 {
                return Ok(step_delay);
            }
        }
        let now = self.local(cx);
        let clock = self.clock;
        let thread = &mut self.running().threads[index];
        match worker.sleeps_until().filter(|_| thread.mail.is_empty()) {
            Some(until) => {
                thread.is_idle = true;
                // Round up, so that the thread never wakes early.
                Ok(clock.to_virtual(until.since(now).as_nanos() as u64) + 3)
            }
            None => Ok(cx.within(StreamId::Process(self.id), (0, MS / 10))),
        }
    }

    /// Returns the delay before `step`.
    fn step_delay(&mut self, worker: usize, step: &TurnStep<SimToken>, cx: &mut Cx) -> u64 {
        let (disk, own) = (StreamId::Disk(self.id), StreamId::Process(self.id));
        match step {
            TurnStep::Apply(_) => {
                let stall = cx.net.faulty && cx.chance(disk, cx.settings.apply_stall);
                let more = if stall { cx.within(disk, (50 * MS, 1_500 * MS)) } else { 0 };
                cx.within(disk, cx.settings.apply) + more
            }
            TurnStep::Written(_) if !cx.is(Mutant::PersistedBeforeSync) => {
                let synced_at = self.running().threads[worker].synced_at;
                synced_at.map_or(0, |at| at.saturating_sub(cx.now()))
            }
            // Usually no delay, but sometimes the thread waits for a CPU.
            TurnStep::Collect(_)
            | TurnStep::Send(_)
            | TurnStep::Reply(_)
            | TurnStep::Leaders(_)
            | TurnStep::UnknownPeers(_)
            | TurnStep::Applied(_)
            | TurnStep::Write(..)
            | TurnStep::Written(_)
            | TurnStep::EnqueueSnapshot(_)
            | TurnStep::Install(_)
            | TurnStep::Installed(..)
            | TurnStep::Merged(_)
            | TurnStep::Destroy(..)
            | TurnStep::Discard(_) => match cx.within(own, (0, 99)) {
                0 => cx.within(own, (0, 20 * MS)),
                1..=19 => cx.within(own, (0, MS / 20)),
                _ => 0,
            },
        }
    }

    /// Completes the pending fsync, which may fail.
    fn sync(&mut self, worker: usize, cx: &mut Cx) -> Result<(), EngineError> {
        if cx.net.faulty && cx.chance(StreamId::Disk(self.id), cx.settings.sync_failure) {
            cx.note(format_args!("{} cannot sync", self.id));
            self.disk.fail_next_sync();
        }
        let number = self.running().threads[worker].event;
        if cx.is(Mutant::SkippedSync) && number.is_multiple_of(5) {
            return Ok(());
        }
        self.disk.sync()
    }
}
