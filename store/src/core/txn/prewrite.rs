//! The first phase of a commit, or all of it.
//!
//! A transaction of two phases gets its locks at once. One that commits in one phase, or as soon as
//! its locks exist (async commit), needs a timestamp that is above every one at which anybody may have
//! read its keys. That is a fresh one of placement, asked for **after** the keys were published as
//! locked ([`MemoryLocks`]): whoever reads at a later one meets those, and whoever had an earlier one
//! reads what was there before. So a new leader has nothing to catch up with. A client may save the store that
//! question by a timestamp of its own ([`Undated::offered`]), which does where nobody has read beyond it.
//!
//! All keys are checked before anything is decided: the transaction as a whole takes the way that each
//! of its keys can take.
//!
//! [`MemoryLocks`]: super::MemoryLocks

use bytes::Bytes;
use quorate_consensus::engine::WriteBatch;
use quorate_proto::Tso;

use super::changes::{TxnEffect, commit_at_once, put_lock, remove_lock};
use super::check::{Checked, KeyClaim, check};
use super::error::{Assertion, LockInfo, MvccError, TxnFailure};
use super::key::Key;
use super::record::{Lock, LockKind};
use super::view::View;

/// Bytes of conflicting locks after which a prewrite reports no more. The client resolves those and
/// retries, and then learns of the others.
const REPORTED_LOCK_BYTES: usize = 1 << 20;

/// What a transaction wants to do to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MutationKind {
    /// Set its value.
    Put(Bytes),
    /// Set its value; it must have none.
    Insert(Bytes),
    /// Delete it.
    Delete,
    /// Hold it against others, and change nothing.
    Lock,
    /// Only make sure that it has no value.
    CheckNotExists,
}

/// What a pessimistic transaction did about a key before.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PessimisticAction {
    /// It did not lock it, and relies on another key's lock.
    #[default]
    Skip,
    /// It locked it.
    Locked,
    /// It did not lock it, and wants to hear of conflicts now.
    CheckConstraints,
}

/// One key of a prewrite.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutation {
    /// The plain key.
    pub key: Bytes,
    /// What to do.
    pub kind: MutationKind,
    /// What the client claims.
    pub assertion: Assertion,
    /// Of pessimistic transactions.
    pub pessimistic: PessimisticAction,
    /// The `for_update_ts` that its pessimistic lock must have, or the lock is not the one it was.
    pub expected_for_update_ts: Option<Tso>,
}

/// How far claims are checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AssertionLevel {
    /// Not at all.
    #[default]
    Off,
    /// Where the records of the key are looked at anyway.
    Fast,
    /// Always.
    Strict,
}

/// How a transaction wants to commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommitMode {
    /// By a commit of its primary, later.
    TwoPhase,
    /// As soon as all of its locks exist.
    Async {
        /// The plain keys of all locks but the primary's.
        secondaries: Vec<Bytes>,
        /// Rather two phases than a later commit; zero: no bound.
        max_commit_ts: Tso,
    },
    /// At once: the request has all of its keys.
    OnePhase {
        /// As above.
        max_commit_ts: Tso,
    },
}

/// A request to prewrite.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prewrite {
    /// Names the transaction.
    pub start_ts: Tso,
    /// The plain key that decides.
    pub primary: Bytes,
    /// See [`Lock::ttl_ms`].
    pub ttl_ms: u64,
    /// See [`Lock::txn_size`].
    pub txn_size: u64,
    /// See [`Lock::min_commit_ts`].
    pub min_commit_ts: Tso,
    /// Of a pessimistic transaction.
    pub for_update_ts: Option<Tso>,
    /// The keys.
    pub mutations: Vec<Mutation>,
    /// How it wants to commit.
    pub mode: CommitMode,
    /// How far claims are checked.
    pub assertion_level: AssertionLevel,
    /// The client has sent it before.
    pub is_retry: bool,
}

/// The answer to a prewrite.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Prewritten {
    /// Others hold some of the keys; nothing was done.
    Locked(Vec<LockInfo>),
    /// All keys are locked, for a commit in two phases.
    TwoPhase,
    /// All keys are locked, and the transaction commits at this timestamp or later, with its others.
    Async(Tso),
    /// It is committed at this timestamp.
    Committed(Tso),
}

/// What an evaluated prewrite waits for.
#[derive(Clone, Debug)]
pub enum PrewriteStep {
    /// Nothing: replicate it.
    Ready(TxnEffect<Prewritten>),
    /// A timestamp: publish its keys, ask for a fresh one, go on with [`Undated::at`].
    NeedsTimestamp(Undated),
}

/// A prewrite that lacks nothing but its timestamp.
#[derive(Clone, Debug)]
pub struct Undated {
    request: Prewrite,
    claims: Vec<KeyClaim>,
    /// The highest that earlier locks of the same request were given.
    floor: Tso,
}

/// Checks all keys of a prewrite and says what becomes of it. Nobody else may change them until the
/// result is applied, or given up.
///
/// # Errors
/// The first key that refuses the transaction for good. Then nothing is done.
pub fn prewrite(view: &View<'_>, request: Prewrite) -> Result<PrewriteStep, TxnFailure> {
    let too_old = view.check_start(request.start_ts);
    let (mut claims, mut locked, mut assertion) = (Vec::new(), Vec::new(), None);
    let mut locked_bytes = 0;
    // Of locks that an earlier attempt has left: the highest promise, and whether all have one.
    let (mut floor, mut repeated, mut all_async) = (Tso::ZERO, false, true);
    for mutation in &request.mutations {
        let checked = check(view, &request, mutation);
        // A repeat is answered as the first time, however old: its client would roll back locks that
        // others are committing. Anything else may rest on a record that was collected.
        if !matches!(
            checked,
            Ok(Checked::Repeated(_) | Checked::Committed(_)) | Err(TxnFailure::Engine(_))
        ) {
            too_old.clone()?;
        }
        match checked? {
            Checked::Free(claim) => claims.push(claim),
            Checked::Nothing => {}
            Checked::Repeated(lock) => {
                repeated = true;
                all_async &= lock.async_commit.is_some();
                floor = floor.max(lock.min_commit_ts);
            }
            Checked::Locked(lock) if locked_bytes < REPORTED_LOCK_BYTES => {
                locked_bytes += lock.wire_bytes();
                locked.push(lock);
            }
            Checked::Locked(_) => {}
            Checked::Wrong(error) => assertion = assertion.or(Some(error)),
            Checked::Committed(commit_ts) => {
                return Ok(PrewriteStep::Ready(TxnEffect::none(already(&request.mode, commit_ts))));
            }
        }
    }
    if !locked.is_empty() {
        return Ok(PrewriteStep::Ready(TxnEffect::none(Prewritten::Locked(locked))));
    }
    if let Some(error) = assertion {
        return Err(error.into());
    }
    let two_phases = match request.mode {
        CommitMode::TwoPhase => true,
        // It fell back before: its primary will be asked.
        CommitMode::Async { .. } => repeated && !all_async,
        CommitMode::OnePhase { .. } if repeated && all_async => {
            let reason = "the transaction was prewritten to commit with its locks: it cannot commit \
                          in one phase any more";
            return Err(MvccError::Invalid(reason).into());
        }
        CommitMode::OnePhase { .. } => repeated,
    };
    let undated = Undated { request, claims, floor };
    if two_phases {
        return Ok(PrewriteStep::Ready(undated.lock(None)));
    }
    if !undated.claims.is_empty() {
        return Ok(PrewriteStep::NeedsTimestamp(undated));
    }
    // Nothing changes now. The answer is what the locks say, to the letter: whoever finishes the
    // transaction for its client must come to the same commit timestamp.
    let at = if repeated { floor } else { undated.least() };
    Ok(PrewriteStep::Ready(TxnEffect::none(already(&undated.request.mode, at))))
}

/// The answer where nothing is left to be done.
fn already(mode: &CommitMode, commit_ts: Tso) -> Prewritten {
    match mode {
        CommitMode::TwoPhase => Prewritten::TwoPhase,
        CommitMode::Async { .. } => Prewritten::Async(commit_ts),
        CommitMode::OnePhase { .. } => Prewritten::Committed(commit_ts),
    }
}

impl Undated {
    /// Names the transaction.
    pub fn start_ts(&self) -> Tso {
        self.request.start_ts
    }

    /// The keys that readers must find locked before the timestamp is asked for.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.claims.iter().filter(|claim| claim.kind != LockKind::Lock).map(|claim| &claim.key)
    }

    /// The plain keys of the request.
    pub(in crate::core) fn plain_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.request.mutations.iter().map(|mutation| &mutation.key[..])
    }

    /// The timestamp that its client has taken for the commit, as the SDK does. Only where it is optimistic:
    /// then all commits of its keys are known to lie before. Go's client, which alone bounds its commit, names
    /// one that placement may yet give to somebody else.
    pub(in crate::core) fn offered(&self) -> Option<Tso> {
        let Prewrite { start_ts, min_commit_ts, for_update_ts, mode, .. } = &self.request;
        let is_plain = *mode == CommitMode::OnePhase { max_commit_ts: Tso::ZERO };
        (is_plain && for_update_ts.is_none() && *min_commit_ts > start_ts.next())
            .then_some(*min_commit_ts)
    }

    /// The lowest timestamp that the transaction may commit at by what it knows itself.
    fn least(&self) -> Tso {
        let request = &self.request;
        let after = request.start_ts.max(request.for_update_ts.unwrap_or_default()).next();
        let claimed = self.claims.iter().map(|claim| claim.min_commit_ts).max();
        after.max(request.min_commit_ts).max(self.floor).max(claimed.unwrap_or_default())
    }

    /// Goes on with a timestamp that placement gave after the keys were published, or another one that is
    /// above all reads that have missed them.
    pub fn at(self, fresh: Tso) -> TxnEffect<Prewritten> {
        let commit_ts = self.least().max(fresh);
        let in_time = |max: Tso| max.is_zero() || commit_ts <= max;
        match self.request.mode {
            CommitMode::Async { max_commit_ts, .. } if in_time(max_commit_ts) => {
                self.lock(Some(commit_ts))
            }
            CommitMode::OnePhase { max_commit_ts } if in_time(max_commit_ts) => {
                self.commit(commit_ts)
            }
            CommitMode::TwoPhase | CommitMode::Async { .. } | CommitMode::OnePhase { .. } => {
                self.lock(None)
            }
        }
    }

    /// Locks all keys; with a timestamp, the transaction commits as soon as its others are locked.
    fn lock(self, async_ts: Option<Tso>) -> TxnEffect<Prewritten> {
        let request = self.request;
        let mut writes = WriteBatch::with_capacity(self.claims.len());
        for claim in self.claims {
            let promised = claim.min_commit_ts.max(self.floor);
            assert!(async_ts.is_none_or(|at| at >= promised), "a lock takes a promise back");
            let async_commit = async_ts.map(|_| match &request.mode {
                CommitMode::Async { secondaries, .. } if claim.is_primary => secondaries.clone(),
                CommitMode::Async { .. } | CommitMode::TwoPhase | CommitMode::OnePhase { .. } => {
                    Vec::new()
                }
            });
            let lock = Lock {
                kind: claim.kind,
                primary: request.primary.clone(),
                start_ts: request.start_ts,
                ttl_ms: claim.ttl_ms,
                for_update_ts: claim.for_update_ts,
                min_commit_ts: async_ts.unwrap_or(claim.min_commit_ts),
                txn_size: request.txn_size,
                value: None,
                async_commit,
            };
            put_lock(&mut writes, &claim.key, lock, claim.value);
        }
        let answer = async_ts.map_or(Prewritten::TwoPhase, Prewritten::Async);
        TxnEffect { writes, answer }
    }

    fn commit(self, commit_ts: Tso) -> TxnEffect<Prewritten> {
        assert!(commit_ts > self.request.start_ts, "a transaction commits after it began");
        assert!(self.floor.is_zero(), "one phase leaves locks of an earlier attempt behind");
        let at = (self.request.start_ts, commit_ts);
        let mut writes = WriteBatch::with_capacity(self.claims.len());
        for claim in self.claims {
            assert!(commit_ts >= claim.min_commit_ts, "readers were promised a later commit");
            commit_at_once(&mut writes, &claim.key, at, claim.kind, claim.value);
            if claim.is_held {
                remove_lock(&mut writes, &claim.key);
            }
        }
        TxnEffect { writes, answer: Prewritten::Committed(commit_ts) }
    }
}
