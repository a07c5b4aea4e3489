//! One feed's unread commits and locks in the regions that this store leads, ordered by position:
//! by commit timestamp, then by key.
//!
//! Invariant: once a region is scanned, the index has all of its commits from the lowest position
//! still needed (`retained_from`) up to the region's lowest evicted position (`evicted_from`), and
//! all of its locks below `evicted_from`. A lock's position is the lowest at which it can commit.
//!
//! If memory is short, the highest entries are evicted. Their region is scanned again when the feed
//! reaches them.

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Poll, Waker};

use bytes::Bytes;
use quorate_budgets::Reservation;
use quorate_proto::wire::change_feed::{Position, ReadRequest, read_request};
use quorate_proto::{KeyRange, RangeSet, Region, RegionId, Tso};

use super::log_pass::LogPass;
use super::scan::ScanCursor;
use crate::core::mvcc::Leadership;
use crate::core::mvcc::history::{HistoryUpdate, PendingChange};

/// Approximate memory of an entry, apart from its key.
const ENTRY_BYTES: usize = 128;
/// Number of entries that an index keeps even without free memory, so that its feed advances.
const MIN_ENTRIES: usize = 2;

fn size(entry: &Position) -> usize {
    ENTRY_BYTES + entry.key.len()
}

/// The state of one region in an index.
#[derive(Debug)]
struct IndexedRegion {
    /// The term and region version in which the region's entries are valid, or `None` once they are
    /// known to be invalid. The index sees only applied writes, so it would miss a snapshot
    /// installation, split or merge.
    leadership: Option<Leadership>,
    /// The next step of the scan, or `None` if it is complete.
    scan: Option<ScanCursor>,
    /// The lowest position that was evicted since the scan began.
    evicted_from: Option<Position>,
}

#[derive(Debug)]
pub(in crate::core) struct FeedIndex {
    regions: BTreeMap<RegionId, IndexedRegion>,
    /// Commits below this position are no longer needed.
    retained_from: Position,
    commits: BTreeMap<Position, RegionId>,
    locks: BTreeMap<Position, RegionId>,
    locks_by_key: BTreeMap<Bytes, PendingChange>,
    /// While a page of locks is being scanned: the keys whose locks have changed meanwhile.
    changed_locks: Option<BTreeSet<Bytes>>,
    /// The pass that runs beside the unfinished scans. A new scan discards it.
    pub(super) log_pass: Option<LogPass>,
    /// The `min_commit_ts` to which the feed's client has raised (*pushed*) the primary locks of
    /// running transactions, keyed by start timestamp.
    pushed: BTreeMap<Tso, Tso>,
    /// The user keys that the feed ignores, and that therefore have no entries.
    skipped: RangeSet,
    /// The timestamp of the feed's last read.
    read_ts: Tso,
    waker: Option<Waker>,
    /// The bytes of the entries and of `skipped`. Entries beyond the share's headroom are evicted, so
    /// that no feed and no caller can take all memory.
    memory: Reservation,
    region_slots: Reservation,
}

impl FeedIndex {
    pub(in crate::core) fn new(memory: Reservation, region_slots: Reservation) -> Self {
        Self {
            regions: BTreeMap::new(),
            retained_from: Position::default(),
            commits: BTreeMap::new(),
            locks: BTreeMap::new(),
            locks_by_key: BTreeMap::new(),
            changed_locks: None,
            log_pass: None,
            pushed: BTreeMap::new(),
            skipped: RangeSet::default(),
            read_ts: Tso::ZERO,
            waker: None,
            memory,
            region_slots,
        }
    }

    /// Prepares a read of `regions` that starts at position `from`: drops the entries that are
    /// invalid or no longer needed, and records the request's read timestamp.
    /// Returns false if the store's indexes would have too many regions.
    pub(in crate::core) fn begin_read(
        &mut self,
        request: &ReadRequest,
        from: &Position,
        regions: &BTreeMap<RegionId, Leadership>,
    ) -> bool {
        let (has_rewound, before) = (*from < self.retained_from, self.regions.len());
        let is_outdated = self.set_skipped(&request.skipped) || has_rewound;
        self.regions.retain(|id, it| {
            !is_outdated && it.leadership.is_some() && it.leadership.as_ref() == regions.get(id)
        });
        if self.regions.len() < before {
            self.remove_entries_of_other_regions();
        }
        // If a region's route changes, the client may rewind as far as `request.delivered`. Keep
        // the commits from there on, unless they leave too little memory for unread ones.
        let delivered = request.delivered.as_ref().unwrap_or(from).min(from);
        let buffered: usize = self.commits.range(delivered..from).map(|(at, _)| size(at)).sum();
        let needed = if buffered > self.memory.budget().headroom() / 2 { from } else { delivered };
        if has_rewound || *needed > self.retained_from {
            self.retained_from = Position { key: Bytes::copy_from_slice(&needed.key), ..*needed };
        }
        let kept = self.commits.split_off(&self.retained_from);
        for at in std::mem::replace(&mut self.commits, kept).keys() {
            self.memory.release(size(at));
        }
        // Other indexes may have grown since the last read.
        self.evict();
        self.read_ts = Tso(request.to_ts);
        self.set_pushed(request.pushed.iter().map(|it| (Tso(it.start_ts), Tso(it.min_commit_ts))));
        self.region_slots.resize(regions.len()).is_ok()
    }

    fn remove_entries_of_other_regions(&mut self) {
        let mut keep = |at: &Position, region: &mut RegionId| {
            let is_kept = self.regions.contains_key(region);
            if !is_kept {
                self.memory.release(size(at));
            }
            is_kept
        };
        self.commits.retain(&mut keep);
        self.locks.retain(&mut keep);
        self.locks_by_key.retain(|key, lock| {
            self.locks.contains_key(&Position { commit_ts: lock.min_commit_ts.0, key: key.clone() })
        });
    }

    /// Returns true if the ranges have changed.
    fn set_skipped(&mut self, ranges: &[read_request::Range]) -> bool {
        // Slices would keep the request's buffer in memory.
        let copy = |it: &read_request::Range| KeyRange::new(it.start.to_vec(), it.end.to_vec());
        let skipped = RangeSet::from_iter(ranges.iter().map(copy));
        if skipped == self.skipped {
            return false;
        }
        let size = |range: &KeyRange| ENTRY_BYTES + range.start.len() + range.end.len();
        self.memory.release(self.skipped.iter().map(size).sum());
        self.memory.overdraw(skipped.iter().map(size).sum());
        self.skipped = skipped;
        true
    }

    fn set_pushed(&mut self, pushed: impl Iterator<Item = (Tso, Tso)>) {
        let pushed = BTreeMap::from_iter(pushed);
        if pushed == self.pushed {
            return;
        }
        self.pushed = pushed;
        let locks = self.locks.iter().map(|(at, id)| (*id, &at.key, self.locks_by_key[&at.key]));
        let moved: Vec<_> = locks
            .filter(|(_, _, lock)| self.pushed.contains_key(&lock.start_ts))
            .map(|(region, key, lock)| (region, key.clone(), lock))
            .collect();
        for (region, key, lock) in moved {
            self.set_lock(region, key, Some(lock));
        }
    }

    /// Starts a scan of the memcomparable `range` if the index cannot serve the region from `from`.
    /// Returns true if it has started one.
    pub(in crate::core) fn scan_if_needed(
        &mut self,
        (id, leadership): (RegionId, Leadership),
        range: &KeyRange,
        from: &Position,
    ) -> bool {
        if let Some(region) = self.regions.get(&id) {
            let has_reached_evicted = region.evicted_from.as_ref().is_some_and(|at| at <= from);
            // While a lock blocks the feed, another scan would only evict the same entries.
            let is_blocked = self.first_lock().is_some_and(|at| at <= from);
            if !has_reached_evicted || is_blocked || region.leadership.is_none() {
                return false;
            }
        }
        let scan = Some(ScanCursor::new(range));
        let region = IndexedRegion { leadership: Some(leadership), scan, evicted_from: None };
        self.regions.insert(id, region);
        self.log_pass = None;
        true
    }

    /// Returns the next step of the first unfinished scan of locks, or else of commits, at or after
    /// region `first`, and the lowest commit timestamp that it must find.
    pub(in crate::core) fn next_scan(
        &mut self,
        first: RegionId,
        of_locks: bool,
    ) -> Option<(RegionId, ScanCursor, u64)> {
        let mut scans =
            self.regions.range(first..).filter_map(|(id, it)| Some((*id, it.scan.as_ref()?)));
        let (id, cursor) =
            scans.find(|(_, it)| matches!(it, ScanCursor::Locks { .. }) == of_locks)?;
        self.changed_locks = of_locks.then(BTreeSet::new);
        Some((id, cursor.clone(), self.retained_from.commit_ts))
    }

    /// Returns the ranges whose locks are scanned, but whose commits are not.
    pub(super) fn commit_scans(&self) -> impl Iterator<Item = (RegionId, &KeyRange)> {
        self.regions.iter().filter_map(|(id, region)| match region.scan.as_ref()? {
            ScanCursor::Commits(rest) => Some((*id, rest)),
            ScanCursor::Locks { .. } => None,
        })
    }

    /// Returns true if the region is being scanned, and a commit at `commit_ts` may be kept.
    pub(super) fn needs_commit(&self, id: RegionId, commit_ts: u64) -> bool {
        self.regions.get(&id).is_some_and(|region| region.scan.is_some())
            && !self.is_evicted(id, &Position { commit_ts, key: Bytes::new() })
    }

    /// Adds what a step of a scan has found. `next` is the scan's next step.
    pub(in crate::core) fn on_scanned(
        &mut self,
        id: RegionId,
        found: Vec<HistoryUpdate>,
        next: Option<ScanCursor>,
    ) {
        let changed_locks = self.changed_locks.take().unwrap_or_default();
        for update in found {
            match update {
                HistoryUpdate::Commit(at) => self.add_commit(id, at),
                // The applier's update may be newer than what the scan has seen.
                HistoryUpdate::Lock(key, _) if changed_locks.contains(&key) => {}
                HistoryUpdate::Lock(key, lock) => self.set_lock(id, key, lock),
            }
        }
        self.regions.entry(id).and_modify(|region| region.scan = next);
    }

    /// Records applied writes. Returns false if the index no longer needs this region's writes.
    pub(in crate::core) fn update<'a>(
        &mut self,
        region: &Region,
        updates: impl Iterator<Item = &'a HistoryUpdate>,
    ) -> bool {
        let Some(indexed) = self.regions.get(&region.id) else { return false };
        if indexed.leadership.is_none_or(|it| it.version != region.epoch.version) {
            self.invalidate(region.id);
            return false;
        }
        for update in updates {
            match update {
                HistoryUpdate::Commit(at) => {
                    self.add_commit(region.id, at.clone());
                    self.wake();
                }
                HistoryUpdate::Lock(key, lock) => {
                    let lock = lock.map(|lock| self.with_tighter_bound(region.id, key, lock));
                    self.set_lock(region.id, key.clone(), lock);
                    if let Some(changed_locks) = &mut self.changed_locks {
                        changed_locks.insert(key.clone());
                    }
                }
            }
        }
        true
    }

    /// Raises the `min_commit_ts` of a lock that has just been applied. A 2PC transaction gets its
    /// commit timestamp after all of its prewrites, so a new lock commits above the feed's last
    /// read timestamp, however long ago its transaction started.
    fn with_tighter_bound(&self, id: RegionId, key: &Bytes, lock: PendingChange) -> PendingChange {
        let region = &self.regions[&id];
        let knows_all_locks = region.scan.is_none() && region.evicted_from.is_none();
        let bound = match self.locks_by_key.get(key) {
            Some(old) if old.start_ts == lock.start_ts => old.min_commit_ts,
            None if knows_all_locks && !lock.is_async_commit => self.read_ts.next(),
            Some(_) | None => Tso::ZERO,
        };
        PendingChange { min_commit_ts: lock.min_commit_ts.max(bound), ..lock }
    }

    /// Marks a region's entries as unusable.
    pub(in crate::core) fn invalidate(&mut self, id: RegionId) {
        self.regions.entry(id).and_modify(|region| region.leadership = None);
        self.wake();
    }

    pub(super) fn add_commit(&mut self, region: RegionId, at: Position) {
        if at >= self.retained_from
            && !self.skipped.contains(&at.key)
            && !self.is_evicted(region, &at)
            && !self.commits.contains_key(&at)
        {
            self.memory.overdraw(size(&at));
            self.commits.insert(at, region);
            self.evict();
        }
    }

    fn set_lock(&mut self, region: RegionId, key: Bytes, lock: Option<PendingChange>) {
        let mut at = Position { commit_ts: 0, key };
        if let Some(old) = self.locks_by_key.remove(&at.key) {
            at.commit_ts = old.min_commit_ts.0;
            self.locks.remove(&at);
            self.memory.release(size(&at));
        }
        let Some(mut lock) = lock.filter(|_| !self.skipped.contains(&at.key)) else { return };
        let pushed = self.pushed.get(&lock.start_ts).copied().unwrap_or_default();
        lock.min_commit_ts = lock.min_commit_ts.max(pushed);
        at.commit_ts = lock.min_commit_ts.0;
        if !self.is_evicted(region, &at) {
            self.memory.overdraw(size(&at));
            self.locks_by_key.insert(at.key.clone(), lock);
            self.locks.insert(at, region);
            self.evict();
        }
    }

    fn is_evicted(&self, region: RegionId, at: &Position) -> bool {
        self.regions[&region].evicted_from.as_ref().is_some_and(|from| at >= from)
    }

    /// Evicts the highest entries until the index fits into its share of the memory.
    fn evict(&mut self) {
        while self.memory.amount() > self.memory.budget().headroom()
            && self.commits.len() + self.locks.len() > MIN_ENTRIES
        {
            let is_lock = self.locks.last_key_value() > self.commits.last_key_value();
            let entries = if is_lock { &mut self.locks } else { &mut self.commits };
            let Some((at, region)) = entries.pop_last() else { return };
            if is_lock {
                self.locks_by_key.remove(&at.key);
            }
            self.memory.release(size(&at));
            if !self.is_evicted(region, &at) {
                self.regions.entry(region).and_modify(|region| region.evicted_from = Some(at));
            }
        }
    }

    /// Returns the lowest position at which the index may lack an entry, or `None` if it has all.
    pub(in crate::core) fn incomplete_from(&self) -> Option<&Position> {
        let limits = self.regions.values().filter_map(|region| match region {
            IndexedRegion { leadership: Some(_), scan: None, evicted_from } => {
                evicted_from.as_ref()
            }
            IndexedRegion { .. } => Some(&self.retained_from),
        });
        limits.min()
    }

    pub(in crate::core) fn first_lock(&self) -> Option<&Position> {
        self.locks().next()
    }

    pub(in crate::core) fn locks(&self) -> impl Iterator<Item = &Position> {
        self.locks.keys()
    }

    pub(in crate::core) fn commits(
        &self,
        from: &Position,
    ) -> impl Iterator<Item = (&Position, RegionId)> {
        self.commits.range(from..).map(|(at, region)| (at, *region))
    }

    /// Returns the memory of the entries.
    pub(in crate::core) fn bytes(&self) -> usize {
        self.memory.amount()
    }

    pub(in crate::core) fn is_scanning(&self) -> bool {
        self.regions.values().any(|region| region.scan.is_some())
    }

    pub(in crate::core) fn poll_changes(&mut self, from: &Position, waker: &Waker) -> Poll<()> {
        if self.commits(from).next().is_some() || self.incomplete_from().is_some() {
            return Poll::Ready(());
        }
        self.waker = Some(waker.clone());
        Poll::Pending
    }

    fn wake(&mut self) {
        self.waker.take().into_iter().for_each(Waker::wake);
    }
}
