//! Transactional requests: each is a small task that does what
//! [`core::transacting`](crate::core::transacting) says.
//!
//! A task that has begun runs to its end, whoever still waits for it: others stand in line behind it.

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

/// How a request that waits is called.
pub(super) type Called = Arc<Notify>;

/// What transactions here need of the rest of the cluster.
pub(crate) trait ClusterServices: Send + Sync + 'static {
    /// A timestamp that is greater than all that were given before this call. `None`: there is none for now.
    fn timestamp(&self) -> BoxFuture<'_, Option<Tso>>;
    /// Brings the transactions to their end that have these locks, and releases those. What does not work is
    /// left for the next who meets them.
    fn end_transactions(&self, locks: Vec<LockInfo>) -> BoxFuture<'_, ()>;
    /// Removes all that transactions have stored in a range of plain keys, wherever its regions are
    /// led: a region between two leaders must not keep its part. `Err`: why some of it is still there.
    fn destroy_range(&self, start: Bytes, end: Bytes) -> BoxFuture<'_, Result<(), String>>;

    /// How the holder of a lock waits for the one who wants it; nothing where he does not, as far as is known.
    fn detect_deadlock(&self, wait: Wait) -> BoxFuture<'_, Vec<Wait>>;

    /// Tells placement that its connection with this number belongs to a raw API V1 client.
    fn report_raw_client(&self, connection: u32) -> BoxFuture<'_, ()>;
    /// Has placement split at the ascending `borders`. Returns the region at `start`, then the region
    /// at each border. After an error, some of the borders may exist.
    fn split(
        &self,
        start: Bytes,
        borders: Vec<Bytes>,
    ) -> BoxFuture<'_, Result<Vec<Region>, String>>;
    /// Sends a follower's read barrier to the leader's store. `None`: no response came in time.
    fn read_barrier(&self, to: StoreId, ask: ScanRequest) -> BoxFuture<'_, Option<ScanResponse>>;
}

impl Serving {
    /// Carries a request out; the token brings its answer.
    pub(super) fn transact(self: &Arc<Self>, mut transaction: Box<TxnTask>, token: RequestToken) {
        let serving = Arc::clone(self);
        self.blocking.spawn(async move {
            // A long list of locks needs room like any other large response.
            let as_read = transaction.limit_lock_scan(super::reply::CHARGED).map(Box::new);
            match (serving.carry_out(transaction).await, as_read) {
                (Err(RequestFailure::Region(RegionError::AnswerTooLarge { .. })), Some(read)) => {
                    token.answer(WaitOutcome::Ready(read));
                }
                (answer, _) => token.answer(WaitOutcome::Read(Box::new(answer))),
            }
        });
    }

    /// Takes a request through all of its steps.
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
                        // The process ends: nobody can say more.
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

    /// The circle that a wait is part of, if there is one.
    async fn deadlock(&self, wait: Option<Wait>) -> Option<(Wait, Vec<Wait>)> {
        let wait = wait?;
        let way = self.cluster.detect_deadlock(wait.clone()).await;
        (!way.is_empty()).then_some((wait, way))
    }

    /// Waits for as long as it takes: others rely on its end.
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

    /// Reads once nothing is in the way any more that is about to be applied.
    pub(super) fn read_settled(self: &Arc<Self>, read: Box<ReadRequest>, token: RequestToken) {
        let serving = Arc::clone(self);
        self.blocking.spawn(async move {
            let called = Called::default();
            let deadline = tokio::time::Instant::now() + serving.limits.timeout();
            let Serving { directory, reads, transactions, .. } = &*serving;
            let outcome = loop {
                match read.settle(directory, reads, transactions, Arc::clone(&called)) {
                    // Back to its stream, which bounds what is read for it at a time.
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

    /// Continues a read on a follower once the leader has answered its barrier.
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

    /// Reads at a timestamp that is ahead of placement's clock as it is known here, if placement has
    /// come to it: its clock jumps with a new leader.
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
