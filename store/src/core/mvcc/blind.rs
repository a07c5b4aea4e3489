//! Blind commits: one-phase commits of transactions that have read no snapshot.
//!
//! Such a transaction does not depend on its start timestamp, so a newer commit is no conflict. It
//! takes effect entirely at its commit timestamp, and any comparison or addition uses the key's
//! newest value. The start timestamp only identifies it: a retry finds the commit record of an
//! earlier attempt, and a rollback record rejects it. So does a later history gap.
//!
//! A batch is evaluated in order, each commit against the writes of its predecessors. The results
//! and the writes equal those of committing one at a time. See
//! `docs/design/transactions.md#blind-commits`.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use quorate_engine::{EngineError, WriteBatch};
use quorate_proto::Tso;
use quorate_proto::alignment::Alignment;

use super::changes::{TxnEffect, commit_one_phase};
use super::failure::{ConflictReason, LockInfo, MvccError, TxnFailure};
use super::key::Key;
use super::memory_locks::PendingCommit;
use super::prewrite::REPORTED_LOCK_BYTES;
use super::read::FoundValue;
use super::record::{Lock, LockKind};
use super::view::MvccReader;

/// A request for a blind commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlindCommit {
    /// The start timestamp, which identifies the transaction.
    pub start_ts: Tso,
    /// The client knows that no attempt which it sent before this timestamp was applied.
    pub known_gap_ts: Tso,
    /// The commit timestamp that the client has allocated and proposes.
    pub proposed_commit_ts: Option<Tso>,
    /// The alignment of the commit timestamp.
    pub alignment: Alignment,
    /// The writes. A condition, an addition or a sequence is always the only write.
    pub writes: Vec<BlindWrite>,
}

/// One key of a [`BlindCommit`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlindWrite {
    /// The user key.
    pub user_key: Bytes,
    /// The same key, encoded.
    pub key: Key,
    /// The condition under which the transaction commits.
    pub condition: Option<WriteCondition>,
    /// The change.
    pub update: ValueUpdate,
}

/// A comparison with a key's newest value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteCondition {
    /// The key has this value, or none.
    Value(Option<Bytes>),
    /// The key has a value that was committed at this timestamp.
    CommittedAt(Tso),
    /// The key has the value that was committed at `value`, or none. No transaction that wrote,
    /// deleted or locked it has committed after `since`.
    Fence {
        /// The commit timestamp of the value.
        value: Option<Tso>,
        /// The last timestamp at which the key may have a commit.
        since: Tso,
    },
}

/// A change of a key's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValueUpdate {
    /// Set the value, or delete the key.
    Set(Option<Bytes>),
    /// Add to a decimal integer. A key without a value counts as 0.
    Add(i64),
    /// Commit these values in turn, at consecutive aligned timestamps. Long values are stored under
    /// their start timestamps, so those are consecutive too.
    Sequence(Vec<Option<Bytes>>),
}

/// The outcome of a blind commit. Only a committed one writes anything.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BlindOutcome {
    /// The transaction is committed at this timestamp, with the sum of its addition, if any.
    Committed(Tso, Option<i64>),
    /// The condition is false for this value.
    Mismatch(Option<FoundValue>),
    /// Other transactions hold these locks.
    Locked(Vec<LockInfo>),
    /// The transaction cannot commit.
    Failed(MvccError),
}

/// An evaluated batch that still needs its commit timestamps.
#[derive(Debug, Default)]
pub struct BlindPlan {
    /// The outcome of each request.
    outcomes: Vec<PlannedOutcome>,
    /// The requests that write, each with the sum of its addition.
    commits: Vec<(Arc<BlindCommit>, Option<i64>)>,
    /// The highest of their start timestamps and of the earlier commit timestamps of their keys.
    after: Tso,
}

/// A [`BlindOutcome`] that may refer to a planned commit by its index.
#[derive(Debug)]
enum PlannedOutcome {
    Known(BlindOutcome),
    Committed(usize),
    Mismatch(Bytes, usize),
}

/// The records of a key, which a batch reads once, and its last planned write.
struct KeyState {
    lock: Option<Lock>,
    newest_commit_ts: Tso,
    /// The newest stored value, if it was needed. All responses share this copy.
    newest_value: OnceCell<Result<Option<FoundValue>, EngineError>>,
    /// The commit timestamps of earlier attempts of the batch's transactions, by start timestamp.
    earlier_attempts: BTreeMap<Tso, Tso>,
    /// The new value, and the index of its commit.
    planned: Option<(Option<Bytes>, usize)>,
}

struct Planner<'a> {
    view: &'a MvccReader<'a>,
    /// The start timestamps of the batch, sorted.
    starts: Vec<Tso>,
    keys: BTreeMap<&'a Key, KeyState>,
    plan: BlindPlan,
}

/// Evaluates a batch. The caller must hold the latches of all its keys until the result is applied
/// or abandoned.
///
/// # Errors
/// The engine failed.
pub fn plan_blind_commits(
    view: &MvccReader<'_>,
    batch: &[Arc<BlindCommit>],
) -> Result<BlindPlan, EngineError> {
    let mut starts: Vec<Tso> = batch.iter().flat_map(|commit| commit.starts()).collect();
    starts.sort_unstable();
    let mut planner = Planner { view, starts, keys: BTreeMap::new(), plan: BlindPlan::default() };
    for commit in batch {
        commit.writes.iter().try_for_each(|write| planner.load(&write.key))?;
        let outcome = match planner.evaluate(commit) {
            Ok(outcome) => outcome,
            Err(TxnFailure::Txn(error)) => PlannedOutcome::Known(BlindOutcome::Failed(error)),
            Err(TxnFailure::Engine(error)) => return Err(error),
        };
        planner.plan.outcomes.push(outcome);
    }
    Ok(planner.plan)
}

impl<'a> Planner<'a> {
    fn load(&mut self, key: &'a Key) -> Result<(), EngineError> {
        let Entry::Vacant(entry) = self.keys.entry(key) else { return Ok(()) };
        let state = entry.insert(KeyState {
            lock: self.view.lock(key)?,
            newest_commit_ts: Tso::ZERO,
            earlier_attempts: BTreeMap::new(),
            newest_value: OnceCell::new(),
            planned: None,
        });
        self.view.visit_writes(key, Tso::MAX, &mut |commit_ts, record| {
            state.newest_commit_ts = state.newest_commit_ts.max(commit_ts);
            if commit_ts <= self.starts[0] {
                return ControlFlow::Break(());
            }
            if self.starts.binary_search(&record.start_ts).is_ok() {
                state.earlier_attempts.insert(record.start_ts, commit_ts);
            }
            ControlFlow::Continue(())
        })
    }

    fn evaluate(&mut self, commit: &Arc<BlindCommit>) -> Result<PlannedOutcome, TxnFailure> {
        if let Some(outcome) = self.earlier_attempt(commit)? {
            return Ok(outcome);
        }
        self.view.check_start(commit.start_ts)?;
        let keys = commit.writes.iter().map(|write| &write.key);
        self.view.check_attempts_retained(keys, (commit.start_ts, commit.known_gap_ts), false)?;
        self.check_unused_starts(commit)?;
        let locks = self.conflicting_locks(commit)?;
        if !locks.is_empty() {
            return Ok(PlannedOutcome::Known(BlindOutcome::Locked(locks)));
        }
        let mut sum = None;
        for write in &commit.writes {
            if let Some(mismatch) = self.mismatch(write)? {
                return Ok(mismatch);
            }
            if let ValueUpdate::Add(by) = write.update {
                let before = match &self.keys[&write.key].planned {
                    Some((value, _)) => value.clone(),
                    None => self.newest_stored(&write.key)?.map(|found| found.value),
                };
                let overflow = MvccError::Invalid("the sum does not fit into 64 bits");
                sum = Some(parse_number(before)?.checked_add(by).ok_or(overflow)?);
            }
        }
        let index = self.plan.commits.len();
        for write in &commit.writes {
            let state = self.keys.get_mut(&write.key).expect("the key was loaded");
            state.planned = Some((write.update.new_value(sum, commit.versions() - 1), index));
            self.plan.after = self.plan.after.max(state.newest_commit_ts).max(commit.last_start());
        }
        self.plan.commits.push((Arc::clone(commit), sum));
        Ok(PlannedOutcome::Committed(index))
    }

    /// Returns the outcome of an attempt that has committed before this batch or within it.
    fn earlier_attempt(&self, commit: &BlindCommit) -> Result<Option<PlannedOutcome>, TxnFailure> {
        // Compare the keys too: a client must not learn or decide the outcome for others' keys.
        let is_same =
            |other: &BlindCommit| other.start_ts == commit.start_ts && other.shares_key(commit);
        if let Some(index) = self.plan.commits.iter().position(|(other, _)| is_same(other)) {
            return Ok(Some(PlannedOutcome::Committed(index)));
        }
        for BlindWrite { key, update, .. } in &commit.writes {
            let Some(&at) = self.keys[key].earlier_attempts.get(&commit.start_ts) else { continue };
            let sum = match update {
                ValueUpdate::Set(_) | ValueUpdate::Sequence(_) => None,
                ValueUpdate::Add(_) => {
                    Some(parse_number(self.stored(key, at)?.map(|it| it.value))?)
                }
            };
            return Ok(Some(PlannedOutcome::Known(BlindOutcome::Committed(at, sum))));
        }
        Ok(None)
    }

    /// Refuses a start timestamp that a sequence shares with another commit of its key. Both would
    /// store their long values under the same key.
    fn check_unused_starts(&self, commit: &BlindCommit) -> Result<(), MvccError> {
        let (first, last) = (commit.start_ts, commit.last_start());
        let is_stored = |write: &BlindWrite| {
            self.keys[&write.key].earlier_attempts.range(first..=last).next().is_some()
        };
        let is_planned = self.plan.commits.iter().any(|(other, _)| {
            other.start_ts <= last && first <= other.last_start() && other.shares_key(commit)
        });
        match is_planned || commit.writes.iter().any(is_stored) {
            true => Err(MvccError::Invalid("each value of a sequence needs its own start_ts")),
            false => Ok(()),
        }
    }

    /// Returns the locks of other transactions. Fails if this one was rolled back, or has continued
    /// with 2PC after a split.
    fn conflicting_locks(&self, commit: &BlindCommit) -> Result<Vec<LockInfo>, TxnFailure> {
        let (start_ts, mut locks, mut bytes) = (commit.start_ts, Vec::new(), 0);
        for BlindWrite { user_key, key, .. } in &commit.writes {
            let conflict = |reason| MvccError::WriteConflict {
                start_ts,
                conflict_start_ts: start_ts,
                conflict_commit_ts: start_ts,
                key: user_key.clone(),
                primary: commit.writes[0].user_key.clone(),
                reason,
            };
            if self.view.is_rolled_back(key, start_ts)? {
                return Err(conflict(ConflictReason::SelfRolledBack).into());
            }
            match &self.keys[key].lock {
                Some(lock) if lock.start_ts == start_ts => {
                    return Err(conflict(ConflictReason::Optimistic).into());
                }
                Some(lock) if bytes < REPORTED_LOCK_BYTES => {
                    let lock = LockInfo { key: user_key.clone(), lock: Box::new(lock.clone()) };
                    bytes += lock.wire_bytes();
                    locks.push(lock);
                }
                Some(_) | None => {}
            }
        }
        Ok(locks)
    }

    /// Returns the outcome of a write whose condition is false.
    fn mismatch(&self, write: &BlindWrite) -> Result<Option<PlannedOutcome>, EngineError> {
        let Some(condition) = &write.condition else { return Ok(None) };
        let found = match &self.keys[&write.key].planned {
            Some((Some(value), index)) => {
                // No client has seen this value's commit timestamp, so only the value can match.
                let holds = matches!(condition, WriteCondition::Value(Some(it)) if it == value);
                return Ok((!holds).then(|| PlannedOutcome::Mismatch(value.clone(), *index)));
            }
            Some((None, _)) => None,
            None => self.newest_stored(&write.key)?,
        };
        let holds = match condition {
            WriteCondition::Value(value) => value.as_ref() == found.as_ref().map(|it| &it.value),
            WriteCondition::CommittedAt(at) => found.as_ref().is_some_and(|it| it.commit_ts == *at),
            &WriteCondition::Fence { value, since } => {
                let state = &self.keys[&write.key];
                // GC may have removed any deletion or lock up to the safe point.
                let newest = state.newest_commit_ts.max(self.view.safe_point);
                found.as_ref().map(|it| it.commit_ts) == value
                    && state.planned.is_none()
                    && newest <= since
            }
        };
        Ok((!holds).then_some(PlannedOutcome::Known(BlindOutcome::Mismatch(found))))
    }

    fn newest_stored(&self, key: &Key) -> Result<Option<FoundValue>, EngineError> {
        self.keys[key].newest_value.get_or_init(|| self.stored(key, Tso::MAX)).clone()
    }

    fn stored(&self, key: &Key, at: Tso) -> Result<Option<FoundValue>, EngineError> {
        let Some(version) = self.view.version(key, at)? else { return Ok(None) };
        Ok(Some(FoundValue { commit_ts: version.commit_ts, value: self.view.value(key, version)? }))
    }
}

impl BlindPlan {
    /// Returns the number of requests that write.
    pub fn commit_count(&self) -> usize {
        self.commits.len()
    }

    /// Returns the number of consecutive timestamps that contain all of the batch's.
    pub fn timestamp_count(&self) -> u32 {
        self.commits.iter().map(|(commit, _)| commit.timestamp_count()).sum()
    }

    /// Returns true if those timestamps must be requested as a block.
    pub fn needs_block(&self) -> bool {
        self.commits.iter().any(|(commit, _)| commit.alignment.needs_block())
    }

    /// Returns each commit's first timestamp among [`Self::timestamp_count`] from `next`.
    pub fn timestamps_from(&self, mut next: Tso) -> Vec<Tso> {
        let firsts = self.commits.iter().map(|(commit, _)| {
            let first = commit.alignment.round_up(next);
            next = commit.last_commit_ts(first).next();
            first
        });
        firsts.collect()
    }

    /// Returns true if the first commit can have this timestamp.
    pub fn can_start_at(&self, commit_ts: Tso) -> bool {
        commit_ts > self.after
    }

    /// Returns the commit timestamps that the clients have proposed.
    pub(in crate::core) fn proposed_timestamps(&self) -> impl Iterator<Item = Tso> {
        self.commits.iter().filter_map(|(commit, _)| commit.proposed_commit_ts)
    }

    /// Returns the writes of the batch and the outcome of each request. `timestamps` must be above
    /// all reads that missed the batch's memory locks.
    ///
    /// # Panics
    /// Panics unless there is one timestamp for each commit, and they increase from one that
    /// [`Self::can_start_at`] accepts.
    pub fn finish_at(self, timestamps: &[Tso]) -> TxnEffect<Vec<BlindOutcome>> {
        assert_eq!(timestamps.len(), self.commits.len(), "each commit needs a timestamp");
        let (mut writes, mut previous) = (WriteBatch::with_capacity(timestamps.len()), self.after);
        for ((commit, sum), &commit_ts) in self.commits.iter().zip(timestamps) {
            assert!(commit_ts > previous, "commit timestamps must increase");
            previous = commit.last_commit_ts(commit_ts);
            for (version, start_ts) in (0..).zip(commit.starts()) {
                let at = (start_ts, commit.alignment.nth(commit_ts, version));
                for BlindWrite { key, update, .. } in &commit.writes {
                    let value = update.new_value(*sum, version);
                    let kind = if value.is_some() { LockKind::Put } else { LockKind::Delete };
                    commit_one_phase(&mut writes, key, at, kind, value);
                }
            }
        }
        let finish = |outcome| match outcome {
            PlannedOutcome::Known(outcome) => outcome,
            PlannedOutcome::Committed(index) => {
                BlindOutcome::Committed(timestamps[index], self.commits[index].1)
            }
            PlannedOutcome::Mismatch(value, index) => {
                let commit_ts = self.commits[index].0.last_commit_ts(timestamps[index]);
                BlindOutcome::Mismatch(Some(FoundValue { value, commit_ts }))
            }
        };
        TxnEffect { writes, output: self.outcomes.into_iter().map(finish).collect() }
    }

    fn writes(&self) -> impl Iterator<Item = &BlindWrite> {
        self.commits.iter().flat_map(|(commit, _)| &commit.writes)
    }
}

impl PendingCommit for BlindPlan {
    fn keys(&self) -> impl Iterator<Item = &Key> {
        self.writes().map(|write| &write.key)
    }

    fn user_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.writes().map(|write| &write.user_key[..])
    }

    fn commits_after(&self) -> Tso {
        self.after
    }

    /// Returns the first proposal if every commit has one and they are in order.
    fn proposed_commit_ts(&self) -> Option<Tso> {
        self.commits.iter().try_fold(self.after, |previous, (commit, _)| {
            commit
                .proposed_commit_ts
                .filter(|at| *at > previous)
                .map(|at| commit.last_commit_ts(at))
        })?;
        self.proposed_timestamps().next()
    }
}

impl BlindCommit {
    /// Returns an upper bound of the bytes that the commit takes in memory and in a log entry.
    pub fn bytes(&self) -> usize {
        /// Covers a sum, the timestamps and the encoding of two records.
        const FIXED: usize = 96;
        let write_bytes = |BlindWrite { key, condition, update, .. }: &BlindWrite| {
            let value: usize = update.values().iter().flatten().map(Bytes::len).sum();
            let expected =
                if let Some(WriteCondition::Value(Some(it))) = condition { it.len() } else { 0 };
            (FIXED + 2 * key.encoded().len()) * self.versions() as usize + value + expected
        };
        self.writes.iter().map(write_bytes).sum()
    }

    /// Returns the number of consecutive timestamps that contain the commit's own.
    pub fn timestamp_count(&self) -> u32 {
        self.versions() * self.alignment.block()
    }

    /// Returns the number of versions that each key gets.
    fn versions(&self) -> u32 {
        self.writes.first().map_or(0, |write| write.update.values().len() as u32).max(1)
    }

    fn starts(&self) -> impl Iterator<Item = Tso> {
        (self.start_ts.0..=self.last_start().0).map(Tso)
    }

    fn last_start(&self) -> Tso {
        Tso(self.start_ts.0.saturating_add(u64::from(self.versions() - 1)))
    }

    fn last_commit_ts(&self, first: Tso) -> Tso {
        self.alignment.nth(first, self.versions() - 1)
    }

    fn shares_key(&self, other: &Self) -> bool {
        self.writes.iter().any(|write| other.writes.iter().any(|it| it.key == write.key))
    }
}

impl ValueUpdate {
    /// Returns false if the update only deletes.
    pub fn stores_values(&self) -> bool {
        matches!(self, Self::Add(_)) || self.values().iter().any(Option::is_some)
    }

    /// Returns the values that the request carries.
    fn values(&self) -> &[Option<Bytes>] {
        match self {
            Self::Set(value) => std::slice::from_ref(value),
            Self::Add(_) => &[],
            Self::Sequence(values) => values,
        }
    }

    fn new_value(&self, sum: Option<i64>, version: u32) -> Option<Bytes> {
        match self {
            Self::Set(_) | Self::Sequence(_) => self.values()[version as usize].clone(),
            Self::Add(_) => sum.map(|sum| sum.to_string().into()),
        }
    }
}

fn parse_number(value: Option<Bytes>) -> Result<i64, MvccError> {
    let Some(value) = value else { return Ok(0) };
    let number = str::from_utf8(&value).ok().and_then(|text| text.parse().ok());
    number.ok_or(MvccError::Invalid(
        "the value is not a decimal integer of 64 bits: put one, or delete the key",
    ))
}
