//! Request handling in a simulated store.
//!
//! `quorate_store::core::serving` decides each step, and this module executes it in virtual time.
//! Each step of a read is a separate event, so that a pause, split, snapshot or leader change can
//! fall between any two. Mutants alter steps or responses.

use quorate_consensus::engine::EngineError;
use quorate_consensus::multi_raft::{self, Reply};
use quorate_proto::{NodeId, RegionId};
use quorate_store::core::serving::{self, FirstStep, ReadStep, RequestKind};
use quorate_store::core::{AdmittedRead, ReadError};
use quorate_wire::kvrpcpb::{RawDeleteRequest, RawGetRequest, RawPutRequest, RawScanRequest};
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;

use super::StoreRole;
use super::reading::PendingRead;
use super::transactions::TaskOrigin;
use super::upkeep::RequestPurpose;
use crate::sim::agenda::MS;
use crate::sim::careless;
use crate::sim::chance::{Concern, LinkLane, Span};
use crate::sim::messages::{
    Body, ClientOp, OpFailure, OpOutput, PdRequest, SimToken, StoreRequest,
};
use crate::sim::process::role::Host;

/// The usual maximum delay between two steps of a request.
const STEP: u64 = MS / 20;
/// The maximum delay if the thread waits for a CPU.
const SLOW_STEP: u64 = 20 * MS;
/// The maximum delay if all read threads are busy.
const STALL: u64 = 1_000 * MS;
/// A process pause in the middle of a request, long enough to elect another leader.
const PAUSE: Span = (700 * MS, 2_500 * MS);

/// The client of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SimCaller {
    pub(super) client: NodeId,
    pub(super) call: u64,
    /// The request kind, if the client expects a wire response instead of an [`OpOutput`].
    pub(super) kind: Option<RequestKind>,
}

/// The request that waits for a Raft token.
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
    Next(Box<PendingRead>),
    Look(Box<PendingRead>, AdmittedRead),
    Looked(Box<PendingRead>, AdmittedRead, Result<serving::RequestOutput, ReadError>),
    /// The read is blocked by a commit in flight.
    Settle(Box<PendingRead>),
    /// The read barrier with this token times out, if it is still pending.
    BarrierTimeout(u64),
    /// The next step of a task.
    Transaction(u64),
    /// Serves one round of a region's watch polls.
    Feed(RegionId),
    /// Wakes a task whose wait has timed out.
    Call(u64),
    /// Submits a task's delayed proposal.
    Propose(u64, RegionId, bytes::Bytes),
    /// Submits a delayed ingest command.
    Ingest(SimCaller, RegionId, bytes::Bytes),
}

impl StoreRole {
    pub(super) fn go_on(&mut self, job: ServingJob, host: &mut Host<'_>) {
        let services = Concern::Services(host.node);
        if host.cx.net.bad && host.cx.chance(services, host.cx.settings.pause_in_read) {
            host.pause = host.cx.within(services, PAUSE);
        }
        let may_stall = host.cx.net.bad && matches!(job, ServingJob::Look(..));
        let stalls = may_stall && host.cx.chance(services, host.cx.settings.stall_in_read);
        let step = if host.cx.chance(services, 0.05) { SLOW_STEP } else { STEP };
        let after = host.cx.within(services, (0, if stalls { STALL } else { step }));
        self.go_on_after(after, job, host);
    }

    pub(super) fn go_on_after(&mut self, after: u64, job: ServingJob, host: &mut Host<'_>) {
        let number = self.number();
        self.jobs.insert(number, job);
        host.job(after, number);
    }

    pub(super) fn respond(
        &self,
        caller: SimCaller,
        result: Result<OpOutput, OpFailure>,
        host: &mut Host<'_>,
    ) {
        let body = Body::Response { call: caller.call, result };
        host.cx.send(host.node, caller.client, LinkLane::Services, body);
    }

    /// Handles a raw client's request.
    pub(crate) fn request(&mut self, client: NodeId, asked: StoreRequest, host: &mut Host<'_>) {
        let caller = SimCaller { client, call: asked.call, kind: None };
        if !self.begin_ingestion(caller, &asked, host) {
            self.serve(client, asked.call, wire(&asked), Some(asked), host);
        }
    }

    /// Handles a wire request. `plain` is the original request of a client that expects an
    /// [`OpOutput`]. Other clients get the wire response.
    pub(crate) fn serve(
        &mut self,
        client: NodeId,
        call: u64,
        asked: RequestCmd,
        plain: Option<StoreRequest>,
        host: &mut Host<'_>,
    ) {
        let expected = host.cx.checks.promises.expect(&asked);
        let offered = careless::offered(&asked);
        let Some((kind, request)) = serving::ClientRequest::parse(asked) else { return };
        let caller = SimCaller { client, call, kind: plain.is_none().then_some(kind) };
        let pending = |read, host: &Host<'_>| PendingRead::new(caller, plain.clone(), read, host);
        let full = host.monitor.full.nodes();
        match request.and_then(|it| it.begin(&self.directory, &full, &self.time, host.now)) {
            Ok(FirstStep::Read(read)) => self.go_on(ServingJob::Next(pending(read, host)), host),
            Ok(FirstStep::AskTime(read)) => {
                let mut read = pending(read, host);
                if self.read_may_wait(&mut read, host) {
                    let token = self.token(TokenWaiter::Read(read));
                    self.ask(PdRequest::Timestamps(1), RequestPurpose::Time(token.0), host);
                }
            }
            Ok(FirstStep::Propose(region, command)) => {
                if self.may_wait(caller, region, host) {
                    let token = self.token(TokenWaiter::Write { caller, region });
                    host.propose(region, command, token, false);
                    self.answer_early(caller, host);
                }
            }
            Ok(FirstStep::Transaction(task)) => {
                if self.may_wait(caller, task.region(), host) {
                    let task =
                        self.begin_task(TaskOrigin::Client(caller, kind), expected, task, host);
                    self.tasks.entry(task).and_modify(|task| task.offered = offered);
                }
            }
            Ok(FirstStep::Watch(poll)) => {
                if self.may_wait(caller, poll.region(), host) {
                    self.poll_feed(poll, caller, host);
                }
            }
            Err(failure) => self.fail(caller, failure, host),
        }
    }

    /// Admits a request to its first wait. Returns false after rejecting it for a stalled disk.
    fn may_wait(&self, caller: SimCaller, region: RegionId, host: &mut Host<'_>) -> bool {
        let Err(failure) = serving::may_wait(region, host.monitor.is_stalled()) else {
            return true;
        };
        host.cx.checks.sent_away += 1;
        self.fail(caller, failure, host);
        false
    }

    fn read_may_wait(&self, read: &mut PendingRead, host: &mut Host<'_>) -> bool {
        std::mem::replace(&mut read.has_waited, true)
            || self.may_wait(read.caller, read.read.region(), host)
    }

    /// Runs a scheduled step.
    pub(crate) fn job(&mut self, job: u64, host: &mut Host<'_>) {
        let Some(job) = self.jobs.remove(&job) else { return };
        let (mut read, next) = match job {
            ServingJob::Next(read) => {
                let next = self.next(&read.read, host);
                if !read.indexed && matches!(next, ReadStep::Look(_)) {
                    host.cx.checks.read_under_lease(host.node, read.read.region());
                }
                (read, next)
            }
            ServingJob::Look(mut read, pass) => {
                let region = self.directory.get(pass.region()).and_then(|local| local.region());
                read.looked_at = region.map(|region| region.range.clone());
                let found = self.look(&read.read, &pass, host);
                if !matches!(found, Err(ReadError::Unsettled)) {
                    self.go_on(ServingJob::Looked(read, pass, found), host);
                } else if self.read_may_wait(&mut read, host) {
                    self.go_on(ServingJob::Settle(read), host);
                }
                return;
            }
            ServingJob::Settle(read) => return self.settle(read, host),
            ServingJob::BarrierTimeout(token) => return self.barrier_answered(token, None, host),
            ServingJob::Transaction(task) => return self.task(task, host),
            ServingJob::Feed(region) => return self.serve_feed(region, host),
            ServingJob::Ingest(caller, region, command) => {
                let token = self.token(TokenWaiter::Write { caller, region });
                return host.propose(region, command, token, false);
            }
            ServingJob::Call(task) => return self.call(task, host),
            ServingJob::Propose(task, group, command) => {
                return self.propose_for(task, group, command, host);
            }
            ServingJob::Looked(read, pass, found) => {
                let next = self.looked(&read.read, &pass, found, host);
                (read, next)
            }
        };
        let next = if matches!(next, ReadStep::Stale) { self.stale(&mut read, host) } else { next };
        let next = self.misstep(&mut read, next, host);
        let waits =
            matches!(next, ReadStep::AskIndex(_) | ReadStep::AskLeader(..) | ReadStep::Tick(..));
        if waits && !self.read_may_wait(&mut read, host) {
            return;
        }
        match next {
            ReadStep::Look(pass) => {
                if pass.renew() {
                    host.mail.push(multi_raft::RaftEvent::RenewLease { group: pass.region() });
                }
                self.go_on(ServingJob::Look(read, pass), host);
            }
            ReadStep::AskIndex(group) => {
                let token = self.token(TokenWaiter::Read(read));
                host.mail.push(multi_raft::RaftEvent::Read { group, token });
            }
            ReadStep::AskLeader(leader, barrier) => self.send_barrier(leader, barrier, read, host),
            ReadStep::Tick(group, command) => {
                host.propose(group, command, self.token(TokenWaiter::Read(read)), false)
            }
            ReadStep::Stale => unreachable!("stale reads were resolved above"),
            ReadStep::Answer(answer) if read.caller.kind.is_some() => {
                let kind = read.caller.kind.expect("checked by the guard");
                host.cx.checks.follower_reads += u64::from(read.is_on_follower && answer.is_ok());
                self.answer(read.caller, kind, answer, host);
            }
            ReadStep::Answer(Ok(found)) => {
                read.may_be_answered(host);
                self.respond(read.caller, Ok(read.output(found)), host);
            }
            ReadStep::Answer(Err(failure)) => self.fail(read.caller, failure, host),
        }
    }

    pub(super) fn fail(
        &self,
        caller: SimCaller,
        failure: serving::RequestFailure,
        host: &mut Host<'_>,
    ) {
        if let Some(kind) = caller.kind {
            return self.answer(caller, kind, Err(failure), host);
        }
        let node = host.node;
        let failure = match failure {
            serving::RequestFailure::Region(refused) => OpFailure::Region(refused),
            serving::RequestFailure::Undetermined(_) => OpFailure::Undetermined,
            serving::RequestFailure::Invalid(words) => {
                return host
                    .cx
                    .checks
                    .fail(|| format!("{node} rejected a request as invalid: {words}"));
            }
            serving::RequestFailure::Engine(EngineError::Damaged { .. }) => {
                OpFailure::Region(quorate_store::core::RegionError::Busy("the data is damaged"))
            }
            serving::RequestFailure::Engine(error) => {
                return host.cx.checks.fail(|| format!("{node} cannot read: {error}"));
            }
        };
        self.respond(caller, Err(failure), host);
    }

    /// Handles Raft's reply to a proposal or ReadIndex request.
    pub(crate) fn reply(&mut self, token: SimToken, reply: Reply, host: &mut Host<'_>) {
        if self.ends(token, &reply, host) {
            return;
        }
        let Some(waiting) = self.waiting.remove(&token.0) else {
            let node = host.node;
            host.cx.checks.fail(|| format!("{node} replied to {token:?} twice"));
            return;
        };
        match (waiting, reply) {
            (TokenWaiter::Read(mut read), Reply::ReadAt(_)) => {
                read.indexed();
                self.go_on(ServingJob::Next(read), host);
            }
            (TokenWaiter::Read(read), Reply::Refused(refusal)) => {
                let region = read.read.region();
                let failure = serving::refused(&self.directory, RequestKind::Get, region, refusal);
                self.fail(read.caller, failure, host);
            }
            (TokenWaiter::Write { caller, region }, Reply::Refused(refusal)) => {
                let failure = serving::refused(&self.directory, RequestKind::Put, region, refusal);
                self.fail(caller, failure, host);
            }
            (TokenWaiter::Transaction(task, region), Reply::Refused(refusal)) => {
                let failure =
                    serving::refused(&self.directory, RequestKind::Prewrite, region, refusal);
                self.replicated(task, Err(failure), host);
            }
            (TokenWaiter::Write { .. } | TokenWaiter::Transaction(..), Reply::ReadAt(_)) => {
                let node = host.node;
                host.cx.checks.fail(|| format!("{node} got a read index for a write"));
            }
        }
    }
}

/// Converts a raw client's request to its wire form.
fn wire(request: &StoreRequest) -> RequestCmd {
    let context = Some(request.context);
    match request.operation.clone() {
        ClientOp::Get { key } => {
            RequestCmd::RawGet(RawGetRequest { context, key, ..RawGetRequest::default() })
        }
        ClientOp::Put { key, value } => {
            RequestCmd::RawPut(RawPutRequest { context, key, value, ..RawPutRequest::default() })
        }
        ClientOp::Delete { key } => {
            RequestCmd::RawDelete(RawDeleteRequest { context, key, ..RawDeleteRequest::default() })
        }
        ClientOp::Scan { start } => RequestCmd::RawScan(RawScanRequest {
            context,
            start_key: start,
            limit: 1_000,
            ..RawScanRequest::default()
        }),
    }
}
