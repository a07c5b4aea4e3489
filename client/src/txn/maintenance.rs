//! Maintenance outside any transaction: resolving abandoned transactions.

use bytes::Bytes;
use futures::{StreamExt, future::BoxFuture, stream};
use quorate_proto::Tso;
use quorate_proto::text::plural;
use quorate_proto::wire::kvrpcpb::{CheckTxnStatusRequest, LockInfo};

use super::{
    TxnLock, TxnResult,
    error::blocked_by,
    lock::{StatusDecision, TxnOutcome, interpret_status, is_pessimistic},
    resolve::by_transaction,
};
use crate::{
    base::error::Error, dispatch::client::Client, placement::Timestamp, raw::scan::key_after,
};

/// Number of transactions resolved concurrently, so that their writes share log entries and fsyncs.
const CONCURRENCY: usize = 128;
/// Page size when scanning for the locks of one transaction.
const PAGE: usize = 4_096;

/// The result of [`Client::resolve_transaction`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResolvedTransaction {
    /// The commit timestamp; `None` if the transaction was rolled back.
    pub committed: Option<Timestamp>,
    /// The number of its locks that were found and released.
    pub locks: usize,
}

impl Client {
    /// Resolves the transactions that hold `locks` and releases those locks, even if their clients
    /// are still alive. Stores call this for locks older than the GC safe point. A failure to
    /// release a lock is only logged, so locks may remain after `Ok`.
    ///
    /// # Errors
    /// As [`Client::get`]. The call can be repeated for the remaining locks.
    pub async fn end_transactions(&self, locks: Vec<LockInfo>) -> TxnResult<()> {
        // At `Tso::MAX`, every lock has expired.
        let end = |locks| self.end_transaction(locks, Tso::ZERO, Tso::MAX);
        let resolutions: Vec<_> = by_transaction(locks).map(end).collect();
        // A failure of one transaction must not hold up the others.
        let ended: Vec<_> = stream::iter(resolutions).buffer_unordered(CONCURRENCY).collect().await;
        ended.into_iter().try_for_each(|outcome| outcome.map(drop))
    }

    /// Releases the locks of transactions that have ended or expired at the fresh timestamp `now`,
    /// and pushes the `min_commit_ts` of the others past `now`. Returns one lock and the outcome
    /// for each transaction.
    pub(crate) async fn resolve_or_push(
        &self,
        locks: Vec<LockInfo>,
        now: Tso,
    ) -> Vec<(LockInfo, TxnResult<TxnOutcome>)> {
        let resolutions: Vec<_> =
            by_transaction(locks)
                .map(|locks| async move {
                    (locks[0].clone(), self.end_transaction(locks, now, now).await)
                })
                .collect();
        stream::iter(resolutions).buffer_unordered(CONCURRENCY).collect().await
    }

    /// Ends the transaction that holds `lock` and releases all of its locks. The transaction is
    /// completed if its primary key is committed, and rolled back otherwise. With `force`, a
    /// transaction whose TTL has not expired is ended too, and its client's commit fails.
    ///
    /// To find the transaction's locks, this method scans the locks of the whole key space.
    ///
    /// # Errors
    /// [`TxnError::Blocked`](super::TxnError::Blocked) if the transaction is alive and `force` is
    /// not set. Otherwise as [`Client::get`]; the call can be repeated.
    pub async fn resolve_transaction(
        &self,
        lock: &TxnLock,
        force: bool,
    ) -> TxnResult<ResolvedTransaction> {
        let operation = "resolve_transaction";
        let now = if force { Tso::MAX } else { self.inner.io.timestamp().await? };
        let locks = self.locks_of(lock.start).await?;
        let mut resolved = ResolvedTransaction { committed: None, locks: locks.len() };
        let requested_lock = locks.iter().find(|found| found.key == lock.key).ok_or_else(|| {
            Error::Refused { operation, reason: "the lock was released meanwhile".to_owned() }
        })?;
        let mut attempt = self.inner.txn_retry_state(operation);
        let mut outcome =
            self.resolve_txn_status(&mut attempt, requested_lock, Tso::ZERO, now).await?;
        if outcome == TxnOutcome::RolledBack && is_pessimistic(requested_lock) {
            // The status check for a pessimistic lock may leave no rollback record, so the
            // transaction could lock its primary again and commit.
            let primary = &requested_lock.primary_lock;
            let request = CheckTxnStatusRequest {
                primary_key: primary.clone(),
                lock_ts: requested_lock.lock_version,
                current_ts: now.0,
                rollback_if_not_exist: true,
                verify_is_primary: true,
                ..CheckTxnStatusRequest::default()
            };
            let response = self.inner.call_one(&mut attempt, primary, request).await?;
            outcome = match interpret_status(requested_lock, now, response)? {
                StatusDecision::Known(outcome) => outcome,
                StatusDecision::CheckSecondaries(_) | StatusDecision::WriteRollback => {
                    return Err(blocked_by(requested_lock));
                }
            };
        }
        match outcome {
            TxnOutcome::Alive { .. } => return Err(blocked_by(requested_lock)),
            TxnOutcome::Committed(at) => resolved.committed = Some(Timestamp::from_u64(at.0)),
            TxnOutcome::RolledBack => {}
        }
        for locks in by_transaction(locks) {
            self.end_transaction(locks, Tso::ZERO, now).await?;
        }
        match self.locks_of(lock.start).await?.len() {
            0 => Ok(resolved),
            left => {
                let reason =
                    format!("the transaction still has {}; try again", plural(left, "lock"));
                Err(Error::Refused { operation, reason }.into())
            }
        }
    }

    /// Releases the locks of one transaction, as grouped by [`by_transaction`], unless it is alive
    /// at `now`. In that case, tries to push its `min_commit_ts` past `read_ts`.
    fn end_transaction(
        &self,
        locks: Vec<LockInfo>,
        read_ts: Tso,
        now: Tso,
    ) -> BoxFuture<'_, TxnResult<TxnOutcome>> {
        Box::pin(async move {
            let mut attempt = self.inner.txn_retry_state("end_transactions");
            let outcome = self.resolve_txn_status(&mut attempt, &locks[0], read_ts, now).await?;
            match outcome {
                TxnOutcome::Alive { .. } => {}
                TxnOutcome::Committed(_) | TxnOutcome::RolledBack => {
                    self.release(&attempt, locks, outcome).await;
                }
            }
            Ok(outcome)
        })
    }

    /// Returns all locks of the transaction that began at `start`.
    async fn locks_of(&self, start: Timestamp) -> TxnResult<Vec<LockInfo>> {
        let (mut found, mut cursor) = (Vec::new(), Some(Bytes::new()));
        while let Some(from) = cursor {
            let page = self.scan_locks(from, Bytes::new(), PAGE).await?;
            cursor = page.get(PAGE - 1).map(|last| key_after(&last.key));
            found.extend(page.into_iter().filter(|lock| lock.lock_version == start.as_u64()));
        }
        Ok(found)
    }
}
