//! What to do about the lock of another transaction. Plain functions.
//!
//! What became of a transaction is decided at its primary: that is asked first. One that commits with
//! its locks (async commit) is committed once all of them exist, which its secondaries tell.

use quorate_proto::{
    Tso,
    wire::kvrpcpb::{Action, CheckSecondaryLocksResponse, CheckTxnStatusResponse, LockInfo, Op},
};

use super::error::{TxnError, refused};

/// What became of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TxnOutcome {
    /// It committed then.
    Committed(Tso),
    /// It is rolled back, and stays so.
    RolledBack,
    /// It is under way.
    Alive {
        /// It commits later than the caller reads.
        pushed: bool,
    },
}

/// What the answer of a primary means.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum StatusVerdict {
    Known(TxnOutcome),
    /// Its client is gone, and it may be committed: its secondaries know.
    AskSecondaries(LockInfo),
    /// Nothing is known of it, and its client is gone: it shall not begin any more.
    Forbid,
}

/// True where the client of a lock has been silent for too long. At [`Tso::MAX`] every lock has expired.
pub(super) fn is_expired(lock: &LockInfo, now: Tso) -> bool {
    now.is_max()
        || Tso(lock.lock_version).physical_ms().saturating_add(lock.lock_ttl) < now.physical_ms()
}

/// True for a lock that was taken ahead of the commit.
pub(super) fn is_pessimistic(lock: &LockInfo) -> bool {
    lock.lock_type() == Op::PessimisticLock
}

/// Decides by what the primary of the lock `met` answers.
pub(super) fn judge(
    met: &LockInfo,
    now: Tso,
    answer: CheckTxnStatusResponse,
) -> Result<StatusVerdict, TxnError> {
    if let Some(error) = answer.error {
        let gone = is_expired(met, now);
        if error.txn_not_found.is_some() {
            // The request that locks the primary may still be on its way.
            let alive = StatusVerdict::Known(TxnOutcome::Alive { pushed: false });
            return Ok(if gone { StatusVerdict::Forbid } else { alive });
        }
        if error.primary_mismatch.is_some() && is_pessimistic(met) {
            // The transaction has chosen another primary since: this lock is a leftover.
            let fate =
                if gone { TxnOutcome::RolledBack } else { TxnOutcome::Alive { pushed: false } };
            return Ok(StatusVerdict::Known(fate));
        }
        return Err(refused("check_txn_status", error));
    }
    let pushed = answer.action() == Action::MinCommitTsPushed;
    let fate = match (answer.lock_info, answer.commit_version) {
        (Some(lock), _) if lock.use_async_commit && is_expired(&lock, now) => {
            return Ok(StatusVerdict::AskSecondaries(lock));
        }
        (Some(_), _) => TxnOutcome::Alive { pushed },
        (None, 0) => TxnOutcome::RolledBack,
        (None, commit) => TxnOutcome::Committed(Tso(commit)),
    };
    Ok(StatusVerdict::Known(fate))
}

/// What became of a transaction that commits with its locks, from its primary's lock and what was said
/// of so many of its secondaries at a time. None: it takes two phases after all, and its primary knows.
pub(super) fn recover(
    primary: &LockInfo,
    secondaries: &[(usize, CheckSecondaryLocksResponse)],
) -> Option<TxnOutcome> {
    if let Some((_, one)) = secondaries.iter().find(|(_, one)| one.commit_ts > 0) {
        return Some(TxnOutcome::Committed(Tso(one.commit_ts)));
    }
    if secondaries.iter().any(|(keys, one)| one.locks.len() < *keys) {
        return Some(TxnOutcome::RolledBack);
    }
    let locks = || secondaries.iter().flat_map(|(_, one)| &one.locks).chain([primary]);
    if locks().any(|lock| !lock.use_async_commit) {
        return None;
    }
    let commit = locks().map(|lock| lock.min_commit_ts).max().unwrap_or_default();
    Some(TxnOutcome::Committed(Tso(commit)))
}

#[cfg(test)]
#[path = "lock_tests.rs"]
mod tests;
