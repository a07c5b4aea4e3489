//! Reads a key's MVCC records: its lock, versions and rollbacks.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_engine::{Cf, Direction, EngineError, Reader};
use quorate_proto::wire::change_feed::HistoryGap;
use quorate_proto::{KeyRange, Tso, key};

use super::failure::{MvccError, TxnFailure};
use super::key::{Key, commit_ts_of};
use super::record::{Lock, WriteKind, WriteRecord};
use super::spans::ScanSpans;
use crate::core::format::keys::corrupt;

/// The data that requests are evaluated against: an engine snapshot, or the engine itself if the
/// keys cannot change meanwhile.
#[derive(Clone, Copy)]
pub struct MvccReader<'a> {
    /// The engine.
    pub reader: &'a dyn Reader,
    /// The region's GC safe point. Versions and rollback records up to it may have been collected.
    pub safe_point: Tso,
    /// The region's history gaps. Records that were written before the end of one may be gone.
    pub gaps: &'a [HistoryGap],
    /// The spans that scans may use and add to. `reader` must then be a snapshot that was taken
    /// after they were opened, and `safe_point` must have been loaded after that.
    pub spans: Option<&'a ScanSpans>,
}

/// A committed value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Version {
    pub(super) commit_ts: Tso,
    pub(super) start_ts: Tso,
    pub(super) value: ValueLocation,
}

/// The location of a committed value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ValueLocation {
    Inline(Bytes),
    /// In the value column family.
    Separate,
}

/// A put or delete: commit timestamp, start timestamp and value (`None` for a delete).
pub(super) type StoredChange = (Tso, Tso, Option<ValueLocation>);

/// The commits on a key that matter to a transaction's conflict check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct CommitHistory {
    /// The commit and start timestamps of the key's newest commit, however old.
    pub(super) newest: Option<(Tso, Tso)>,
    /// The commit timestamp of the transaction itself, if it has committed.
    pub(super) own_commit_ts: Option<Tso>,
}

impl<'a> MvccReader<'a> {
    /// Creates a view without history gaps, which matter only to prewrites and rollbacks.
    pub fn new(reader: &'a dyn Reader, safe_point: Tso) -> Self {
        Self { reader, safe_point, gaps: &[], spans: None }
    }

    pub(super) fn lock(&self, key: &Key) -> Result<Option<Lock>, EngineError> {
        self.reader.get(Cf::Lock, key.encoded())?.map(Lock::decode).transpose()
    }

    /// Returns true if the transaction has a rollback record on this key.
    pub(super) fn is_rolled_back(&self, key: &Key, start_ts: Tso) -> Result<bool, EngineError> {
        Ok(self.reader.get(Cf::Rollback, &key.start_ts_key(start_ts))?.is_some())
    }

    /// Rejects a transaction at or below the safe point, whose rollback record may have been
    /// collected.
    pub(super) fn check_start(&self, start_ts: Tso) -> Result<(), MvccError> {
        let safe_point = self.safe_point;
        match start_ts > safe_point {
            true => Ok(()),
            false => Err(MvccError::TooOld { ts: start_ts, safe_point }),
        }
    }

    /// Returns the end of the newest history gap that contains the key: [`Tso::MAX`] if it is open,
    /// and zero if there is none.
    pub(in crate::core) fn gap_ts(&self, key: &Key) -> Tso {
        let key = key.encoded();
        let gaps = self.gaps.iter();
        let containing = gaps.filter(|it| it.start <= key && (it.end.is_empty() || *key < it.end));
        containing.map(|gap| Tso(gap.until_ts)).max().unwrap_or_default()
    }

    /// Rejects a write if a range deletion may have removed the records of an earlier attempt, which
    /// it would then repeat. `known_gap_ts` excludes the gaps that precede every such attempt.
    pub(super) fn check_attempts_retained<'k>(
        &self,
        keys: impl Iterator<Item = &'k Key>,
        (start_ts, known_gap_ts): (Tso, Tso),
        is_retry: bool,
    ) -> Result<(), MvccError> {
        match keys.map(|key| (self.gap_ts(key), key)).max_by_key(|(gap_ts, _)| *gap_ts) {
            Some((gap_ts, key)) if gap_ts > start_ts.max(known_gap_ts) => {
                Err(MvccError::HistoryGap { start_ts, key: key.user_key(), gap_ts, is_retry })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// For a transaction with no lock or commit record on the key, returns `TooOld` if its commit
    /// record may have been collected, so that it is not wrongly reported as failed.
    pub(super) fn check_outcome_retained(
        &self,
        key: &Key,
        start_ts: Tso,
    ) -> Result<(), TxnFailure> {
        match self.check_start(start_ts) {
            Err(too_old) if !self.is_rolled_back(key, start_ts)? => Err(too_old.into()),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Visits a key's write records up to a timestamp, newest first.
    pub(super) fn visit_writes(
        &self,
        key: &Key,
        up_to: Tso,
        visit: &mut dyn FnMut(Tso, WriteRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let (start, end) = (key.write_key(up_to), key.versions_end());
        let mut failed = None;
        self.reader.scan(Cf::Write, &start, &end, Direction::Forward, &mut |stored, value| {
            match parse_write(stored, value) {
                Ok((commit_ts, record)) => visit(commit_ts, record),
                Err(error) => {
                    failed = Some(error);
                    ControlFlow::Break(())
                }
            }
        })?;
        failed.map_or(Ok(()), Err)
    }

    /// Returns the version visible at `at`, or `None` if the key had no value.
    pub(super) fn version(&self, key: &Key, at: Tso) -> Result<Option<Version>, EngineError> {
        let mut found = None;
        self.visit_writes(key, at, &mut |commit_ts, WriteRecord { start_ts, kind }| {
            let value = match kind {
                WriteKind::Lock => return ControlFlow::Continue(()),
                WriteKind::Delete => return ControlFlow::Break(()),
                WriteKind::Put(Some(value)) => ValueLocation::Inline(Bytes::copy_from_slice(value)),
                WriteKind::Put(None) => ValueLocation::Separate,
            };
            found = Some(Version { commit_ts, start_ts, value });
            ControlFlow::Break(())
        })?;
        Ok(found)
    }

    /// Returns all puts and deletes of a key, newest first.
    pub(super) fn versions(&self, key: &Key) -> Result<Vec<StoredChange>, EngineError> {
        let mut found = Vec::new();
        self.visit_writes(key, Tso::MAX, &mut |commit_ts, WriteRecord { start_ts, kind }| {
            let value = match kind {
                WriteKind::Lock => return ControlFlow::Continue(()),
                WriteKind::Delete => None,
                WriteKind::Put(Some(value)) => {
                    Some(ValueLocation::Inline(Bytes::copy_from_slice(value)))
                }
                WriteKind::Put(None) => Some(ValueLocation::Separate),
            };
            found.push((commit_ts, start_ts, value));
            ControlFlow::Continue(())
        })?;
        Ok(found)
    }

    pub(super) fn commits_since(
        &self,
        key: &Key,
        start_ts: Tso,
    ) -> Result<CommitHistory, EngineError> {
        let mut commits_since = CommitHistory::default();
        self.visit_writes(key, Tso::MAX, &mut |commit_ts, record| {
            commits_since.newest.get_or_insert((commit_ts, record.start_ts));
            if commit_ts > start_ts && record.start_ts == start_ts {
                commits_since.own_commit_ts = Some(commit_ts);
            }
            // The transaction's own commit can only be above its start timestamp.
            match commit_ts > start_ts && commits_since.own_commit_ts.is_none() {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            }
        })?;
        Ok(commits_since)
    }

    pub(super) fn value(&self, key: &Key, version: Version) -> Result<Bytes, EngineError> {
        match version.value {
            ValueLocation::Inline(value) => Ok(value),
            ValueLocation::Separate => self.long_value(key, version.start_ts),
        }
    }

    pub(super) fn long_value(&self, key: &Key, start_ts: Tso) -> Result<Bytes, EngineError> {
        let value = self.reader.get(Cf::Value, &key.start_ts_key(start_ts))?;
        value.ok_or_else(|| {
            let what = format!("the value of {} at {start_ts}", key::display(&key.user_key()));
            corrupt(&what, &"it is missing")
        })
    }
}

/// Returns true if a memcomparable range has no MVCC records.
///
/// # Errors
/// The engine failed.
pub fn is_empty(reader: &dyn Reader, range: &KeyRange) -> Result<bool, EngineError> {
    let mut is_empty = true;
    for cf in [Cf::Lock, Cf::Write, Cf::Value, Cf::Rollback] {
        reader.scan(cf, &range.start, &range.end, Direction::Forward, &mut |_, _| {
            is_empty = false;
            ControlFlow::Break(())
        })?;
    }
    Ok(is_empty)
}

/// Parses a record of [`Cf::Write`] and its commit timestamp.
pub(super) fn parse_write<'a>(
    stored: &[u8],
    value: &'a [u8],
) -> Result<(Tso, WriteRecord<'a>), EngineError> {
    let commit_ts = commit_ts_of(stored)
        .ok_or_else(|| corrupt("the key of a write record", &"it has no timestamp"))?;
    Ok((commit_ts, WriteRecord::decode(value)?))
}
