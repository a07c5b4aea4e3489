//! What the reports say about each region.

use std::cmp::Reverse;

use quorate_consensus::time::Instant;
use quorate_proto::wire::placement as wire;
use quorate_proto::{KeyRange, Region, RegionId, StoreId};

use super::Reports;
use crate::core::cluster::tree::RegionStatus;

/// Maximum number of regions that the status names because they cannot split.
const MAX_UNSPLITTABLE: usize = 5;

impl Reports {
    /// Returns whether a region no longer exists, because other regions cover all its keys. A lack
    /// of reports proves nothing, since the region may be between leaders.
    pub(crate) fn is_gone(&self, region: RegionId) -> bool {
        if self.tree.get(region).is_some() {
            return false;
        }
        match self.tree.former(region) {
            Some(former) => self.tree.covers(&former.region.range),
            // The region may exist but be unreported, if it was split from a region that is known
            // only from placement's persisted region metadata, which may be stale.
            None => {
                let mut unsteady = self.tree.unsteady().filter_map(|id| self.tree.get(id));
                self.tree.is_complete() && unsteady.all(|info| info.leader_reported)
            }
        }
    }

    /// Returns whether a region has a leader, as far as a responsive store has reported.
    pub(crate) fn is_led(&self, info: &RegionStatus, now: Instant) -> bool {
        info.reported_leader().is_some_and(|store| !self.stores.is_silent(store, now))
            && !self.stepped_down.contains_key(&info.region.id)
    }

    /// Returns whether the store of a region's last leader still runs, although it does not report.
    pub(crate) fn is_led_unseen(&self, info: &RegionStatus, now: Instant) -> bool {
        info.reported_leader().is_some_and(|store| self.stores.is_heard(store, now))
            && !self.stepped_down.contains_key(&info.region.id)
    }

    /// Returns whether every key of `range` is in a region that has a leader.
    pub(crate) fn is_served(&self, range: &KeyRange, now: Instant) -> bool {
        self.tree.covers(range) && self.tree.overlapping(range).all(|info| self.is_led(info, now))
    }

    /// Returns whether every region's leader has reported to this placement leader.
    pub(crate) fn are_routes_current(&self) -> bool {
        self.tree.unsteady().filter_map(|id| self.tree.get(id)).all(|info| info.leader_reported)
    }

    /// Returns whether the region lost its keys at this epoch or a later one. Such a report is
    /// stale even if no region holds those keys now, because clients may have cached one that did.
    pub(crate) fn is_former(&self, region: &Region) -> bool {
        let former = self.tree.former(region.id);
        former.is_some_and(|former| !former.region.epoch.is_stale_against(region.epoch))
    }

    /// Records that `store` does not lead the region as the tree has it.
    pub(crate) fn record_not_leading(&mut self, store: StoreId, region: RegionId, now: Instant) {
        if self.tree.get(region).is_some_and(|info| info.reported_leader() == Some(store)) {
            self.stepped_down.entry(region).or_insert(now);
        }
    }

    /// Returns the total size of the regions, and the largest of those that cannot split.
    pub(crate) fn data_size(&self) -> wire::DataSize {
        let mut all: Vec<_> = self.tree.unsplittable().collect();
        all.sort_by_key(|info| Reverse(info.stats.bytes));
        let largest = all.iter().take(MAX_UNSPLITTABLE).map(|info| wire::UnsplittableRegion {
            region_id: info.region.id.0,
            start_key: info.region.range.start.clone(),
            bytes: info.stats.bytes,
            keys: info.stats.keys,
        });
        let (bytes, keys) = self.tree.total_size();
        let unsplittable_count = all.len() as u64;
        wire::DataSize { bytes, keys, unsplittable_count, unsplittable: largest.collect() }
    }
}
