//! The simulated threads of a Raft worker, which model the latency of its steps and disk jobs.
//!
//! A *turn* is one iteration of the worker's loop, and consists of several steps.
//!
//! Each step and each job is atomic. Time passes between steps, and before and after a job runs.
//! Meanwhile the process may crash or pause, other workers and jobs run, and requests are served.

use quorate_consensus::time::Instant;
use quorate_consensus::worker::{DiskJob, JobOutcome, Lane, TurnStep, Worker, WorkerMsg};
use quorate_engine::{Engine, EngineError};

use super::Process;
use super::environment::SimEnvironment;
use crate::cx::SimContext;
use crate::event_queue::MS;
use crate::messages::{SimEvent, SimToken};
use crate::mutant::Mutant;
use crate::random::StreamId;
use crate::world::Fault;

/// A Raft worker with its mailbox and scheduling state.
pub(super) struct Thread {
    /// `None` during a step.
    worker: Option<Box<Worker<SimToken>>>,
    mail: Vec<WorkerMsg<SimToken>>,
    /// Whether it is idle until the next message or tick.
    is_idle: bool,
    /// The sequence number of the latest [`SimEvent::Turn`] scheduled for this thread. Events with
    /// older numbers are ignored.
    event: u64,
    /// The running disk job of each [`Lane`].
    jobs: [Option<RunningJob>; 3],
    /// The outcomes of finished jobs, which the worker receives before its next turn.
    outcomes: Vec<JobOutcome>,
    /// The time at which the latest log write's fsync will complete.
    pub(super) synced_at: Option<u64>,
    /// When it last began a turn.
    pub(super) last_turn: u64,
}

enum RunningJob {
    Started(DiskJob<SimToken>),
    /// A log write that waits for its fsync. Holds `None` if an injected bug (`Mutant`) reported
    /// the outcome early.
    Syncing(Option<JobOutcome>),
}

impl Thread {
    pub(super) fn new(worker: Worker<SimToken>, now: u64) -> Self {
        Self {
            worker: Some(Box::new(worker)),
            mail: Vec::new(),
            is_idle: true,
            event: 0,
            jobs: [None, None, None],
            outcomes: Vec::new(),
            synced_at: None,
            last_turn: now,
        }
    }

    /// Returns when its running log write started, or `now` if there is none.
    pub(super) fn last_progress(&self, now: Instant) -> Instant {
        self.worker().last_progress(now)
    }

    pub(super) fn worker(&self) -> &Worker<SimToken> {
        self.worker.as_ref().expect("a worker must not be accessed during its own step")
    }
}

impl Process {
    /// Posts a message to a worker and wakes it.
    pub(super) fn post(&mut self, worker: usize, mail: WorkerMsg<SimToken>, cx: &mut SimContext) {
        self.running().threads[worker].mail.push(mail);
        self.wake(worker, cx);
    }

    pub(super) fn wake(&mut self, worker: usize, cx: &mut SimContext) {
        if std::mem::take(&mut self.running().threads[worker].is_idle) {
            let step_delay = cx.random_in(StreamId::Process(self.id), (0, MS / 10));
            self.schedule_turn(worker, step_delay, cx);
        }
    }

    /// Schedules the thread to resume after `after` nanoseconds.
    fn schedule_turn(&mut self, worker: usize, after: u64, cx: &mut SimContext) {
        let (node, run_number) = (self.id, self.run_number);
        let thread = &mut self.running().threads[worker];
        thread.event += 1;
        cx.schedule_after(after, SimEvent::Turn { node, run_number, worker, number: thread.event });
    }

    /// Resumes a worker thread.
    pub(crate) fn run_turn(
        &mut self,
        index: usize,
        number: u64,
        cx: &mut SimContext,
    ) -> Result<(), EngineError> {
        let thread = &mut self.running().threads[index];
        if thread.event != number {
            return Ok(());
        }
        thread.is_idle = false;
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
        cx: &mut SimContext,
    ) -> Result<u64, EngineError> {
        let random_stream = StreamId::Process(self.id);
        loop {
            if let Some(step) = worker.peek_step() {
                let collects = matches!(step, TurnStep::Collect(_));
                worker.step(&mut SimEnvironment { process: self, worker: index, cx })?;
                if collects {
                    for (group, at, term, tokens) in worker.multi_raft().appended_proposals() {
                        cx.checks.proposals.record(self.id, tokens, (group, at, term));
                    }
                    if worker.peek_step().is_some() && self.trigger_election_fault(cx) {
                        // Let the fault happen before the new leader sends its first message.
                        return Ok(1);
                    }
                }
            } else if !self.begin_turn(worker, index, cx) {
                self.running().threads[index].is_idle = true;
                return Ok(100 * MS);
            }
            if worker.peek_step().is_none() {
                break;
            }
            // Usually no delay, but sometimes the thread waits for a CPU.
            match cx.random_in(random_stream, (0, 99)) {
                0 => return Ok(cx.random_in(random_stream, (1, 20 * MS))),
                1..=19 => return Ok(cx.random_in(random_stream, (1, MS / 20))),
                _ => {}
            }
        }
        self.start_jobs(worker, index, cx);
        let (now, clock) = (self.local_time(cx), self.clock);
        let thread = &mut self.running().threads[index];
        let has_input = !thread.mail.is_empty() || !thread.outcomes.is_empty();
        match worker.sleeps_until().filter(|_| !has_input) {
            Some(until) => {
                thread.is_idle = true;
                // Round up, so that the thread never wakes early.
                Ok(clock.to_virtual(until.since(now).as_nanos() as u64) + 3)
            }
            None => Ok(cx.random_in(random_stream, (0, MS / 10))),
        }
    }

    /// Schedules the fault that waits for an election that this process has won. Returns false if
    /// there is none.
    fn trigger_election_fault(&mut self, cx: &mut SimContext) -> bool {
        let role = &self.running().role;
        let won = cx.awaited_elections.iter().find(|(group, (term, _))| {
            role.view(**group).is_some_and(|view| view.is_leader() && view.term() > *term)
        });
        let Some((&group, &(_, former))) = won else { return false };
        cx.awaited_elections.remove(&group);
        cx.schedule_after(0, SimEvent::Fault(Fault::Elected { group, winner: self.id, former }));
        true
    }

    /// Reports the finished jobs and begins a turn. Returns false if the worker waits for the disk.
    fn begin_turn(
        &mut self,
        worker: &mut Worker<SimToken>,
        index: usize,
        cx: &mut SimContext,
    ) -> bool {
        for outcome in std::mem::take(&mut self.running().threads[index].outcomes) {
            worker.finish_job(outcome, &mut SimEnvironment { process: self, worker: index, cx });
        }
        let is_hung =
            worker.is_hung(self.local_time(cx)) && !cx.has_mutant(Mutant::HungLeaderKeepsLeading);
        if is_hung || (cx.has_mutant(Mutant::TurnsWaitForDisk) && worker.writing_since().is_some())
        {
            return false;
        }
        let thread = &mut self.running().threads[index];
        thread.last_turn = cx.now();
        let mut mail = std::mem::take(&mut thread.mail);
        worker.begin_turn(&mut mail, &mut SimEnvironment { process: self, worker: index, cx });
        true
    }

    /// Starts the jobs that may run now. Each takes effect after a delay.
    fn start_jobs(&mut self, worker: &mut Worker<SimToken>, index: usize, cx: &mut SimContext) {
        let disk = StreamId::Disk(self.id);
        // If a mutant reported a log write before its fsync, the worker considers the write
        // finished. Start no job until that fsync completes.
        if matches!(self.running().threads[index].jobs[0], Some(RunningJob::Syncing(None))) {
            return;
        }
        while let Some(job) = worker.take_job(self.local_time(cx)) {
            let delay = match (&job, job.lane()) {
                (DiskJob::Apply(_) | DiskJob::Install(_), _) => {
                    let stall = cx.net.faulty && cx.random_bool(disk, cx.settings.apply_stall);
                    let more = if stall { cx.random_in(disk, (50 * MS, 1_500 * MS)) } else { 0 };
                    cx.random_in(disk, cx.settings.apply) + more
                }
                _ if cx.random_bool(disk, 0.01) => cx.random_in(disk, (0, 20 * MS)),
                (_, Lane::Log) => 0,
                (_, Lane::Machine | Lane::Install) => cx.random_in(disk, (0, MS / 20)),
            };
            self.continue_job(index, job.lane(), RunningJob::Started(job), delay, cx);
        }
    }

    fn continue_job(
        &mut self,
        worker: usize,
        lane: Lane,
        job: RunningJob,
        after: u64,
        cx: &mut SimContext,
    ) {
        self.running().threads[worker].jobs[lane as usize] = Some(job);
        cx.schedule_after(
            after,
            SimEvent::DiskJob { node: self.id, run_number: self.run_number, worker, lane },
        );
    }

    /// Runs the started disk job of `lane` (a log write or a state machine call), or completes its
    /// fsync.
    pub(crate) fn advance_job(
        &mut self,
        index: usize,
        lane: Lane,
        cx: &mut SimContext,
    ) -> Result<(), EngineError> {
        let outcome = match self.running().threads[index].jobs[lane as usize].take() {
            Some(RunningJob::Started(job)) => {
                let environment = &mut SimEnvironment { process: self, worker: index, cx };
                let mut outcome = Some(job.run(environment)?);
                if let Some(at) = self.running().threads[index].synced_at.take() {
                    let deferred_outcome =
                        outcome.take_if(|_| !cx.has_mutant(Mutant::PersistedBeforeSync));
                    self.continue_job(
                        index,
                        lane,
                        RunningJob::Syncing(deferred_outcome),
                        at - cx.now(),
                        cx,
                    );
                    if outcome.is_none() {
                        return Ok(());
                    }
                }
                outcome
            }
            Some(RunningJob::Syncing(outcome)) => {
                self.sync(index, cx)?;
                outcome
            }
            None => unreachable!("got a DiskJob event, but no job is running"),
        };
        self.running().threads[index].outcomes.extend(outcome);
        self.wake(index, cx);
        Ok(())
    }

    /// Completes the pending fsync, which may fail.
    fn sync(&mut self, worker: usize, cx: &mut SimContext) -> Result<(), EngineError> {
        if cx.net.faulty && cx.random_bool(StreamId::Disk(self.id), cx.settings.sync_failure) {
            cx.note(format_args!("{} cannot sync", self.id));
            self.disk.fail_next_sync();
        }
        let number = self.running().threads[worker].event;
        if cx.has_mutant(Mutant::SkippedSync) && number.is_multiple_of(5) {
            return Ok(());
        }
        self.disk.sync()
    }
}
