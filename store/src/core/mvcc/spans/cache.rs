//! A replica's spans, and the protocol that keeps them true while scans and the applier run
//! concurrently.
//!
//! The cache has a version, which is odd while a write is in progress, as in a sequence lock.
//! * The applier removes its keys from the spans before the engine has them.
//! * A scan notes the version before it takes its snapshot, and uses only spans of that version or
//!   an earlier one. If such a span still exists, no write has touched it since.
//! * A scan adds its spans when it ends, without the keys that were written since it began. It adds
//!   none if those keys are unknown: it began during a write, or too many were written.
//!
//! GC needs no call, because it changes no result at or above the safe point, and no span is valid
//! below the safe point of its scan. Snapshots, ingestion, splits and merges need none either: they
//! publish a new `Arc<Region>`, and the spans belong to one.

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_engine::Cf;
use quorate_proto::{KeyRange, Region, Tso};

use super::map::{SpanMap, span_bytes};
use super::{NextSpan, Span, SpanKind};
use crate::core::mvcc::key::key_of;

/// Memory for the keys that are written in a region while it is scanned.
const MAX_WRITTEN_BYTES: usize = 256 << 10;
/// Memory for the new spans of one scan. Later scans find the remaining ones.
const MAX_LEARNED_BYTES: usize = 1 << 20;

/// The spans of one replica.
#[derive(Debug, Default)]
pub struct SpanCache(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The region that the spans describe, compared by pointer.
    region: Option<Arc<Region>>,
    /// Indexed by [`SpanKind`].
    maps: [SpanMap; 3],
    version: u64,
    /// The lowest version at which a scan may have begun to add spans.
    min_version: u64,
    /// Number of open scans that may add spans.
    learners: usize,
    /// The encoded keys that were written while there were learners, with the version of the write.
    written: Vec<(u64, Cf, Vec<u8>)>,
    written_bytes: usize,
    /// Set by the first scan.
    budget: Option<Arc<SpanBudget>>,
    /// The bytes of `maps` that `budget` includes.
    charged: usize,
    /// The budget's scan count at the last scan of this replica.
    last_scan: u64,
}

/// One scan's access to a [`SpanCache`]. Dropping it adds the spans that the scan has found.
#[derive(Debug)]
pub struct ScanSpans {
    cache: Arc<SpanCache>,
    version: u64,
    learned: RefCell<Vec<(SpanKind, Span)>>,
    learned_bytes: Cell<usize>,
}

/// The memory that the caches of a store share. If it is used up, spans are neither added nor
/// divided, and the next scan empties the caches that were scanned least recently.
#[derive(Debug)]
pub struct SpanBudget {
    max_bytes: usize,
    bytes: AtomicUsize,
    scans: AtomicU64,
    caches: Mutex<Vec<Weak<SpanCache>>>,
}

impl SpanCache {
    /// Begins a scan of `region`. The scan must take its engine snapshot after this call, and must
    /// discard its result if the replica no longer serves this `Arc`.
    pub fn open(self: &Arc<Self>, region: &Arc<Region>, budget: &Arc<SpanBudget>) -> ScanSpans {
        budget.make_room();
        let mut state = self.0.lock();
        if !state.region.as_ref().is_some_and(|known| Arc::ptr_eq(known, region)) {
            state.region = Some(Arc::clone(region));
            state.version += 2;
            state.reject_learners();
            state.take_spans();
        }
        let version = state.version;
        state.learners += usize::from(state.may_learn(version));
        state.last_scan = budget.scans.fetch_add(1, Ordering::Relaxed);
        if state.budget.is_none() {
            state.budget = Some(Arc::clone(budget));
            drop(state);
            budget.register(self);
        }
        let (learned, learned_bytes) = Default::default();
        ScanSpans { cache: Arc::clone(self), version, learned, learned_bytes }
    }

    /// Announces changes of locks and new commit records, by their engine keys. Must precede the
    /// engine write, and may be repeated for one batch.
    pub fn begin_write<'a>(&self, records: impl IntoIterator<Item = (Cf, &'a [u8])>) {
        let state = &mut *self.0.lock();
        state.version |= 1;
        if state.charged == 0 && state.learners == 0 {
            return;
        }
        for (cf, stored) in records {
            let key = key_of(cf, stored);
            state.exclude(cf, key);
            if state.learners > 0 {
                state.written.push((state.version, cf, key.to_vec()));
                state.written_bytes += size_of::<(u64, Cf, Vec<u8>)>() + key.len();
                if state.written_bytes > MAX_WRITTEN_BYTES {
                    state.reject_learners();
                }
            }
        }
    }

    /// Like [`Self::begin_write`], for a write whose keys are not known.
    pub fn begin_range_deletion(&self) {
        let mut state = self.0.lock();
        state.version |= 1;
        state.reject_learners();
        state.take_spans();
    }

    /// Records that the announced writes, if any, are in the engine.
    pub fn end_write(&self) {
        let mut state = self.0.lock();
        state.version = state.version.next_multiple_of(2);
    }
}

impl State {
    /// Returns true if a scan that began at `version` may add spans.
    fn may_learn(&self, version: u64) -> bool {
        version.is_multiple_of(2) && version >= self.min_version
    }

    /// Keeps all open scans from adding spans. The version must be above those of the learners.
    fn reject_learners(&mut self) {
        (self.min_version, self.learners) = (self.version, 0);
        (self.written, self.written_bytes) = (Vec::new(), 0);
    }

    fn take_spans(&mut self) -> [SpanMap; 3] {
        let maps = std::mem::take(&mut self.maps);
        self.charge();
        maps
    }

    fn exclude(&mut self, cf: Cf, key: &[u8]) {
        let kinds: &[SpanKind] = match cf == Cf::Lock {
            true => &[SpanKind::Unlocked],
            false => &[SpanKind::Deleted, SpanKind::Counted],
        };
        let may_divide = self.has_room();
        kinds.iter().for_each(|kind| self.maps[*kind as usize].exclude(key, may_divide));
        self.charge();
    }

    /// Adds the spans of a scan that began at `version`.
    fn add(&mut self, spans: Vec<(SpanKind, Span)>, version: u64) {
        for (kind, span) in spans {
            if self.has_room() {
                self.maps[kind as usize].replace(span, version);
                self.charge();
            }
        }
        let written = std::mem::take(&mut self.written);
        let missed = &written[written.partition_point(|(at, ..)| *at < version)..];
        missed.iter().for_each(|(_, cf, key)| self.exclude(*cf, key));
        self.written = written;
    }

    fn has_room(&self) -> bool {
        self.budget.as_ref().is_some_and(|budget| budget.bytes() < budget.max_bytes)
    }

    /// Updates the budget after a change of `maps`.
    fn charge(&mut self) {
        let bytes = self.maps.iter().map(SpanMap::bytes).sum();
        let before = std::mem::replace(&mut self.charged, bytes);
        if let Some(budget) = self.budget.as_ref().filter(|_| bytes != before) {
            // The addition wraps, so it can also subtract.
            budget.bytes.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
        }
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.take_spans();
    }
}

impl ScanSpans {
    /// Returns the first span in scan order that overlaps `range`, for a read at `at`.
    pub(in crate::core::mvcc) fn next(
        &self,
        kind: SpanKind,
        range: &KeyRange,
        reverse: bool,
        at: Tso,
    ) -> Option<NextSpan> {
        let state = self.cache.0.lock();
        let (span, version) = state.maps[kind as usize].first(range, reverse)?;
        Some(match *version <= self.version && span.valid_from <= at {
            true => NextSpan::Valid(span.clone()),
            false => NextSpan::Newer(span.range.clone()),
        })
    }

    /// Records a fact about the scan's snapshot, which GC may have changed up to `safe_point`.
    pub(in crate::core::mvcc) fn learn(&self, kind: SpanKind, mut span: Span, safe_point: Tso) {
        span.valid_from = span.valid_from.max(safe_point);
        self.learned_bytes.set(self.learned_bytes.get() + span_bytes(&span));
        if self.learned_bytes.get() <= MAX_LEARNED_BYTES {
            self.learned.borrow_mut().push((kind, span));
        }
    }
}

impl Drop for ScanSpans {
    fn drop(&mut self) {
        let (mut state, learned) = (self.cache.0.lock(), self.learned.take());
        if !state.may_learn(self.version) {
            return;
        }
        if !learned.is_empty() {
            state.add(learned, self.version);
        }
        state.learners -= 1;
        if state.learners == 0 {
            (state.written, state.written_bytes) = (Vec::new(), 0);
        }
    }
}

impl SpanBudget {
    /// Creates a budget of `max_bytes`.
    pub fn new(max_bytes: usize) -> Self {
        Self { max_bytes, bytes: 0.into(), scans: 0.into(), caches: Mutex::default() }
    }

    /// Returns the memory that all spans take.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    fn register(&self, cache: &Arc<SpanCache>) {
        let mut caches = self.caches.lock();
        if caches.len() == caches.capacity() {
            caches.retain(|cache| cache.strong_count() > 0);
        }
        caches.push(Arc::downgrade(cache));
    }

    /// Frees a quarter of the budget if it is used up.
    fn make_room(&self) {
        if self.bytes() < self.max_bytes {
            return;
        }
        let mut caches = Vec::from_iter(self.caches.lock().iter().filter_map(Weak::upgrade));
        caches.sort_by_cached_key(|cache| cache.0.lock().last_scan);
        for cache in caches.iter().take_while(|_| self.bytes() > self.max_bytes / 4 * 3) {
            // Free the spans outside the lock, which the applier needs.
            let spans = cache.0.lock().take_spans();
            drop(spans);
        }
    }
}
