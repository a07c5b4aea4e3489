//! Pessimistic locks, which a transaction acquires before its prewrite.

use bytes::Bytes;
use quorate_engine::WriteBatch;
use quorate_proto::Tso;
use quorate_proto::limits::{MAX_READ_BYTES, PAIR_OVERHEAD};

use super::changes::{TxnEffect, replace_lock};
use super::failure::{ConflictReason, LockInfo, MvccError, TxnFailure};
use super::key::Key;
use super::record::{Lock, LockKind};
use super::view::{MvccReader, Version};

/// A request for pessimistic locks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PessimisticLock {
    /// The transaction's start timestamp.
    pub start_ts: Tso,
    /// The transaction's primary key.
    pub primary: Bytes,
    /// The user keys, each with a flag that requires it not to exist.
    pub keys: Vec<(Bytes, bool)>,
    /// See [`Lock::ttl_ms`].
    pub ttl_ms: u64,
    /// The timestamp up to which the transaction has seen commits.
    pub for_update_ts: Tso,
    /// See [`Lock::min_commit_ts`].
    pub min_commit_ts: Tso,
    /// The information to return about each key.
    pub return_mode: ReturnMode,
    /// Whether to skip locking keys that have no value.
    pub only_if_exists: bool,
    /// Whether to lock a single key despite a later commit, and report the conflict.
    pub force: bool,
}

/// The information that a client requests about the keys that it locks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReturnMode {
    /// Nothing.
    #[default]
    Nothing,
    /// Whether each key exists.
    Existence,
    /// Each key's value.
    Values,
}

/// The result for one key of a pessimistic lock request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockedKey {
    /// Whether the key exists. Valid only if requested or if `conflict_ts` is set.
    pub exists: bool,
    /// The newest value, if requested or if `conflict_ts` is set.
    pub value: Option<Bytes>,
    /// The timestamp of a commit after `for_update_ts`. The lock was taken at that timestamp.
    pub conflict_ts: Option<Tso>,
}

/// Locks all keys or none. After [`MvccError::Locked`], the caller may wait for that lock and
/// retry.
///
/// # Errors
/// The error of the first key that cannot be locked.
pub fn pessimistic_lock(
    view: &MvccReader<'_>,
    request: &PessimisticLock,
) -> Result<TxnEffect<Vec<LockedKey>>, TxnFailure> {
    view.check_start(request.start_ts)?;
    if request.force && request.keys.len() != 1 {
        return Err(MvccError::Invalid("ForceLock mode supports exactly one key").into());
    }
    if request.only_if_exists && request.return_mode != ReturnMode::Values {
        let reason = "lock_only_if_exists requires return_values";
        return Err(MvccError::Invalid(reason).into());
    }
    let (mut writes, mut output) = (WriteBatch::with_capacity(request.keys.len()), Vec::new());
    let mut bytes = 0;
    for (user_key, must_not_exist) in &request.keys {
        let locker = KeyLocker { view, request, user_key, key: Key::new(user_key) };
        let (locked, lock) = locker.take(*must_not_exist)?;
        bytes += PAIR_OVERHEAD + locked.value.as_ref().map_or(0, Bytes::len);
        if bytes > MAX_READ_BYTES {
            return Err(MvccError::Invalid(
                "the values are too large for one response: lock fewer keys at once",
            )
            .into());
        }
        if let Some(lock) = lock {
            replace_lock(&mut writes, &locker.key, &lock);
        }
        output.push(locked);
    }
    Ok(TxnEffect { writes, output })
}

/// Checks and locks one key of a [`PessimisticLock`] request.
struct KeyLocker<'a> {
    view: &'a MvccReader<'a>,
    request: &'a PessimisticLock,
    user_key: &'a Bytes,
    key: Key,
}

impl KeyLocker<'_> {
    /// Returns the key's result and the lock to write, if any.
    fn take(&self, must_not_exist: bool) -> Result<(LockedKey, Option<Lock>), TxnFailure> {
        let PessimisticLock { start_ts, for_update_ts, .. } = *self.request;
        let held = match self.view.lock(&self.key)? {
            Some(lock) if lock.start_ts != start_ts => {
                let (key, lock) = (self.user_key.clone(), Box::new(lock));
                return Err(MvccError::Locked(LockInfo { key, lock }).into());
            }
            Some(lock) if !lock.is_pessimistic() => {
                let reason = "the key is already prewritten: lock keys before the prewrite";
                return Err(MvccError::Invalid(reason).into());
            }
            held => held,
        };
        let conflict = match &held {
            // A forced lock is taken at the timestamp of the conflicting commit. If the held lock
            // is later than the request, as on a retry, report that conflict again.
            Some(lock) => (lock.for_update_ts > for_update_ts && self.request.force)
                .then_some((lock.start_ts, lock.for_update_ts)),
            None => self.check_history()?,
        };
        let newest = self.view.version(&self.key, Tso::MAX)?;
        if must_not_exist && newest.is_some() {
            // Prefer a write conflict to `AlreadyExists`: the client then retries at a newer
            // `for_update_ts`, at which the key may no longer exist.
            return Err(match conflict {
                Some(other_txn) => self.conflict(other_txn),
                None => MvccError::AlreadyExists { key: self.user_key.clone() }.into(),
            });
        }
        let exists = newest.is_some();
        let conflict_ts = conflict.map(|(_, commit_ts)| commit_ts);
        let locked = self.describe(newest, conflict_ts)?;
        if self.request.only_if_exists && !exists {
            return match conflict {
                Some(other_txn) if held.is_none() => Err(self.conflict(other_txn)),
                Some(_) | None => Ok((locked, None)),
            };
        }
        Ok((locked, self.lock(held, conflict_ts)))
    }

    /// Rejects a finished transaction or a write conflict. In force mode, a write conflict is not
    /// an error: the result is the conflicting transaction's start and commit timestamps.
    fn check_history(&self) -> Result<Option<(Tso, Tso)>, TxnFailure> {
        let PessimisticLock { start_ts, for_update_ts, force, .. } = *self.request;
        let since = self.view.commits_since(&self.key, start_ts)?;
        if let Some(commit_ts) = since.own_commit_ts {
            // This request is a late duplicate. The transaction has committed, so it would never
            // release a new lock.
            return Err(MvccError::Committed { start_ts, commit_ts }.into());
        }
        if self.view.is_rolled_back(&self.key, start_ts)? {
            return Err(MvccError::RolledBack { start_ts, key: self.user_key.clone() }.into());
        }
        let later_commit = since.newest.filter(|(commit_ts, _)| *commit_ts > for_update_ts);
        let later_commit =
            later_commit.map(|(commit_ts, other_start_ts)| (other_start_ts, commit_ts));
        match later_commit {
            Some(other_txn) if !force => Err(self.conflict(other_txn)),
            later_commit => Ok(later_commit),
        }
    }

    fn describe(
        &self,
        newest: Option<Version>,
        conflict_ts: Option<Tso>,
    ) -> Result<LockedKey, TxnFailure> {
        // After a conflict the client must read again, so return the value.
        let return_mode =
            if conflict_ts.is_some() { ReturnMode::Values } else { self.request.return_mode };
        let exists = return_mode != ReturnMode::Nothing && newest.is_some();
        let value = match (return_mode, newest) {
            (ReturnMode::Values, Some(newest)) => Some(self.view.value(&self.key, newest)?),
            (ReturnMode::Nothing | ReturnMode::Existence | ReturnMode::Values, _) => None,
        };
        Ok(LockedKey { exists, value, conflict_ts })
    }

    /// Returns the lock to write, or `None` if the held lock is up to date.
    fn lock(&self, held: Option<Lock>, conflict_ts: Option<Tso>) -> Option<Lock> {
        let request = self.request;
        let is_own = |lock: &Lock| lock.start_ts == request.start_ts && lock.is_pessimistic();
        assert!(
            held.as_ref().is_none_or(is_own),
            "the held lock must be this transaction's pessimistic lock"
        );
        let for_update_ts = conflict_ts.unwrap_or_default().max(request.for_update_ts);
        if held.as_ref().is_some_and(|lock| lock.for_update_ts >= for_update_ts) {
            return None;
        }
        let (ttl_ms, min_commit_ts) =
            held.map(|lock| (lock.ttl_ms, lock.min_commit_ts)).unwrap_or_default();
        Some(Lock {
            kind: LockKind::Pessimistic,
            primary: request.primary.clone(),
            start_ts: request.start_ts,
            ttl_ms: ttl_ms.max(request.ttl_ms),
            for_update_ts,
            min_commit_ts: min_commit_ts.max(request.min_commit_ts),
            txn_size: 0,
            value: None,
            async_commit: None,
        })
    }

    fn conflict(&self, (other_start_ts, commit_ts): (Tso, Tso)) -> TxnFailure {
        MvccError::WriteConflict {
            start_ts: self.request.start_ts,
            conflict_start_ts: other_start_ts,
            conflict_commit_ts: commit_ts,
            key: self.user_key.clone(),
            primary: self.request.primary.clone(),
            reason: ConflictReason::PessimisticRetry,
        }
        .into()
    }
}
