//! Transactions whose client may be gone, for clients that do not finish them by themselves.
//!
//! Only all locks of an async commit together tell what became of it, so a store never rolls one back by itself.
//! TiKV's clients for Rust do not ask for the other locks: to them such a transaction is alive for ever, and
//! so nobody could read its keys again. Therefore the store that has the lock of the primary sees to it that
//! the transaction ends, before it answers.

use quorate_proto::Tso;
use quorate_wire::kvrpcpb::{KeyError, LockInfo};
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as Response;

use super::TxnCommand;
use crate::core::txn::{
    self, CheckTxnStatus, Lock, LockKind, MvccError, TxnEffect, TxnFailure, TxnStatus, View,
};

/// The shortest life that clients give their locks, in milliseconds.
const LIFE_MS: u64 = 3_000;

/// [`txn::check_txn_status`], which never says that nothing is known: reads of the Rust clients fail at
/// that. A young transaction is alive. The prewrite of an older one is waited for (`None`), and then it
/// is rolled back.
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

/// The lock of the primary, if that is what the answer shows and its client has been silent for too long.
pub(super) fn abandoned<'a>(
    ask: &TxnCommand,
    answer: &'a Response,
    mut now_ms: u64,
) -> Option<&'a LockInfo> {
    if let TxnCommand::CheckStatus(ask) = ask {
        // The Rust client's `gc` asks as of the end of time, and would commit at what the secondaries
        // alone say: earlier than the primary allows, or though one is missing.
        now_ms = now_ms.max(ask.current_ts.physical_ms());
    }
    let lock = match answer {
        Response::CheckTxnStatus(status) => status.lock_info.as_ref()?,
        Response::Cleanup(cleaned) => match &cleaned.error {
            Some(KeyError { locked: Some(lock), .. }) => lock,
            Some(_) | None => return None,
        },
        // Others do not tell of a transaction as a whole.
        _ => return None,
    };
    let end_ms = Tso(lock.lock_version).physical_ms().saturating_add(lock.lock_ttl);
    (lock.use_async_commit && lock.key == lock.primary_lock && end_ms < now_ms).then_some(lock)
}
