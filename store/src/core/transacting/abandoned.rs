//! Resolves abandoned transactions on behalf of clients that cannot.
//!
//! The outcome of an async commit depends on all its locks, so a store never rolls one back alone.
//! TiKV's Rust clients do not check the secondary locks: they consider such a transaction alive
//! forever, which would make its keys unreadable. The store that holds the primary lock therefore
//! resolves the transaction before it responds.

use quorate_proto::Tso;
use quorate_wire::kvrpcpb::{KeyError, LockInfo};
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::TxnCommand;
use crate::core::txn::{
    self, CheckTxnStatus, Lock, LockKind, MvccError, TxnEffect, TxnFailure, TxnStatus, View,
};

/// The shortest lock TTL that clients use, in milliseconds.
const LIFE_MS: u64 = 3_000;

/// Runs [`txn::check_txn_status`] but never returns `TxnNotFound`, which fails reads in the Rust
/// clients. A recent unknown transaction is reported as alive. For an older one, returns `None` to
/// wait for its prewrite if `may_wait` is set, and otherwise rolls it back.
pub(super) fn check_status(
    view: &View<'_>,
    ask: &CheckTxnStatus,
    may_wait: bool,
) -> Option<Result<TxnEffect<TxnStatus>, TxnFailure>> {
    let effect = txn::check_txn_status(view, ask);
    if !matches!(effect, Err(TxnFailure::Txn(MvccError::TxnNotFound { .. }))) {
        return Some(effect);
    }
    let lock = Lock {
        kind: LockKind::Lock,
        primary: ask.primary.clone(),
        start_ts: ask.start_ts,
        ttl_ms: LIFE_MS,
        for_update_ts: Tso::ZERO,
        min_commit_ts: Tso::ZERO,
        txn_size: 0,
        value: None,
        async_commit: None,
    };
    if lock.is_expired(ask.current_ts) {
        let waits = may_wait && !ask.current_ts.is_max();
        let ask = CheckTxnStatus { rollback_if_not_exist: true, ..ask.clone() };
        return (!waits).then(|| txn::check_txn_status(view, &ask));
    }
    let lock = txn::LockInfo { key: ask.primary.clone(), lock: Box::new(lock) };
    Some(Ok(TxnEffect::none(TxnStatus::Alive { lock, min_commit_ts_pushed: false })))
}

/// Returns the lock in the response if it is the expired primary lock of an async commit.
pub(super) fn abandoned<'a>(
    ask: &TxnCommand,
    answer: &'a ResponseCmd,
    mut now_ms: u64,
) -> Option<&'a LockInfo> {
    if let TxnCommand::CheckStatus(ask) = ask {
        // The Rust client's `gc` uses the maximum timestamp and would decide from the secondaries
        // alone: it could commit earlier than the primary allows, or despite a missing lock.
        now_ms = now_ms.max(ask.current_ts.physical_ms());
    }
    let lock = match answer {
        ResponseCmd::CheckTxnStatus(status) => status.lock_info.as_ref()?,
        ResponseCmd::Cleanup(cleaned) => match &cleaned.error {
            Some(KeyError { locked: Some(lock), .. }) => lock,
            Some(_) | None => return None,
        },
        // Other responses carry no transaction status.
        _ => return None,
    };
    let end_ms = Tso(lock.lock_version).physical_ms().saturating_add(lock.lock_ttl);
    (lock.use_async_commit && lock.key == lock.primary_lock && end_ms < now_ms).then_some(lock)
}
