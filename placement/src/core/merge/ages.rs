//! Tracks how long regions have been unchanged, and which boundaries users requested.
//!
//! This state is local to the leader. A new leader counts from a region's first report, so it
//! merges nothing until it has observed the region for the minimum age. Memory is bounded by the
//! number of regions and by [`MAX_REQUESTED`].

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::{KeyRange, RegionId, Term};

use crate::core::tree::RegionStatus;

/// How long a boundary from a manual split is protected from merging.
pub const SPARED_AFTER_REQUEST: Duration = Duration::from_secs(3_600);
/// Maximum number of remembered manual splits. The oldest is evicted.
pub const MAX_REQUESTED: usize = 4_096;

/// The ages of regions, and the recent manual splits.
#[derive(Debug, Default)]
pub struct Ages {
    /// Each region's last seen version and term, and when they were first seen.
    since: BTreeMap<RegionId, (u64, Term, u64)>,
    /// Each region's version, and its number of co-locating moves in that version.
    moved: BTreeMap<RegionId, (u64, usize)>,
    requested: VecDeque<(Requested, u64)>,
}

/// The boundary that a manual split created.
#[derive(Debug)]
enum Requested {
    /// A boundary at this key.
    At(Bytes),
    /// A boundary somewhere within this range.
    Within(KeyRange),
}

impl Ages {
    /// Records a region's report. Its age restarts if its range changed, or if it has a new leader,
    /// which may not know the region's size yet.
    pub fn seen(&mut self, info: &RegionStatus, now_ms: u64) {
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
    pub fn moves_closer(&mut self, info: &RegionStatus) {
        let moved = self.moves(info) + 1;
        self.moved.insert(info.region.id, (info.region.epoch.version, moved));
    }

    /// Returns the number of co-locating moves since the region's range last changed.
    pub fn moves(&self, info: &RegionStatus) -> usize {
        let known = self.moved.get(&info.region.id);
        known.filter(|known| known.0 == info.region.epoch.version).map_or(0, |known| known.1)
    }

    /// Returns the milliseconds since the region last changed; 0 if it has not been reported.
    pub fn of(&self, region: RegionId, now_ms: u64) -> u64 {
        self.since.get(&region).map_or(0, |(.., since_ms)| now_ms.saturating_sub(*since_ms))
    }

    /// Records a manual split of `range` at `keys`, or in half if there are none.
    pub fn split_on_request(&mut self, range: KeyRange, keys: &[Bytes], now_ms: u64) {
        let made = match keys.is_empty() {
            true => vec![Requested::Within(range)],
            false => keys.iter().cloned().map(Requested::At).collect(),
        };
        self.requested.extend(made.into_iter().map(|one| (one, now_ms)));
        let surplus = self.requested.len().saturating_sub(MAX_REQUESTED);
        self.requested.drain(..surplus);
    }

    /// Returns whether `boundary` is, or may be, the result of a recent manual split.
    pub fn is_requested(&self, boundary: &[u8], now_ms: u64) -> bool {
        let spared_ms = u64::try_from(SPARED_AFTER_REQUEST.as_millis()).unwrap_or(u64::MAX);
        self.requested.iter().any(|(made, at_ms)| {
            now_ms.saturating_sub(*at_ms) < spared_ms
                && match made {
                    Requested::At(key) => key == boundary,
                    Requested::Within(range) => range.can_split_at(boundary),
                }
        })
    }
}
