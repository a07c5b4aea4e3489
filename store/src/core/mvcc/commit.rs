//! The second phase of 2PC: commit, rollback and lock resolution.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_engine::{EngineError, WriteBatch};
use quorate_proto::Tso;

use super::changes::{TxnEffect, commit_lock, remove_lock, roll_back};
use super::failure::{LockInfo, MvccError, TxnFailure};
use super::key::Key;
use super::record::Lock;
use super::view::MvccReader;

/// Atomically commits a transaction on the user keys `keys`. Returns its commit timestamp, which is
/// the existing one if the transaction was already committed.
///
/// # Errors
/// [`MvccError::CommitTsExpired`], [`MvccError::TxnLockNotFound`], [`MvccError::TooOld`].
pub fn commit(
    view: &MvccReader<'_>,
    start_ts: Tso,
    keys: &[Bytes],
    commit_ts: Tso,
) -> Result<TxnEffect<Tso>, TxnFailure> {
    check_order(start_ts, commit_ts)?;
    let (mut writes, mut actual_commit_ts) = (WriteBatch::with_capacity(2 * keys.len()), commit_ts);
    for user_key in keys {
        let key = Key::new(user_key);
        match view.lock(&key)? {
            Some(lock) if lock.start_ts == start_ts => {
                check_min_commit_ts(user_key, &lock, commit_ts)?;
                commit_lock(&mut writes, &key, &lock, commit_ts);
            }
            Some(_) | None => match view.commits_since(&key, start_ts)?.own_commit_ts {
                Some(earlier) => actual_commit_ts = earlier,
                None => {
                    view.check_outcome_retained(&key, start_ts)?;
                    return Err(
                        MvccError::TxnLockNotFound { start_ts, key: user_key.clone() }.into()
                    );
                }
            },
        }
    }
    Ok(TxnEffect { writes, output: actual_commit_ts })
}

fn check_order(start_ts: Tso, commit_ts: Tso) -> Result<(), MvccError> {
    match commit_ts > start_ts {
        true => Ok(()),
        false => Err(MvccError::Invalid("commit_ts must be above start_ts: get a new timestamp")),
    }
}

/// Checks `commit_ts` against the lock's `min_commit_ts`. A pessimistic lock is exempt.
fn check_min_commit_ts(user_key: &Bytes, lock: &Lock, commit_ts: Tso) -> Result<(), MvccError> {
    let &Lock { start_ts, min_commit_ts, .. } = lock;
    match commit_ts >= min_commit_ts || lock.is_pessimistic() {
        true => Ok(()),
        false => {
            let key = user_key.clone();
            Err(MvccError::CommitTsExpired { start_ts, commit_ts, key, min_commit_ts })
        }
    }
}

/// Atomically and permanently rolls back a transaction on the user keys `keys`, including those
/// that it has not prewritten yet.
///
/// # Errors
/// [`MvccError::Committed`], [`MvccError::TooOld`].
pub fn batch_rollback(
    view: &MvccReader<'_>,
    start_ts: Tso,
    keys: &[Bytes],
) -> Result<TxnEffect<()>, TxnFailure> {
    let mut writes = WriteBatch::with_capacity(2 * keys.len());
    for user_key in keys {
        let key = Key::new(user_key);
        let lock = view.lock(&key)?.filter(|lock| lock.start_ts == start_ts);
        if let Some(commit_ts) = roll_back_key(view, &mut writes, &key, start_ts, lock.as_ref())? {
            return Err(MvccError::Committed { start_ts, commit_ts }.into());
        }
        if lock.is_none() {
            view.check_outcome_retained(&key, start_ts)?;
        }
    }
    Ok(TxnEffect { writes, output: () })
}

/// Adds a key's rollback unless it is already recorded. Returns the commit timestamp instead if the
/// transaction has committed. `lock` is the transaction's lock on the key, if any.
pub(super) fn roll_back_key(
    view: &MvccReader<'_>,
    writes: &mut WriteBatch,
    key: &Key,
    start_ts: Tso,
    lock: Option<&Lock>,
) -> Result<Option<Tso>, EngineError> {
    if lock.is_none() {
        let commit_ts = view.commits_since(key, start_ts)?.own_commit_ts;
        if commit_ts.is_some() || view.is_rolled_back(key, start_ts)? {
            return Ok(commit_ts);
        }
    }
    roll_back(writes, key, start_ts, lock);
    Ok(None)
}

/// The outcome of a [`cleanup`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CleanupOutcome {
    /// The transaction is rolled back.
    RolledBack,
    /// The transaction had committed at this timestamp.
    Committed(Tso),
    /// The outcome of this async commit depends on its secondary locks: check them, then retry.
    Unknown(LockInfo),
}

/// Rolls back a transaction on its primary. If `current_ts` is set, the lock must have expired by
/// then.
///
/// # Errors
/// [`MvccError::Locked`] if the lock has not expired, and [`MvccError::PrimaryMismatch`] if the key
/// may be a former primary that has become a secondary.
pub fn cleanup(
    view: &MvccReader<'_>,
    start_ts: Tso,
    user_key: &Bytes,
    current_ts: Tso,
) -> Result<TxnEffect<CleanupOutcome>, TxnFailure> {
    let key = Key::new(user_key);
    let lock = view.lock(&key)?.filter(|lock| lock.start_ts == start_ts);
    if let Some(lock) = &lock {
        let info = || LockInfo { key: user_key.clone(), lock: Box::new(lock.clone()) };
        if !current_ts.is_zero() && !lock.is_expired(current_ts) {
            return Err(MvccError::Locked(info()).into());
        }
        if is_pessimistic_prewrite(lock) && lock.primary != user_key {
            return Err(MvccError::PrimaryMismatch(info()).into());
        }
        if lock.async_commit.is_some() {
            return Ok(TxnEffect::without_writes(CleanupOutcome::Unknown(info())));
        }
    }
    let mut writes = WriteBatch::new();
    let committed = roll_back_key(view, &mut writes, &key, start_ts, lock.as_ref())?;
    let output = committed.map_or(CleanupOutcome::RolledBack, CleanupOutcome::Committed);
    Ok(TxnEffect { writes, output })
}

/// Resolves locks by `outcomes`, which maps start timestamps to a commit timestamp, or to `None`
/// for a rollback. Keys that those transactions have not locked are skipped.
///
/// # Errors
/// [`MvccError::CommitTsExpired`] if a commit timestamp is below a lock's `min_commit_ts`.
pub fn resolve_locks(
    view: &MvccReader<'_>,
    outcomes: &BTreeMap<Tso, Option<Tso>>,
    keys: &[Key],
) -> Result<TxnEffect<()>, TxnFailure> {
    let mut writes = WriteBatch::with_capacity(2 * keys.len());
    for key in keys {
        let Some(mut lock) = view.lock(key)? else { continue };
        match outcomes.get(&lock.start_ts) {
            None => {}
            Some(None) => roll_back(&mut writes, key, lock.start_ts, Some(&lock)),
            Some(Some(commit_ts)) => {
                check_order(lock.start_ts, *commit_ts)?;
                let user_key = key.user_key();
                // A client can commit its primary below the `min_commit_ts` of a secondary. The
                // transaction is committed regardless, so once it is behind the safe point, ignore
                // that bound: the lock would otherwise block GC forever.
                let is_secondary = lock.async_commit.is_none() && lock.primary != user_key;
                if is_secondary && *commit_ts <= view.safe_point {
                    lock.min_commit_ts = Tso::ZERO;
                }
                check_min_commit_ts(&user_key, &lock, *commit_ts)?;
                commit_lock(&mut writes, key, &lock, *commit_ts);
            }
        }
    }
    Ok(TxnEffect { writes, output: () })
}

/// Splits the `keys` of a region-wide resolution into those that [`resolve_locks`] may take, and the
/// locks that only their own primary may roll back: the prewritten ones of pessimistic transactions.
///
/// Some clients roll back a whole region after checking the primary of one pessimistic lock. That
/// may be a former primary of a transaction that has committed since.
///
/// # Errors
/// The engine failed.
pub fn split_unverified_rollbacks(
    view: &MvccReader<'_>,
    outcomes: &BTreeMap<Tso, Option<Tso>>,
    keys: &[Key],
) -> Result<(Vec<Key>, Vec<LockInfo>), EngineError> {
    let is_unverified =
        |lock: &Lock| outcomes.get(&lock.start_ts) == Some(&None) && is_pessimistic_prewrite(lock);
    let (mut safe, mut unverified) = (Vec::new(), Vec::new());
    for key in keys {
        match view.lock(key)?.filter(is_unverified) {
            Some(lock) => unverified.push(LockInfo { key: key.user_key(), lock: Box::new(lock) }),
            None => safe.push(key.clone()),
        }
    }
    Ok((safe, unverified))
}

/// Returns true for a prewritten lock of a transaction that may have changed its primary.
fn is_pessimistic_prewrite(lock: &Lock) -> bool {
    !lock.for_update_ts.is_zero() && !lock.is_pessimistic()
}

/// Removes the pessimistic locks that a transaction took up to `for_update_ts`. No rollback record
/// is written, so the transaction may lock the keys again.
///
/// # Errors
/// The engine failed.
pub fn pessimistic_rollback(
    view: &MvccReader<'_>,
    start_ts: Tso,
    keys: &[Key],
    for_update_ts: Tso,
) -> Result<TxnEffect<()>, TxnFailure> {
    let mut writes = WriteBatch::with_capacity(keys.len());
    for key in keys {
        let is_old = |lock: &Lock| {
            lock.start_ts == start_ts
                && lock.is_pessimistic()
                && lock.for_update_ts <= for_update_ts
        };
        if view.lock(key)?.as_ref().is_some_and(is_old) {
            remove_lock(&mut writes, key);
        }
    }
    Ok(TxnEffect { writes, output: () })
}
