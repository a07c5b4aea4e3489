//! Runs transactional requests in a simulated store, one event per step.

use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::engine::EngineError;
use quorate_consensus::multi_raft;
use quorate_proto::wire::placement::LockWait;
use quorate_proto::{RegionId, Term, Tso};
use quorate_store::core::Effort;
use quorate_store::core::agent::AgentEvent;
use quorate_store::core::serving::{self, RequestFailure, RequestKind, SettleStep, to_wire};
use quorate_store::core::transacting::{Transactions, TxnStep, TxnTask};
use quorate_store::core::txn::Wait;

use super::StoreRole;
use super::reading::PendingRead;
use super::serving::{ServingJob, SimCaller, TokenWaiter};
use super::upkeep::RequestPurpose;
use crate::sim::agenda::MS;
use crate::sim::careless;
use crate::sim::chance::{Concern, LinkLane};
use crate::sim::messages::{Body, PdRequest};
use crate::sim::mutant::Mutant;
use crate::sim::process::role::Host;
use crate::sim::promises::Expected;

/// A transactional request in progress.
pub(super) struct Task {
    asker: TaskOrigin,
    transaction: Box<TxnTask>,
    next: Next,
    expected: Expected,
    /// The term in which it was last evaluated.
    term: Term,
    /// Whether it was proposed in a later term than that.
    is_outdated: bool,
    /// The lock wait that was sent to the deadlock detector.
    wait: Option<Wait>,
    /// The commit timestamp that its client offered.
    pub(super) offered: Option<Tso>,
}

/// How long a task waits for another transaction to be resolved.
const ENDING: Duration = Duration::from_millis(300);

/// The receiver of a task's result.
#[derive(Debug, Clone, Copy)]
pub(super) enum TaskOrigin {
    Client(SimCaller, RequestKind),
    /// The store's agent, with its call number.
    Agent(u64),
    /// A blocked read, with its job number.
    Read(u64),
}

/// The event that a task waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    /// A wake-up.
    Call,
    Advance,
    Confirm,
    /// A timestamp or the result of a proposal.
    Word,
}

impl StoreRole {
    pub(super) fn begin_task(
        &mut self,
        asker: TaskOrigin,
        expected: Expected,
        transaction: Box<TxnTask>,
        host: &mut Host<'_>,
    ) -> u64 {
        let (task, next) = (self.number(), Next::Advance);
        self.tasks.insert(
            task,
            Task {
                asker,
                transaction,
                next,
                expected,
                term: Term::default(),
                is_outdated: false,
                wait: None,
                offered: None,
            },
        );
        self.go_on(ServingJob::Transaction(task), host);
        task
    }

    /// Starts a maintenance task, such as GC, for the agent.
    pub(super) fn chore(&mut self, call: u64, chore: Box<TxnTask>, host: &mut Host<'_>) {
        let expected = Expected::LocksAfter(host.cx.checks.promises.collected_up_to);
        self.begin_task(TaskOrigin::Agent(call), expected, chore, host);
    }

    pub(super) fn answer(
        &self,
        caller: SimCaller,
        kind: RequestKind,
        answer: serving::RequestResult,
        host: &mut Host<'_>,
    ) {
        if let Err(failure @ (RequestFailure::Invalid(_) | RequestFailure::Engine(_))) = &answer
            && !matches!(failure, RequestFailure::Engine(EngineError::Damaged { .. }))
        {
            host.cx.checks.fail(|| format!("{kind:?} fails: {failure:?}"));
        }
        let answer = Some(Box::new(careless::answer(to_wire(kind, answer), host.cx)));
        let body = Body::Answered { call: caller.call, answer };
        host.cx.send(host.node, caller.client, LinkLane::Services, body);
    }

    /// Runs the next step of a task, unless it is blocked.
    pub(super) fn task(&mut self, number: u64, host: &mut Host<'_>) {
        let Some(task) = self.tasks.get(&number) else { return };
        let clock = (host.now, self.time_ms(host.now));
        match task.next {
            Next::Advance => self.step(number, host, |transaction, all, woken| {
                transaction.advance(all, clock, Effort::Whole, &number, woken)
            }),
            Next::Confirm => self.step(number, host, |transaction, all, woken| {
                transaction.confirmed(all, clock, woken)
            }),
            Next::Call | Next::Word => {}
        }
    }

    pub(super) fn call(&mut self, number: u64, host: &mut Host<'_>) {
        if self.jobs.contains_key(&number) {
            return host.job(0, number);
        }
        if let Some(task) = self.tasks.get_mut(&number)
            && task.next == Next::Call
        {
            task.next = Next::Advance;
            self.go_on(ServingJob::Transaction(number), host);
        }
    }

    /// Resumes a task with a timestamp from placement, or `None` if the request failed.
    pub(super) fn stamped(&mut self, number: u64, timestamp: Option<u64>, host: &mut Host<'_>) {
        let (time_ms, mut timestamp) = (self.time_ms(host.now), timestamp.map(Tso));
        if host.cx.is(Mutant::CommittedInTheFuture) {
            timestamp = timestamp.map(|at| Tso::of_ms(at.physical_ms() + 1_000));
        }
        if host.cx.is(Mutant::TimestampAskedBefore) && timestamp.is_some() {
            timestamp = self.stamp_before.replace(timestamp.unwrap_or_default()).or(timestamp);
        }
        if host.cx.is(Mutant::OfferAlwaysTaken) {
            timestamp = self.tasks.get(&number).and_then(|task| task.offered).or(timestamp);
        }
        let forgets = host.cx.is(Mutant::ReadersUncalled) && timestamp.is_none();
        let forgotten: Vec<u64> = self.jobs.keys().copied().filter(|_| forgets).collect();
        self.step(number, host, |transaction, all, woken| {
            let step = transaction.dated(all, timestamp, time_ms, woken);
            woken.retain(|called| !forgotten.contains(called));
            step
        });
    }

    /// Handles the deadlock detector's response. A non-empty `way` is a wait-for cycle.
    pub(super) fn judged(&mut self, number: u64, way: Vec<LockWait>, host: &mut Host<'_>) {
        let task = self.tasks.get_mut(&number).filter(|task| task.next == Next::Call);
        let Some(wait) = task.and_then(|task| task.wait.take()).filter(|_| !way.is_empty()) else {
            return;
        };
        let way = way.into_iter().map(Wait::from).collect();
        self.step(number, host, |transaction, all, _| transaction.deadlocked(all, wait, way));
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
        host.propose(group, command, self.token(TokenWaiter::Transaction(task, group)), false);
    }

    fn term(&self, region: RegionId) -> Term {
        self.directory.get(region).map(|local| local.view().term()).unwrap_or_default()
    }

    /// Resumes a task with the result of its proposal.
    pub(super) fn replicated(
        &mut self,
        number: u64,
        result: Result<(), RequestFailure>,
        host: &mut Host<'_>,
    ) {
        if result.is_ok() && self.tasks.get(&number).is_some_and(|task| task.is_outdated) {
            host.cx.checks.fail(|| "a command was applied in a later term".to_owned());
        }
        self.step(number, host, |transaction, all, woken| transaction.ended(all, result, woken));
    }

    fn step(
        &mut self,
        number: u64,
        host: &mut Host<'_>,
        act: impl FnOnce(&mut TxnTask, &Transactions<u64>, &mut Vec<u64>) -> TxnStep,
    ) {
        let Some(mut task) = self.tasks.remove(&number) else { return };
        task.wait = None;
        task.term = self.term(task.transaction.region());
        let mut woken = Vec::new();
        let step = act(&mut task.transaction, &self.transactions, &mut woken);
        let (mut goes_on, mut until) = (false, None);
        task.next = match step {
            TxnStep::Again => {
                goes_on = true;
                Next::Advance
            }
            TxnStep::Confirm(renew) => {
                host.mail.extend(renew.map(|group| multi_raft::RaftEvent::RenewLease { group }));
                goes_on = true;
                Next::Confirm
            }
            TxnStep::Wait => Next::Call,
            TxnStep::WaitUntil(at, wait) => {
                if let Some(wait) = &wait {
                    let ask = PdRequest::Deadlock(wait.clone().into());
                    self.ask(ask, RequestPurpose::Deadlock(number), host);
                }
                (until, task.wait) = (Some(at), wait);
                Next::Call
            }
            TxnStep::End(primary) => {
                host.cx.leftovers.push(*primary);
                until = Some(host.now + ENDING);
                Next::Call
            }
            TxnStep::Stamp => {
                self.ask(PdRequest::Timestamps(1), RequestPurpose::Timestamp(number), host);
                Next::Word
            }
            TxnStep::Propose(group, command) => {
                let command = careless::command(command, host.cx);
                let thread = Concern::Services(host.node);
                if host.cx.net.bad && host.cx.chance(thread, 0.02) {
                    // Stall the thread, so that leadership can be lost and regained meanwhile.
                    let pause = host.cx.within(thread, (0, 3_000 * MS));
                    self.go_on_after(pause, ServingJob::Propose(number, group, command), host);
                } else {
                    self.propose_for(number, group, command, host);
                }
                Next::Word
            }
            TxnStep::Elsewhere => {
                return host.cx.checks.fail(|| "a blocking read was deferred".to_owned());
            }
            TxnStep::Answer(answer) => {
                if let Ok(serving::RequestOutput::Wire(answer)) = &answer
                    && let Err(words) = host.cx.checks.promises.answered(task.expected, answer)
                {
                    host.cx.checks.fail(|| words);
                }
                match task.asker {
                    TaskOrigin::Client(caller, kind) => self.answer(caller, kind, answer, host),
                    TaskOrigin::Agent(call) => self.feed(AgentEvent::Chore(call, answer), host),
                    TaskOrigin::Read(read) => self.opened(read, answer, host),
                }
                return woken.into_iter().for_each(|number| self.call(number, host));
            }
        };
        self.tasks.insert(number, task);
        if goes_on {
            self.go_on(ServingJob::Transaction(number), host);
        }
        if let Some(until) = until {
            let after = until.since(host.now).as_nanos() as u64;
            self.go_on_after(after, ServingJob::Call(number), host);
        }
        woken.into_iter().for_each(|number| self.call(number, host));
    }

    /// Resumes a read with placement's current timestamp, or `None` if the request failed.
    pub(super) fn timed(&mut self, token: u64, fresh: Option<u64>, host: &mut Host<'_>) {
        let Some(TokenWaiter::Read(read)) = self.waiting.remove(&token) else { return };
        match read.read.check_time(fresh.map(Tso)) {
            Ok(()) => self.go_on(ServingJob::Next(read), host),
            Err(failure) => self.fail(read.caller, failure, host),
        }
    }

    /// Blocks a read on a commit in flight, and retries it afterwards.
    pub(super) fn settle(&mut self, read: Box<PendingRead>, host: &mut Host<'_>) {
        let number = self.number();
        match read.read.settle(&self.directory, &self.reads, &self.transactions, number) {
            SettleStep::Ready => return self.go_on(ServingJob::Next(read), host),
            SettleStep::Wait => {}
            SettleStep::Open(chore) => {
                self.begin_task(TaskOrigin::Read(number), Expected::Anything, chore, host);
            }
        }
        self.jobs.insert(number, ServingJob::Settle(read));
    }

    /// Returns whether a read is still blocked. These waits have no timeout in the simulator, so a
    /// lost wake-up is detected at the end of the run.
    pub(crate) fn has_unsettled_reads(&self) -> bool {
        self.jobs.values().any(|job| matches!(job, ServingJob::Settle(_)))
    }

    /// Resumes a read after the maintenance task that it waited for.
    fn opened(&mut self, read: u64, answer: serving::RequestResult, host: &mut Host<'_>) {
        let Some(ServingJob::Settle(read)) = self.jobs.remove(&read) else { return };
        match answer {
            Ok(_) => self.go_on(ServingJob::Settle(read), host),
            Err(failure) => self.fail(read.caller, failure, host),
        }
    }
}
