//! Reads MVCC records as a history of changes, for [change
//! feeds](crate::core::execution::change_feed).

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_engine::{Cf, EngineError};
use quorate_proto::wire::change_feed::page::Entry;
use quorate_proto::wire::change_feed::{Change, Position};
use quorate_proto::{KeyRange, Tso, memcomparable};

use super::failure::LockInfo;
use super::key::{Key, key_of};
use super::record::{Lock, LockKind, WriteKind, WriteRecord};
use super::view::{MvccReader, parse_write};
use crate::core::format::keys::corrupt;

/// A put or delete that is prewritten, but not committed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::core) struct PendingChange {
    pub(in crate::core) start_ts: Tso,
    /// A lower bound of the commit timestamp.
    pub(in crate::core) min_commit_ts: Tso,
    pub(in crate::core) is_async_commit: bool,
}

impl PendingChange {
    /// Returns `None` for a lock that changes no value.
    pub(in crate::core) fn of(lock: &Lock) -> Option<Self> {
        matches!(lock.kind, LockKind::Put | LockKind::Delete).then(|| Self {
            start_ts: lock.start_ts,
            min_commit_ts: lock.min_commit_ts.max(lock.start_ts.next()),
            is_async_commit: lock.async_commit.is_some(),
        })
    }
}

/// The effect of one engine write on the history of a user key.
#[derive(Debug)]
pub(in crate::core) enum HistoryUpdate {
    /// A put or delete was committed.
    Commit(Position),
    /// The key's lock was written or removed.
    Lock(Bytes, Option<PendingChange>),
}

impl HistoryUpdate {
    /// Parses a put of `value`, or a delete if that is `None`. Returns `None` if the write has no
    /// effect on the history.
    pub(in crate::core) fn parse(
        cf: Cf,
        stored: &[u8],
        value: Option<Bytes>,
    ) -> Result<Option<Self>, EngineError> {
        match (cf, value) {
            (Cf::Write, Some(value)) => Ok(commit_position(stored, &value, 0)?.map(Self::Commit)),
            (Cf::Lock, value) => {
                let lock = value.map(Lock::decode).transpose()?;
                Ok(Some(Self::Lock(user_key(stored)?, lock.as_ref().and_then(PendingChange::of))))
            }
            _ => Ok(None),
        }
    }

    pub(in crate::core) fn key(&self) -> &Bytes {
        match self {
            Self::Commit(Position { key, .. }) | Self::Lock(key, _) => key,
        }
    }
}

fn user_key(encoded: &[u8]) -> Result<Bytes, EngineError> {
    let key = memcomparable::decode(encoded).map_err(|why| corrupt("the key of a record", &why))?;
    Ok(key.into_boxed_slice().into())
}

/// Returns a write record's commit timestamp and user key, unless it is below `min_ts` or changes
/// no value.
fn commit_position(
    stored: &[u8],
    value: &[u8],
    min_ts: u64,
) -> Result<Option<Position>, EngineError> {
    let (Tso(commit_ts), record) = parse_write(stored, value)?;
    if commit_ts < min_ts || record.kind == WriteKind::Lock {
        return Ok(None);
    }
    Ok(Some(Position { commit_ts, key: user_key(key_of(Cf::Write, stored))? }))
}

/// The result of [`scan_commits`].
#[derive(Debug, Default)]
pub(in crate::core) struct CommitPage {
    pub(in crate::core) positions: Vec<Position>,
    /// The bytes of all records that were scanned.
    pub(in crate::core) scanned_bytes: usize,
    pub(in crate::core) scanned_records: usize,
    /// The range not scanned yet, or `None` at the end.
    pub(in crate::core) rest: Option<KeyRange>,
}

/// Finds the commits at or above `min_ts` in the first `max_bytes` of a memcomparable range.
pub(in crate::core) fn scan_commits(
    view: &MvccReader<'_>,
    range: &KeyRange,
    min_ts: u64,
    max_bytes: usize,
) -> Result<CommitPage, EngineError> {
    let (mut page, mut parse_error) = (CommitPage::default(), None);
    view.reader.scan_uncached(Cf::Write, &range.start, &range.end, &mut |stored, value| {
        if page.scanned_bytes > max_bytes {
            page.rest = Some(KeyRange::new(stored.to_vec(), range.end.clone()));
            return ControlFlow::Break(());
        }
        page.scanned_bytes += stored.len() + value.len();
        page.scanned_records += 1;
        match commit_position(stored, value, min_ts) {
            Ok(position) => page.positions.extend(position),
            Err(error) => {
                parse_error = Some(error);
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    })?;
    parse_error.map_or(Ok(page), Err)
}

/// Returns the change at a position, or `None` if its record has been removed.
pub(in crate::core) fn read_change(
    view: &MvccReader<'_>,
    at: &Position,
    with_previous: bool,
) -> Result<Option<Entry>, EngineError> {
    let (key, commit_ts) = (Key::new(&at.key), Tso(at.commit_ts));
    let Some(stored) = view.reader.get(Cf::Write, &key.write_key(commit_ts))? else {
        return Ok(None);
    };
    let WriteRecord { start_ts, kind } = WriteRecord::decode(&stored)?;
    let value = match kind {
        WriteKind::Put(Some(value)) => Some(stored.slice_ref(value)),
        WriteKind::Put(None) => Some(view.long_value(&key, start_ts)?),
        WriteKind::Delete => None,
        WriteKind::Lock => return Ok(None),
    };
    let previous = if with_previous { view.version(&key, commit_ts.prev())? } else { None };
    let previous_commit_ts = previous.as_ref().map_or(0, |version| version.commit_ts.0);
    let previous = previous.map(|version| view.value(&key, version)).transpose()?;
    let change = Some(Change { key: at.key.clone(), value, previous, start_ts: start_ts.0 });
    Ok(Some(Entry { commit_ts: at.commit_ts, change, previous_commit_ts }))
}

/// Returns the lock on a user key if it is a [`PendingChange`]. A pessimistic lock may name a former
/// primary, and a push of that key's `min_commit_ts` would not bind the transaction.
pub(in crate::core) fn read_lock(
    view: &MvccReader<'_>,
    key: Bytes,
) -> Result<Option<LockInfo>, EngineError> {
    let lock = view.lock(&Key::new(&key))?.filter(|lock| PendingChange::of(lock).is_some());
    Ok(lock.map(|lock| LockInfo { key, lock: Box::new(lock) }))
}
