//! The rules for resolving another transaction's lock, as pure functions.
//!
//! The primary key determines a transaction's outcome, so it is checked first. An async-commit
//! transaction is committed once all its locks exist, so its secondaries must be checked too.

use quorate_proto::Tso;
use quorate_proto::wire::kvrpcpb::{
    Action, CheckSecondaryLocksResponse, CheckTxnStatusResponse, LockInfo, Op,
};

use super::error::{TxnError, from_key_error};

/// The status of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TxnOutcome {
    /// Committed at this timestamp.
    Committed(Tso),
    /// Rolled back, which is final.
    RolledBack,
    /// Still running.
    Alive {
        /// True if its `min_commit_ts` was pushed past the caller's read timestamp.
        pushed: bool,
    },
}

/// The interpretation of a `CheckTxnStatus` response.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum StatusDecision {
    Known(TxnOutcome),
    /// The async-commit lock has expired, and the secondaries determine whether it committed.
    CheckSecondaries(LockInfo),
    /// The primary has no record and the lock has expired. Write a rollback to block a late
    /// prewrite.
    WriteRollback,
}

/// Returns true if the lock's TTL has expired at `now`. At [`Tso::MAX`], every lock has expired.
pub(super) fn is_expired(lock: &LockInfo, now: Tso) -> bool {
    now.is_max()
        || Tso(lock.lock_version).physical_ms().saturating_add(lock.lock_ttl) < now.physical_ms()
}

/// Returns true if the lock is pessimistic.
pub(super) fn is_pessimistic(lock: &LockInfo) -> bool {
    lock.lock_type() == Op::PessimisticLock
}

/// Interprets the `CheckTxnStatus` response from the primary of the lock `encountered`.
pub(super) fn interpret_status(
    encountered: &LockInfo,
    now: Tso,
    response: CheckTxnStatusResponse,
) -> Result<StatusDecision, TxnError> {
    if let Some(error) = response.error {
        let expired = is_expired(encountered, now);
        if error.txn_not_found.is_some() {
            // The request that locks the primary may still be in flight.
            let alive = StatusDecision::Known(TxnOutcome::Alive { pushed: false });
            return Ok(if expired { StatusDecision::WriteRollback } else { alive });
        }
        if error.primary_mismatch.is_some() && is_pessimistic(encountered) {
            // The transaction has since chosen another primary, so this lock is stale.
            let outcome =
                if expired { TxnOutcome::RolledBack } else { TxnOutcome::Alive { pushed: false } };
            return Ok(StatusDecision::Known(outcome));
        }
        return Err(from_key_error("check_txn_status", error));
    }
    let pushed = response.action() == Action::MinCommitTsPushed;
    let outcome = match (response.lock_info, response.commit_version) {
        (Some(lock), _) if lock.use_async_commit && is_expired(&lock, now) => {
            return Ok(StatusDecision::CheckSecondaries(lock));
        }
        (Some(_), _) => TxnOutcome::Alive { pushed },
        (None, 0) => TxnOutcome::RolledBack,
        (None, commit) => TxnOutcome::Committed(Tso(commit)),
    };
    Ok(StatusDecision::Known(outcome))
}

/// Returns the outcome of an async-commit transaction from its primary lock and the responses for
/// its secondaries, each paired with the number of keys checked. Returns `None` if the transaction
/// fell back to 2PC, in which case the primary determines the outcome.
pub(super) fn async_commit_outcome(
    primary: &LockInfo,
    secondaries: &[(usize, CheckSecondaryLocksResponse)],
) -> Option<TxnOutcome> {
    if let Some((_, response)) = secondaries.iter().find(|(_, response)| response.commit_ts > 0) {
        return Some(TxnOutcome::Committed(Tso(response.commit_ts)));
    }
    if secondaries.iter().any(|(keys, response)| response.locks.len() < *keys) {
        return Some(TxnOutcome::RolledBack);
    }
    let locks = || secondaries.iter().flat_map(|(_, response)| &response.locks).chain([primary]);
    if locks().any(|lock| !lock.use_async_commit) {
        return None;
    }
    let commit = locks().map(|lock| lock.min_commit_ts).max().unwrap_or_default();
    Some(TxnOutcome::Committed(Tso(commit)))
}

#[cfg(test)]
#[path = "lock_tests.rs"]
mod tests;
