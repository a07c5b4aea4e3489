//! Reads of single keys at a timestamp.

use std::cell::OnceCell;

use bytes::Bytes;
use quorate_engine::EngineError;
use quorate_proto::Tso;

use super::failure::{LockInfo, MvccError, TxnFailure};
use super::key::Key;
use super::memory_locks::MemoryLockId;
use super::rc_check_ts;
use super::record::{Lock, LockKind};
use super::view::{MvccReader, ValueLocation};

/// The timestamp, isolation level and known lock outcomes of a read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadAt {
    /// The read sees commits up to this timestamp; [`Tso::MAX`] reads the newest.
    pub ts: Tso,
    /// Whether to read committed data regardless of locks (isolation level RC).
    pub ignores_locks: bool,
    /// Whether a newer version or a lock is a write conflict (isolation level `RCCheckTS`).
    pub rejects_newer: bool,
    /// Whether to return each value's commit timestamp.
    pub needs_commit_ts: bool,
    /// Transactions that the client knows to be rolled back or to commit after the read timestamp.
    pub resolved_locks: Vec<Tso>,
    /// Transactions that the client knows to have committed before the read timestamp.
    pub committed_locks: Vec<Tso>,
    /// The next memory lock id at the time when the read was first blocked. The read ignores memory
    /// locks added later; otherwise a read at [`Tso::MAX`] could starve on a frequently written
    /// key.
    pub memory_lock_cutoff: OnceCell<MemoryLockId>,
}

/// A value that was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundValue {
    /// The value; empty for a key-only read.
    pub value: Bytes,
    /// The commit timestamp, or zero if the value was read from a committed transaction's lock.
    pub commit_ts: Tso,
}

/// A user key with its value, or with the lock that blocks reading it.
pub type Row = (Bytes, Result<FoundValue, LockInfo>);

/// The effect of a lock on a read.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum LockEffect {
    /// The read ignores the lock.
    None,
    /// The lock's transaction is committed, so read the lock's value.
    Committed,
    /// The lock must be resolved first.
    Blocks,
}

impl ReadAt {
    /// Creates a snapshot read at `ts` that knows no lock outcomes.
    pub fn new(ts: Tso) -> Self {
        Self { ts, ..Self::default() }
    }

    /// Sets [`Self::needs_commit_ts`].
    #[must_use]
    pub fn with_commit_ts(self, needs_commit_ts: bool) -> Self {
        Self { needs_commit_ts, ..self }
    }

    pub(super) fn check(&self, view: &MvccReader<'_>) -> Result<(), MvccError> {
        let (ts, safe_point) = (self.ts, view.safe_point);
        if ts >= safe_point { Ok(()) } else { Err(MvccError::TooOld { ts, safe_point }) }
    }

    pub(super) fn check_lock(&self, user_key: &[u8], lock: &Lock) -> LockEffect {
        let changes_value = match lock.kind {
            LockKind::Put | LockKind::Delete => true,
            LockKind::Lock | LockKind::Pessimistic => false,
        };
        if self.ignores_locks
            || !changes_value
            || lock.start_ts > self.ts
            || lock.min_commit_ts > self.ts
            || self.resolved_locks.contains(&lock.start_ts)
        {
            return LockEffect::None;
        }
        if self.committed_locks.contains(&lock.start_ts) {
            // The commit timestamp is not stored in the lock.
            return if self.needs_commit_ts { LockEffect::Blocks } else { LockEffect::Committed };
        }
        // A read at `Tso::MAX` can skip a primary lock: its transaction has not committed yet,
        // unless it uses async commit.
        if self.ts.is_max() && lock.primary == user_key && lock.async_commit.is_none() {
            return LockEffect::None;
        }
        LockEffect::Blocks
    }
}

/// Returns the value of a user key.
///
/// # Errors
/// [`MvccError::Locked`], [`MvccError::TooOld`], [`MvccError::WriteConflict`].
pub fn get(
    view: &MvccReader<'_>,
    at: &ReadAt,
    user_key: &Bytes,
) -> Result<Option<FoundValue>, TxnFailure> {
    at.check(view)?;
    let key = Key::new(user_key);
    rc_check_ts::check_key(view, at, &key)?;
    // Read the lock before the version. In the opposite order, both reads would miss a commit that
    // is applied between them.
    if !at.ignores_locks
        && let Some(lock) = view.lock(&key)?
    {
        match at.check_lock(user_key, &lock) {
            LockEffect::None => {}
            LockEffect::Committed => return read_from_lock(view, &key, lock),
            LockEffect::Blocks => {
                let (key, lock) = (user_key.clone(), Box::new(lock));
                return Err(MvccError::Locked(LockInfo { key, lock }).into());
            }
        }
    }
    let Some(version) = view.version(&key, at.ts)? else { return Ok(None) };
    let commit_ts = version.commit_ts;
    Ok(Some(FoundValue { value: view.value(&key, version)?, commit_ts }))
}

/// Returns the value in a lock whose transaction is known to be committed.
pub(super) fn read_from_lock(
    view: &MvccReader<'_>,
    key: &Key,
    lock: Lock,
) -> Result<Option<FoundValue>, TxnFailure> {
    let value = match (lock.kind, lock.value) {
        (LockKind::Put, Some(value)) => value,
        (LockKind::Put, None) => view.long_value(key, lock.start_ts)?,
        (LockKind::Delete | LockKind::Lock | LockKind::Pessimistic, _) => return Ok(None),
    };
    Ok(Some(FoundValue { value, commit_ts: Tso::ZERO }))
}

/// Returns the rows of user keys in request order, omitting keys without a value.
///
/// # Errors
/// [`MvccError::TooOld`], [`MvccError::WriteConflict`].
pub fn batch_get(
    view: &MvccReader<'_>,
    at: &ReadAt,
    keys: &[Bytes],
) -> Result<Vec<Row>, TxnFailure> {
    let mut rows = Vec::with_capacity(keys.len());
    for user_key in keys {
        match get(view, at, user_key) {
            Ok(None) => {}
            Ok(Some(found)) => rows.push((user_key.clone(), Ok(found))),
            Err(TxnFailure::Txn(MvccError::Locked(lock))) => {
                rows.push((user_key.clone(), Err(lock)))
            }
            Err(error) => return Err(error),
        }
    }
    Ok(rows)
}

/// One version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyVersion {
    /// The commit timestamp.
    pub commit_ts: Tso,
    /// The start timestamp of the transaction that wrote it.
    pub start_ts: Tso,
    /// The value, or `None` for a deletion.
    pub value: Option<Bytes>,
}

/// Returns all remaining versions of a user key, newest first, for debugging and tests.
///
/// # Errors
/// The engine failed.
pub fn versions_of(view: &MvccReader<'_>, user_key: &[u8]) -> Result<Vec<KeyVersion>, EngineError> {
    let key = Key::new(user_key);
    let mut found = Vec::new();
    for (commit_ts, start_ts, value) in view.versions(&key)? {
        let value = match value {
            None => None,
            Some(ValueLocation::Inline(value)) => Some(value),
            Some(ValueLocation::Separate) => Some(view.long_value(&key, start_ts)?),
        };
        found.push(KeyVersion { commit_ts, start_ts, value });
    }
    Ok(found)
}
