//! One region of this store, as all threads see it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use quorate_consensus::view::GroupView;
use quorate_proto::{Epoch, Peer, PeerId, Region, RegionId, Tso};

use super::merging::{Gone, PendingMerge};
use crate::core::journal::RawSignals;

/// What this store's replica of a region is at. Replaced as a whole, by the applier only.
#[derive(Debug, Clone)]
pub enum ReplicaState {
    /// It takes part in elections but waits for its first snapshot.
    Uninitialized {
        /// Of the configuration that it was let in for: it is a member at that epoch.
        since: Epoch,
        /// The region that a snapshot under way will bring; no other snapshot may touch its range.
        expected: Option<Arc<Region>>,
    },
    /// It has data and applies its log.
    Serving(Arc<Region>),
    /// It is stopped: it is about to be merged into its neighbour, or it goes on one day.
    Merging(Arc<Region>, PendingMerge),
    /// Its data is being replaced by a snapshot of this region.
    Installing(Arc<Region>),
    /// It was removed; its data is about to go, and until then its range is taken.
    Removing(Arc<Region>),
    /// It was removed. The id stays known for good.
    Tombstone,
}

impl ReplicaState {
    /// The region, where there is data of it or soon will be; its range is taken.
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

/// A region of this store. Shared; reads take no lock.
#[derive(Debug)]
pub struct LocalRegion {
    id: RegionId,
    peer: PeerId,
    view: Arc<GroupView>,
    state: ArcSwap<ReplicaState>,
    stats: LocalRegionStats,
    raw: RawSignals,
    safe_point: AtomicU64,
    collected: AtomicU64,
    /// The version of the region, and up to when it was resolved at that.
    resolved: Mutex<(u64, Tso)>,
    pub(super) merged_into: OnceLock<Gone>,
}

impl LocalRegion {
    pub(super) fn new(
        id: RegionId,
        peer: PeerId,
        view: Arc<GroupView>,
        state: ReplicaState,
    ) -> Arc<Self> {
        let state = ArcSwap::from_pointee(state);
        Arc::new(Self {
            id,
            peer,
            view,
            state,
            stats: LocalRegionStats::default(),
            raw: RawSignals::default(),
            safe_point: AtomicU64::new(0),
            collected: AtomicU64::new(0),
            resolved: Mutex::default(),
            merged_into: OnceLock::new(),
        })
    }
    /// Its id.
    pub fn id(&self) -> RegionId {
        self.id
    }
    /// The local replica.
    pub fn peer(&self) -> PeerId {
        self.peer
    }
    /// Leadership, lease and progress of the local replica.
    pub fn view(&self) -> &Arc<GroupView> {
        &self.view
    }
    /// What the local replica is at.
    pub fn state(&self) -> Arc<ReplicaState> {
        self.state.load_full()
    }
    /// The region, where the local replica has its data and serves it.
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
    /// The region, where the local replica applies its log: one that is stopped for a merge, too.
    pub fn replicated(&self) -> Option<Arc<Region>> {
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
    /// The region and what it waits for, where it is stopped for a merge.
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
    /// Who leads it, where known.
    pub fn leader(&self) -> Option<Peer> {
        let leader = self.view.leader()?;
        self.state.load().region()?.peer(leader).copied()
    }
    /// Reads below it are refused, and so are transactions that began at it or before: what they would have
    /// to see may be gone. To be looked at behind a read: it rises before anything goes.
    pub fn safe_point(&self) -> Tso {
        Tso(self.safe_point.load(Ordering::Acquire))
    }
    pub(in crate::core) fn raise_safe_point(&self, to: u64) {
        self.safe_point.fetch_max(to, Ordering::AcqRel);
    }
    /// No transaction that began at it or before has a lock in the region of that version, or ever will.
    pub fn resolved(&self, version: u64) -> Tso {
        let (known, resolved) = *self.resolved.lock();
        if known == version { resolved } else { Tso::ZERO }
    }
    pub(in crate::core) fn resolve(&self, version: u64, up_to: Tso) {
        let mut resolved = self.resolved.lock();
        if *resolved < (version, up_to) {
            *resolved = (version, up_to);
        }
    }
    /// Up to where this store has had its old versions removed.
    pub fn collected(&self) -> Tso {
        Tso(self.collected.load(Ordering::Relaxed))
    }
    pub(in crate::core) fn set_collected(&self, up_to: Tso) {
        self.collected.store(up_to.0, Ordering::Relaxed);
    }
    /// Its time, and how far its journal is.
    pub fn raw(&self) -> &RawSignals {
        &self.raw
    }
    /// Sizes and counters.
    pub fn stats(&self) -> &LocalRegionStats {
        &self.stats
    }
    /// True where `region` is still what the local replica serves: the very same description.
    pub(in crate::core) fn serves(&self, region: &Arc<Region>) -> bool {
        match &**self.state.load() {
            ReplicaState::Serving(now) => Arc::ptr_eq(now, region) && !self.view.is_quarantined(),
            ReplicaState::Uninitialized { .. }
            | ReplicaState::Merging(..)
            | ReplicaState::Installing(_)
            | ReplicaState::Removing(_)
            | ReplicaState::Tombstone => false,
        }
    }
    /// To be called with the directory's order locked for writing.
    pub(super) fn set(&self, state: ReplicaState) {
        let goes = match &**self.state.load() {
            ReplicaState::Tombstone => matches!(state, ReplicaState::Tombstone),
            ReplicaState::Removing(_) => {
                matches!(state, ReplicaState::Removing(_) | ReplicaState::Tombstone)
            }
            ReplicaState::Uninitialized { .. }
            | ReplicaState::Serving(_)
            | ReplicaState::Merging(..)
            | ReplicaState::Installing(_) => true,
        };
        assert!(goes, "{} of {} was removed, and is to be {state:?}", self.peer, self.id);
        self.state.store(Arc::new(state));
    }
}

/// Sizes and counters of a region on this store. Counters only grow and start with the process;
/// sizes are estimates. Everything is relaxed: nobody concludes order from them.
#[derive(Debug, Default)]
pub struct LocalRegionStats {
    bytes: AtomicU64,
    keys: AtomicU64,
    written_bytes: AtomicU64,
    written_keys: AtomicU64,
    read_keys: AtomicU64,
    checked_bytes: AtomicU64,
    checked_keys: AtomicU64,
    removed: AtomicU64,
    measured: AtomicU64,
}

impl LocalRegionStats {
    /// Estimate of the bytes of its keys and values.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
    /// Estimate of how many keys it has.
    pub fn keys(&self) -> u64 {
        self.keys.load(Ordering::Relaxed)
    }
    /// Bytes of keys and values written.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }
    /// Keys written or removed.
    pub fn written_keys(&self) -> u64 {
        self.written_keys.load(Ordering::Relaxed)
    }
    /// Keys read.
    pub fn read_keys(&self) -> u64 {
        self.read_keys.load(Ordering::Relaxed)
    }
    /// False until the sizes were measured once in this process.
    pub fn is_measured(&self) -> bool {
        self.measured.load(Ordering::Relaxed) != 0
    }
    /// Bytes written since the sizes were last measured.
    pub fn unchecked_bytes(&self) -> u64 {
        self.written_bytes().saturating_sub(self.checked_bytes.load(Ordering::Relaxed))
    }
    /// Keys written since the sizes were last measured.
    pub fn unchecked_keys(&self) -> u64 {
        self.written_keys().saturating_sub(self.checked_keys.load(Ordering::Relaxed))
    }
    /// Keys removed since the sizes were last measured, whether they were there or not. A removed
    /// range counts as everything.
    pub fn removed_keys(&self) -> u64 {
        self.removed.load(Ordering::Relaxed)
    }
    /// Replaces the estimates by what was measured just now.
    pub fn measure(&self, bytes: u64, keys: u64) {
        self.checked_bytes.store(self.written_bytes(), Ordering::Relaxed);
        self.checked_keys.store(self.written_keys(), Ordering::Relaxed);
        self.bytes.store(bytes, Ordering::Relaxed);
        self.keys.store(keys, Ordering::Relaxed);
        self.removed.store(0, Ordering::Relaxed);
        self.measured.store(1, Ordering::Relaxed);
    }
    /// The sizes count as mere estimates again.
    pub(in crate::core) fn forget_measurement(&self) {
        self.measured.store(0, Ordering::Relaxed);
    }
    /// Counts keys that were read.
    pub fn record_read(&self, keys: u64) {
        self.read_keys.fetch_add(keys, Ordering::Relaxed);
    }
    /// Counts what an applied entry wrote: the estimates take every put for a new key, until they
    /// are measured again.
    pub(in crate::core) fn record_write(&self, written: RegionWrites) {
        self.bytes.fetch_add(written.bytes, Ordering::Relaxed);
        self.keys.fetch_add(written.puts, Ordering::Relaxed);
        self.written_bytes.fetch_add(written.bytes, Ordering::Relaxed);
        self.written_keys.fetch_add(written.puts + written.deletes, Ordering::Relaxed);
        if written.swept {
            self.removed.fetch_max(self.keys(), Ordering::Relaxed);
        } else if written.deletes > 0 {
            self.removed.fetch_add(written.deletes, Ordering::Relaxed);
        }
    }
    /// The estimates after a split into `parts`: equal shares, not counted as measured.
    pub(super) fn share(&self, parts: u64) -> (u64, u64) {
        (self.bytes() / parts, self.keys() / parts)
    }
    pub(super) fn estimate(&self, (bytes, keys): (u64, u64)) {
        self.bytes.store(bytes, Ordering::Relaxed);
        self.keys.store(keys, Ordering::Relaxed);
    }
}

/// What applied entries of a region wrote.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::core) struct RegionWrites {
    pub(in crate::core) bytes: u64,
    pub(in crate::core) puts: u64,
    pub(in crate::core) deletes: u64,
    /// A range was removed, of nobody knows how many keys.
    pub(in crate::core) swept: bool,
}
