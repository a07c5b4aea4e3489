//! Resolves abandoned transactions for clients that cannot resolve them correctly themselves.
//!
//! The outcome of an async commit depends on all its locks, so an expired primary lock is not
//! enough to roll it back.
//! TiKV's Rust clients do not check the secondary locks: they consider such a transaction alive
//! forever, which would make its keys unreadable. The store that holds the primary lock therefore
//! resolves the transaction before it responds.

use quorate_proto::Tso;
use quorate_proto::wire::kvrpcpb::{KeyError, LockInfo};
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::TxnCommand;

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
