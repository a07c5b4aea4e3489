//! Reads of single keys at a timestamp.

use std::cell::OnceCell;

use bytes::Bytes;
use quorate_consensus::engine::EngineError;
use quorate_proto::Tso;

use super::error::{LockInfo, MvccError, TxnFailure};
use super::key::Key;
use super::memory_locks::Publication;
use super::newer;
use super::record::{Lock, LockKind};
use super::view::{Stored, View};

/// When to read, and which locks are no obstacle.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadAt {
    /// What was committed up to then is seen; [`Tso::MAX`] for the newest.
    pub ts: Tso,
    /// The newest of what is committed, whoever is about to change it (isolation level RC).
    pub ignores_locks: bool,
    /// A newer version or a lock is a write conflict (isolation level `RCCheckTS`).
    pub rejects_newer: bool,
    /// The client wants to know when each value was committed.
    pub needs_commit_ts: bool,
    /// Transactions that the client knows to be rolled back, or to commit later than it reads.
    pub resolved_locks: Vec<Tso>,
    /// Transactions that the client knows to have committed before it reads.
    pub committed_locks: Vec<Tso>,
    /// The first memory lock that came after it had met one. It waits for none from there on, or a read of
    /// the newest would wait for as long as its key is written.
    pub came_before: OnceCell<Publication>,
}

/// A value that was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The value; empty where only keys are wanted.
    pub value: Bytes,
    /// When it was committed; zero where only its lock is there yet.
    pub commit_ts: Tso,
}

/// A key of several: its value, or the lock that is in the way.
pub type Row = (Bytes, Result<Found, LockInfo>);

/// What a lock means to a read.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// Nothing.
    None,
    /// What it holds is committed.
    Committed,
    /// The outcome has to be known first.
    Blocks,
}

impl ReadAt {
    /// A read of a moment, with nothing known of any lock.
    pub fn new(ts: Tso) -> Self {
        Self { ts, ..Self::default() }
    }

    /// Sets [`Self::needs_commit_ts`].
    #[must_use]
    pub fn with_commit_ts(self, needs_commit_ts: bool) -> Self {
        Self { needs_commit_ts, ..self }
    }

    pub(super) fn check(&self, view: &View<'_>) -> Result<(), MvccError> {
        let (ts, safe_point) = (self.ts, view.safe_point);
        if ts >= safe_point { Ok(()) } else { Err(MvccError::TooOld { ts, safe_point }) }
    }

    pub(super) fn meets(&self, plain: &[u8], lock: &Lock) -> Obstacle {
        let changes = match lock.kind {
            LockKind::Put | LockKind::Delete => true,
            LockKind::Lock | LockKind::Pessimistic => false,
        };
        if self.ignores_locks
            || !changes
            || lock.start_ts > self.ts
            || lock.min_commit_ts > self.ts
            || self.resolved_locks.contains(&lock.start_ts)
        {
            return Obstacle::None;
        }
        if self.committed_locks.contains(&lock.start_ts) {
            // A lock does not know its commit timestamp.
            return if self.needs_commit_ts { Obstacle::Blocks } else { Obstacle::Committed };
        }
        // The newest that is committed: this transaction is not, unless its locks commit it.
        if self.ts.is_max() && lock.primary == plain && lock.async_commit.is_none() {
            return Obstacle::None;
        }
        Obstacle::Blocks
    }
}

/// The value of a plain key.
///
/// # Errors
/// [`MvccError::Locked`], [`MvccError::TooOld`], [`MvccError::WriteConflict`].
pub fn get(view: &View<'_>, at: &ReadAt, plain: &Bytes) -> Result<Option<Found>, TxnFailure> {
    at.check(view)?;
    let key = Key::new(plain);
    newer::check_key(view, at, &key)?;
    // The lock first: a commit that is applied in between is then seen as one.
    if !at.ignores_locks
        && let Some(lock) = view.lock(&key)?
    {
        match at.meets(plain, &lock) {
            Obstacle::None => {}
            Obstacle::Committed => return held(view, &key, lock),
            Obstacle::Blocks => {
                let (key, lock) = (plain.clone(), Box::new(lock));
                return Err(MvccError::Locked(LockInfo { key, lock }).into());
            }
        }
    }
    let Some(version) = view.version(&key, at.ts)? else { return Ok(None) };
    let commit_ts = version.commit_ts;
    Ok(Some(Found { value: view.value(&key, version)?, commit_ts }))
}

/// What a lock holds, for whoever knows that it is committed.
pub(super) fn held(view: &View<'_>, key: &Key, lock: Lock) -> Result<Option<Found>, TxnFailure> {
    let value = match (lock.kind, lock.value) {
        (LockKind::Put, Some(value)) => value,
        (LockKind::Put, None) => view.long_value(key, lock.start_ts)?,
        (LockKind::Delete | LockKind::Lock | LockKind::Pessimistic, _) => return Ok(None),
    };
    Ok(Some(Found { value, commit_ts: Tso::ZERO }))
}

/// The values of plain keys, in the order asked for; those without a value are left out.
///
/// # Errors
/// [`MvccError::TooOld`].
pub fn batch_get(view: &View<'_>, at: &ReadAt, keys: &[Bytes]) -> Result<Vec<Row>, TxnFailure> {
    let mut rows = Vec::with_capacity(keys.len());
    for plain in keys {
        match get(view, at, plain) {
            Ok(None) => {}
            Ok(Some(found)) => rows.push((plain.clone(), Ok(found))),
            Err(TxnFailure::Txn(MvccError::Locked(lock))) => rows.push((plain.clone(), Err(lock))),
            Err(error) => return Err(error),
        }
    }
    Ok(rows)
}

/// One version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionOf {
    /// When it was committed.
    pub commit_ts: Tso,
    /// By which transaction.
    pub start_ts: Tso,
    /// What it put; `None` for a deletion.
    pub value: Option<Bytes>,
}

/// All versions of a plain key that are not collected yet, the newest first. For people who look for a
/// fault, and for checks.
///
/// # Errors
/// The engine.
pub fn versions_of(view: &View<'_>, plain: &[u8]) -> Result<Vec<VersionOf>, EngineError> {
    let key = Key::new(plain);
    let mut found = Vec::new();
    for (commit_ts, start_ts, value) in view.versions(&key)? {
        let value = match value {
            None => None,
            Some(Stored::Here(value)) => Some(value),
            Some(Stored::Apart) => Some(view.long_value(&key, start_ts)?),
        };
        found.push(VersionOf { commit_ts, start_ts, value });
    }
    Ok(found)
}
