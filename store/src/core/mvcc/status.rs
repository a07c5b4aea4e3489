//! Transaction status checks, which resolve locks, and the heartbeats that keep locks alive.

use bytes::Bytes;
use quorate_engine::WriteBatch;
use quorate_proto::Tso;
use quorate_proto::limits::MAX_READ_BYTES;

use super::changes::{TxnEffect, remove_lock, replace_lock, roll_back};
use super::commit::roll_back_key;
use super::failure::{LockInfo, MvccError, TxnFailure};
use super::key::Key;
use super::record::Lock;
use super::view::MvccReader;

/// Extends the TTL of a transaction's primary lock to at least `ttl_ms`, and returns the new TTL.
///
/// # Errors
/// [`MvccError::TxnNotFound`].
pub fn heart_beat(
    view: &MvccReader<'_>,
    start_ts: Tso,
    primary: &Bytes,
    ttl_ms: u64,
) -> Result<TxnEffect<u64>, TxnFailure> {
    let key = Key::new(primary);
    let lock = view.lock(&key)?.filter(|lock| lock.start_ts == start_ts);
    let Some(mut lock) = lock else {
        return Err(MvccError::TxnNotFound { start_ts, primary: primary.clone() }.into());
    };
    if lock.ttl_ms >= ttl_ms {
        return Ok(TxnEffect::without_writes(lock.ttl_ms));
    }
    lock.ttl_ms = ttl_ms;
    let mut writes = WriteBatch::new();
    replace_lock(&mut writes, &key, &lock);
    Ok(TxnEffect { writes, output: ttl_ms })
}

/// A request for a transaction's status, sent to its primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckTxnStatus {
    /// The primary key named by the transaction's lock.
    pub primary: Bytes,
    /// The transaction's start timestamp.
    pub start_ts: Tso,
    /// The caller's read timestamp: [`Tso::MAX`] for a read of the newest version, or zero if the
    /// caller is not reading.
    pub caller_start_ts: Tso,
    /// The current time by placement's clock.
    pub current_ts: Tso,
    /// Whether to write a rollback record if the transaction is not found.
    pub rollback_if_not_exist: bool,
    /// The transaction is known to have fallen back to 2PC, even if its primary lock is async.
    pub force_sync_commit: bool,
    /// The lock being resolved is pessimistic, so the transaction may still change its primary.
    pub resolving_pessimistic_lock: bool,
    /// Whether to verify that the key's lock names that key as the primary.
    pub verify_is_primary: bool,
}

/// The status of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnStatus {
    /// The transaction committed at this timestamp.
    Committed(Tso),
    /// The transaction was already rolled back.
    RolledBack,
    /// The lock had expired, so this check rolled the transaction back.
    TtlExpired,
    /// The transaction was not found, so this check rolled it back.
    LockNotExistRolledBack,
    /// The key's pessimistic lock had expired, so this check removed it. The caller may release the
    /// pessimistic lock that it met, but the transaction may still commit.
    PessimisticLockExpired,
    /// The key has no primary lock of the transaction. The caller may release the pessimistic lock
    /// that it met, but the transaction may still commit.
    NoPrimaryLock,
    /// The transaction is still running.
    Alive {
        /// The primary lock.
        lock: LockInfo,
        /// The transaction will commit after the caller's read, so the caller may ignore its locks.
        min_commit_ts_pushed: bool,
    },
}

/// Returns a transaction's status, and rolls it back if its lock has expired. An async commit is
/// left unchanged, because [`check_secondary_locks`] determines its outcome.
///
/// Clients cache a rollback and apply it to all locks of the transaction. Only a prewritten lock
/// names the final primary, because a client whose first lock request fails picks another one. So a
/// check for a pessimistic lock reports a rollback only if it removes a prewritten primary lock.
///
/// # Errors
/// [`MvccError::TxnNotFound`], [`MvccError::PrimaryMismatch`].
pub fn check_txn_status(
    view: &MvccReader<'_>,
    req: &CheckTxnStatus,
) -> Result<TxnEffect<TxnStatus>, TxnFailure> {
    let key = Key::new(&req.primary);
    let Some(lock) = view.lock(&key)?.filter(|lock| lock.start_ts == req.start_ts) else {
        return without_lock(view, req, &key, WriteBatch::new());
    };
    if req.verify_is_primary && lock.primary != req.primary {
        if req.resolving_pessimistic_lock || !lock.is_pessimistic() {
            let info = LockInfo { key: req.primary.clone(), lock: Box::new(lock) };
            return Err(MvccError::PrimaryMismatch(info).into());
        }
        // The caller found a prewritten key, so the transaction's primary can no longer change.
        // This pessimistic lock is therefore left over from before the primary was chosen.
        let mut writes = WriteBatch::new();
        remove_lock(&mut writes, &key);
        return without_lock(view, req, &key, writes);
    }
    if req.resolving_pessimistic_lock && lock.primary != req.primary {
        // The former primary is now a secondary, possibly of a committed transaction. A client that
        // does not ask for verification would not understand `PrimaryMismatch`.
        return Ok(TxnEffect::without_writes(TxnStatus::NoPrimaryLock));
    }
    with_lock(req, &key, lock)
}

fn with_lock(
    req: &CheckTxnStatus,
    key: &Key,
    mut lock: Lock,
) -> Result<TxnEffect<TxnStatus>, TxnFailure> {
    let alive = |lock: Lock, min_commit_ts_pushed| {
        let lock = LockInfo { key: req.primary.clone(), lock: Box::new(lock) };
        TxnStatus::Alive { lock, min_commit_ts_pushed }
    };
    if lock.async_commit.is_some() && !req.force_sync_commit {
        return Ok(TxnEffect::without_writes(alive(lock, false)));
    }
    let mut writes = WriteBatch::new();
    if lock.is_expired(req.current_ts) {
        if req.resolving_pessimistic_lock && lock.is_pessimistic() {
            return Ok(expire_pessimistic_lock(req, key, &lock));
        }
        roll_back(&mut writes, key, lock.start_ts, Some(&lock));
        return Ok(TxnEffect { writes, output: TxnStatus::TtlExpired });
    }
    let caller = req.caller_start_ts;
    // A client that sets no `min_commit_ts` would not handle a pushed one, so leave it zero.
    if !lock.min_commit_ts.is_zero() && !caller.is_max() && lock.min_commit_ts <= caller {
        lock.min_commit_ts = caller.next();
        replace_lock(&mut writes, key, &lock);
    }
    let pushed = caller.is_max() || (!caller.is_zero() && lock.min_commit_ts > caller);
    Ok(TxnEffect { writes, output: alive(lock, pushed) })
}

/// Removes an expired pessimistic lock. The transaction may continue, because its prewrite detects
/// a write to the key in the meantime.
fn expire_pessimistic_lock(req: &CheckTxnStatus, key: &Key, lock: &Lock) -> TxnEffect<TxnStatus> {
    let mut writes = WriteBatch::new();
    // Two cases need a rollback record. A check at `Tso::MAX` is meant to end the transaction. And
    // TiKV's Rust client, which sets no `min_commit_ts`, locks a key again when it writes it: that
    // would hide the loss of the lock under which it read the key.
    match req.current_ts.is_max() || lock.min_commit_ts.is_zero() {
        true => roll_back(&mut writes, key, lock.start_ts, Some(lock)),
        false => remove_lock(&mut writes, key),
    }
    TxnEffect { writes, output: TxnStatus::PessimisticLockExpired }
}

/// Returns the status if the primary has no lock. `writes` are to be applied with any result.
fn without_lock(
    view: &MvccReader<'_>,
    req: &CheckTxnStatus,
    key: &Key,
    mut writes: WriteBatch,
) -> Result<TxnEffect<TxnStatus>, TxnFailure> {
    let output = if let Some(commit_ts) = view.commits_since(key, req.start_ts)?.own_commit_ts {
        TxnStatus::Committed(commit_ts)
    } else if view.is_rolled_back(key, req.start_ts)? {
        // A rollback record on a former primary does not stop the transaction.
        match req.resolving_pessimistic_lock {
            true => TxnStatus::NoPrimaryLock,
            false => TxnStatus::RolledBack,
        }
    } else if !req.rollback_if_not_exist {
        let (start_ts, primary) = (req.start_ts, req.primary.clone());
        return Err(MvccError::TxnNotFound { start_ts, primary }.into());
    } else if req.resolving_pessimistic_lock {
        TxnStatus::NoPrimaryLock
    } else {
        roll_back(&mut writes, key, req.start_ts, None);
        TxnStatus::LockNotExistRolledBack
    };
    Ok(TxnEffect { writes, output })
}

/// The state of an async commit's secondary locks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecondaryLocks {
    /// All keys are locked.
    Locked(Vec<LockInfo>),
    /// The transaction is committed at this timestamp.
    Committed(Tso),
    /// A key was not locked and now has a rollback record.
    RolledBack,
}

/// Checks whether a transaction has prewritten all these user keys. The first key without its lock
/// decides: the transaction is rolled back there unless it has committed.
///
/// # Errors
/// The engine failed, or the locks exceed [`MAX_READ_BYTES`] ([`MvccError::Invalid`]).
pub fn check_secondary_locks(
    view: &MvccReader<'_>,
    start_ts: Tso,
    keys: &[Bytes],
) -> Result<TxnEffect<SecondaryLocks>, TxnFailure> {
    let (mut locks, mut bytes) = (Vec::new(), 0);
    for user_key in keys {
        let key = Key::new(user_key);
        let lock = view.lock(&key)?.filter(|lock| lock.start_ts == start_ts);
        match lock {
            Some(lock) if !lock.is_pessimistic() => {
                let lock = LockInfo { key: user_key.clone(), lock: Box::new(lock) };
                bytes += lock.wire_bytes();
                if bytes > MAX_READ_BYTES {
                    let reason =
                        "the locks are too large for one response: check fewer keys at once";
                    return Err(MvccError::Invalid(reason).into());
                }
                locks.push(lock);
            }
            lock => {
                let mut writes = WriteBatch::new();
                let commit_ts = roll_back_key(view, &mut writes, &key, start_ts, lock.as_ref())?;
                let output =
                    commit_ts.map_or(SecondaryLocks::RolledBack, SecondaryLocks::Committed);
                return Ok(TxnEffect { writes, output });
            }
        }
    }
    Ok(TxnEffect::without_writes(SecondaryLocks::Locked(locks)))
}
