//! Runs transactional requests in a simulated store, one event per step.

use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::api;
use quorate_proto::wire::placement::LockWait;
use quorate_proto::{RegionId, Term, Tso};
use quorate_store::core::ReadMode;
use quorate_store::core::background::agent::AgentEvent;
use quorate_store::core::execution::result::{RequestFailure, RequestOutput, RequestResult};
use quorate_store::core::execution::txn_scheduler::{TxnRuntime, TxnStep, TxnTask};
use quorate_store::core::mvcc::WaitFor;
use quorate_store::core::request::MemoryLockStep;

use super::StoreRole;
use super::background::RequestPurpose;
use super::reading::PendingRead;
use super::serving::{ServingJob, SimCaller, TokenWaiter};
use crate::api_mutants;
use crate::event_queue::MS;
use crate::messages::PdRequest;
use crate::mutant::Mutant;
use crate::process::role::Host;
use crate::random::StreamId;
use crate::txn_guarantees::Expected;

/// A transactional request in progress.
pub(super) struct Task {
    origin: TaskOrigin,
    transaction: Box<TxnTask>,
    next: TaskWait,
    expected: Expected,
    /// The term in which it was last evaluated.
    term: Term,
    /// Whether it was proposed in a later term than the one in which it was evaluated.
    is_outdated: bool,
    /// The lock wait that was sent to the deadlock detector.
    wait: Option<WaitFor>,
    /// The commit timestamp that its client offered.
    pub(super) offered_commit_ts: Option<Tso>,
}

/// How long a task waits for another transaction to be resolved.
const RESOLVE_WAIT: Duration = Duration::from_millis(300);

/// The receiver of a task's result.
#[derive(Debug, Clone, Copy)]
pub(super) enum TaskOrigin {
    Client(SimCaller),
    /// The store's background state machine (`Agent`), with the id of its request.
    Agent(u64),
    /// A blocked read, with its job number.
    Read(u64),
    /// A read of a change feed, with its number.
    Feed(u64),
}

/// The event that a task waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TaskWait {
    /// A wake-up from another task or a timer.
    Wakeup,
    /// Its scheduled next step.
    Advance,
    /// Its scheduled check of the leader lease.
    Confirm,
    /// A timestamp or the result of a proposal.
    Completion,
}

impl StoreRole {
    pub(super) fn begin_task(
        &mut self,
        origin: TaskOrigin,
        expected: Expected,
        transaction: Box<TxnTask>,
        host: &mut Host<'_>,
    ) -> u64 {
        let (task, next) = (self.next_number(), TaskWait::Advance);
        self.tasks.insert(
            task,
            Task {
                origin,
                transaction,
                next,
                expected,
                term: Term::default(),
                is_outdated: false,
                wait: None,
                offered_commit_ts: None,
            },
        );
        self.schedule(ServingJob::Transaction(task), host);
        task
    }

    /// Starts a maintenance task, such as GC, for the store's background `Agent`.
    pub(super) fn begin_maintenance(&mut self, call: u64, task: Box<TxnTask>, host: &mut Host<'_>) {
        let expected = Expected::LocksAfter(host.cx.checks.txn_guarantees.collected_up_to);
        self.begin_task(TaskOrigin::Agent(call), expected, task, host);
    }

    /// Runs the next step of a task, unless it is blocked.
    pub(super) fn run_task(&mut self, number: u64, host: &mut Host<'_>) {
        let Some(task) = self.tasks.get(&number) else { return };
        let clock = (host.now, self.time_ms(host.now));
        match task.next {
            TaskWait::Advance => self.step(number, host, |transaction, runtime, woken| {
                transaction.advance(runtime, clock, ReadMode::Blocking, &number, woken)
            }),
            TaskWait::Confirm => self.step(number, host, |transaction, runtime, woken| {
                transaction.on_lease_checked(runtime, clock, woken)
            }),
            TaskWait::Wakeup | TaskWait::Completion => {}
        }
    }

    /// Wakes the blocked read or the task with this number.
    pub(super) fn wake_waiter(&mut self, number: u64, host: &mut Host<'_>) {
        if self.jobs.contains_key(&number) {
            return host.schedule_job(0, number);
        }
        if let Some(task) = self.tasks.get_mut(&number)
            && task.next == TaskWait::Wakeup
        {
            task.next = TaskWait::Advance;
            self.schedule(ServingJob::Transaction(number), host);
        }
    }

    /// Resumes a task with a timestamp from placement, or `None` if the request failed.
    pub(super) fn on_timestamp(
        &mut self,
        number: u64,
        timestamp: Option<u64>,
        host: &mut Host<'_>,
    ) {
        let (time_ms, mut timestamp) = (self.time_ms(host.now), timestamp.map(Tso));
        if host.cx.has_mutant(Mutant::CommittedInTheFuture) {
            timestamp = timestamp.map(|at| Tso::of_ms(at.physical_ms() + 1_000));
        }
        if host.cx.has_mutant(Mutant::EarlierTimestampReused) && timestamp.is_some() {
            timestamp =
                self.previous_timestamp.replace(timestamp.unwrap_or_default()).or(timestamp);
        }
        if host.cx.has_mutant(Mutant::ClientCommitTsAlwaysUsed) {
            timestamp =
                self.tasks.get(&number).and_then(|task| task.offered_commit_ts).or(timestamp);
        }
        let is_mutated = host.cx.has_mutant(Mutant::ReadersNotWoken) && timestamp.is_none();
        let lost_wakeups: Vec<u64> = self.jobs.keys().copied().filter(|_| is_mutated).collect();
        self.step(number, host, |transaction, runtime, woken| {
            let step = transaction.on_timestamp(runtime, timestamp, time_ms, woken);
            woken.retain(|woken_job| !lost_wakeups.contains(woken_job));
            step
        });
    }

    /// Handles the deadlock detector's response. `cycle` is empty if there is no deadlock.
    pub(super) fn on_deadlock_result(
        &mut self,
        number: u64,
        cycle: Vec<LockWait>,
        host: &mut Host<'_>,
    ) {
        let task = self.tasks.get_mut(&number).filter(|task| task.next == TaskWait::Wakeup);
        let Some(wait) = task.and_then(|task| task.wait.take()).filter(|_| !cycle.is_empty())
        else {
            return;
        };
        let cycle = cycle.into_iter().map(WaitFor::from).collect();
        self.step(number, host, |transaction, runtime, _| {
            transaction.fail_with_deadlock(runtime, wait, cycle)
        });
    }

    pub(super) fn propose_for(
        &mut self,
        task: u64,
        group: RegionId,
        command: Bytes,
        host: &mut Host<'_>,
    ) {
        let term = self.term(group);
        if let Some(task) = self.tasks.get_mut(&task) {
            task.is_outdated = task.term != term;
        }
        host.propose(group, command, self.new_token(TokenWaiter::Transaction(task, group)), false);
    }

    fn term(&self, region: RegionId) -> Term {
        self.directory.get(region).map(|local| local.view().term()).unwrap_or_default()
    }

    /// Resumes a task with the result of its proposal.
    pub(super) fn on_proposal_result(
        &mut self,
        number: u64,
        result: Result<(), RequestFailure>,
        host: &mut Host<'_>,
    ) {
        if result.is_ok() && self.tasks.get(&number).is_some_and(|task| task.is_outdated) {
            host.cx.checks.fail(|| "a command evaluated in an old term was applied".to_owned());
        }
        self.step(number, host, |transaction, runtime, woken| {
            transaction.on_proposal_done(runtime, result, woken)
        });
    }

    fn step(
        &mut self,
        number: u64,
        host: &mut Host<'_>,
        act: impl FnOnce(&mut TxnTask, &TxnRuntime<u64>, &mut Vec<u64>) -> TxnStep,
    ) {
        let Some(mut task) = self.tasks.remove(&number) else { return };
        task.wait = None;
        task.term = self.term(task.transaction.region());
        let mut woken = Vec::new();
        let step = act(&mut task.transaction, &self.transactions, &mut woken);
        let (mut is_runnable, mut until) = (false, None);
        task.next = match step {
            TxnStep::Continue => {
                is_runnable = true;
                TaskWait::Advance
            }
            TxnStep::ConfirmLease(renew) => {
                host.raft_events.extend(renew.map(|group| api::RaftEvent::RenewLease { group }));
                is_runnable = true;
                TaskWait::Confirm
            }
            TxnStep::Wait => TaskWait::Wakeup,
            TxnStep::WaitUntil(at, wait) => {
                self.finish_write(number, None, host);
                if let Some(wait) = &wait {
                    let req = PdRequest::Deadlock(wait.clone().into());
                    self.ask_placement(req, RequestPurpose::Deadlock(number), host);
                }
                (until, task.wait) = (Some(at), wait);
                TaskWait::Wakeup
            }
            TxnStep::ResolveTxn(locks) => {
                self.finish_write(number, None, host);
                host.cx.stale_locks.extend(locks);
                until = Some(host.now + RESOLVE_WAIT);
                TaskWait::Wakeup
            }
            TxnStep::FetchTimestamp => {
                let count = task.transaction.timestamp_count();
                let request = if task.transaction.needs_block() {
                    PdRequest::Block(count)
                } else {
                    PdRequest::Timestamps(count)
                };
                self.ask_placement(request, RequestPurpose::Timestamp(number), host);
                TaskWait::Completion
            }
            TxnStep::Propose(group, command) => {
                let command = api_mutants::mutate_proposal(command, host.cx);
                let thread = StreamId::Services(host.node);
                if host.cx.net.faulty && host.cx.random_bool(thread, 0.02) {
                    // Stall the thread, so that leadership can be lost and regained meanwhile.
                    let pause = host.cx.random_in(thread, (0, 3_000 * MS));
                    self.schedule_after(pause, ServingJob::Propose(number, group, command), host);
                } else {
                    self.propose_for(number, group, command, host);
                }
                TaskWait::Completion
            }
            TxnStep::ContinueBlocking => {
                return host.cx.checks.fail(|| "ContinueBlocking in blocking mode".to_owned());
            }
            TxnStep::Respond(response) => {
                self.finish_write(number, Some(&response), host);
                if task.transaction.has_joined_batch() {
                    host.cx.count_client_event(if response.is_ok() {
                        "batched commits"
                    } else {
                        "commits in failed batches"
                    });
                }
                if let Ok(RequestOutput::Wire(response)) = &response
                    && let Err(message) =
                        host.cx.checks.txn_guarantees.check_response(task.expected, response)
                {
                    host.cx.checks.fail(|| message);
                }
                match task.origin {
                    TaskOrigin::Client(caller) => self.respond(caller, response, host),
                    TaskOrigin::Agent(call) => {
                        self.step_agent(AgentEvent::Maintenance(call, response), host)
                    }
                    TaskOrigin::Read(read) => self.on_barrier_task_done(read, response, host),
                    TaskOrigin::Feed(read) => {
                        let succeeded = response.is_ok().then(|| task.transaction.region());
                        self.on_feed_task_done(read, succeeded, host)
                    }
                }
                return woken.into_iter().for_each(|number| self.wake_waiter(number, host));
            }
        };
        self.tasks.insert(number, task);
        if is_runnable {
            self.schedule(ServingJob::Transaction(number), host);
        }
        if let Some(until) = until {
            let after = until.since(host.now).as_nanos() as u64;
            self.schedule_after(after, ServingJob::Wake(number), host);
        }
        woken.into_iter().for_each(|number| self.wake_waiter(number, host));
    }

    /// Resumes a read with placement's current timestamp, or `None` if the request failed.
    pub(super) fn on_current_time(&mut self, token: u64, fresh: Option<u64>, host: &mut Host<'_>) {
        let Some(TokenWaiter::Read(read)) = self.waiting.remove(&token) else { return };
        match read.read.check_time(fresh.map(Tso)) {
            Ok(()) => self.schedule(ServingJob::Next(read), host),
            Err(failure) => self.fail(read.caller, failure, host),
        }
    }

    /// Blocks a read on a commit in flight, and retries it afterwards.
    pub(super) fn await_commit(&mut self, read: Box<PendingRead>, host: &mut Host<'_>) {
        let number = self.next_number();
        match read.read.wait_for_memory_lock(
            &self.directory,
            &self.reads,
            &self.transactions,
            number,
        ) {
            MemoryLockStep::Ready => return self.schedule(ServingJob::Next(read), host),
            MemoryLockStep::Wait => {}
            MemoryLockStep::RunBarrier(task) => {
                self.begin_task(TaskOrigin::Read(number), Expected::Any, task, host);
            }
        }
        self.jobs.insert(number, ServingJob::AwaitCommit(read));
    }

    /// Returns whether a read is still blocked. These waits have no timeout in the simulator, so a
    /// lost wake-up is detected at the end of the run.
    pub(crate) fn has_blocked_reads(&self) -> bool {
        self.jobs.values().any(|job| matches!(job, ServingJob::AwaitCommit(_)))
    }

    /// Resumes a read when its barrier task ends. That task waits until the commit that blocked the
    /// read either is applied or can never be.
    fn on_barrier_task_done(&mut self, read: u64, response: RequestResult, host: &mut Host<'_>) {
        let Some(ServingJob::AwaitCommit(read)) = self.jobs.remove(&read) else { return };
        match response {
            Ok(_) => self.schedule(ServingJob::AwaitCommit(read), host),
            Err(failure) => self.fail(read.caller, failure, host),
        }
    }
}
