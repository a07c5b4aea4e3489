//! Scans the locks of a range.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_engine::{Cf, Direction, EngineError};
use quorate_proto::{KeyRange, Tso};

use super::failure::LockInfo;
use super::key::Key;
use super::record::Lock;
use super::spans::{PartEnd, SkippingScan, SpanKind};
use super::view::MvccReader;

/// Maximum number of locks scanned per page, whether or not they match.
const MAX_SCANNED_PER_PAGE: usize = 4_096;
/// Stored bytes of matching locks after which a page ends. A primary may list megabytes of
/// secondaries.
const PAGE_BYTES: usize = 256 << 10;

/// Locks of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Locks {
    pub(super) locks: Vec<(Key, Lock)>,
    /// The last key scanned, if more may follow.
    pub(super) last: Option<Key>,
}

/// Returns the first page of locks in a memcomparable range that match `wanted`.
pub(super) fn find_locks(
    view: &MvccReader<'_>,
    range: &KeyRange,
    reverse: bool,
    limit: usize,
    wanted: &dyn Fn(&Key, &Lock) -> bool,
) -> Result<Locks, EngineError> {
    let direction = if reverse { Direction::Reverse } else { Direction::Forward };
    let (mut found, mut scanned, mut bytes) = (Locks::default(), 0, 0);
    let mut visit = |stored: &[u8], value: &[u8]| -> Result<_, EngineError> {
        let (key, lock) = (Key::parse(stored)?, Lock::decode(Bytes::copy_from_slice(value))?);
        scanned += 1;
        let is_wanted = wanted(&key, &lock);
        bytes += usize::from(is_wanted) * (stored.len() + value.len());
        let is_full = bytes >= PAGE_BYTES || (is_wanted && found.locks.len() + 1 == limit);
        if scanned == MAX_SCANNED_PER_PAGE || is_full {
            found.last = Some(key.clone());
        }
        if is_wanted {
            found.locks.push((key, lock));
        }
        Ok(if found.last.is_some() { PartEnd::Interrupted } else { PartEnd::Continue })
    };
    SkippingScan::new(view, SpanKind::Unlocked, reverse).run(range, Tso::MAX, |scan, part| {
        let mut end = Ok(PartEnd::Continue);
        view.reader.scan(Cf::Lock, &part.start, &part.end, direction, &mut |stored, value| {
            scan.count_tombstones();
            scan.on_present(stored, Tso::ZERO);
            end = visit(stored, value);
            match end {
                Ok(PartEnd::Continue) => ControlFlow::Continue(()),
                Ok(PartEnd::Stop | PartEnd::Interrupted) | Err(_) => ControlFlow::Break(()),
            }
        })?;
        end
    })?;
    Ok(found)
}

/// A page of locks, and the range that remains to be scanned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockPage {
    /// The keys and their locks, in key order.
    pub locks: Vec<(Key, Lock)>,
    /// The range not scanned yet, or `None` at the end.
    pub rest: Option<KeyRange>,
}

impl LockPage {
    /// Returns the locks with their user keys.
    pub fn infos(self) -> impl Iterator<Item = LockInfo> {
        let info =
            |(key, lock): (Key, Lock)| LockInfo { key: key.user_key(), lock: Box::new(lock) };
        self.locks.into_iter().map(info)
    }
}

/// Returns one page of at most `limit` locks in a memcomparable range, skipping those whose start
/// timestamp `wanted` rejects. A caller that changes the locks must read each again under its
/// latch. A `limit` of 0 means that only the page size limits the result.
///
/// # Errors
/// The engine failed.
pub fn scan_locks(
    view: &MvccReader<'_>,
    range: &KeyRange,
    limit: usize,
    wanted: impl Fn(Tso) -> bool,
) -> Result<LockPage, EngineError> {
    let found = find_locks(view, range, false, limit, &|_, lock| wanted(lock.start_ts))?;
    let rest = found.last.map(|last| KeyRange::new(last.versions_end(), range.end.clone()));
    Ok(LockPage { locks: found.locks, rest })
}

/// Passes the first `limit` locks in a memcomparable range whose transactions started at or before
/// `max_ts` to `visit`. Returns false if `visit` has ended the scan by returning false.
///
/// # Errors
/// The engine failed.
pub fn visit_locks(
    view: &MvccReader<'_>,
    max_ts: Tso,
    range: &KeyRange,
    mut limit: usize,
    visit: &mut dyn FnMut(LockInfo) -> bool,
) -> Result<bool, EngineError> {
    let mut rest = Some(range.clone());
    while let Some(range) = rest.take()
        && limit > 0
    {
        let page = scan_locks(view, &range, limit, |start_ts| start_ts <= max_ts)?;
        limit -= page.locks.len();
        rest = page.rest.clone();
        if !page.infos().all(&mut *visit) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the locks that [`visit_locks`] finds, or `None` if they exceed `max_bytes` on the wire.
///
/// # Errors
/// The engine failed.
pub fn collect_locks(
    view: &MvccReader<'_>,
    max_ts: Tso,
    range: &KeyRange,
    limit: usize,
    max_bytes: usize,
) -> Result<Option<Vec<LockInfo>>, EngineError> {
    let (mut locks, mut bytes) = (Vec::new(), 0);
    let is_complete = visit_locks(view, max_ts, range, limit, &mut |lock| {
        bytes += lock.wire_bytes();
        locks.push(lock);
        bytes <= max_bytes
    })?;
    Ok(is_complete.then_some(locks))
}
