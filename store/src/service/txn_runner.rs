//! Runs each transactional request as a task that executes the steps chosen by
//! [`core::txn_scheduler`](crate::core::txn_scheduler).
//!
//! A task always runs to completion, even if its client is gone, because other requests queue
//! behind it.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_consensus::node::clock;
use quorate_proto::{Region, RegionId, StoreId, Tso};
use quorate_wire::kvrpcpb::{LockInfo, ScanRequest, ScanResponse};
use tokio::sync::Notify;

use super::RequestHandler;
use super::token::{RequestToken, WaitOutcome};
use crate::core::mvcc::WaitFor;
use crate::core::request::{
    self, MemoryLockStep, ReadRequest, RequestFailure, RequestKind, RequestResult,
};
use crate::core::txn_scheduler::{TxnStep, TxnTask};
use crate::core::{ReadMode, RegionError};

/// Wakes a waiting request.
pub(super) type TxnWaker = Arc<Notify>;

/// The calls to placement and to other stores that request handling needs.
pub(crate) trait ClusterServices: Send + Sync + 'static {
    /// Returns a timestamp greater than all issued before this call, or `None` if none is
    /// available.
    fn timestamp(&self) -> BoxFuture<'_, Option<Tso>>;
    /// Commits or rolls back the transactions that own `locks`, and releases the locks. A lock that
    /// cannot be resolved is left for the next request that encounters it.
    fn end_transactions(&self, locks: Vec<LockInfo>) -> BoxFuture<'_, ()>;
    /// Deletes all transactional data in a range of user keys, through the leader of each region,
    /// so that a leader change cannot make it skip a region. After an error, some data may remain.
    fn destroy_range(&self, start: Bytes, end: Bytes) -> BoxFuture<'_, Result<(), String>>;

    /// Returns the chain of waits from the lock's holder to the waiter; empty if no deadlock is
    /// known.
    fn detect_deadlock(&self, wait: WaitFor) -> BoxFuture<'_, Vec<WaitFor>>;

    /// Tells placement that its connection with this number belongs to a raw API V1 client.
    fn report_raw_client(&self, connection: u32) -> BoxFuture<'_, ()>;
    /// Has placement split at the ascending `split_keys`. Returns the region at `start`, then the
    /// region at each border. After an error, some of the borders may exist.
    fn split(
        &self,
        start: Bytes,
        split_keys: Vec<Bytes>,
    ) -> BoxFuture<'_, Result<Vec<Region>, String>>;
    /// Sends a follower's read barrier to the leader's store. `None`: no response came in time.
    fn read_barrier(
        &self,
        to: StoreId,
        request: ScanRequest,
    ) -> BoxFuture<'_, Option<ScanResponse>>;
}

impl RequestHandler {
    /// Spawns a task that executes a transactional request and completes `token` with its result.
    pub(super) fn spawn_txn_task(
        self: &Arc<Self>,
        mut transaction: Box<TxnTask>,
        token: RequestToken,
    ) {
        let handler = Arc::clone(self);
        self.blocking.spawn(async move {
            // A long list of locks needs a memory reservation, like any other large response.
            let as_read = transaction
                .limit_lock_scan(super::response_accounting::MIN_CHARGED_BYTES)
                .map(Box::new);
            match (handler.run_txn_task(transaction).await, as_read) {
                (Err(RequestFailure::Region(RegionError::ResponseTooLarge { .. })), Some(read)) => {
                    token.answer(WaitOutcome::ReadReady(read));
                }
                (result, _) => token.answer(WaitOutcome::Completed(Box::new(result))),
            }
        });
    }

    /// Executes all steps of a transactional request.
    pub(crate) async fn run_txn_task(
        self: &Arc<Self>,
        mut transaction: Box<TxnTask>,
    ) -> RequestResult {
        let waker = TxnWaker::default();
        let mut step = TxnStep::Continue;
        loop {
            let now = clock::now();
            let at = (now, self.time.at(now));
            let mut to_wake = Vec::new();
            step = match step {
                TxnStep::Continue => {
                    let scheduler = &self.transactions;
                    transaction.advance(scheduler, at, ReadMode::NonBlocking, &waker, &mut to_wake)
                }
                TxnStep::ContinueBlocking => {
                    let (handler, task_waker) = (Arc::clone(self), Arc::clone(&waker));
                    let reading = self.blocking.spawn_blocking(move || {
                        let (scheduler, mut to_wake) = (&handler.transactions, Vec::new());
                        let step = transaction.advance(
                            scheduler,
                            at,
                            ReadMode::Blocking,
                            &task_waker,
                            &mut to_wake,
                        );
                        (transaction, step, to_wake)
                    });
                    let Ok((task, step, others)) = reading.await else {
                        // The process is exiting.
                        return Err(RequestFailure::Region(RegionError::Busy(
                            "this store is stopping",
                        )));
                    };
                    (transaction, to_wake) = (task, others);
                    step
                }
                TxnStep::Wait => {
                    waker.notified().await;
                    TxnStep::Continue
                }
                TxnStep::WaitUntil(until, wait) => tokio::select! {
                    () = waker.notified() => TxnStep::Continue,
                    () = tokio::time::sleep(until.since(now)) => TxnStep::Continue,
                    Some((wait, chain)) = self.find_deadlock(wait) => {
                        transaction.deadlocked(&self.transactions, wait, chain)
                    }
                },
                TxnStep::FetchTimestamp => {
                    let timestamp = self.cluster.timestamp().await;
                    let time_ms = self.time.at(clock::now());
                    transaction.on_timestamp(&self.transactions, timestamp, time_ms, &mut to_wake)
                }
                TxnStep::ConfirmLease(renew) => {
                    if let Some(region) = renew {
                        self.raft.renew_lease(region);
                    }
                    transaction.on_lease_checked(&self.transactions, at, &mut to_wake)
                }
                TxnStep::Propose(region, command) => {
                    let result = self.replicate(region, command).await;
                    transaction.on_proposal_done(&self.transactions, result, &mut to_wake)
                }
                TxnStep::ResolveTxn(primary) => {
                    self.cluster.end_transactions(vec![*primary]).await;
                    TxnStep::Continue
                }
                TxnStep::Respond(answer) => {
                    if let Err(RequestFailure::Engine(error)) = &answer {
                        self.fatal.report_engine_error(error);
                    }
                    return answer;
                }
            };
            to_wake.iter().for_each(|waker| waker.notify_one());
        }
    }

    /// Returns the wait-for cycle that contains this wait, if any.
    async fn find_deadlock(&self, wait: Option<WaitFor>) -> Option<(WaitFor, Vec<WaitFor>)> {
        let wait = wait?;
        let chain = self.cluster.detect_deadlock(wait.clone()).await;
        (!chain.is_empty()).then_some((wait, chain))
    }

    /// Proposes a command and waits for its outcome. There is no timeout, because the requests
    /// queued behind it depend on that outcome.
    pub(crate) async fn replicate(
        &self,
        region: RegionId,
        command: Bytes,
    ) -> Result<(), RequestFailure> {
        let (token, outcome) = RequestToken::for_call(self.budget.take(command.len()));
        self.raft.propose(region, command, token, false);
        match outcome.await.unwrap_or(WaitOutcome::Lost) {
            WaitOutcome::Done => Ok(()),
            WaitOutcome::Refused(refusal) => {
                Err(request::refused(&self.directory, RequestKind::Prewrite, region, refusal))
            }
            WaitOutcome::Rejected(error) => Err(RequestFailure::Region(*error)),
            WaitOutcome::ReadReady(_)
            | WaitOutcome::Completed(_)
            | WaitOutcome::Streamed(_)
            | WaitOutcome::Undetermined
            | WaitOutcome::Lost => Err(RequestFailure::Undetermined(region)),
        }
    }

    /// Resumes a read once the in-flight commits that block it are applied.
    pub(super) fn read_after_commits(
        self: &Arc<Self>,
        read: Box<ReadRequest>,
        token: RequestToken,
    ) {
        let handler = Arc::clone(self);
        self.blocking.spawn(async move {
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
                    MemoryLockStep::Open(task) => {
                        if let Err(failure) = handler.run_txn_task(task).await {
                            break WaitOutcome::Completed(Box::new(Err(failure)));
                        }
                    }
                }
            };
            token.answer(outcome);
        });
    }

    /// Continues a read on a follower once the leader has responded to its barrier.
    pub(super) fn read_after_barrier(
        self: &Arc<Self>,
        store: StoreId,
        barrier: Box<ScanRequest>,
        mut read: Box<ReadRequest>,
        token: RequestToken,
    ) {
        let handler = Arc::clone(self);
        self.blocking.spawn(async move {
            let response = handler.cluster.read_barrier(store, *barrier).await;
            match read.on_barrier_response(response.as_ref()) {
                Ok(()) => token.answer(WaitOutcome::ReadReady(read)),
                Err(failure) => token.answer(WaitOutcome::Completed(Box::new(Err(failure)))),
            }
        });
    }

    /// Resumes a read whose timestamp is ahead of the local estimate of placement's clock, if a
    /// fresh timestamp shows that placement has reached it. That clock jumps when placement's
    /// leader changes.
    pub(super) fn read_after_timestamp_check(
        self: &Arc<Self>,
        read: Box<ReadRequest>,
        token: RequestToken,
    ) {
        let handler = Arc::clone(self);
        self.blocking.spawn(async move {
            let fresh = handler.cluster.timestamp().await;
            match read.check_time(fresh) {
                Ok(()) => token.answer(WaitOutcome::ReadReady(read)),
                Err(failure) => token.answer(WaitOutcome::Completed(Box::new(Err(failure)))),
            }
        });
    }
}
