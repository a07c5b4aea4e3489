//! Advances a request on the current thread, and dispatches it when it has to wait.
//!
//! [`core::request`](crate::core::request) chooses each step, and this module executes it. Nothing
//! slow runs on the network thread: a large scan is only prepared there, and a read that skips too
//! many tombstones, copies too much or would wait for the disk is aborted and redone on a blocking
//! thread.

use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::node::clock;
use quorate_consensus::time::Instant;
use quorate_engine::{EngineError, MAX_NONBLOCKING_BYTES};
use quorate_proto::{RegionId, StoreId};
use quorate_server::listen::LivePermissions;
use quorate_wire::kvrpcpb::ScanRequest;
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;

use super::token::{RequestToken, WaitOutcome};
use super::{RequestHandler, response_accounting};
use crate::budget::ResponseQuota;
use crate::core::read::FeedPoll;
use crate::core::request::{
    self, ClientRequest, FirstStep, ReadRequest, ReadStep, RequestFailure, RequestKind,
    RequestOutput, RequestResult,
};
use crate::core::txn_scheduler::TxnTask;
use crate::core::{AdmittedRead, ReadError, ReadMode, RegionError, StaleClock};
use crate::outbox::StreamedResponse;

/// The state of a request after it has advanced as far as it can.
pub(super) enum RequestProgress {
    /// The request has completed. Holds its result, and the time of completion if the clock was
    /// read.
    Done(RequestResult, Option<Instant>),
    /// The request must wait for an operation on this region. A token delivers the outcome.
    Pending(RegionId, PendingOp),
    /// The request has succeeded with a response that must go through the call's outbox.
    Streamed(Box<StreamedResponse>),
}

/// The operation that a request waits for.
pub(super) enum PendingOp {
    /// Replication of this command.
    Propose(Bytes),
    /// Replication of this command, which advances the region's time before the read.
    Tick(Bytes, Box<ReadRequest>),
    /// Changes to watched keys.
    Watch(Box<FeedPoll>),
    /// A ReadIndex round.
    ReadIndex(Box<ReadRequest>),
    /// The response of the leader's store to this read barrier.
    ReadBarrier(StoreId, Box<ScanRequest>, Box<ReadRequest>),
    /// A read on a blocking thread.
    BlockingRead(Box<ReadRequest>),
    /// An in-flight commit that the read may have to see.
    InFlightCommit(Box<ReadRequest>),
    /// A fresh timestamp from placement, to verify that the read's timestamp is not in the future.
    TimestampCheck(Box<ReadRequest>),
    /// The execution of a transactional command.
    Transaction(Box<TxnTask>),
}

impl PendingOp {
    /// Returns the bytes that count against `limits.write_bytes` while the request waits.
    pub(super) fn bytes(&self) -> usize {
        match self {
            PendingOp::Propose(command) | PendingOp::Tick(command, _) => command.len(),
            PendingOp::ReadIndex(_)
            | PendingOp::ReadBarrier(..)
            | PendingOp::BlockingRead(_)
            | PendingOp::InFlightCommit(_)
            | PendingOp::TimestampCheck(_)
            | PendingOp::Watch(_) => 0,
            PendingOp::Transaction(transaction) => transaction.bytes(),
        }
    }
}

impl RequestHandler {
    /// Starts a request that arrived at `now`. Returns `None` if it is empty or unsupported.
    pub(super) fn begin(
        &self,
        asked: RequestCmd,
        permissions: Option<&mut LivePermissions>,
        now: Instant,
    ) -> Option<(RequestKind, RequestProgress)> {
        let misjudged = request::route::misjudged_connection(&asked);
        let (kind, request) = match permissions {
            Some(permissions) => {
                let mut denied = None;
                let parsed = ClientRequest::parse_for(asked, permissions.current(), |why| {
                    denied = Some(why)
                });
                if let Some(denial) = denied {
                    permissions.caller.security().denied(&permissions.caller, &denial);
                }
                parsed?
            }
            // There is no connection whose permissions could be checked.
            None => ClientRequest::parse(asked)?,
        };
        if let (Some(connection), Ok(_)) = (misjudged, &request) {
            self.report_raw_client(connection);
        }
        let full = self.raft.full_nodes();
        let progress = match request
            .and_then(|it| it.begin(&self.directory, &full, &self.time, now))
        {
            Ok(FirstStep::Read(read)) => self.read(read, now, ReadMode::NonBlocking),
            Ok(FirstStep::FetchTimestamp(read)) => {
                RequestProgress::Pending(read.region(), PendingOp::TimestampCheck(Box::new(read)))
            }
            Ok(FirstStep::Propose(region, command)) => {
                RequestProgress::Pending(region, PendingOp::Propose(command))
            }
            Ok(FirstStep::Transaction(task)) => {
                RequestProgress::Pending(task.region(), PendingOp::Transaction(task))
            }
            Ok(FirstStep::Watch(poll)) => {
                RequestProgress::Pending(poll.region(), PendingOp::Watch(poll))
            }
            Err(failure) => RequestProgress::Done(Err(failure), None),
        };
        if let RequestProgress::Pending(region, _) = progress
            && let Err(failure) = request::check_not_stalled(region, self.raft.is_stalled())
        {
            return Some((kind, RequestProgress::Done(Err(failure), None)));
        }
        Some((kind, progress))
    }

    /// Starts the operation that a request waits for. `quota` is its connection's response quota.
    pub(super) fn dispatch(
        self: &Arc<Self>,
        region: RegionId,
        op: PendingOp,
        token: RequestToken,
        quota: Option<&ResponseQuota>,
    ) {
        match op {
            PendingOp::Propose(command) => {
                self.raft.propose(region, command, token.with_quota(quota), false)
            }
            PendingOp::Tick(command, read) => {
                self.raft.propose(region, command, token.with_read(read), false)
            }
            PendingOp::Watch(poll) => self.poll_feed(poll, token, quota),
            PendingOp::ReadIndex(read) => {
                self.metrics.read_index.add(1);
                self.raft.read(region, token.with_read(read));
            }
            PendingOp::ReadBarrier(store, barrier, read) => {
                self.read_after_barrier(store, barrier, read, token)
            }
            PendingOp::BlockingRead(read) => self.read_blocking(read, token, quota),
            PendingOp::TimestampCheck(read) => self.read_after_timestamp_check(read, token),
            PendingOp::InFlightCommit(read) => self.read_after_commits(read, token),
            PendingOp::Transaction(transaction) => self.spawn_txn_task(transaction, token),
        }
    }

    /// Resumes a request on the network thread after its wait.
    pub(super) fn resume(
        &self,
        kind: RequestKind,
        region: RegionId,
        outcome: WaitOutcome,
    ) -> RequestProgress {
        let result = match outcome {
            WaitOutcome::ReadReady(read) => {
                return self.read(*read, clock::now(), ReadMode::NonBlocking);
            }
            WaitOutcome::Completed(result) => *result,
            WaitOutcome::Streamed(response) => return RequestProgress::Streamed(response),
            WaitOutcome::Done => Ok(RequestOutput::Done),
            WaitOutcome::Refused(refusal) => {
                Err(request::refused(&self.directory, kind, region, refusal))
            }
            WaitOutcome::Rejected(error) => Err(RequestFailure::Region(*error)),
            WaitOutcome::Undetermined | WaitOutcome::Lost => {
                Err(request::no_response_failure(kind, region))
            }
        };
        RequestProgress::Done(result, Some(clock::now()))
    }

    /// Advances a read until it completes or has to wait.
    pub(super) fn read(&self, read: ReadRequest, now: Instant, mode: ReadMode) -> RequestProgress {
        self.read_by(read, now, mode, |read, admitted| self.read_engine(read, admitted, mode))
    }

    /// Works like [`Self::read`], with `read_engine` as the step that accesses the engine.
    pub(super) fn read_by(
        &self,
        read: ReadRequest,
        now: Instant,
        mode: ReadMode,
        mut read_engine: impl FnMut(&ReadRequest, &AdmittedRead) -> Result<RequestOutput, ReadError>,
    ) -> RequestProgress {
        let non_blocking = mode == ReadMode::NonBlocking;
        if non_blocking && self.is_large(&read) {
            return RequestProgress::Pending(
                read.region(),
                PendingOp::BlockingRead(Box::new(read)),
            );
        }
        let (mut next, mut at) = (read.next(&self.reads, now), None);
        loop {
            next = match next {
                ReadStep::Execute(admitted) => {
                    if admitted.renew() {
                        self.raft.renew_lease(admitted.region());
                    }
                    let found = read_engine(&read, &admitted);
                    if non_blocking && needs_blocking_read(&found) {
                        return RequestProgress::Pending(
                            read.region(),
                            PendingOp::BlockingRead(Box::new(read)),
                        );
                    }
                    if matches!(found, Err(ReadError::CommitPending)) {
                        return RequestProgress::Pending(
                            read.region(),
                            PendingOp::InFlightCommit(Box::new(read)),
                        );
                    }
                    let now = clock::now();
                    at = Some(now);
                    read.on_executed(&self.reads, &admitted, found, now)
                }
                ReadStep::ReadIndex(region) => {
                    return RequestProgress::Pending(region, PendingOp::ReadIndex(Box::new(read)));
                }
                ReadStep::SendBarrier(store, barrier) => {
                    let region = read.region();
                    let op = PendingOp::ReadBarrier(store, barrier, Box::new(read));
                    return RequestProgress::Pending(region, op);
                }
                ReadStep::Tick(region, command) => {
                    return RequestProgress::Pending(
                        region,
                        PendingOp::Tick(command, Box::new(read)),
                    );
                }
                ReadStep::Stale => self.stale(&read, at.unwrap_or(now)),
                ReadStep::Respond(result) => {
                    if let Err(RequestFailure::Engine(error)) = &result {
                        self.fatal.report_engine_error(error);
                    }
                    return RequestProgress::Done(result, at);
                }
            }
        }
    }

    fn stale(&self, read: &ReadRequest, now: Instant) -> ReadStep {
        let vouched = |quiesced| self.raft.vouched(quiesced);
        let clock = StaleClock { now, latest_ms: self.time.latest(now), vouched: &vouched };
        let next = read.stale(&self.reads, self.limits.stale_read_ms(), &clock);
        let counter = match &next {
            ReadStep::Execute(_) => &self.metrics.stale_reads,
            ReadStep::Respond(Err(RequestFailure::Region(RegionError::DataIsNotReady {
                ..
            }))) => &self.metrics.stale_reads_refused,
            ReadStep::Respond(_)
            | ReadStep::ReadIndex(_)
            | ReadStep::SendBarrier(..)
            | ReadStep::Tick(..)
            | ReadStep::Stale => {
                return next;
            }
        };
        counter.add(1);
        next
    }

    /// Reads from the engine. A point read that misses the cache still runs inline while such reads
    /// are no slower than a handoff to another thread. Its latency is recorded.
    fn read_engine(
        &self,
        read: &ReadRequest,
        admitted: &AdmittedRead,
        mode: ReadMode,
    ) -> Result<RequestOutput, ReadError> {
        if mode == ReadMode::NonBlocking {
            let found = read.execute(&self.reads, admitted, ReadMode::NonBlocking);
            let not_in_memory = matches!(found, Err(ReadError::Engine(EngineError::Incomplete)));
            if !not_in_memory || read.is_scan() || !self.disk.is_fast() {
                return found;
            }
        }
        let began = clock::now();
        let found = read.execute(&self.reads, admitted, ReadMode::Blocking);
        // The latency of a read that copies a lot of data says nothing about the disk.
        let copied = found.as_ref().map_or(0, response_accounting::size);
        if !read.is_scan() && !self.is_large(read) && copied <= MAX_NONBLOCKING_BYTES {
            self.disk.took(clock::now().since(began), read.items());
        }
        found
    }

    /// Returns true if a read would occupy the network thread for too long.
    pub(super) fn is_large(&self, read: &ReadRequest) -> bool {
        read.items() > self.limits.inline_scan_pairs()
    }
}

/// Returns true if a non-blocking read was aborted and must be redone on a blocking thread.
fn needs_blocking_read(found: &Result<RequestOutput, ReadError>) -> bool {
    matches!(found, Err(ReadError::Engine(EngineError::Incomplete | EngineError::TooLarge)))
        || matches!(found, Err(ReadError::Region(RegionError::ResponseTooLarge { .. })))
}
