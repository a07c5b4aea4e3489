//! Reads of a range at a timestamp.
//!
//! If clients get fewer rows than requested, they assume that the region has no more. So a scan
//! continues until it reaches its limit, a locked key counts as a row, and an oversized result is
//! rejected as a whole.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_engine::EngineError;
use quorate_proto::limits::PAIR_OVERHEAD;
use quorate_proto::{KeyRange, Tso};

use super::failure::{LockInfo, TxnFailure};
use super::key::Key;
use super::live_keys::LiveKeys;
use super::locks::{Locks, find_locks};
use super::rc_check_ts;
use super::read::{FoundValue, LockEffect, ReadAt, Row, read_from_lock};
use super::record::Lock;
use super::view::{MvccReader, Version};

/// Rows fetched from the engine at a time. Clients may request billions of rows, and a row can take
/// 10 KiB of memory for its key and inlined value.
pub(super) const PAGE_ROWS: usize = 256;

/// The parameters of a transactional scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnScan {
    /// The memcomparable range, within the region: see [`encoded_range`].
    ///
    /// [`encoded_range`]: super::encoded_range
    pub range: KeyRange,
    /// Whether to scan in descending key order.
    pub reverse: bool,
    /// Maximum number of rows.
    pub limit: usize,
    /// Maximum encoded size of the rows, in bytes.
    pub max_bytes: usize,
    /// Whether to omit the values.
    pub key_only: bool,
    /// Returns only rows 1, 1 + step, 1 + 2 × step and so on, and all locked keys; 0 is like 1.
    pub sample_step: usize,
}

/// Returns the first rows of a range, or `None` if they exceed `max_bytes`.
///
/// # Errors
/// As [`get`], except that locks are returned as rows.
///
/// [`get`]: super::get
pub fn scan(
    view: &MvccReader<'_>,
    at: &ReadAt,
    scan: &TxnScan,
) -> Result<Option<Vec<Row>>, TxnFailure> {
    let (mut rows, mut bytes) = (Vec::new(), 0);
    let is_complete = visit_rows(view, at, scan, &mut |row| {
        bytes += row_bytes(&row);
        rows.push(row);
        bytes <= scan.max_bytes
    })?;
    Ok(is_complete.then_some(rows))
}

/// Returns an upper bound on the encoded size of a row.
pub fn row_bytes((key, row): &Row) -> usize {
    let content = row.as_ref().map_or_else(LockInfo::wire_bytes, |found| found.value.len());
    PAIR_OVERHEAD + key.len() + content
}

/// Passes the rows of [`scan()`] to `visit`, whatever their total size. Returns false if `visit`
/// has ended the scan by returning false.
///
/// # Errors
/// As [`scan()`].
pub fn visit_rows(
    view: &MvccReader<'_>,
    at: &ReadAt,
    scan: &TxnScan,
    visit: &mut dyn FnMut(Row) -> bool,
) -> Result<bool, TxnFailure> {
    at.check(view)?;
    let mut rest = Some(scan.range.clone());
    let (step, mut seen) = (scan.sample_step.max(1), 0);
    let (mut rows, mut final_key) = (0, None);
    while let Some(range) = rest.take()
        && rows < scan.limit
    {
        let wanted = PAGE_ROWS.min((scan.limit - rows).saturating_mul(step));
        let (page, last) = page(view, at, scan, &range, wanted)?;
        for (key, unread) in page {
            if rows == scan.limit {
                break;
            }
            let is_skipped = seen % step != 0;
            let Some(row) = read(view, scan.key_only || is_skipped, &key, unread)? else {
                continue;
            };
            seen += usize::from(row.is_ok());
            if is_skipped && row.is_ok() {
                continue;
            }
            rows += 1;
            if !visit((key.user_key(), row)) {
                return Ok(false);
            }
            final_key = Some(key);
        }
        rest = last.map(|last| range_after(&range, &last, scan.reverse));
    }
    match final_key {
        _ if rows < scan.limit => rc_check_ts::check_range(view, at, &scan.range)?,
        Some(key) => {
            rc_check_ts::check_range(view, at, &range_through(&scan.range, &key, scan.reverse))?
        }
        None => {}
    }
    Ok(true)
}

/// A row before its value is read.
pub(super) enum UnreadRow {
    Version(Version),
    /// A lock whose transaction is known to be committed.
    CommittedLock(Lock),
    Blocked(Lock),
}

impl UnreadRow {
    /// Returns the row of a lock that affects the read.
    pub(super) fn of_lock(at: &ReadAt, key: &Key, lock: Lock) -> Self {
        match at.check_lock(&key.user_key(), &lock) {
            LockEffect::Committed => Self::CommittedLock(lock),
            LockEffect::None | LockEffect::Blocks => Self::Blocked(lock),
        }
    }
}

/// Rows in scan order, and the last key covered if the page ends before the range does.
type ScanPage = (Vec<(Key, UnreadRow)>, Option<Key>);

fn page(
    view: &MvccReader<'_>,
    at: &ReadAt,
    scan: &TxnScan,
    range: &KeyRange,
    wanted: usize,
) -> Result<ScanPage, TxnFailure> {
    let versions = versions(view, at.ts, range, scan, wanted)?;
    let last = versions.last().filter(|_| versions.len() >= wanted).map(|(key, _)| key.clone());
    let mut page: Vec<_> =
        versions.into_iter().map(|(key, version)| (key, UnreadRow::Version(version))).collect();
    let covered =
        last.as_ref().map_or(range.clone(), |key| range_through(range, key, scan.reverse));
    let found = locks_in_effect(view, at, &covered, scan.reverse, wanted)?;
    if found.locks.is_empty() && found.last.is_none() {
        return Ok((page, last));
    }
    let last = match found.last {
        // The lock scan ended early, so shrink the page to the part that it covered.
        Some(key) => {
            let covered = range_through(range, &key, scan.reverse);
            page.retain(|(key, _)| covered.contains(key.encoded()));
            Some(key)
        }
        None => last,
    };
    let locked: BTreeSet<&Key> = found.locks.iter().map(|(key, _)| key).collect();
    page.retain(|(key, _)| !locked.contains(key));
    page.extend(found.locks.into_iter().map(|(key, lock)| {
        let unread = UnreadRow::of_lock(at, &key, lock);
        (key, unread)
    }));
    page.sort_by(|(left, _), (right, _)| left.cmp(right));
    if scan.reverse {
        page.reverse();
    }
    Ok((page, last))
}

/// Returns the first page of the locks in a range that affect the read.
pub(super) fn locks_in_effect(
    view: &MvccReader<'_>,
    at: &ReadAt,
    range: &KeyRange,
    reverse: bool,
    limit: usize,
) -> Result<Locks, EngineError> {
    if at.ignores_locks {
        return Ok(Locks::default());
    }
    let affects_read =
        |key: &Key, lock: &Lock| at.check_lock(&key.user_key(), lock) != LockEffect::None;
    find_locks(view, range, reverse, limit, &affects_read)
}

/// Returns the part of a range up to and including `key`, in scan order.
fn range_through(range: &KeyRange, key: &Key, reverse: bool) -> KeyRange {
    match reverse {
        false => KeyRange::new(range.start.clone(), key.versions_end()),
        true => KeyRange::new(key.encoded().clone(), range.end.clone()),
    }
}

/// Returns the part of a range after `key`, in scan order.
pub(super) fn range_after(range: &KeyRange, key: &Key, reverse: bool) -> KeyRange {
    match reverse {
        false => KeyRange::new(key.versions_end(), range.end.clone()),
        true => KeyRange::new(range.start.clone(), key.encoded().clone()),
    }
}

pub(super) fn read(
    view: &MvccReader<'_>,
    key_only: bool,
    key: &Key,
    unread: UnreadRow,
) -> Result<Option<Result<FoundValue, LockInfo>>, TxnFailure> {
    let found = match unread {
        UnreadRow::Blocked(lock) => {
            return Ok(Some(Err(LockInfo { key: key.user_key(), lock: Box::new(lock) })));
        }
        UnreadRow::CommittedLock(lock) => read_from_lock(view, key, lock)?,
        UnreadRow::Version(Version { commit_ts, .. }) if key_only => {
            Some(FoundValue { value: Bytes::new(), commit_ts })
        }
        UnreadRow::Version(version) => {
            let commit_ts = version.commit_ts;
            Some(FoundValue { value: view.value(key, version)?, commit_ts })
        }
    };
    Ok(found.map(|found| match key_only {
        true => Ok(FoundValue { value: Bytes::new(), ..found }),
        false => Ok(found),
    }))
}

/// Returns the first keys of a range that have a value at `at`, with their versions.
fn versions(
    view: &MvccReader<'_>,
    at: Tso,
    range: &KeyRange,
    &TxnScan { reverse, key_only, .. }: &TxnScan,
    limit: usize,
) -> Result<Vec<(Key, Version)>, EngineError> {
    let mut found = Vec::new();
    LiveKeys { view, at, reverse, key_only }.visit(range, &mut |key, version| {
        found.push((Key::parse(key)?, version));
        Ok(found.len() < limit)
    })?;
    Ok(found)
}
