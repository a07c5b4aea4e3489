//! Request handling in a simulated store.
//!
//! `quorate_store::core::request` decides each step, and this module executes it in virtual time.
//! Each step of a read is a separate event, so that a pause, split, snapshot or leader change can
//! fall between any two. Mutants (deliberately injected bugs) alter steps or responses.

use quorate_consensus::api::{self, Reply};
use quorate_engine::EngineError;
use quorate_proto::reason::{self, Cause};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{NodeId, RegionId};
use quorate_store::core::execution::result::{RequestFailure, RequestOutput, RequestResult};
use quorate_store::core::request::{
    self, FirstStep, PagedRead, PendingOp, ReadStep, RequestKind, ResponseSize, to_wire,
};
use quorate_store::core::{AdmittedRead, ReadError};

use super::StoreRole;
use super::background::RequestPurpose;
use super::reading::{PendingRead, RawRead};
use super::write_queue::PendingWrite;
use crate::api_mutants;
use crate::event_queue::MS;
use crate::messages::{Body, PdRequest, SimToken};
use crate::process::role::Host;
use crate::random::{LinkLane, Span, StreamId};

/// The usual maximum delay between two steps of a request.
const STEP_DELAY: u64 = MS / 20;
/// The maximum delay if the thread waits for a CPU.
const SLOW_STEP_DELAY: u64 = 20 * MS;
/// The maximum delay if all read threads are busy.
const STALL: u64 = 1_000 * MS;
/// A process pause in the middle of a request, long enough to elect another leader.
const PAUSE: Span = (700 * MS, 2_500 * MS);

/// The client of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SimCaller {
    pub(super) client: NodeId,
    pub(super) call: u64,
    pub(super) kind: RequestKind,
}

/// A request that waits for a reply, such as a proposal's result, identified by a `SimToken`.
pub(crate) enum TokenWaiter {
    Write {
        caller: SimCaller,
        region: RegionId,
    },
    Read(Box<PendingRead>),
    /// A transaction task's proposal.
    Transaction(u64, RegionId),
}

/// A scheduled step of a request.
pub(super) enum ServingJob {
    /// Asks the core for a read's next step.
    Next(Box<PendingRead>),
    Execute(Box<PendingRead>, AdmittedRead),
    /// Rechecks the lease and the region after the engine read.
    Validate(Box<PendingRead>, AdmittedRead, Result<RequestOutput, ReadError>),
    /// Measures a streamed response.
    Measure(Box<PendingRead>, Box<PagedRead>),
    /// Encodes a streamed response.
    Encode(Box<PendingRead>, Box<PagedRead>, ResponseSize),
    /// The read is blocked by a commit in flight.
    AwaitCommit(Box<PendingRead>),
    /// Times out the read barrier with this token, if it is still pending. A read barrier is a
    /// follower's request that the leader record a read timestamp and wait for memory locks.
    BarrierTimeout(u64),
    PollWriteQueue,
    /// The next step of a task (a transactional request in progress).
    Transaction(u64),
    /// Checks a region's pending long polls from watch clients for changes to return.
    WatchRound(RegionId),
    /// Executes an admitted read of a change feed.
    FeedRead(u64),
    /// Wakes a task whose wait has timed out.
    Wake(u64),
    /// Submits a task's delayed proposal.
    Propose(u64, RegionId, bytes::Bytes),
    /// Submits a delayed ingest command.
    Ingest(SimCaller, RegionId, bytes::Bytes),
}

impl StoreRole {
    pub(super) fn schedule(&mut self, job: ServingJob, host: &mut Host<'_>) {
        let services = StreamId::Services(host.node);
        if host.cx.net.faulty && host.cx.random_bool(services, host.cx.settings.pause_in_read) {
            host.pause = host.cx.random_in(services, PAUSE);
        }
        let may_stall =
            host.cx.net.faulty && matches!(job, ServingJob::Execute(..) | ServingJob::FeedRead(_));
        let is_stalled = may_stall && host.cx.random_bool(services, host.cx.settings.stall_in_read);
        let step = if host.cx.random_bool(services, 0.05) { SLOW_STEP_DELAY } else { STEP_DELAY };
        let after = host.cx.random_in(services, (0, if is_stalled { STALL } else { step }));
        self.schedule_after(after, job, host);
    }

    pub(super) fn schedule_after(&mut self, after: u64, job: ServingJob, host: &mut Host<'_>) {
        let number = self.next_number();
        self.jobs.insert(number, job);
        host.schedule_job(after, number);
    }

    pub(super) fn respond(&self, caller: SimCaller, result: RequestResult, host: &mut Host<'_>) {
        let SimCaller { client, call, kind } = caller;
        let is_over_quota = matches!(&result, Err(RequestFailure::Invalid(why))
            if reason::classify(why) == Some(Cause::QuotaExceeded));
        if let Err(failure @ (RequestFailure::Invalid(_) | RequestFailure::Engine(_))) = &result
            && !is_over_quota
            && !matches!(failure, RequestFailure::Engine(EngineError::Damaged { .. }))
        {
            host.cx.checks.fail(|| format!("{kind:?} fails: {failure:?}"));
        }
        let response = Some(Box::new(api_mutants::mutate_response(to_wire(kind, result), host.cx)));
        host.cx.send(host.node, client, LinkLane::Services, Body::KvResponse { call, response });
    }

    /// Handles a request.
    pub(crate) fn serve(
        &mut self,
        client: NodeId,
        call: u64,
        incoming: RequestCmd,
        host: &mut Host<'_>,
    ) {
        if let RequestCmd::RawPut(put) = &incoming
            && self.begin_ingestion(SimCaller { client, call, kind: RequestKind::Put }, put, host)
        {
            return;
        }
        let raw = RawRead::of(&incoming);
        let expected = host.cx.checks.txn_guarantees.expect(&incoming);
        let offered = api_mutants::offered_commit_ts(&incoming);
        let Some((kind, request)) = request::ClientRequest::parse(incoming) else { return };
        let caller = SimCaller { client, call, kind };
        let pending = |read, host: &Host<'_>| PendingRead::new(caller, raw, read, host);
        let full = host.monitor.full.nodes();
        match request.and_then(|it| it.begin(&self.directory, &full, &self.time, host.now)) {
            Ok(FirstStep::Read(read)) => self.schedule(ServingJob::Next(pending(read, host)), host),
            Ok(FirstStep::Wait(_, PendingOp::TimestampCheck(read))) => {
                let mut read = pending(*read, host);
                if self.read_may_wait(&mut read, host) {
                    let token = self.new_token(TokenWaiter::Read(read));
                    self.ask_placement(
                        PdRequest::Timestamps(1),
                        RequestPurpose::Time(token.0),
                        host,
                    );
                }
            }
            Ok(FirstStep::Wait(
                region,
                op @ (PendingOp::Propose(..) | PendingOp::Transaction(_)),
            )) => {
                if self.may_wait(caller, region, host) {
                    self.queue_write(
                        PendingWrite { caller, region, op, expected, offered_commit_ts: offered },
                        host,
                    );
                }
            }
            Ok(FirstStep::Wait(_, PendingOp::Watch(poll))) => {
                if self.may_wait(caller, poll.region(), host) {
                    self.poll_feed(poll, caller, host);
                }
            }
            Ok(FirstStep::Wait(
                _,
                op @ (PendingOp::Tick(..)
                | PendingOp::ReadIndex(_)
                | PendingOp::ReadBarrier(..)
                | PendingOp::BlockingRead(_)
                | PendingOp::InFlightCommit(_)),
            )) => unreachable!("unexpected first step of a request: {op:?}"),
            Err(failure) => self.fail(caller, failure, host),
        }
    }

    /// Returns true if a request may start to wait. If the disk is stalled, fails the request and
    /// returns false.
    fn may_wait(&self, caller: SimCaller, region: RegionId, host: &mut Host<'_>) -> bool {
        let Err(failure) = request::check_not_stalled(region, host.monitor.is_stalled()) else {
            return true;
        };
        host.cx.checks.redirected += 1;
        self.fail(caller, failure, host);
        false
    }

    fn read_may_wait(&self, read: &mut PendingRead, host: &mut Host<'_>) -> bool {
        std::mem::replace(&mut read.has_waited, true)
            || self.may_wait(read.caller, read.read.region(), host)
    }

    /// Returns whether a scheduled step reads the engine for a read that was admitted.
    pub(crate) fn is_engine_read(&self, job: u64) -> bool {
        matches!(self.jobs.get(&job), Some(ServingJob::Execute(..)))
    }

    /// Returns whether a read waits for Raft or for placement.
    pub(crate) fn has_waiting_read(&self) -> bool {
        self.waiting.values().any(|waiter| matches!(waiter, TokenWaiter::Read(_)))
    }

    /// Runs a scheduled step.
    pub(crate) fn run_job(&mut self, job: u64, host: &mut Host<'_>) {
        let Some(job) = self.jobs.remove(&job) else { return };
        let (read, next) = match job {
            ServingJob::Next(read) => {
                let next = self.next_read_step(&read.read, host);
                if !read.has_read_index && matches!(next, ReadStep::Execute(_)) {
                    host.cx.checks.read_under_lease(host.node, read.read.region());
                }
                (read, next)
            }
            ServingJob::Execute(mut read, admitted) => {
                let region = self.directory.get(admitted.region()).and_then(|local| local.region());
                read.range_at_read = region.map(|region| region.range.clone());
                let found = self.execute_or_snapshot(&mut read, &admitted, host);
                if !matches!(found, Err(ReadError::CommitPending)) {
                    self.schedule(ServingJob::Validate(read, admitted, found), host);
                } else if self.read_may_wait(&mut read, host) {
                    self.schedule(ServingJob::AwaitCommit(read), host);
                }
                return;
            }
            ServingJob::Measure(read, paged) => return self.measure(read, paged, host),
            ServingJob::Encode(read, paged, size) => return self.encode(read, &paged, size, host),
            ServingJob::AwaitCommit(read) => return self.await_commit(read, host),
            ServingJob::BarrierTimeout(token) => {
                return self.on_barrier_response(token, None, host);
            }
            ServingJob::PollWriteQueue => return self.poll_write_queue(host),
            ServingJob::Transaction(task) => return self.run_task(task, host),
            ServingJob::WatchRound(region) => return self.serve_feed(region, host),
            ServingJob::FeedRead(read) => return self.execute_feed_read(read, host),
            ServingJob::Ingest(caller, region, command) => {
                let token = self.new_token(TokenWaiter::Write { caller, region });
                return host.propose(region, command, token, false);
            }
            ServingJob::Wake(task) => return self.wake_waiter(task, host),
            ServingJob::Propose(task, group, command) => {
                return self.propose_for(task, group, command, host);
            }
            ServingJob::Validate(read, admitted, found) => {
                let next = self.validate_read(&read.read, &admitted, found, host);
                (read, next)
            }
        };
        self.advance_read(read, next, host);
    }

    /// Takes the next step of a read.
    pub(super) fn advance_read(
        &mut self,
        mut read: Box<PendingRead>,
        next: ReadStep,
        host: &mut Host<'_>,
    ) {
        let next = if matches!(next, ReadStep::Stale) {
            self.advance_stale_read(&mut read, host)
        } else {
            next
        };
        let next = self.mutate_read_step(&mut read, next, host);
        let waits =
            matches!(next, ReadStep::ReadIndex(_) | ReadStep::SendBarrier(..) | ReadStep::Tick(..));
        if waits && !self.read_may_wait(&mut read, host) {
            return;
        }
        match next {
            ReadStep::Execute(admitted) => {
                if admitted.should_renew_lease() {
                    host.raft_events.push(api::RaftEvent::RenewLease { group: admitted.region() });
                }
                self.schedule(ServingJob::Execute(read, admitted), host);
            }
            ReadStep::ReadIndex(group) => {
                let token = self.new_token(TokenWaiter::Read(read));
                host.raft_events.push(api::RaftEvent::Read { group, token });
            }
            ReadStep::SendBarrier(leader, barrier) => {
                self.send_barrier(leader, barrier, read, host)
            }
            ReadStep::Tick(group, command) => {
                host.propose(group, command, self.new_token(TokenWaiter::Read(read)), false)
            }
            ReadStep::Stale => unreachable!("stale reads were resolved above"),
            ReadStep::Respond(Ok(found)) => {
                if let Some(paged) = read.paged.take() {
                    return self.schedule(ServingJob::Measure(read, Box::new(paged)), host);
                }
                read.check_result(host);
                host.cx.checks.follower_reads += u64::from(read.is_on_follower);
                let Some(fresh_as_of) = read.fresh_as_of else {
                    return self.respond(read.caller, Ok(found), host);
                };
                let SimCaller { client, call, kind } = read.caller;
                let response = Box::new(to_wire(kind, Ok(found)));
                let body = Body::StaleResponse { call, response, fresh_as_of };
                host.cx.send(host.node, client, LinkLane::Services, body);
            }
            ReadStep::Respond(Err(failure)) => self.fail(read.caller, failure, host),
        }
    }

    pub(super) fn fail(&self, caller: SimCaller, failure: RequestFailure, host: &mut Host<'_>) {
        self.respond(caller, Err(failure), host);
    }

    /// Handles Raft's reply to a proposal or ReadIndex request.
    pub(crate) fn on_raft_reply(&mut self, token: SimToken, reply: Reply, host: &mut Host<'_>) {
        if self.on_agent_proposal_reply(token, &reply, host) {
            return;
        }
        let Some(waiting) = self.waiting.remove(&token.0) else {
            let node = host.node;
            host.cx.checks.fail(|| format!("{node} replied to {token:?} twice"));
            return;
        };
        match (waiting, reply) {
            (TokenWaiter::Read(mut read), Reply::ReadAt(_)) => {
                read.on_read_index();
                self.schedule(ServingJob::Next(read), host);
            }
            (TokenWaiter::Read(read), Reply::Refused(refusal)) => {
                let region = read.read.region();
                let failure =
                    request::refusal_to_failure(&self.directory, RequestKind::Get, region, refusal);
                self.fail(read.caller, failure, host);
            }
            (TokenWaiter::Write { caller, region }, Reply::Refused(refusal)) => {
                let result = Err(request::proposal_refused(&self.directory, region, refusal));
                self.finish_write(token.0, Some(&result), host);
                self.respond(caller, result, host);
            }
            (TokenWaiter::Transaction(task, region), Reply::Refused(refusal)) => {
                let failure = request::proposal_refused(&self.directory, region, refusal);
                self.on_proposal_result(task, Err(failure), host);
            }
            (TokenWaiter::Write { .. } | TokenWaiter::Transaction(..), Reply::ReadAt(_)) => {
                let node = host.node;
                host.cx.checks.fail(|| format!("{node} got a read index for a write"));
            }
        }
    }
}
