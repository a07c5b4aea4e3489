//! Executes the steps of a read, and its waits for commits, barriers and timestamps.
//!
//! Nothing slow runs on the network thread: a large scan is only prepared there, and a read that
//! skips too many tombstones, copies too much or would wait for the disk is aborted and redone on a
//! [blocking thread](super::blocking_read).

use std::sync::Arc;

use quorate_consensus::shell::clock;
use quorate_consensus::time::Instant;
use quorate_engine::{EngineError, MAX_NONBLOCKING_BYTES};
use quorate_proto::StoreId;
use quorate_proto::wire::kvrpcpb::ScanRequest;

use super::RequestHandler;
use super::dispatch::RequestProgress;
use super::txn_runner::TxnWaker;
use crate::core::execution::result::{RequestFailure, RequestOutput};
use crate::core::request::{MemoryLockStep, PendingOp, ReadRequest, ReadStep};
use crate::core::{AdmittedRead, ReadError, ReadMode, RegionError, StaleClock};
use crate::shell::in_flight::response_accounting;
use crate::shell::in_flight::token::{RequestToken, WaitOutcome};

impl RequestHandler {
    /// Advances a read until it completes or has to wait.
    pub(super) fn read(&self, read: ReadRequest, now: Instant, mode: ReadMode) -> RequestProgress {
        self.read_with(read, now, mode, |read, admitted| self.read_engine(read, admitted, mode))
    }

    /// Works like [`Self::read`], with `read_engine` as the step that accesses the engine.
    pub(super) fn read_with(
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
        let (mut next, mut executed_at) = (read.next(&self.reads, now), None);
        loop {
            next = match next {
                ReadStep::Execute(admitted) => {
                    if admitted.should_renew_lease() {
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
                    executed_at = Some(now);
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
                ReadStep::Stale => self.advance_stale_read(&read, executed_at.unwrap_or(now)),
                ReadStep::Respond(result) => {
                    if let Err(RequestFailure::Engine(error)) = &result {
                        self.fatal.report_engine_error(error);
                    }
                    return RequestProgress::Done(result, executed_at);
                }
            }
        }
    }

    fn advance_stale_read(&self, read: &ReadRequest, now: Instant) -> ReadStep {
        let quiescence_proof = |quiesced| self.raft.quiescence_proof(quiesced);
        let clock = StaleClock {
            now,
            latest_ms: self.time.upper_bound_at(now),
            quiescence_proof: &quiescence_proof,
        };
        let next = read.admit_stale(&self.reads, self.limits.stale_read_ms(), &clock);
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

    /// Reads from the engine. A point read that misses the cache still runs inline as long as such
    /// reads are no slower than a handoff to another thread. Its latency is recorded.
    fn read_engine(
        &self,
        read: &ReadRequest,
        admitted: &AdmittedRead,
        mode: ReadMode,
    ) -> Result<RequestOutput, ReadError> {
        if mode == ReadMode::NonBlocking {
            let found = read.execute(&self.reads, admitted, ReadMode::NonBlocking);
            let not_in_memory = matches!(found, Err(ReadError::Engine(EngineError::Incomplete)));
            if !not_in_memory || read.is_scan() || !self.disk_latency.is_fast() {
                return found;
            }
        }
        let started_at = clock::now();
        let found = read.execute(&self.reads, admitted, ReadMode::Blocking);
        // The latency of a read that copies a lot of data says nothing about the disk.
        let copied = found.as_ref().map_or(0, response_accounting::size);
        if !read.is_scan() && !self.is_large(read) && copied <= MAX_NONBLOCKING_BYTES {
            self.disk_latency.record(clock::now().since(started_at), read.max_keys());
        }
        found
    }

    /// Returns true if a read would occupy the network thread for too long.
    pub(super) fn is_large(&self, read: &ReadRequest) -> bool {
        read.max_keys() > self.limits.inline_scan_pairs()
    }

    /// Resumes a read once the in-flight commits that block it are applied.
    pub(super) fn read_after_commits(
        self: &Arc<Self>,
        read: Box<ReadRequest>,
        token: RequestToken,
    ) {
        let handler = Arc::clone(self);
        self.runtime.spawn(async move {
            let waker = TxnWaker::default();
            let deadline = tokio::time::Instant::now() + handler.limits.timeout();
            let RequestHandler { directory, reads, transactions, .. } = &*handler;
            let outcome = loop {
                match read.wait_for_memory_lock(directory, reads, transactions, Arc::clone(&waker))
                {
                    // Resume on the read's stream, which limits the memory of its concurrent reads.
                    MemoryLockStep::Ready => break WaitOutcome::ReadReady(read),
                    MemoryLockStep::Wait => {
                        if tokio::time::timeout_at(deadline, waker.notified()).await.is_err() {
                            break WaitOutcome::Lost;
                        }
                    }
                    MemoryLockStep::RunBarrier(task) => {
                        if let Err(failure) = handler.run_txn_task(task).await {
                            break WaitOutcome::Completed(Box::new(Err(failure)));
                        }
                    }
                }
            };
            handler.metrics.lock_wait.record(clock::now().since(token.timeline.since()));
            token.complete(outcome);
        });
    }

    /// Continues a read on a follower once the leader has responded to the read barrier, an empty
    /// scan that records the read timestamp and waits for memory locks.
    pub(super) fn read_after_barrier(
        self: &Arc<Self>,
        store: StoreId,
        barrier: Box<ScanRequest>,
        mut read: Box<ReadRequest>,
        token: RequestToken,
    ) {
        let handler = Arc::clone(self);
        self.runtime.spawn(async move {
            let response = handler.cluster.read_barrier(store, *barrier).await;
            match read.on_barrier_response(response.as_ref()) {
                Ok(()) => token.complete(WaitOutcome::ReadReady(read)),
                Err(failure) => token.complete(WaitOutcome::Completed(Box::new(Err(failure)))),
            }
        });
    }

    /// Resumes a read whose timestamp is ahead of the local estimate of placement's clock, if a
    /// fresh timestamp shows that placement has reached it. The estimate can lag, because
    /// placement's clock jumps when its leader changes.
    pub(super) fn read_after_timestamp_check(
        self: &Arc<Self>,
        read: Box<ReadRequest>,
        token: RequestToken,
    ) {
        let handler = Arc::clone(self);
        self.runtime.spawn(async move {
            let fresh = handler.cluster.fetch_timestamp().await;
            handler.metrics.timestamp_wait.record(clock::now().since(token.timeline.since()));
            match read.check_time(fresh) {
                Ok(()) => token.complete(WaitOutcome::ReadReady(read)),
                Err(failure) => token.complete(WaitOutcome::Completed(Box::new(Err(failure)))),
            }
        });
    }
}

/// Returns true if a non-blocking read was aborted and must be redone on a blocking thread.
fn needs_blocking_read(found: &Result<RequestOutput, ReadError>) -> bool {
    matches!(found, Err(ReadError::Engine(EngineError::Incomplete | EngineError::TooLarge)))
        || matches!(found, Err(ReadError::Region(RegionError::ResponseTooLarge { .. })))
}
