//! Tracks how long regions have been unchanged, and which boundaries come from manual splits.
//!
//! This state is local to the placement leader. A new leader counts a region's age from its first
//! report, so it merges nothing until it has observed the region for the minimum age. Memory is
//! bounded by the number of regions and by [`MAX_MANUAL_SPLITS`].

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::{KeyRange, RegionId, Term};

use crate::core::cluster::tree::RegionStatus;

/// How long a boundary from a manual split is protected from merging.
pub const MANUAL_SPLIT_PROTECTION: Duration = Duration::from_secs(3_600);
/// Maximum number of remembered manual splits, at keys and in half each. The oldest is evicted.
pub const MAX_MANUAL_SPLITS: usize = 4_096;
/// How long a region is kept free for a further manual split.
const SPLIT_SERIES_MS: u64 = 1_500;

/// The ages of regions, and the recent manual splits.
#[derive(Debug, Default)]
pub struct RegionAges {
    /// Each region's last seen epoch version and Raft term, and when they were first seen.
    since: BTreeMap<RegionId, (u64, Term, u64)>,
    /// Each region's version, and how many of its replicas were moved to the stores of a merge
    /// target at that version.
    moved: BTreeMap<RegionId, (u64, usize)>,
    /// The keys of manual splits, and when each was last requested.
    split_keys: BTreeMap<Bytes, u64>,
    /// The ranges that were manually split in half, and when, oldest first.
    halved_ranges: VecDeque<(KeyRange, u64)>,
    /// When a manual split of each region was last requested or awaited.
    split_requests: BTreeMap<RegionId, u64>,
}

impl RegionAges {
    /// Records a region's report. Its age restarts if its range changed, or if it has a new leader,
    /// which may not know the region's size yet.
    pub fn observe(&mut self, info: &RegionStatus, now_ms: u64) {
        let (version, term) = (info.region.epoch.version, info.term);
        let known = self.since.entry(info.region.id).or_insert((version, term, now_ms));
        if (known.0, known.1) != (version, term) {
            *known = (version, term, now_ms);
        }
    }

    /// Drops a region that no longer exists.
    pub fn forget(&mut self, region: RegionId) {
        self.since.remove(&region);
        self.moved.remove(&region);
    }

    /// Counts a move of one of the region's replicas to a store of its merge target.
    pub fn record_move(&mut self, info: &RegionStatus) {
        let moved = self.moves(info) + 1;
        self.moved.insert(info.region.id, (info.region.epoch.version, moved));
    }

    /// Returns how many of the region's replicas were moved to the stores of a merge target since
    /// its range last changed.
    pub fn moves(&self, info: &RegionStatus) -> usize {
        let known = self.moved.get(&info.region.id);
        known.filter(|known| known.0 == info.region.epoch.version).map_or(0, |known| known.1)
    }

    /// Returns the milliseconds since the region last changed; 0 if it has not been reported.
    pub fn age_ms(&self, region: RegionId, now_ms: u64) -> u64 {
        self.since.get(&region).map_or(0, |(.., since_ms)| now_ms.saturating_sub(*since_ms))
    }

    /// Records that a user waits for a split of `region`.
    pub fn record_split_request(&mut self, region: RegionId, now_ms: u64) {
        if self.split_requests.insert(region, now_ms).is_none() {
            self.split_requests.retain(|_, at_ms| now_ms < *at_ms + SPLIT_SERIES_MS);
        }
    }

    /// Returns the regions that a user is splitting. The last part of a split keeps the region's id,
    /// so each split of an ascending series would otherwise wait for a move of that part.
    pub fn being_split(&self, now_ms: u64) -> impl Iterator<Item = RegionId> {
        self.split_requests.iter().filter(move |it| now_ms < it.1 + SPLIT_SERIES_MS).map(|it| *it.0)
    }

    /// Records a manual split of `range` at `keys`, or in half if there are none.
    pub fn record_manual_split(&mut self, range: KeyRange, keys: &[Bytes], now_ms: u64) {
        if keys.is_empty() {
            if self.halved_ranges.len() == MAX_MANUAL_SPLITS {
                self.halved_ranges.pop_front();
            }
            self.halved_ranges.push_back((range, now_ms));
        }
        self.split_keys.extend(keys.iter().map(|key| (key.clone(), now_ms)));
        if self.split_keys.len() > MAX_MANUAL_SPLITS {
            let mut by_time = Vec::from_iter(std::mem::take(&mut self.split_keys));
            by_time.sort_by_key(|(_, at_ms)| *at_ms);
            self.split_keys = by_time.into_iter().rev().take(MAX_MANUAL_SPLITS).collect();
        }
    }

    /// Returns until when `boundary` is protected because it is, or may be, the result of a manual
    /// split; 0 if it is not.
    pub fn protected_until_ms(&self, boundary: &[u8]) -> u64 {
        let protected_ms = u64::try_from(MANUAL_SPLIT_PROTECTION.as_millis()).unwrap_or(u64::MAX);
        let halved = self.halved_ranges.iter().rfind(|(range, _)| range.can_split_at(boundary));
        let split_ms = self.split_keys.get(boundary).max(halved.map(|(_, at_ms)| at_ms));
        split_ms.map_or(0, |at_ms| at_ms.saturating_add(protected_ms))
    }
}
