//! Key ranges reserved for snapshots that are admitted but not yet installed.
//!
//! A snapshot may cover keys that its replica does not hold: the replica has no data yet, or the
//! region has grown through a merge. No other region's snapshot may take those keys meanwhile.
//!
//! The `RegionDirectory` is not told whether a snapshot was abandoned or is waiting for the disk. A
//! reservation therefore lasts until its replica is removed or reaches the snapshot's region epoch
//! version, through any snapshot or through its log. A replica has at most one reservation per
//! version.

use std::sync::Arc;

use quorate_proto::{Region, RegionId};

use super::{LocalRegion, RegionConflict, ReplicaState};

/// The reservations of a store.
#[derive(Debug, Default)]
pub(super) struct Reservations(Vec<Reservation>);

#[derive(Debug)]
struct Reservation {
    local: Arc<LocalRegion>,
    /// The region as the snapshot describes it.
    region: Arc<Region>,
    /// The merged regions whose local replicas the snapshot replaces.
    replaced: Vec<RegionId>,
}

impl Reservations {
    /// Reserves the range of a snapshot of `region`, unless another region has reserved part of it.
    pub(super) fn reserve(
        &mut self,
        local: &Arc<LocalRegion>,
        region: &Arc<Region>,
        replaced: Vec<RegionId>,
    ) -> Result<(), RegionConflict> {
        self.0.retain(Reservation::is_pending);
        // Ignore the reservations of replicas that this snapshot replaces: those replicas never
        // catch up, so their reservations would block it forever.
        let conflict = self.0.iter().map(|it| &it.region).find(|other| {
            other.id != region.id
                && !replaced.contains(&other.id)
                && other.range.overlaps(&region.range)
        });
        if let Some(other) = conflict {
            return Err(RegionConflict::Overlap { region: region.id, other: other.id });
        }
        self.0.retain(|it| !it.is_for(region));
        self.0.push(Reservation { local: Arc::clone(local), region: Arc::clone(region), replaced });
        Ok(())
    }

    /// Returns the regions that a snapshot of `region` was admitted to replace.
    pub(super) fn replaced_by(&self, region: &Region) -> &[RegionId] {
        self.0.iter().find(|it| it.is_for(region)).map_or(&[], |it| it.replaced.as_slice())
    }
}

impl Reservation {
    fn is_for(&self, region: &Region) -> bool {
        self.region.id == region.id && self.region.epoch.version == region.epoch.version
    }

    fn is_pending(&self) -> bool {
        match &*self.local.state() {
            ReplicaState::Uninitialized { .. } => true,
            ReplicaState::Serving(held)
            | ReplicaState::Merging(held, _)
            | ReplicaState::Installing(held) => held.epoch.version < self.region.epoch.version,
            ReplicaState::Removing(_) | ReplicaState::Tombstone => false,
        }
    }
}
