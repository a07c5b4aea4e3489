//! The state of a local replica that is shared between threads.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use quorate_consensus::changed::ChangedGroups;
use quorate_consensus::view::GroupView;
use quorate_proto::wire::change_feed::HistoryGap;
use quorate_proto::{Epoch, Peer, PeerId, Region, RegionId, Tso};

use super::merging::{MergedRegion, PendingMerge};
use crate::core::mvcc::SpanCache;
use crate::core::state::feed_cache::subscribers::FeedSubscribers;
use crate::core::state::journal::RawRegionState;
use crate::core::state::key_sampler::KeySampler;
use crate::core::state::size::{RegionWrites, SizeMeter};

/// The lifecycle state of a local replica. Only the applier replaces it, and always as a whole.
#[derive(Debug, Clone)]
pub enum ReplicaState {
    /// The replica takes part in elections but waits for its first snapshot.
    Uninitialized {
        /// The epoch for which the replica was created; it is a member at that epoch.
        since: Epoch,
    },
    /// The replica has data and applies its log.
    Serving(Arc<Region>),
    /// The replica is frozen as a merge source until the merge commits or is rolled back.
    Merging(Arc<Region>, PendingMerge),
    /// The replica's data is being replaced by a snapshot of this region.
    Installing(Arc<Region>),
    /// The replica was removed. Its range stays reserved until its data is deleted.
    Removing(Arc<Region>),
    /// The replica was removed and its data deleted. Its id is remembered permanently.
    Tombstone,
}

impl ReplicaState {
    /// Returns the region if the replica occupies a key range on this store.
    pub fn region(&self) -> Option<&Arc<Region>> {
        match self {
            ReplicaState::Serving(region)
            | ReplicaState::Merging(region, _)
            | ReplicaState::Installing(region)
            | ReplicaState::Removing(region) => Some(region),
            ReplicaState::Uninitialized { .. } | ReplicaState::Tombstone => None,
        }
    }
}

/// A local replica, shared between threads. Requests read its lifecycle state without a lock.
#[derive(Debug)]
pub struct LocalRegion {
    id: RegionId,
    peer: PeerId,
    view: Arc<GroupView>,
    state: ArcSwap<ReplicaState>,
    stats: LocalRegionStats,
    size: SizeMeter,
    sampler: KeySampler,
    raw: RawRegionState,
    feeds: FeedSubscribers,
    spans: Arc<SpanCache>,
    history_gaps: Mutex<Arc<[HistoryGap]>>,
    safe_point: AtomicU64,
    collected_ts: AtomicU64,
    /// The region version and the timestamp up to which locks were resolved at that version.
    resolved_ts: Mutex<(u64, Tso)>,
    pub(super) merged_into: OnceLock<MergedRegion>,
    /// Held while the replica applies entries, which may change its range.
    pub(in crate::core) apply_lock: Mutex<()>,
}

impl LocalRegion {
    pub(super) fn new(
        view: Arc<GroupView>,
        state: ReplicaState,
        changed: &Arc<ChangedGroups>,
    ) -> Arc<Self> {
        view.list_changes_in(Arc::clone(changed));
        let state = ArcSwap::from_pointee(state);
        Arc::new(Self {
            id: view.group(),
            peer: view.peer(),
            view,
            state,
            stats: LocalRegionStats::default(),
            size: SizeMeter::default(),
            sampler: KeySampler::default(),
            raw: RawRegionState::default(),
            feeds: FeedSubscribers::default(),
            spans: Arc::default(),
            history_gaps: Mutex::default(),
            safe_point: AtomicU64::new(0),
            collected_ts: AtomicU64::new(0),
            resolved_ts: Mutex::default(),
            merged_into: OnceLock::new(),
            apply_lock: Mutex::default(),
        })
    }
    /// Returns the region id.
    pub fn id(&self) -> RegionId {
        self.id
    }
    /// Returns the id of the local peer.
    pub fn peer(&self) -> PeerId {
        self.peer
    }
    /// Returns the leadership, lease and progress of the local replica.
    pub fn view(&self) -> &Arc<GroupView> {
        &self.view
    }
    /// Returns the replica's lifecycle state.
    pub fn state(&self) -> Arc<ReplicaState> {
        self.state.load_full()
    }
    /// Returns the region if the replica is `Serving`.
    pub fn region(&self) -> Option<Arc<Region>> {
        match &**self.state.load() {
            ReplicaState::Serving(region) => Some(Arc::clone(region)),
            ReplicaState::Uninitialized { .. }
            | ReplicaState::Merging(..)
            | ReplicaState::Installing(_)
            | ReplicaState::Removing(_)
            | ReplicaState::Tombstone => None,
        }
    }
    /// Returns the region if the replica applies its log, that is, is `Serving` or `Merging`.
    pub fn replicated_region(&self) -> Option<Arc<Region>> {
        match &**self.state.load() {
            ReplicaState::Serving(region) | ReplicaState::Merging(region, _) => {
                Some(Arc::clone(region))
            }
            ReplicaState::Uninitialized { .. }
            | ReplicaState::Installing(_)
            | ReplicaState::Removing(_)
            | ReplicaState::Tombstone => None,
        }
    }
    /// Returns the region and its pending merge if the replica is frozen as a merge source.
    pub fn merging(&self) -> Option<(Arc<Region>, PendingMerge)> {
        match &**self.state.load() {
            ReplicaState::Merging(region, merging) => Some((Arc::clone(region), *merging)),
            ReplicaState::Uninitialized { .. }
            | ReplicaState::Serving(_)
            | ReplicaState::Installing(_)
            | ReplicaState::Removing(_)
            | ReplicaState::Tombstone => None,
        }
    }
    /// Returns the leader, if known.
    pub fn leader(&self) -> Option<Peer> {
        let leader = self.view.leader()?;
        self.state.load().region()?.peer(leader).copied()
    }
    /// Returns the GC safe point. Reads below it and transactions that started at or below it are
    /// rejected, because their versions may have been collected. Check it after reading: it is
    /// raised before any version is deleted.
    pub fn safe_point(&self) -> Tso {
        Tso(self.safe_point.load(Ordering::Acquire))
    }
    pub(in crate::core) fn raise_safe_point(&self, to: u64) {
        self.safe_point.fetch_max(to, Ordering::AcqRel);
    }
    /// Returns the timestamp up to which locks are resolved, or zero if it is not known for this
    /// epoch `version`. No transaction that started at or before it holds a lock in the region, or
    /// ever will. This tracks lock resolution for GC; it is not TiKV's resolved timestamp for CDC.
    pub fn resolved_ts(&self, version: u64) -> Tso {
        let (resolved_version, resolved) = *self.resolved_ts.lock();
        if resolved_version == version { resolved } else { Tso::ZERO }
    }
    pub(in crate::core) fn set_resolved(&self, version: u64, up_to: Tso) {
        let mut resolved = self.resolved_ts.lock();
        if *resolved < (version, up_to) {
            *resolved = (version, up_to);
            self.view.mark_changed();
        }
    }
    /// Returns the safe point up to which this store has run GC on the region.
    pub fn collected_ts(&self) -> Tso {
        Tso(self.collected_ts.load(Ordering::Relaxed))
    }
    pub(in crate::core) fn set_collected(&self, up_to: Tso) {
        if self.collected_ts.swap(up_to.0, Ordering::Relaxed) != up_to.0 {
            self.view.mark_changed();
        }
    }
    /// Returns the region's raw KV state: its clock for TTLs, and the progress of its journal (the
    /// recent writes kept for deduplication and watches).
    pub fn raw(&self) -> &RawRegionState {
        &self.raw
    }
    /// Returns the change feeds that read from this replica.
    pub(in crate::core) fn feeds(&self) -> &FeedSubscribers {
        &self.feeds
    }
    /// Returns what scans have learned about the replica's transactional keys.
    pub(in crate::core) fn spans(&self) -> &Arc<SpanCache> {
        &self.spans
    }
    /// Returns the ranges that were changed outside MVCC, which leaves a gap in their version
    /// history. Check them after reading: a gap is added before the data changes.
    pub(in crate::core) fn history_gaps(&self) -> Arc<[HistoryGap]> {
        Arc::clone(&self.history_gaps.lock())
    }
    pub(in crate::core) fn set_history_gaps(&self, gaps: Vec<HistoryGap>) {
        *self.history_gaps.lock() = gaps.into();
    }
    /// Returns the region's counters of reads and writes.
    pub fn stats(&self) -> &LocalRegionStats {
        &self.stats
    }
    /// Returns the replica's size.
    pub fn size(&self) -> &SizeMeter {
        &self.size
    }
    /// Counts keys that were read, and their size.
    pub fn record_read(&self, keys: u64, bytes: u64) {
        self.stats.read_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.stats.read_keys.fetch_add(keys, Ordering::Relaxed);
        self.view.mark_changed();
    }
    /// Counts writes that are in the engine.
    pub(in crate::core) fn record_writes(&self, writes: &RegionWrites) {
        self.size.record(writes, self.view.is_leader());
        self.stats.written_bytes.fetch_add(writes.bytes, Ordering::Relaxed);
        self.stats.written_keys.fetch_add(writes.records, Ordering::Relaxed);
        self.view.mark_changed();
    }
    /// Returns the sampler of request keys, for a split by load.
    pub(in crate::core) fn sampler(&self) -> &KeySampler {
        &self.sampler
    }
    /// Returns true if the replica still serves this exact `region` (compared by pointer) and is
    /// not quarantined.
    pub(in crate::core) fn is_serving(&self, region: &Arc<Region>) -> bool {
        match &**self.state.load() {
            ReplicaState::Serving(current) => {
                Arc::ptr_eq(current, region) && !self.view.is_quarantined()
            }
            ReplicaState::Uninitialized { .. }
            | ReplicaState::Merging(..)
            | ReplicaState::Installing(_)
            | ReplicaState::Removing(_)
            | ReplicaState::Tombstone => false,
        }
    }
    /// Replaces the state. The caller must hold the write lock on the `RegionDirectory` index.
    pub(super) fn set(&self, state: ReplicaState) {
        let is_allowed = match &**self.state.load() {
            ReplicaState::Tombstone => matches!(state, ReplicaState::Tombstone),
            ReplicaState::Removing(_) => {
                matches!(state, ReplicaState::Removing(_) | ReplicaState::Tombstone)
            }
            ReplicaState::Uninitialized { .. }
            | ReplicaState::Serving(_)
            | ReplicaState::Merging(..)
            | ReplicaState::Installing(_) => true,
        };
        assert!(is_allowed, "{} of {} was removed and cannot become {state:?}", self.peer, self.id);
        let before = self.replicated_region();
        self.state.store(Arc::new(state));
        if before.zip(self.replicated_region()).is_none_or(|(old, new)| old.range != new.range) {
            self.size.discard(None);
        }
        self.view.mark_changed();
    }
}

/// The counters of a local region, which are monotonic from process start. All accesses are
/// relaxed, because nothing relies on their order.
#[derive(Debug, Default)]
pub struct LocalRegionStats {
    written_bytes: AtomicU64,
    written_keys: AtomicU64,
    read_keys: AtomicU64,
    read_bytes: AtomicU64,
}

impl LocalRegionStats {
    /// Returns the total bytes of keys and values written.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }
    /// Returns the total number of keys written or removed.
    pub fn written_keys(&self) -> u64 {
        self.written_keys.load(Ordering::Relaxed)
    }
    /// Returns the total number of keys read.
    pub fn read_keys(&self) -> u64 {
        self.read_keys.load(Ordering::Relaxed)
    }
    /// Returns the total bytes read.
    pub fn read_bytes(&self) -> u64 {
        self.read_bytes.load(Ordering::Relaxed)
    }
}
