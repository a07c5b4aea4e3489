//! Resolves abandoned transactions for clients that cannot resolve them correctly themselves.
//!
//! The outcome of an async commit depends on all its locks, so an expired primary lock is not
//! enough to roll it back.
//! TiKV's Rust clients do not check the secondary locks: they consider such a transaction alive
//! forever, which would make its keys unreadable. The store that holds the primary lock therefore
//! resolves the transaction before it responds.

use quorate_proto::Tso;
use quorate_wire::kvrpcpb::{KeyError, LockInfo};
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::TxnCommand;
use crate::core::mvcc::{
    self, CheckTxnStatus, Lock, LockKind, MvccError, MvccReader, TxnEffect, TxnFailure, TxnStatus,
};

/// The shortest lock TTL that clients use, in milliseconds.
const MIN_LOCK_TTL_MS: u64 = 3_000;

/// Runs [`mvcc::check_txn_status`] but never returns `TxnNotFound`, which makes reads fail in
/// TiKV's Rust clients. An unknown transaction younger than [`MIN_LOCK_TTL_MS`] is reported as
/// alive. An older one is rolled back, unless `may_wait` is set and `current_ts` is not the
/// maximum: then `None` is returned, and the caller waits for the transaction's prewrite.
pub(super) fn check_status(
    view: &MvccReader<'_>,
    req: &CheckTxnStatus,
    may_wait: bool,
) -> Option<Result<TxnEffect<TxnStatus>, TxnFailure>> {
    let effect = mvcc::check_txn_status(view, req);
    if !matches!(effect, Err(TxnFailure::Txn(MvccError::TxnNotFound { .. }))) {
        return Some(effect);
    }
    let lock = Lock {
        kind: LockKind::Lock,
        primary: req.primary.clone(),
        start_ts: req.start_ts,
        ttl_ms: MIN_LOCK_TTL_MS,
        for_update_ts: Tso::ZERO,
        min_commit_ts: Tso::ZERO,
        txn_size: 0,
        value: None,
        async_commit: None,
    };
    if lock.is_expired(req.current_ts) {
        let should_wait = may_wait && !req.current_ts.is_max();
        let req = CheckTxnStatus { rollback_if_not_exist: true, ..req.clone() };
        return (!should_wait).then(|| mvcc::check_txn_status(view, &req));
    }
    let lock = mvcc::LockInfo { key: req.primary.clone(), lock: Box::new(lock) };
    Some(Ok(TxnEffect::without_writes(TxnStatus::Alive { lock, min_commit_ts_pushed: false })))
}

/// Returns the lock in the response if it is the expired primary lock of an async commit.
pub(super) fn abandoned_primary<'a>(
    req: &TxnCommand,
    response: &'a ResponseCmd,
    mut now_ms: u64,
) -> Option<&'a LockInfo> {
    if let TxnCommand::CheckStatus(req) = req {
        // The Rust client's `gc` uses the maximum timestamp and would decide from the secondaries
        // alone: it could commit below the primary's `min_commit_ts`, or despite a missing lock. So
        // judge the lock's expiry by the request's timestamp too, which makes the store resolve the
        // transaction first.
        now_ms = now_ms.max(req.current_ts.physical_ms());
    }
    let lock = match response {
        ResponseCmd::CheckTxnStatus(status) => status.lock_info.as_ref()?,
        ResponseCmd::Cleanup(cleanup) => match &cleanup.error {
            Some(KeyError { locked: Some(lock), .. }) => lock,
            Some(_) | None => return None,
        },
        // Other responses carry no transaction status.
        _ => return None,
    };
    let end_ms = Tso(lock.lock_version).physical_ms().saturating_add(lock.lock_ttl);
    (lock.use_async_commit && lock.key == lock.primary_lock && end_ms < now_ms).then_some(lock)
}
