//! Prewrite: the first phase of 2PC, or the whole commit for 1PC and async commit.
//!
//! A 2PC prewrite writes its locks immediately. 1PC and async commit (which commits as soon as all
//! locks exist) need a timestamp above every timestamp at which their keys may have been read. They
//! fetch a fresh one from placement **after** adding the keys to [`MemoryLocks`]: a later read
//! finds those locks, and an earlier read correctly reads the old value. A new leader therefore
//! needs no read history. A client can save that round trip by proposing its own timestamp
//! ([`PendingCommit::proposed_commit_ts`]), which is used if it is above all reads of the keys.
//!
//! All keys are checked before anything is decided, so that the whole request uses a commit mode
//! that is possible for each of its keys.
//!
//! [`MemoryLocks`]: super::MemoryLocks

use bytes::Bytes;
use quorate_engine::WriteBatch;
use quorate_proto::Tso;
use quorate_proto::alignment::Alignment;
use quorate_proto::wire::kvrpcpb::ValidatedRead;

use super::changes::{TxnEffect, commit_one_phase, put_lock, remove_lock};
use super::failure::{Assertion, ConflictReason, LockInfo, MvccError, TxnFailure};
use super::key::Key;
use super::memory_locks::PendingCommit;
use super::prewrite_check::{KeyCheckResult, PlannedLock, check};
use super::record::{Lock, LockKind};
use super::view::MvccReader;

/// Maximum bytes of conflicting locks that a prewrite reports. The client resolves those and
/// retries, and then learns of the others.
pub(super) const REPORTED_LOCK_BYTES: usize = 1 << 20;

/// The operation of a mutation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MutationKind {
    /// Set the key's value.
    Put(Bytes),
    /// Set the key's value; the key must not exist.
    Insert(Bytes),
    /// Delete the key.
    Delete,
    /// Lock the key without changing it.
    Lock,
    /// Only check that the key does not exist.
    CheckNotExists,
}

/// How a pessimistic transaction treated a key before its prewrite.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PessimisticAction {
    /// The key was not locked, and is protected by another key's lock.
    #[default]
    Skip,
    /// The key has a pessimistic lock.
    Locked,
    /// The key was not locked, so check for conflicts now.
    CheckConstraints,
}

/// One key of a prewrite.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutation {
    /// The user key.
    pub key: Bytes,
    /// The operation.
    pub kind: MutationKind,
    /// The client's assertion about the key.
    pub assertion: Assertion,
    /// How a pessimistic transaction treated the key before.
    pub pessimistic: PessimisticAction,
    /// The `for_update_ts` that the key's pessimistic lock must have; otherwise it counts as lost.
    pub expected_for_update_ts: Option<Tso>,
}

/// How strictly assertions are checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AssertionLevel {
    /// Never.
    #[default]
    Off,
    /// Only if the key's write records are read anyway.
    Fast,
    /// Always.
    Strict,
}

/// The commit protocol that a transaction requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommitMode {
    /// 2PC: the transaction commits when its primary is committed.
    TwoPhase,
    /// Async commit: the transaction commits as soon as all its locks exist.
    Async {
        /// The user keys of all secondary locks.
        secondaries: Vec<Bytes>,
        /// Fall back to 2PC if the commit timestamp would be higher. Zero means no bound.
        max_commit_ts: Tso,
    },
    /// 1PC: this request has all the transaction's keys and commits them directly.
    OnePhase {
        /// Fall back to 2PC if the commit timestamp would be higher. Zero means no bound.
        max_commit_ts: Tso,
    },
}

/// A request to prewrite.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prewrite {
    /// The transaction's start timestamp.
    pub start_ts: Tso,
    /// The transaction's primary key.
    pub primary: Bytes,
    /// See [`Lock::ttl_ms`].
    pub ttl_ms: u64,
    /// See [`Lock::txn_size`].
    pub txn_size: u64,
    /// See [`Lock::min_commit_ts`].
    pub min_commit_ts: Tso,
    /// Set if the transaction is pessimistic.
    pub for_update_ts: Option<Tso>,
    /// The mutations.
    pub mutations: Vec<Mutation>,
    /// The requested commit protocol.
    pub mode: CommitMode,
    /// How strictly assertions are checked.
    pub assertion_level: AssertionLevel,
    /// Whether the client has sent this request before.
    pub is_retry: bool,
    /// The client knows that no attempt which it sent before this timestamp was applied.
    pub known_gap_ts: Tso,
    /// The alignment of a one-phase commit's timestamp.
    pub alignment: Alignment,
    /// The reads that must have the same results at a one-phase commit's timestamp.
    pub reads: Vec<ValidatedRead>,
}

/// The outcome of a prewrite.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PrewriteOutcome {
    /// Other transactions hold locks on some keys. Nothing was written.
    Locked(Vec<LockInfo>),
    /// All keys are locked for 2PC.
    TwoPhase,
    /// All keys are locked for async commit, with this `min_commit_ts`.
    Async(Tso),
    /// The transaction is committed at this timestamp.
    Committed(Tso),
}

/// The next step of an evaluated prewrite.
#[derive(Clone, Debug)]
pub enum PrewriteStep {
    /// Replicate the writes.
    Ready(TxnEffect<PrewriteOutcome>),
    /// Add memory locks for the keys, fetch a fresh timestamp and call
    /// [`PendingPrewrite::finish_at`].
    NeedsTimestamp(PendingPrewrite),
}

/// A 1PC or async-commit prewrite that has passed its checks and needs a timestamp.
#[derive(Clone, Debug)]
pub struct PendingPrewrite {
    request: Prewrite,
    planned_locks: Vec<PlannedLock>,
    /// The highest `min_commit_ts` of the locks from earlier attempts of this request.
    prior_min_commit_ts: Tso,
}

/// Checks all keys of a prewrite and returns its next step. The caller must hold their latches
/// until the result is applied or abandoned.
///
/// # Errors
/// The first error that fails the transaction permanently. Nothing is written.
pub fn prewrite(view: &MvccReader<'_>, request: Prewrite) -> Result<PrewriteStep, TxnFailure> {
    let start_check = view.check_start(request.start_ts);
    let (mut planned_locks, mut locked, mut assertion) = (Vec::new(), Vec::new(), None);
    let mut locked_bytes = 0;
    // Track the locks of earlier attempts: their highest `min_commit_ts`, and whether all are
    // async.
    let (mut prior_min_commit_ts, mut repeated, mut all_async) = (Tso::ZERO, false, true);
    for mutation in &request.mutations {
        let checked = check(view, &request, mutation);
        // A retry gets the original response even if its `start_ts` is at or below the GC safe
        // point. Otherwise its client would roll back locks that other clients are committing. Any
        // other result may depend on a record that GC has removed.
        if !matches!(
            checked,
            Ok(KeyCheckResult::Repeated(_) | KeyCheckResult::Committed(_))
                | Err(TxnFailure::Engine(_))
        ) {
            start_check.clone()?;
        }
        match checked? {
            KeyCheckResult::Free(planned) => planned_locks.push(planned),
            KeyCheckResult::CheckedOnly => {}
            KeyCheckResult::Repeated(lock) => {
                repeated = true;
                all_async &= lock.async_commit.is_some();
                prior_min_commit_ts = prior_min_commit_ts.max(lock.min_commit_ts);
            }
            KeyCheckResult::Locked(lock) if locked_bytes < REPORTED_LOCK_BYTES => {
                locked_bytes += lock.wire_bytes();
                locked.push(lock);
            }
            KeyCheckResult::Locked(_) => {}
            KeyCheckResult::AssertionFailed(error) => assertion = assertion.or(Some(error)),
            KeyCheckResult::Committed(commit_ts) => {
                return Ok(PrewriteStep::Ready(TxnEffect::without_writes(repeated_outcome(
                    &request.mode,
                    commit_ts,
                ))));
            }
        }
    }
    if !locked.is_empty() {
        return Ok(PrewriteStep::Ready(TxnEffect::without_writes(PrewriteOutcome::Locked(locked))));
    }
    // A lock of the transaction shows that it has not committed on that key.
    let new_keys = planned_locks.iter().filter(|it| !it.is_held).map(|it| &it.key);
    let since = (request.start_ts, request.known_gap_ts);
    view.check_attempts_retained(new_keys, since, request.is_retry)?;
    if let Some(error) = assertion {
        return Err(error.into());
    }
    let two_phases = match request.mode {
        CommitMode::TwoPhase => true,
        // An earlier attempt fell back to 2PC, so the primary decides the outcome.
        CommitMode::Async { .. } => repeated && !all_async,
        CommitMode::OnePhase { .. } if repeated && all_async => {
            let reason = "the transaction was prewritten for async commit: it cannot commit \
                          in one phase any more";
            return Err(MvccError::Invalid(reason).into());
        }
        CommitMode::OnePhase { .. } => repeated,
    };
    let pending = PendingPrewrite { request, planned_locks, prior_min_commit_ts };
    if two_phases {
        return Ok(PrewriteStep::Ready(pending.lock(None)));
    }
    if !pending.planned_locks.is_empty() {
        return Ok(PrewriteStep::NeedsTimestamp(pending));
    }
    // Nothing is written. The response must match the existing locks exactly, so that a client that
    // resolves the transaction computes the same commit timestamp.
    let at = if repeated { prior_min_commit_ts } else { pending.min_commit_ts() };
    Ok(PrewriteStep::Ready(TxnEffect::without_writes(repeated_outcome(&pending.request.mode, at))))
}

/// Returns the outcome of a prewrite that has nothing left to write.
fn repeated_outcome(mode: &CommitMode, commit_ts: Tso) -> PrewriteOutcome {
    match mode {
        CommitMode::TwoPhase => PrewriteOutcome::TwoPhase,
        CommitMode::Async { .. } => PrewriteOutcome::Async(commit_ts),
        CommitMode::OnePhase { .. } => PrewriteOutcome::Committed(commit_ts),
    }
}

impl PendingPrewrite {
    /// Returns a 1PC transaction that deletes `keys` without conflict checks, and leaves their
    /// locks in place.
    pub(super) fn deletion(start_ts: Tso, keys: impl IntoIterator<Item = Key>) -> Self {
        let request = Prewrite {
            start_ts,
            primary: Bytes::new(),
            ttl_ms: 0,
            txn_size: 0,
            min_commit_ts: Tso::ZERO,
            for_update_ts: None,
            mutations: Vec::new(),
            mode: CommitMode::OnePhase { max_commit_ts: Tso::ZERO },
            assertion_level: AssertionLevel::Off,
            is_retry: false,
            known_gap_ts: Tso::ZERO,
            alignment: Alignment::default(),
            reads: Vec::new(),
        };
        let delete = |key| PlannedLock {
            key,
            is_primary: false,
            kind: LockKind::Delete,
            value: None,
            ttl_ms: 0,
            for_update_ts: Tso::ZERO,
            min_commit_ts: Tso::ZERO,
            is_held: false,
        };
        let planned_locks = keys.into_iter().map(delete).collect();
        Self { request, planned_locks, prior_min_commit_ts: Tso::ZERO }
    }
}

impl PendingCommit for PendingPrewrite {
    fn commits_after(&self) -> Tso {
        self.request.start_ts
    }

    fn keys(&self) -> impl Iterator<Item = &Key> {
        self.planned_locks
            .iter()
            .filter(|planned| planned.kind != LockKind::Lock)
            .map(|planned| &planned.key)
    }

    fn user_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.request.mutations.iter().map(|mutation| &mutation.key[..])
    }

    /// Returns the commit timestamp that the client proposes in `min_commit_ts`, as the SDK does to
    /// save a round trip. Only an optimistic 1PC transaction can propose one, because its conflict
    /// check has shown that no commit of its keys is later than `start_ts`. The value from the Go
    /// client, which is recognized by its later `max_commit_ts`, is ignored: placement may not have
    /// allocated that timestamp yet.
    fn proposed_commit_ts(&self) -> Option<Tso> {
        let Prewrite { start_ts, min_commit_ts, for_update_ts, mode, .. } = &self.request;
        let is_unbounded_1pc = *mode == CommitMode::OnePhase { max_commit_ts: Tso::ZERO };
        let is_proposal = is_unbounded_1pc || self.allows_one_commit_ts();
        (is_proposal && for_update_ts.is_none() && *min_commit_ts > start_ts.next())
            .then_some(*min_commit_ts)
            .filter(|at| self.request.alignment.allows(*at))
    }
}

impl PendingPrewrite {
    /// Returns true for a 1PC whose `min_commit_ts` equals its `max_commit_ts`. A serializable
    /// transaction sends that after validating its reads for this timestamp
    /// (`docs/design/transactions.md#serializable-transactions`).
    fn allows_one_commit_ts(&self) -> bool {
        let at = self.request.min_commit_ts;
        !at.is_zero() && self.request.mode == CommitMode::OnePhase { max_commit_ts: at }
    }

    /// Returns the request.
    pub(in crate::core) fn request(&self) -> &Prewrite {
        &self.request
    }

    /// Returns the commit timestamp for the block that starts at `fresh`, or `None` if the request
    /// needs an aligned timestamp beyond that block.
    pub(in crate::core) fn commit_ts(&self, fresh: Tso) -> Option<Tso> {
        let alignment = self.request.alignment;
        match alignment.is_required() {
            true => Some(alignment.round_up(fresh)).filter(|at| *at >= self.min_commit_ts()),
            false => Some(self.min_commit_ts().max(fresh)),
        }
    }

    /// Returns the lowest commit timestamp that the request and its locks allow.
    fn min_commit_ts(&self) -> Tso {
        let request = &self.request;
        let after = request.start_ts.max(request.for_update_ts.unwrap_or_default()).next();
        let highest = self.planned_locks.iter().map(|planned| planned.min_commit_ts).max();
        after
            .max(request.min_commit_ts)
            .max(self.prior_min_commit_ts)
            .max(highest.unwrap_or_default())
    }

    /// Completes the prewrite with a timestamp above all reads that missed its memory locks, such
    /// as one fetched from placement after they were added.
    pub fn finish_at(self, fresh: Tso) -> TxnEffect<PrewriteOutcome> {
        let Some(commit_ts) = self.commit_ts(fresh) else { return self.lock(None) };
        let is_within = |max: Tso| max.is_zero() || commit_ts <= max;
        match self.request.mode {
            CommitMode::Async { max_commit_ts, .. } if is_within(max_commit_ts) => {
                self.lock(Some(commit_ts))
            }
            CommitMode::OnePhase { max_commit_ts } if is_within(max_commit_ts) => {
                self.commit(commit_ts)
            }
            CommitMode::TwoPhase | CommitMode::Async { .. } | CommitMode::OnePhase { .. } => {
                self.lock(None)
            }
        }
    }

    /// Locks all keys: for async commit if `async_ts` is set, and otherwise for 2PC.
    pub(in crate::core) fn lock(self, async_ts: Option<Tso>) -> TxnEffect<PrewriteOutcome> {
        // Readers cannot push a lock without `min_commit_ts`. A push would void the next validation.
        let is_unpushable = self.allows_one_commit_ts() && self.request.for_update_ts.is_none();
        let request = self.request;
        let mut writes = WriteBatch::with_capacity(self.planned_locks.len());
        for planned in self.planned_locks {
            let lowest_allowed = planned.min_commit_ts.max(self.prior_min_commit_ts);
            assert!(
                async_ts.is_none_or(|at| at >= lowest_allowed),
                "min_commit_ts must not decrease"
            );
            let async_commit = async_ts.map(|_| match &request.mode {
                CommitMode::Async { secondaries, .. } if planned.is_primary => secondaries.clone(),
                CommitMode::Async { .. } | CommitMode::TwoPhase | CommitMode::OnePhase { .. } => {
                    Vec::new()
                }
            });
            let lock = Lock {
                kind: planned.kind,
                primary: request.primary.clone(),
                start_ts: request.start_ts,
                ttl_ms: planned.ttl_ms,
                for_update_ts: planned.for_update_ts,
                min_commit_ts: match is_unpushable {
                    true => Tso::ZERO,
                    false => async_ts.unwrap_or(planned.min_commit_ts),
                },
                txn_size: request.txn_size,
                value: None,
                async_commit,
            };
            put_lock(&mut writes, &planned.key, lock, planned.value);
        }
        let output = async_ts.map_or(PrewriteOutcome::TwoPhase, PrewriteOutcome::Async);
        TxnEffect { writes, output }
    }

    /// Returns the error for a key that the transaction has read and another one has changed.
    pub(in crate::core) fn read_conflict(self, key: Bytes) -> MvccError {
        MvccError::WriteConflict {
            start_ts: self.request.start_ts,
            conflict_start_ts: Tso::ZERO,
            conflict_commit_ts: Tso::ZERO,
            key,
            primary: self.request.primary,
            reason: ConflictReason::Optimistic,
        }
    }

    /// Commits all keys in one phase, regardless of `max_commit_ts`.
    pub(in crate::core) fn commit(self, commit_ts: Tso) -> TxnEffect<PrewriteOutcome> {
        assert!(commit_ts > self.request.start_ts, "commit_ts must be above start_ts");
        assert!(
            self.prior_min_commit_ts.is_zero(),
            "1PC would leave an earlier attempt's locks behind"
        );
        let at = (self.request.start_ts, commit_ts);
        let mut writes = WriteBatch::with_capacity(self.planned_locks.len());
        for planned in self.planned_locks {
            assert!(commit_ts >= planned.min_commit_ts, "commit_ts must be at least min_commit_ts");
            commit_one_phase(&mut writes, &planned.key, at, planned.kind, planned.value);
            if planned.is_held {
                remove_lock(&mut writes, &planned.key);
            }
        }
        TxnEffect { writes, output: PrewriteOutcome::Committed(commit_ts) }
    }
}
