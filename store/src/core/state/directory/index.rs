//! An index of a store's regions by key range, and the checks that keep their ranges disjoint.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::{KeyRange, Region, RegionId};

use super::reservations::Reservations;
use super::{LocalRegion, RegionConflict, ReplicaState, Tombstone};

/// State that must change atomically. Lock it before any map of
/// [`RegionDirectory::by_id`](super::RegionDirectory::by_id).
#[derive(Debug, Default)]
pub(super) struct RegionIndex {
    /// Regions with data, by start key.
    pub(super) ranges: BTreeMap<Bytes, Arc<LocalRegion>>,
    /// Replicas without data.
    pub(super) uninitialized: BTreeMap<RegionId, Arc<LocalRegion>>,
    /// The most recently removed replica of each region.
    pub(super) tombstones: BTreeMap<RegionId, Tombstone>,
    /// The ranges of incoming snapshots.
    pub(super) reservations: Reservations,
}

impl RegionIndex {
    /// Inserts an initialized region. Panics on an overlap, as two regions would serve one key.
    pub(super) fn insert(&mut self, local: &Arc<LocalRegion>, region: &Region) {
        let other = self.overlapping(&region.range, region.id);
        assert!(other.is_none(), "{} {} overlaps {other:?}", region.id, region.range);
        self.ranges.insert(region.range.start.clone(), Arc::clone(local));
    }
    /// Returns an initialized region other than `except` that overlaps `range`, if any.
    fn overlapping(&self, range: &KeyRange, except: RegionId) -> Option<RegionId> {
        let below = self.ranges.range::<[u8], _>(bounds_through(&range.start)).next_back();
        let above = self.ranges.range::<Bytes, _>(&range.start..).map(|(_, local)| local);
        below
            .into_iter()
            .map(|(_, local)| local)
            // Of the regions that start at or after `range.start`, the first overlaps the range if
            // any does. Take two, because the first may be `except`.
            .chain(above.take(2))
            .filter(|local| local.id() != except)
            .find(|local| local.state().region().is_some_and(|other| other.range.overlaps(range)))
            .map(|local| local.id())
    }

    pub(super) fn check_free(&self, region: &Region) -> Result<(), RegionConflict> {
        match self.overlapping(&region.range, region.id) {
            Some(other) => Err(RegionConflict::Overlap { region: region.id, other }),
            None => Ok(()),
        }
    }

    /// Checks whether a snapshot of `region` may be installed, and returns the other replicas that
    /// it replaces.
    pub(super) fn check_snapshot(
        &self,
        local: &LocalRegion,
        region: &Region,
        merged_regions: &[RegionId],
    ) -> Result<Vec<Arc<LocalRegion>>, RegionConflict> {
        match &*local.state() {
            ReplicaState::Serving(old)
            | ReplicaState::Merging(old, _)
            | ReplicaState::Installing(old) => {
                if region.epoch.is_stale_against(old.epoch) {
                    return Err(RegionConflict::Stale { region: region.id });
                }
            }
            ReplicaState::Uninitialized { .. } => {}
            ReplicaState::Removing(_) | ReplicaState::Tombstone => {
                return Err(RegionConflict::Removed { region: region.id, peer: local.peer() });
            }
        }
        self.check_range_for_snapshot(region, merged_regions)
    }
}

/// Returns the bounds of all keys up to and including `key`.
pub(super) fn bounds_through(key: &[u8]) -> (Bound<&[u8]>, Bound<&[u8]>) {
    (Bound::Unbounded, Bound::Included(key))
}
