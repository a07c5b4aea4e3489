//! Checks whether a prewrite may lock a key: lock conflicts, write conflicts and constraints.
//!
//! Late and duplicate requests are recognized by the transaction's own lock, commit record or
//! rollback record on the key. If it has no lock there, its commit record is looked up before any
//! error is returned, because the client of a committed transaction must never be told that it
//! failed.

use bytes::Bytes;
use quorate_proto::Tso;

use super::failure::{Assertion, ConflictReason, LockInfo, MvccError, TxnFailure};
use super::key::Key;
use super::prewrite::{
    AssertionLevel, CommitMode, Mutation, MutationKind, PessimisticAction, Prewrite,
};
use super::record::{Lock, LockKind};
use super::view::{CommitHistory, MvccReader};

/// A key that passed the checks, with the contents of its new lock.
#[derive(Clone, Debug)]
pub(super) struct PlannedLock {
    pub(super) key: Key,
    pub(super) is_primary: bool,
    pub(super) kind: LockKind,
    pub(super) value: Option<Bytes>,
    pub(super) ttl_ms: u64,
    pub(super) for_update_ts: Tso,
    pub(super) min_commit_ts: Tso,
    /// Whether the transaction already holds a pessimistic lock on the key.
    pub(super) is_held: bool,
}

/// The result of checking one key.
pub(super) enum KeyCheckResult {
    /// The key has no conflict and can be locked.
    Free(PlannedLock),
    /// The key was only checked and needs no lock.
    CheckedOnly,
    /// An earlier attempt of this prewrite has locked the key.
    Repeated(Lock),
    /// The transaction is committed.
    Committed(Tso),
    Locked(LockInfo),
    /// The client's assertion about the key is false.
    AssertionFailed(MvccError),
}

pub(super) fn check(
    view: &MvccReader<'_>,
    request: &Prewrite,
    mutation: &Mutation,
) -> Result<KeyCheckResult, TxnFailure> {
    let key = Key::new(&mutation.key);
    let check = KeyCheck { view, request, mutation, key };
    let lock = view.lock(&check.key)?;
    let (own, other) = match lock {
        Some(lock) if lock.start_ts == request.start_ts => (Some(lock), None),
        other => (None, other),
    };
    match own {
        Some(lock) if !lock.is_pessimistic() => Ok(KeyCheckResult::Repeated(lock)),
        own => check.check_new_key(own, other),
    }
}

struct KeyCheck<'a> {
    view: &'a MvccReader<'a>,
    request: &'a Prewrite,
    mutation: &'a Mutation,
    key: Key,
}

impl KeyCheck<'_> {
    /// Checks a key that is not prewritten yet. `own` is the transaction's pessimistic lock on it,
    /// and `other` is another transaction's lock.
    fn check_new_key(
        self,
        own: Option<Lock>,
        other: Option<Lock>,
    ) -> Result<KeyCheckResult, TxnFailure> {
        let expects_own_lock = self.mutation.pessimistic == PessimisticAction::Locked;
        if let Some(lock) = &own {
            self.check_held(lock)?;
            // No other transaction can have committed since the lock was taken.
            if expects_own_lock {
                let strict = self.request.assertion_level == AssertionLevel::Strict;
                return self.plan_lock(own, strict);
            }
        }
        let history = self.view.commits_since(&self.key, self.request.start_ts)?;
        if let Some(commit_ts) = history.own_commit_ts {
            return Ok(KeyCheckResult::Committed(commit_ts));
        }
        if let Some(lock) = other {
            let key = self.mutation.key.clone();
            return match expects_own_lock {
                true => Err(self.lock_not_found()),
                false => Ok(KeyCheckResult::Locked(LockInfo { key, lock: Box::new(lock) })),
            };
        }
        self.check_history(history)?;
        let checks_constraints = self.checks_constraints();
        if checks_constraints
            && self.must_not_exist()
            && self.view.version(&self.key, Tso::MAX)?.is_some()
        {
            return Err(MvccError::AlreadyExists { key: self.mutation.key.clone() }.into());
        }
        let checks_assertion = match self.request.assertion_level {
            AssertionLevel::Off => false,
            AssertionLevel::Fast => checks_constraints || expects_own_lock,
            AssertionLevel::Strict => true,
        };
        self.plan_lock(own, checks_assertion)
    }

    /// Checks that the pessimistic lock is the one that the client expects.
    fn check_held(&self, lock: &Lock) -> Result<(), TxnFailure> {
        if self.request.for_update_ts.is_none() {
            let reason = "optimistic prewrite of a key that the transaction locked pessimistically";
            return Err(MvccError::Invalid(reason).into());
        }
        match self.mutation.expected_for_update_ts {
            Some(expected) if expected != lock.for_update_ts => Err(self.lock_not_found()),
            Some(_) | None => Ok(()),
        }
    }

    /// Checks the key's rollback and commit records for conflicts with the transaction.
    fn check_history(&self, history: CommitHistory) -> Result<(), TxnFailure> {
        let Prewrite { start_ts, for_update_ts, is_retry, .. } = *self.request;
        let action = self.mutation.pessimistic;
        let expects_own_lock = action == PessimisticAction::Locked;
        if self.view.is_rolled_back(&self.key, start_ts)? {
            return Err(match expects_own_lock {
                true => self.lock_not_found(),
                false => self.conflict((start_ts, start_ts), ConflictReason::SelfRolledBack),
            });
        }
        let Some((commit_ts, other_start_ts)) = history.newest else { return Ok(()) };
        let conflict = |reason| Err(self.conflict((other_start_ts, commit_ts), reason));
        match (for_update_ts, action) {
            (None, _) if commit_ts > start_ts => conflict(ConflictReason::Optimistic),
            // The pessimistic lock is lost, which is harmless only if nothing has committed to the
            // key since `start_ts`.
            (Some(_), PessimisticAction::Locked) if commit_ts >= start_ts => {
                Err(self.lock_not_found())
            }
            (Some(_), PessimisticAction::CheckConstraints) if commit_ts > start_ts => {
                conflict(ConflictReason::LazyUniquenessCheck)
            }
            (Some(for_update_ts), PessimisticAction::Skip)
                if is_retry && commit_ts > for_update_ts =>
            {
                Err(self.lock_not_found())
            }
            (None | Some(_), _) => Ok(()),
        }
    }

    /// Returns whether to check constraints. The first prewrite attempt of a pessimistic
    /// transaction relies on its locks instead, unless it asks for the check.
    fn checks_constraints(&self) -> bool {
        match (self.request.for_update_ts, self.mutation.pessimistic) {
            (None, _) | (Some(_), PessimisticAction::CheckConstraints) => true,
            (Some(_), PessimisticAction::Skip) => self.request.is_retry,
            (Some(_), PessimisticAction::Locked) => false,
        }
    }

    fn must_not_exist(&self) -> bool {
        match self.mutation.kind {
            MutationKind::Insert(_) | MutationKind::CheckNotExists => true,
            MutationKind::Put(_) | MutationKind::Delete | MutationKind::Lock => false,
        }
    }

    /// Returns true if a `CheckNotExists` key needs a lock, because the transaction's outcome
    /// depends on it. TiKV's Rust client uses such a key as the primary or as an async-commit
    /// secondary. The Go client, the only one that sets `max_commit_ts`, does neither.
    fn needs_lock(&self) -> bool {
        self.mutation.key == self.request.primary
            || matches!(self.request.mode, CommitMode::Async { max_commit_ts: Tso::ZERO, .. })
    }

    fn plan_lock(
        self,
        held: Option<Lock>,
        check_assertion: bool,
    ) -> Result<KeyCheckResult, TxnFailure> {
        if check_assertion && let Some(error) = self.assertion_error()? {
            return Ok(KeyCheckResult::AssertionFailed(error));
        }
        let request = self.request;
        let (kind, value) = match &self.mutation.kind {
            MutationKind::Put(value) | MutationKind::Insert(value) => {
                (LockKind::Put, Some(value.clone()))
            }
            MutationKind::Delete => (LockKind::Delete, None),
            MutationKind::Lock => (LockKind::Lock, None),
            MutationKind::CheckNotExists if self.needs_lock() => (LockKind::Lock, None),
            MutationKind::CheckNotExists => return Ok(KeyCheckResult::CheckedOnly),
        };
        let mut planned = PlannedLock {
            is_primary: self.mutation.key == request.primary,
            key: self.key,
            kind,
            value,
            ttl_ms: request.ttl_ms,
            for_update_ts: request.for_update_ts.unwrap_or_default(),
            min_commit_ts: request.min_commit_ts,
            is_held: held.is_some(),
        };
        if let Some(lock) = held {
            let is_own = lock.start_ts == request.start_ts && lock.is_pessimistic();
            assert!(is_own, "a prewrite may replace only its own transaction's pessimistic lock");
            // Heartbeats and readers may have raised the lock's TTL and `min_commit_ts`.
            planned.ttl_ms = planned.ttl_ms.max(lock.ttl_ms);
            planned.for_update_ts = planned.for_update_ts.max(lock.for_update_ts);
            planned.min_commit_ts = planned.min_commit_ts.max(lock.min_commit_ts);
        }
        Ok(KeyCheckResult::Free(planned))
    }

    fn assertion_error(&self) -> Result<Option<MvccError>, TxnFailure> {
        let (key, assertion) = (self.mutation.key.clone(), self.mutation.assertion);
        if assertion == Assertion::None {
            return Ok(None);
        }
        let current = self.view.version(&self.key, Tso::MAX)?;
        if current.is_some() == (assertion == Assertion::Exist) {
            return Ok(None);
        }
        let existing =
            current.map(|current| (current.start_ts, current.commit_ts)).unwrap_or_default();
        Ok(Some(MvccError::AssertionFailed {
            start_ts: self.request.start_ts,
            key,
            assertion,
            existing_start_ts: existing.0,
            existing_commit_ts: existing.1,
        }))
    }

    fn lock_not_found(&self) -> TxnFailure {
        let (start_ts, key) = (self.request.start_ts, self.mutation.key.clone());
        MvccError::PessimisticLockNotFound { start_ts, key }.into()
    }

    fn conflict(&self, with: (Tso, Tso), reason: ConflictReason) -> TxnFailure {
        MvccError::WriteConflict {
            start_ts: self.request.start_ts,
            conflict_start_ts: with.0,
            conflict_commit_ts: with.1,
            key: self.mutation.key.clone(),
            primary: self.request.primary.clone(),
            reason,
        }
        .into()
    }
}
