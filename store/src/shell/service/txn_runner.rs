//! Runs each transactional request as a task that executes the steps chosen by
//! [`execution::txn_scheduler`](crate::core::execution::txn_scheduler).
//!
//! A task always runs to completion, even if its client is gone, because other requests queue
//! behind it.

use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::shell::clock;
use quorate_proto::RegionId;
use tokio::sync::Notify;

use super::RequestHandler;
use crate::core::execution::result::{RequestFailure, RequestResult};
use crate::core::execution::txn_scheduler::{TxnStep, TxnTask};
use crate::core::mvcc::WaitFor;
use crate::core::request::ReadRequest;
use crate::core::request::write_queue::{Ending, Ticket};
use crate::core::{ReadMode, RegionError, request};
use crate::shell::in_flight::budget::ResponseQuota;
use crate::shell::in_flight::response_accounting;
use crate::shell::in_flight::timeline::{Stage, Timeline};
use crate::shell::in_flight::token::{RequestToken, WaitOutcome};

/// Wakes a waiting request.
pub(super) type TxnWaker = Arc<Notify>;

impl RequestHandler {
    /// Spawns a task that executes a transactional request and completes `token` with its result.
    pub(super) fn spawn_txn_task(
        self: &Arc<Self>,
        mut transaction: Box<TxnTask>,
        mut token: RequestToken,
        quota: Option<ResponseQuota>,
    ) {
        let handler = Arc::clone(self);
        self.runtime.spawn(async move {
            // A large response needs a memory reservation, which this task does not make. So a lock
            // scan that exceeds this size is repeated as an ordinary read, which makes one.
            let fallback_read = transaction
                .limit_lock_scan(response_accounting::MIN_CHARGED_BYTES)
                .map(|(context, scan)| Box::new(ReadRequest::for_lock_scan(context, scan)));
            let deleted_from = transaction.is_range_deletion().then(|| transaction.region());
            let mut result = handler
                .run_with_timeline(
                    transaction,
                    quota.as_ref(),
                    &mut token.timeline,
                    &mut token.ticket,
                )
                .await;
            if let Some(quota) = &quota
                && response_accounting::is_mismatch(&result)
            {
                handler.budget.charge(&mut result, quota);
            }
            if let Some(region) = deleted_from {
                token.timeline.relabel(Stage::Quorum);
                Box::pin(handler.close_history_gaps(region)).await;
            }
            if let Some(wait) = token.timeline.spent(Stage::Latch) {
                handler.metrics.latch_wait.record(wait);
            }
            if let Some(wait) = token.timeline.spent(Stage::Lock) {
                handler.metrics.lock_wait.record(wait);
            }
            match (result, fallback_read) {
                (Err(RequestFailure::Region(RegionError::ResponseTooLarge { .. })), Some(read)) => {
                    token.complete(WaitOutcome::ReadReady(read));
                }
                (result, _) => token.complete(WaitOutcome::Completed(Box::new(result))),
            }
        });
    }

    /// Executes all steps of a task that the store itself has started.
    pub(crate) async fn run_txn_task(self: &Arc<Self>, transaction: Box<TxnTask>) -> RequestResult {
        self.run_with_timeline(transaction, None, &mut Timeline::new(clock::now()), &mut None).await
    }

    /// Executes all steps of a transactional request, and adds their times to `timeline`. `quota`
    /// is that of the client's connection.
    async fn run_with_timeline(
        self: &Arc<Self>,
        mut transaction: Box<TxnTask>,
        quota: Option<&ResponseQuota>,
        timeline: &mut Timeline,
        ticket: &mut Option<Ticket>,
    ) -> RequestResult {
        let waker = TxnWaker::default();
        let mut step = TxnStep::Continue;
        loop {
            let now = clock::now();
            timeline.enter(stage_of(&step), now);
            // Leave the window, because the lock's holder may need it for its own prewrite.
            if let Some(ticket) = ticket.take_if(|_| stage_of(&step) == Stage::Lock) {
                self.budget.writes.finish(ticket, Ending::default(), now);
            }
            let at = (now, self.time.at(now));
            let mut to_wake = Vec::new();
            step = match step {
                TxnStep::Continue => {
                    let scheduler = &self.transactions;
                    transaction.advance(scheduler, at, ReadMode::NonBlocking, &waker, &mut to_wake)
                }
                TxnStep::ContinueBlocking => {
                    let sender = quota.map(ResponseQuota::sender).unwrap_or_default();
                    let client = sender.client(transaction.named_client());
                    let is_sweep = transaction.may_scan_region();
                    let permits =
                        if is_sweep { &self.readers.sweeps } else { &self.readers.checks };
                    let permit = permits.acquire(&client, 1).await;
                    let at = (clock::now(), self.time.at(clock::now()));
                    let handler = Arc::clone(self);
                    let task_waker = Arc::clone(&waker);
                    let blocking_step = self.runtime.spawn_blocking(move || {
                        let (scheduler, mut to_wake) = (&handler.transactions, Vec::new());
                        let step = transaction.advance(
                            scheduler,
                            at,
                            ReadMode::Blocking,
                            &task_waker,
                            &mut to_wake,
                        );
                        if !is_sweep {
                            handler.readers.on_point_read();
                        }
                        drop(permit);
                        (transaction, step, to_wake)
                    });
                    let Ok((task, step, others)) = blocking_step.await else {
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
                        transaction.fail_with_deadlock(&self.transactions, wait, chain)
                    }
                },
                TxnStep::FetchTimestamp => {
                    let count = transaction.timestamp_count();
                    let is_block = transaction.needs_block();
                    let timestamp = self.cluster.fetch_timestamps(count, is_block).await;
                    let received = clock::now();
                    self.metrics.timestamp_wait.record(received.since(now));
                    let time_ms = self.time.at(received);
                    transaction.on_timestamp(&self.transactions, timestamp, time_ms, &mut to_wake)
                }
                TxnStep::ConfirmLease(renew) => {
                    if let Some(region) = renew {
                        self.raft.renew_lease(region);
                    }
                    transaction.on_lease_checked(&self.transactions, at, &mut to_wake)
                }
                TxnStep::Propose(region, command) => {
                    let result = self.replicate_with_timeline(region, command, timeline).await;
                    transaction.on_proposal_done(&self.transactions, result, &mut to_wake)
                }
                TxnStep::ResolveTxn(locks) => {
                    self.cluster.end_transactions(locks).await;
                    TxnStep::Continue
                }
                TxnStep::Respond(result) => {
                    if let Err(RequestFailure::Engine(error)) = &result {
                        self.fatal.report_engine_error(error);
                    }
                    if transaction.has_joined_batch() {
                        self.metrics.batched_commits.add(1);
                    }
                    return result;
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
        self.replicate_with_timeline(region, command, &mut Timeline::new(clock::now())).await
    }

    async fn replicate_with_timeline(
        &self,
        region: RegionId,
        command: Bytes,
        timeline: &mut Timeline,
    ) -> Result<(), RequestFailure> {
        let (token, receiver) = RequestToken::for_call(self.budget.take(command.len()), *timeline);
        self.raft.propose(region, command, token, false);
        let outcome;
        (outcome, *timeline) = receiver.await.unwrap_or((WaitOutcome::Lost, *timeline));
        match outcome {
            WaitOutcome::Done => Ok(()),
            WaitOutcome::Refused(refusal) => {
                Err(request::proposal_refused(&self.directory, region, refusal))
            }
            WaitOutcome::RegionError(error) => Err(RequestFailure::Region(*error)),
            WaitOutcome::ReadReady(_)
            | WaitOutcome::Completed(_)
            | WaitOutcome::Streamed(_)
            | WaitOutcome::Lost => Err(RequestFailure::Undetermined(region)),
        }
    }
}

fn stage_of(step: &TxnStep) -> Stage {
    match step {
        TxnStep::Continue | TxnStep::ConfirmLease(_) | TxnStep::Respond(_) => Stage::Execute,
        TxnStep::ContinueBlocking => Stage::DiskRead,
        TxnStep::Wait => Stage::Latch,
        TxnStep::WaitUntil(..) | TxnStep::ResolveTxn(_) => Stage::Lock,
        TxnStep::FetchTimestamp => Stage::Timestamp,
        TxnStep::Propose(..) => Stage::Queue,
    }
}
