//! Runs each transactional request as a task that executes the steps chosen by
//! [`core::transacting`](crate::core::transacting).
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

use super::Serving;
use super::token::{RequestToken, WaitOutcome};
use crate::core::serving::{
    self, ReadRequest, RequestFailure, RequestKind, RequestResult, SettleStep,
};
use crate::core::transacting::{TxnStep, TxnTask};
use crate::core::txn::Wait;
use crate::core::{Effort, RegionError};

/// Wakes a waiting request.
pub(super) type Called = Arc<Notify>;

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
    fn detect_deadlock(&self, wait: Wait) -> BoxFuture<'_, Vec<Wait>>;

    /// Tells placement that its connection with this number belongs to a raw API V1 client.
    fn report_raw_client(&self, connection: u32) -> BoxFuture<'_, ()>;
    /// Has placement split at the ascending `borders`. Returns the region at `start`, then the
    /// region at each border. After an error, some of the borders may exist.
    fn split(
        &self,
        start: Bytes,
        borders: Vec<Bytes>,
    ) -> BoxFuture<'_, Result<Vec<Region>, String>>;
    /// Sends a follower's read barrier to the leader's store. `None`: no response came in time.
    fn read_barrier(&self, to: StoreId, ask: ScanRequest) -> BoxFuture<'_, Option<ScanResponse>>;
}

impl Serving {
    /// Spawns a task that executes a transactional request and completes `token` with its result.
    pub(super) fn transact(self: &Arc<Self>, mut transaction: Box<TxnTask>, token: RequestToken) {
        let serving = Arc::clone(self);
        self.blocking.spawn(async move {
            // A long list of locks needs a memory reservation, like any other large response.
            let as_read = transaction.limit_lock_scan(super::reply::CHARGED).map(Box::new);
            match (serving.carry_out(transaction).await, as_read) {
                (Err(RequestFailure::Region(RegionError::AnswerTooLarge { .. })), Some(read)) => {
                    token.answer(WaitOutcome::Ready(read));
                }
                (answer, _) => token.answer(WaitOutcome::Read(Box::new(answer))),
            }
        });
    }

    /// Executes all steps of a transactional request.
    pub(crate) async fn carry_out(
        self: &Arc<Self>,
        mut transaction: Box<TxnTask>,
    ) -> RequestResult {
        let called = Called::default();
        let mut step = TxnStep::Again;
        loop {
            let now = clock::now();
            let at = (now, self.time.at(now));
            let mut woken = Vec::new();
            step = match step {
                TxnStep::Again => {
                    let all = &self.transactions;
                    transaction.advance(all, at, Effort::Brief, &called, &mut woken)
                }
                TxnStep::Elsewhere => {
                    let (serving, waits) = (Arc::clone(self), Arc::clone(&called));
                    let reading = self.blocking.spawn_blocking(move || {
                        let (all, mut woken) = (&serving.transactions, Vec::new());
                        let step = transaction.advance(all, at, Effort::Whole, &waits, &mut woken);
                        (transaction, step, woken)
                    });
                    let Ok((same, step, others)) = reading.await else {
                        // The process is exiting.
                        return Err(RequestFailure::Region(RegionError::Busy(
                            "this store is stopping",
                        )));
                    };
                    (transaction, woken) = (same, others);
                    step
                }
                TxnStep::Wait => {
                    called.notified().await;
                    TxnStep::Again
                }
                TxnStep::WaitUntil(until, wait) => tokio::select! {
                    () = called.notified() => TxnStep::Again,
                    () = tokio::time::sleep(until.since(now)) => TxnStep::Again,
                    Some((wait, way)) = self.deadlock(wait) => {
                        transaction.deadlocked(&self.transactions, wait, way)
                    }
                },
                TxnStep::Stamp => {
                    let timestamp = self.cluster.timestamp().await;
                    let time_ms = self.time.at(clock::now());
                    transaction.dated(&self.transactions, timestamp, time_ms, &mut woken)
                }
                TxnStep::Confirm(renew) => {
                    if let Some(region) = renew {
                        self.raft.renew_lease(region);
                    }
                    transaction.confirmed(&self.transactions, at, &mut woken)
                }
                TxnStep::Propose(region, command) => {
                    let result = self.replicate(region, command).await;
                    transaction.ended(&self.transactions, result, &mut woken)
                }
                TxnStep::End(primary) => {
                    self.cluster.end_transactions(vec![*primary]).await;
                    TxnStep::Again
                }
                TxnStep::Answer(answer) => {
                    if let Err(RequestFailure::Engine(error)) = &answer {
                        self.fatal.engine(error);
                    }
                    return answer;
                }
            };
            woken.iter().for_each(|called| called.notify_one());
        }
    }

    /// Returns the wait-for cycle that contains this wait, if any.
    async fn deadlock(&self, wait: Option<Wait>) -> Option<(Wait, Vec<Wait>)> {
        let wait = wait?;
        let way = self.cluster.detect_deadlock(wait.clone()).await;
        (!way.is_empty()).then_some((wait, way))
    }

    /// Proposes a command and waits for its outcome. There is no timeout, because the requests
    /// queued behind it depend on that outcome.
    pub(crate) async fn replicate(
        &self,
        region: RegionId,
        command: Bytes,
    ) -> Result<(), RequestFailure> {
        let (token, verdict) = RequestToken::for_call(self.budget.take(command.len()));
        self.raft.propose(region, command, token, false);
        match verdict.await.unwrap_or(WaitOutcome::Lost) {
            WaitOutcome::Done => Ok(()),
            WaitOutcome::Refused(refusal) => {
                Err(serving::refused(&self.directory, RequestKind::Prewrite, region, refusal))
            }
            WaitOutcome::Rejected(error) => Err(RequestFailure::Region(*error)),
            WaitOutcome::Ready(_)
            | WaitOutcome::Read(_)
            | WaitOutcome::Streamed(_)
            | WaitOutcome::Undetermined
            | WaitOutcome::Lost => Err(RequestFailure::Undetermined(region)),
        }
    }

    /// Resumes a read once the in-flight commits that block it are applied.
    pub(super) fn read_settled(self: &Arc<Self>, read: Box<ReadRequest>, token: RequestToken) {
        let serving = Arc::clone(self);
        self.blocking.spawn(async move {
            let called = Called::default();
            let deadline = tokio::time::Instant::now() + serving.limits.timeout();
            let Serving { directory, reads, transactions, .. } = &*serving;
            let outcome = loop {
                match read.settle(directory, reads, transactions, Arc::clone(&called)) {
                    // Resume on the read's stream, which limits the memory of its concurrent reads.
                    SettleStep::Ready => break WaitOutcome::Ready(read),
                    SettleStep::Wait => {
                        if tokio::time::timeout_at(deadline, called.notified()).await.is_err() {
                            break WaitOutcome::Lost;
                        }
                    }
                    SettleStep::Open(chore) => {
                        if let Err(failure) = serving.carry_out(chore).await {
                            break WaitOutcome::Read(Box::new(Err(failure)));
                        }
                    }
                }
            };
            token.answer(outcome);
        });
    }

    /// Continues a read on a follower once the leader has responded to its barrier.
    pub(super) fn ask_leader(
        self: &Arc<Self>,
        store: StoreId,
        barrier: Box<ScanRequest>,
        mut read: Box<ReadRequest>,
        token: RequestToken,
    ) {
        let serving = Arc::clone(self);
        self.blocking.spawn(async move {
            let response = serving.cluster.read_barrier(store, *barrier).await;
            match read.leader_answered(response.as_ref()) {
                Ok(()) => token.answer(WaitOutcome::Ready(read)),
                Err(failure) => token.answer(WaitOutcome::Read(Box::new(Err(failure)))),
            }
        });
    }

    /// Resumes a read whose timestamp is ahead of the local estimate of placement's clock, if a
    /// fresh timestamp shows that placement has reached it. That clock jumps when placement's
    /// leader changes.
    pub(super) fn read_ahead(self: &Arc<Self>, read: Box<ReadRequest>, token: RequestToken) {
        let serving = Arc::clone(self);
        self.blocking.spawn(async move {
            let fresh = serving.cluster.timestamp().await;
            match read.check_time(fresh) {
                Ok(()) => token.answer(WaitOutcome::Ready(read)),
                Err(failure) => token.answer(WaitOutcome::Read(Box::new(Err(failure)))),
            }
        });
    }
}
