//! Reads from a [`RocksEngine`] and from its snapshots.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use rocksdb::{DB, PerfContext, PerfMetric, ReadOptions, ReadTier, SnapshotWithThreadMode};

use super::options::without_version;
use super::view::ReadView;
use super::{RocksEngine, RocksShared};
use super::{blob, ffi, row_cache};
use crate::{Cf, Damage, Direction, EngineError, MAX_NONBLOCKING_BYTES, Reader, Visit};

/// Maximum number of tombstones or overwritten entries that a non-blocking scan skips to reach the
/// next live one. Each costs a fraction of a microsecond.
const MAX_NONBLOCKING_SKIPS: u64 = 256;

/// A RocksDB snapshot. It keeps the database open until it is dropped.
pub(super) struct RocksSnapshot {
    // Released before the database it belongs to: fields drop in this order.
    options: ReadOptions,
    snapshot: SnapshotWithThreadMode<'static, DB>,
    shared: Arc<RocksShared>,
    /// The number of damaged ranges that `excise` had deleted when the snapshot was taken; see
    /// [`ReadView`].
    excised_count: usize,
}

impl RocksSnapshot {
    pub(super) fn new(shared: Arc<RocksShared>) -> Self {
        // SAFETY: the database lives in the heap allocation of `shared`, at an address that does
        // not change, and is neither dropped nor mutably borrowed while this struct holds `shared`;
        // `snapshot` is dropped before it and the extended lifetime never leaves the struct.
        let database: &'static DB = unsafe { &*std::ptr::from_ref(shared.database()) };
        let excised = shared.damage.excised.count();
        let snapshot = database.snapshot();
        let mut options = ReadOptions::default();
        options.set_snapshot(&snapshot);
        Self { options, snapshot, shared, excised_count: excised }
    }

    fn view(&self) -> ReadView<'_> {
        ReadView { shared: &self.shared, excised_count: self.excised_count }
    }

    fn nonblocking_options(&self) -> ReadOptions {
        let mut options = cache_only_options();
        options.set_snapshot(&self.snapshot);
        options
    }
}

impl Reader for RocksSnapshot {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        get(self.view(), cf, key, &self.options)
    }

    fn multi_get(&self, cf: Cf, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        multi_get(self.view(), cf, keys, &self.options)
    }

    fn get_nonblocking(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        get_bounded(self.view(), cf, key, &self.nonblocking_options(), &mut 0)
    }

    fn multi_get_nonblocking(
        &self,
        cf: Cf,
        keys: &[&[u8]],
    ) -> Result<Vec<Option<Bytes>>, EngineError> {
        let options = self.nonblocking_options();
        let mut bytes = 0;
        keys.iter().map(|key| get_bounded(self.view(), cf, key, &options, &mut bytes)).collect()
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        direction: Direction,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        scan(self.view(), cf, (start, end), direction, options, visit)
    }

    fn scan_nonblocking(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        direction: Direction,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        let mut options = nonblocking_options();
        options.set_snapshot(&self.snapshot);
        scan_bounded(self.view(), cf, (start, end), direction, options, visit)
    }

    fn scan_uncached(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        let mut options = uncached_options();
        options.set_snapshot(&self.snapshot);
        scan(self.view(), cf, (start, end), Direction::Forward, options, visit)
    }

    fn skipped_tombstones(&self) -> u64 {
        skipped_tombstones()
    }
}

impl RocksEngine {
    fn view(&self) -> ReadView<'_> {
        ReadView::latest(&self.shared)
    }

    /// Calls `scan_from`, but serves the newest version from the row cache if one key is scanned.
    fn scan_cached(
        &self,
        cf: Cf,
        (start, end): (&[u8], &[u8]),
        direction: Direction,
        visit: Visit<'_>,
        scan_from: impl Fn(&[u8], Visit<'_>) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let is_cached =
            cf == Cf::Write && direction == Direction::Forward && is_one_key(start, end);
        let Some(key) = without_version(start).filter(|_| is_cached) else {
            return scan_from(start, visit);
        };
        let newest = self.shared.row_cache.get_newest(key, || {
            let mut newest = None;
            scan_from(&[key, &[0; 8]].concat(), &mut |stored, value| {
                newest = Some(row_cache::encode_record(stored, value));
                ControlFlow::Break(())
            })?;
            Ok(newest)
        })?;
        let Some((version, value)) =
            newest.as_ref().and_then(|record| record.split_first_chunk::<8>())
        else {
            return Ok(());
        };
        let stored = [key, version].concat();
        if !(start..end).contains(&stored.as_slice()) {
            return scan_from(start, visit);
        }
        match visit(&stored, value) {
            ControlFlow::Break(()) => Ok(()),
            ControlFlow::Continue(()) => {
                scan_from(&[key, &(u64::from_be_bytes(*version) + 1).to_be_bytes()].concat(), visit)
            }
        }
    }
}

impl Reader for RocksEngine {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let read = || get(self.view(), cf, key, &self.shared.read_options);
        self.shared.row_cache.get(cf, key, read)
    }

    fn multi_get(&self, cf: Cf, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        multi_get(self.view(), cf, keys, &self.shared.read_options)
    }

    fn get_nonblocking(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let read = || get_bounded(self.view(), cf, key, &self.shared.nonblocking_reads, &mut 0);
        self.shared.row_cache.get(cf, key, read)
    }

    fn multi_get_nonblocking(
        &self,
        cf: Cf,
        keys: &[&[u8]],
    ) -> Result<Vec<Option<Bytes>>, EngineError> {
        // Read keys one by one: RocksDB's MultiGet does disk IO even for cache-only reads.
        let view = self.view();
        let snapshot = self.shared.database().snapshot();
        let mut options = cache_only_options();
        options.set_snapshot(&snapshot);
        let mut bytes = 0;
        keys.iter().map(|key| get_bounded(view, cf, key, &options, &mut bytes)).collect()
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        direction: Direction,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        self.scan_cached(cf, (start, end), direction, visit, |start, visit| {
            scan(self.view(), cf, (start, end), direction, ReadOptions::default(), visit)
        })
    }

    fn scan_nonblocking(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        direction: Direction,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        self.scan_cached(cf, (start, end), direction, visit, |start, visit| {
            scan_bounded(self.view(), cf, (start, end), direction, nonblocking_options(), visit)
        })
    }

    fn scan_uncached(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        scan(self.view(), cf, (start, end), Direction::Forward, uncached_options(), visit)
    }

    fn first_keys(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        limit: usize,
    ) -> Result<Vec<Bytes>, EngineError> {
        let (shared, mut view, mut keys) = (&*self.shared, self.view(), Vec::new());
        let visit = &mut |key: &[u8], _| crate::push_key(&mut keys, key, limit);
        let is_read = blob::FAMILIES.contains(&cf)
            && ffi::scan_keys(shared.database(), shared.family(cf), start, end, visit).is_ok()
            && view.check_lost(cf, |_| true).and(view.check_range(cf, start, end)).is_ok();
        // An ordinary scan decides whether damage affects these keys, and reports it.
        if is_read { Ok(keys) } else { crate::scan_first_keys(self, cf, start, end, limit) }
    }

    fn skipped_tombstones(&self) -> u64 {
        skipped_tombstones()
    }
}

/// Reads a thread-local counter that RocksDB maintains at its default `PerfLevel`.
pub(super) fn skipped_tombstones() -> u64 {
    thread_local!(static COUNTERS: PerfContext = PerfContext::default());
    COUNTERS.with(|counters| counters.metric(PerfMetric::InternalDeleteSkippedCount))
}

/// Keeps RocksDB's own readahead, which grows with the scan. With a fixed size, every seek would
/// walk the index of that many compressed bytes, which for long keys can be a whole file.
fn uncached_options() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options
}

/// Returns options that read only from memtables and the block cache. A cache miss fails the read
/// as incomplete and does not load the block. That can also happen for an absent key, because the
/// data, value and journal column families have no Bloom filters on their last level.
pub(super) fn cache_only_options() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_read_tier(ReadTier::BlockCache);
    options
}

/// Returns the options for a non-blocking scan.
fn nonblocking_options() -> ReadOptions {
    let mut options = cache_only_options();
    options.set_max_skippable_internal_keys(MAX_NONBLOCKING_SKIPS);
    options
}

fn get(
    view: ReadView<'_>,
    cf: Cf,
    key: &[u8],
    options: &ReadOptions,
) -> Result<Option<Bytes>, EngineError> {
    let found = view.get(cf, key, options)?;
    Ok(found.map(|value| Bytes::copy_from_slice(&value)))
}

/// Like [`get`], but fails if the running total `bytes` exceeds [`MAX_NONBLOCKING_BYTES`].
fn get_bounded(
    view: ReadView<'_>,
    cf: Cf,
    key: &[u8],
    options: &ReadOptions,
    bytes: &mut usize,
) -> Result<Option<Bytes>, EngineError> {
    let found = view.get(cf, key, options)?;
    *bytes += found.as_ref().map_or(0, |value| value.len());
    match found {
        Some(_) if *bytes > MAX_NONBLOCKING_BYTES => Err(EngineError::TooLarge),
        found => Ok(found.map(|value| Bytes::copy_from_slice(&value))),
    }
}

fn multi_get(
    view: ReadView<'_>,
    cf: Cf,
    keys: &[&[u8]],
    options: &ReadOptions,
) -> Result<Vec<Option<Bytes>>, EngineError> {
    let (database, family) = (view.shared.database(), view.shared.family(cf));
    let found = database.batched_multi_get_cf_opt(&family, keys.iter().copied(), false, options);
    view.check_keys(cf, keys)?;
    let copied = |value: Option<rocksdb::DBPinnableSlice<'_>>| {
        value.map(|value| Bytes::copy_from_slice(&value))
    };
    let results = found.into_iter().zip(keys);
    results
        .map(|(value, key)| value.map(copied).map_err(|error| view.failed_on_key(cf, key, &error)))
        .collect()
}

/// Like [`scan`], but fails after more than [`MAX_NONBLOCKING_BYTES`].
fn scan_bounded(
    view: ReadView<'_>,
    cf: Cf,
    range: (&[u8], &[u8]),
    direction: Direction,
    options: ReadOptions,
    visit: Visit<'_>,
) -> Result<(), EngineError> {
    let mut bytes = 0;
    let mut bounded = |key: &[u8], value: &[u8]| {
        bytes += key.len() + value.len();
        if bytes > MAX_NONBLOCKING_BYTES { ControlFlow::Break(()) } else { visit(key, value) }
    };
    scan(view, cf, range, direction, options, &mut bounded)?;
    if bytes > MAX_NONBLOCKING_BYTES { Err(EngineError::TooLarge) } else { Ok(()) }
}

fn scan(
    mut view: ReadView<'_>,
    cf: Cf,
    (start, end): (&[u8], &[u8]),
    direction: Direction,
    mut options: ReadOptions,
    visit: Visit<'_>,
) -> Result<(), EngineError> {
    if !end.is_empty() {
        if start >= end {
            return Ok(());
        }
        options.set_iterate_upper_bound(end);
    }
    if direction == Direction::Reverse {
        options.set_iterate_lower_bound(start);
    }
    if cf == Cf::Write {
        let is_point_read = direction == Direction::Forward && is_one_key(start, end);
        options.set_total_order_seek(!is_point_read);
    }
    let mut cursor = view.shared.database().raw_iterator_cf_opt(&view.shared.family(cf), options);
    match direction {
        Direction::Forward => cursor.seek(start),
        Direction::Reverse => cursor.seek_to_last(),
    }
    let is_inside = |it: &Damage| *start < *it.end && (end.is_empty() || *it.start < *end);
    while let Some((key, value)) = cursor.item() {
        let is_reached = |it: &Damage| match direction {
            Direction::Forward => *it.start <= *key,
            Direction::Reverse => *key < *it.end,
        };
        view.check_lost(cf, |it| is_inside(it) && is_reached(it))?;
        view.check_range(cf, start, end)?;
        if let ControlFlow::Break(()) = visit(key, value) {
            return Ok(());
        }
        match direction {
            Direction::Forward => cursor.next(),
            Direction::Reverse => cursor.prev(),
        }
    }
    // The cursor also stops on a read error.
    cursor.status().map_err(|error| view.on_read_error(cf, (start, end), &error))?;
    view.check_lost(cf, is_inside)?;
    view.check_range(cf, start, end)
}

/// Returns true if the range covers the versions of a single key, so that prefix Bloom filters may
/// skip files. Equal prefixes alone do not prove that: the bounds may be two different keys without
/// version suffixes that share all but their last eight bytes. So `end` must also end in eight `ff`
/// bytes, which must be a version because no memcomparable key ends that way.
fn is_one_key(start: &[u8], end: &[u8]) -> bool {
    end.ends_with(&[0xff; 8]) && without_version(start) == without_version(end)
}

/// Returns the greatest key of a column family in `[start, end)` that is visible in `tier`, if any.
pub(super) fn last_key(
    shared: &RocksShared,
    cf: Cf,
    start: &[u8],
    end: &[u8],
    tier: ReadTier,
) -> Result<Option<Vec<u8>>, EngineError> {
    let mut last = None;
    let mut options = ReadOptions::default();
    options.set_read_tier(tier);
    let visit = &mut |key: &[u8], _: &[u8]| {
        last = Some(key.to_vec());
        ControlFlow::Break(())
    };
    scan(ReadView::latest(shared), cf, (start, end), Direction::Reverse, options, visit)?;
    Ok(last)
}
