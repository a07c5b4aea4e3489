//! What others ask about a transaction that is in their way, and its client to keep it alive.

use bytes::Bytes;
use quorate_consensus::engine::WriteBatch;
use quorate_proto::Tso;
use quorate_proto::limits::MAX_READ_BYTES;

use super::changes::{TxnEffect, remove_lock, replace_lock, roll_back};
use super::commit::roll_back_key;
use super::error::{LockInfo, MvccError, TxnFailure};
use super::key::Key;
use super::record::Lock;
use super::view::View;

/// Lets the lock of a transaction live for at least so long after its start. Returns how long it does.
///
/// # Errors
/// [`MvccError::TxnNotFound`].
pub fn heart_beat(
    view: &View<'_>,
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
        return Ok(TxnEffect::none(lock.ttl_ms));
    }
    lock.ttl_ms = ttl_ms;
    let mut writes = WriteBatch::new();
    replace_lock(&mut writes, &key, &lock);
    Ok(TxnEffect { writes, answer: ttl_ms })
}

/// A question about a transaction, for its primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckTxnStatus {
    /// The plain key that its lock names.
    pub primary: Bytes,
    /// Names the transaction.
    pub start_ts: Tso,
    /// Who asks; [`Tso::MAX`] for a read of the newest, zero where nobody reads.
    pub caller_start_ts: Tso,
    /// Now, by placement's clock.
    pub current_ts: Tso,
    /// Where nothing is known of the transaction, it shall not begin any more.
    pub rollback_if_not_exist: bool,
    /// It is known that it does not commit with its locks, whatever its primary's says.
    pub force_sync_commit: bool,
    /// The lock in the way is pessimistic, so the transaction may still choose another primary.
    pub resolving_pessimistic_lock: bool,
    /// The primary's lock must name itself.
    pub verify_is_primary: bool,
}

/// What is known of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnStatus {
    /// It committed.
    Committed(Tso),
    /// It had been rolled back.
    RolledBack,
    /// Its lock had expired: it is rolled back now.
    TtlExpired,
    /// Nothing was known of it: it is rolled back now.
    LockNotExistRolledBack,
    /// It is under way.
    Alive {
        /// Its primary's lock.
        lock: LockInfo,
        /// The caller may pass its locks: it commits later than the caller reads.
        min_commit_ts_pushed: bool,
    },
}

/// Finds out what became of a transaction, and ends it where its client seems to be gone. One that
/// commits with its locks is never touched: [`check_secondary_locks`] says what became of it.
///
/// The end is for good, also where all that it had were pessimistic locks, which TiKV would let it take
/// anew. For there are clients that release every lock in a region then, and would tear apart what had been
/// prewritten meanwhile.
///
/// # Errors
/// [`MvccError::TxnNotFound`], [`MvccError::PrimaryMismatch`].
pub fn check_txn_status(
    view: &View<'_>,
    ask: &CheckTxnStatus,
) -> Result<TxnEffect<TxnStatus>, TxnFailure> {
    let key = Key::new(&ask.primary);
    let Some(lock) = view.lock(&key)?.filter(|lock| lock.start_ts == ask.start_ts) else {
        return without_lock(view, ask, &key, WriteBatch::new());
    };
    if ask.verify_is_primary && lock.primary != ask.primary {
        if ask.resolving_pessimistic_lock || !lock.is_pessimistic() {
            let info = LockInfo { key: ask.primary.clone(), lock: Box::new(lock) };
            return Err(MvccError::PrimaryMismatch(info).into());
        }
        // Whoever asks has met a prewritten key, which names the primary for good. So this lock is a
        // leftover of before that was chosen.
        let mut writes = WriteBatch::new();
        remove_lock(&mut writes, &key);
        return without_lock(view, ask, &key, writes);
    }
    with_lock(ask, &key, lock)
}

fn with_lock(
    ask: &CheckTxnStatus,
    key: &Key,
    mut lock: Lock,
) -> Result<TxnEffect<TxnStatus>, TxnFailure> {
    let alive = |lock: Lock, min_commit_ts_pushed| {
        let lock = LockInfo { key: ask.primary.clone(), lock: Box::new(lock) };
        TxnStatus::Alive { lock, min_commit_ts_pushed }
    };
    if lock.async_commit.is_some() && !ask.force_sync_commit {
        return Ok(TxnEffect::none(alive(lock, false)));
    }
    let mut writes = WriteBatch::new();
    if lock.is_expired(ask.current_ts) {
        roll_back(&mut writes, key, lock.start_ts, Some(&lock));
        return Ok(TxnEffect { writes, answer: TxnStatus::TtlExpired });
    }
    let caller = ask.caller_start_ts;
    // Zero: its client would not notice that the commit has to come later.
    if !lock.min_commit_ts.is_zero() && !caller.is_max() && lock.min_commit_ts <= caller {
        lock.min_commit_ts = caller.next();
        replace_lock(&mut writes, key, &lock);
    }
    let pushed = caller.is_max() || (!caller.is_zero() && lock.min_commit_ts > caller);
    Ok(TxnEffect { writes, answer: alive(lock, pushed) })
}

/// `writes` has what is to be done in any case.
fn without_lock(
    view: &View<'_>,
    ask: &CheckTxnStatus,
    key: &Key,
    mut writes: WriteBatch,
) -> Result<TxnEffect<TxnStatus>, TxnFailure> {
    let answer = if let Some(commit_ts) = view.since(key, ask.start_ts)?.own {
        TxnStatus::Committed(commit_ts)
    } else if view.is_rolled_back(key, ask.start_ts)? {
        TxnStatus::RolledBack
    } else if !ask.rollback_if_not_exist {
        let (start_ts, primary) = (ask.start_ts, ask.primary.clone());
        return Err(MvccError::TxnNotFound { start_ts, primary }.into());
    } else {
        roll_back(&mut writes, key, ask.start_ts, None);
        TxnStatus::LockNotExistRolledBack
    };
    Ok(TxnEffect { writes, answer })
}

/// What the secondaries of a transaction say that commits with its locks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecondaryLocks {
    /// All of them are locked.
    Locked(Vec<LockInfo>),
    /// It is committed.
    Committed(Tso),
    /// One of them was not locked, and never will be.
    RolledBack,
}

/// Looks whether a transaction has locked all of these plain keys. The first one that it has not
/// decides: it is rolled back there unless it had committed.
///
/// # Errors
/// The engine.
pub fn check_secondary_locks(
    view: &View<'_>,
    start_ts: Tso,
    keys: &[Bytes],
) -> Result<TxnEffect<SecondaryLocks>, TxnFailure> {
    let (mut locks, mut bytes) = (Vec::new(), 0);
    for plain in keys {
        let key = Key::new(plain);
        let lock = view.lock(&key)?.filter(|lock| lock.start_ts == start_ts);
        match lock {
            Some(lock) if !lock.is_pessimistic() => {
                let lock = LockInfo { key: plain.clone(), lock: Box::new(lock) };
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
                let own = roll_back_key(view, &mut writes, &key, start_ts, lock.as_ref())?;
                let answer = own.map_or(SecondaryLocks::RolledBack, SecondaryLocks::Committed);
                return Ok(TxnEffect { writes, answer });
            }
        }
    }
    Ok(TxnEffect::none(SecondaryLocks::Locked(locks)))
}
