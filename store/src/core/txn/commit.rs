//! The second phase: commits and rollbacks of keys by their transaction, or for it.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_consensus::engine::{EngineError, WriteBatch};
use quorate_proto::Tso;

use super::changes::{TxnEffect, commit_lock, remove_lock, roll_back};
use super::error::{LockInfo, MvccError, TxnFailure};
use super::key::Key;
use super::record::Lock;
use super::view::View;

/// Commits plain keys of a transaction, all of them or none. Returns when it committed: earlier than
/// asked for where somebody has finished it already.
///
/// # Errors
/// [`MvccError::CommitTsExpired`], [`MvccError::TxnLockNotFound`], [`MvccError::TooOld`].
pub fn commit(
    view: &View<'_>,
    start_ts: Tso,
    keys: &[Bytes],
    commit_ts: Tso,
) -> Result<TxnEffect<Tso>, TxnFailure> {
    check_order(start_ts, commit_ts)?;
    let (mut writes, mut committed) = (WriteBatch::with_capacity(2 * keys.len()), commit_ts);
    for plain in keys {
        let key = Key::new(plain);
        match view.lock(&key)? {
            Some(lock) if lock.start_ts == start_ts => {
                check_promise(plain, &lock, commit_ts)?;
                commit_lock(&mut writes, &key, &lock, commit_ts);
            }
            Some(_) | None => match view.since(&key, start_ts)?.own {
                Some(earlier) => committed = earlier,
                None => {
                    view.check_remembered(&key, start_ts)?;
                    return Err(MvccError::TxnLockNotFound { start_ts, key: plain.clone() }.into());
                }
            },
        }
    }
    Ok(TxnEffect { writes, answer: committed })
}

fn check_order(start_ts: Tso, commit_ts: Tso) -> Result<(), MvccError> {
    match commit_ts > start_ts {
        true => Ok(()),
        false => {
            Err(MvccError::Invalid("a transaction commits after it began: ask for a timestamp"))
        }
    }
}

/// Whether the lock may commit at that timestamp. It may go at any, where it holds nothing.
fn check_promise(plain: &Bytes, lock: &Lock, commit_ts: Tso) -> Result<(), MvccError> {
    let &Lock { start_ts, min_commit_ts, .. } = lock;
    match commit_ts >= min_commit_ts || lock.is_pessimistic() {
        true => Ok(()),
        false => {
            let key = plain.clone();
            Err(MvccError::CommitTsExpired { start_ts, commit_ts, key, min_commit_ts })
        }
    }
}

/// Rolls back plain keys of a transaction, all of them or none, for good: also those that it has not
/// come to yet.
///
/// # Errors
/// [`MvccError::Committed`], [`MvccError::TooOld`].
pub fn batch_rollback(
    view: &View<'_>,
    start_ts: Tso,
    keys: &[Bytes],
) -> Result<TxnEffect<()>, TxnFailure> {
    let mut writes = WriteBatch::with_capacity(2 * keys.len());
    for plain in keys {
        let key = Key::new(plain);
        let lock = view.lock(&key)?.filter(|lock| lock.start_ts == start_ts);
        if let Some(commit_ts) = roll_back_key(view, &mut writes, &key, start_ts, lock.as_ref())? {
            return Err(MvccError::Committed { start_ts, commit_ts }.into());
        }
        if lock.is_none() {
            view.check_remembered(&key, start_ts)?;
        }
    }
    Ok(TxnEffect { writes, answer: () })
}

/// Adds the rollback of a key, where it is not known already; returns the commit that forbids it.
/// `lock` is that of the transaction.
pub(super) fn roll_back_key(
    view: &View<'_>,
    writes: &mut WriteBatch,
    key: &Key,
    start_ts: Tso,
    lock: Option<&Lock>,
) -> Result<Option<Tso>, EngineError> {
    if lock.is_none() {
        let own = view.since(key, start_ts)?.own;
        if own.is_some() || view.is_rolled_back(key, start_ts)? {
            return Ok(own);
        }
    }
    roll_back(writes, key, start_ts, lock);
    Ok(None)
}

/// What became of a transaction that was to be cleaned up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cleaned {
    /// It is rolled back.
    RolledBack,
    /// It had committed.
    Committed(Tso),
    /// It may be committed, which depends on its other locks: ask those, then again.
    Unknown(LockInfo),
}

/// Rolls a transaction back on its primary; with a `current_ts` only if its lock has expired by then.
///
/// # Errors
/// [`MvccError::Locked`] where it has not.
pub fn cleanup(
    view: &View<'_>,
    start_ts: Tso,
    plain: &Bytes,
    current_ts: Tso,
) -> Result<TxnEffect<Cleaned>, TxnFailure> {
    let key = Key::new(plain);
    let lock = view.lock(&key)?.filter(|lock| lock.start_ts == start_ts);
    if let Some(lock) = &lock {
        let info = || LockInfo { key: plain.clone(), lock: Box::new(lock.clone()) };
        if !current_ts.is_zero() && !lock.is_expired(current_ts) {
            return Err(MvccError::Locked(info()).into());
        }
        if lock.async_commit.is_some() {
            return Ok(TxnEffect::none(Cleaned::Unknown(info())));
        }
    }
    let mut writes = WriteBatch::new();
    let committed = roll_back_key(view, &mut writes, &key, start_ts, lock.as_ref())?;
    let answer = committed.map_or(Cleaned::RolledBack, Cleaned::Committed);
    Ok(TxnEffect { writes, answer })
}

/// Releases locks of transactions whose outcome is known: committed then, or rolled back (`None`).
/// Keys that are not locked by them (any more) are left alone, and so are all others.
///
/// # Errors
/// [`MvccError::CommitTsExpired`]: the outcome cannot be right.
pub fn resolve_locks(
    view: &View<'_>,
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
                let plain = key.plain();
                // A client can commit its primary below the `min_commit_ts` of a secondary. The
                // primary decides, so behind the safe point that lock must not block collection.
                let is_secondary = lock.async_commit.is_none() && lock.primary != plain;
                if is_secondary && *commit_ts <= view.safe_point {
                    lock.min_commit_ts = Tso::ZERO;
                }
                check_promise(&plain, &lock, *commit_ts)?;
                commit_lock(&mut writes, key, &lock, *commit_ts);
            }
        }
    }
    Ok(TxnEffect { writes, answer: () })
}

/// Removes pessimistic locks of a transaction that it took up to `for_update_ts`. Nothing is
/// remembered of them: it may lock the keys again.
///
/// # Errors
/// The engine.
pub fn pessimistic_rollback(
    view: &View<'_>,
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
    Ok(TxnEffect { writes, answer: () })
}
