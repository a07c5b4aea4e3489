//! Merge state in the `RegionDirectory`: frozen sources (those that have applied `PrepareMerge`),
//! tombstones of merged regions, and local replicas that other stores report as merged.
//!
//! Freezing raises a source's epoch version above its target's, and committing the merge raises the
//! target's above the source's. Comparing the versions therefore shows whether a replica or a
//! snapshot of the target is from before or after the merge.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_proto::wire::command as wire;
use quorate_proto::{Epoch, LogIndex, PeerId, Region, RegionId, generation};

use super::{LocalRegion, RegionConflict, RegionDirectory, RegionIndex, ReplicaState, Tombstone};

/// The merge that a frozen source region is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PendingMerge {
    /// The adjacent region to merge into.
    pub target: RegionId,
    /// The merge commits only if the target is at exactly this epoch.
    pub target_epoch: Epoch,
    /// The log index of the source's `PrepareMerge` entry.
    pub frozen_index: LogIndex,
}

impl From<PendingMerge> for wire::Merging {
    fn from(merging: PendingMerge) -> Self {
        Self {
            target_id: merging.target.0,
            target_epoch: Some(merging.target_epoch.into()),
            frozen_index: merging.frozen_index.0,
        }
    }
}

impl TryFrom<wire::Merging> for PendingMerge {
    type Error = &'static str;

    fn try_from(merging: wire::Merging) -> Result<Self, &'static str> {
        let target_epoch =
            merging.target_epoch.ok_or("its merge state lacks the target's epoch")?;
        if merging.target_id == 0 || merging.frozen_index == 0 {
            return Err("its merge state lacks the target or the log index");
        }
        let (target, frozen) = (RegionId(merging.target_id), LogIndex(merging.frozen_index));
        Ok(Self { target, target_epoch: target_epoch.into(), frozen_index: frozen })
    }
}

/// A region that was merged away, according to its tombstone or to another store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MergedRegion {
    /// The region that it was merged into.
    pub into: RegionId,
    /// The region's final metadata.
    pub region: Arc<Region>,
}

impl RegionDirectory {
    /// Returns the merge that absorbed `region`, if this store has a tombstone for it.
    pub fn merged_into(&self, region: RegionId) -> Option<MergedRegion> {
        self.index.read().tombstones.get(&region)?.merged.clone()
    }

    /// Marks a region as frozen or as serving again, after that state is written to the engine.
    pub(in crate::core) fn set_merging(
        &self,
        local: &LocalRegion,
        region: Arc<Region>,
        merging: Option<PendingMerge>,
    ) {
        let _index_guard = self.index.write();
        local.set(match merging {
            Some(merging) => ReplicaState::Merging(region, merging),
            None => ReplicaState::Serving(region),
        });
        // A frozen group must not quiesce: it has to learn the outcome even after its peers are
        // gone.
        local.view().keep_awake(merging.is_some());
    }

    /// Records a merge in memory after it is written to the engine: `target` becomes `after`, and
    /// `source` a tombstone.
    pub(in crate::core) fn merge(
        &self,
        target: &Arc<LocalRegion>,
        after: Arc<Region>,
        source: &Arc<LocalRegion>,
    ) {
        let mut index = self.index.write();
        for local in [source, target] {
            if let Some(old) = local.state().region() {
                index.ranges.remove(&old.range.start);
            }
        }
        // Remove the source first, so that lookups by id never find two overlapping regions.
        let region = source.state().region().cloned();
        let merged = region.map(|region| MergedRegion { into: after.id, region });
        self.add_tombstone(&mut index, source, merged);
        let mut sum = target.size().read().size;
        sum += source.size().read().size;
        // A report must not pair the new range with the old measurement, which a quota would trust.
        target.size().discard(Some(sum));
        target.set(ReplicaState::Serving(Arc::clone(&after)));
        // A scan that has begun since then may have read the old range.
        target.size().discard(Some(sum));
        index.insert(target, &after);
    }

    /// Records that a region was merged into `into`; `region` is its final metadata. Returns the
    /// local replica if this store no longer needs it.
    pub(in crate::core) fn record_merged(
        &self,
        into: RegionId,
        region: Arc<Region>,
    ) -> Option<Arc<LocalRegion>> {
        let local = self.get(region.id)?;
        let _index_guard = self.index.write();
        // A merge in a discarded history proves nothing about a region that has raised its epoch
        // since. If the merge did happen, placement has the source's replica destroyed.
        let is_raised = |it: &LocalRegion| {
            let version = it.state().region().map_or(0, |it| it.epoch.version);
            generation::of(version) > generation::of(region.epoch.version)
        };
        if is_raised(&local) || self.get(into).is_some_and(|target| is_raised(&target)) {
            return None;
        }
        match &*local.state() {
            ReplicaState::Serving(_) | ReplicaState::Merging(..) | ReplicaState::Installing(_) => {}
            ReplicaState::Uninitialized { .. } => return Some(Arc::clone(&local)),
            ReplicaState::Removing(_) | ReplicaState::Tombstone => return None,
        }
        let version = region.epoch.version;
        let _ = local.merged_into.set(MergedRegion { into, region });
        let reported_target_is_behind = self.get(into).is_some_and(|target| {
            let state = target.state();
            state.region().is_some_and(|target| target.epoch.version <= version)
        });
        // The target may have committed the merge without this store having applied it yet.
        let pending_target_is_behind = local.merging().is_some_and(|(source, merging)| {
            let target = self.get(merging.target);
            target
                .and_then(|target| target.state().region().cloned())
                .is_some_and(|target| target.epoch.version <= source.epoch.version)
        });
        // A local target that is behind needs the source replica to apply the merge. The source is
        // removed when the target applies the merge or installs a later snapshot.
        (!reported_target_is_behind && !pending_target_is_behind).then_some(local)
    }

    /// Replaces a replica with a tombstone. Its range must already be removed from `index.ranges`.
    pub(super) fn add_tombstone(
        &self,
        index: &mut RegionIndex,
        local: &LocalRegion,
        merged: Option<MergedRegion>,
    ) {
        let (id, peer) = (local.id(), local.peer());
        index.uninitialized.remove(&id);
        let older = index.tombstones.insert(id, Tombstone { peer, merged });
        // If the tombstone's peer id decreased, a late message could recreate a removed peer.
        let is_newer = older.as_ref().is_none_or(|older| older.peer <= peer);
        assert!(is_newer, "{id}: the tombstone of {peer} replaces that of a newer peer: {older:?}");
        local.set(ReplicaState::Tombstone);
        self.shard(local.id()).write().remove(&local.id());
    }
}

impl LocalRegion {
    /// Returns the merge that other stores reported for this region, if any.
    pub(in crate::core) fn known_merged(&self) -> Option<MergedRegion> {
        self.merged_into.get().cloned()
    }

    pub(super) fn mark_merged(&self, merged: MergedRegion) {
        // Keep the first report.
        let _ = self.merged_into.set(merged);
    }
}

/// Builds the merge record of a region that a snapshot of `target` lists as merged. `old` is the
/// local replica's metadata. The merged region's final version is unknown, so the record assumes
/// the highest possible one, just below the version of `target`.
pub(super) fn merged_by_snapshot(target: &Region, old: &Region) -> MergedRegion {
    let version = old.epoch.version.max(target.epoch.version.saturating_sub(1));
    let epoch = Epoch { version, ..old.epoch };
    MergedRegion { into: target.id, region: Arc::new(Region { epoch, ..old.clone() }) }
}

impl RegionIndex {
    /// Returns the replicas that a snapshot of `region` makes obsolete: those merged into it before
    /// its version, directly or transitively, according to the snapshot (`merged_regions`) or other
    /// stores.
    fn obsolete_replicas(
        &self,
        region: &Region,
        merged_regions: &[RegionId],
    ) -> Vec<Arc<LocalRegion>> {
        let mut known: Vec<(&Arc<LocalRegion>, &MergedRegion)> = Vec::new();
        let mut found = Vec::new();
        for local in self.ranges.values().filter(|local| local.id() != region.id) {
            if merged_regions.contains(&local.id()) {
                found.push(Arc::clone(local));
            } else {
                known.extend(local.merged_into.get().map(|merged| (local, merged)));
            }
        }
        let mut targets: BTreeSet<RegionId> = found.iter().map(|local| local.id()).collect();
        targets.insert(region.id);
        loop {
            let before = found.len();
            known.retain(|(local, merged)| {
                let version = merged.region.epoch.version;
                let is_needed = !targets.contains(&merged.into)
                    || (merged.into == region.id && version >= region.epoch.version);
                if !is_needed {
                    targets.insert(local.id());
                    found.push(Arc::clone(local));
                }
                is_needed
            });
            if found.len() == before {
                return found;
            }
        }
    }

    /// Checks that only obsolete replicas overlap a snapshot of `region`, and returns the replicas
    /// that it replaces.
    pub(super) fn check_range_for_snapshot(
        &self,
        region: &Region,
        merged_regions: &[RegionId],
    ) -> Result<Vec<Arc<LocalRegion>>, RegionConflict> {
        let overlap_check = self.check_free(region);
        if overlap_check.is_ok() && merged_regions.is_empty() {
            return Ok(Vec::new());
        }
        let obsolete_replicas = self.obsolete_replicas(region, merged_regions);
        let Err(conflict) = overlap_check else { return Ok(obsolete_replicas) };
        let overlaps_snapshot = |local: &&Arc<LocalRegion>| {
            let overlaps = |other: &Arc<Region>| other.range.overlaps(&region.range);
            local.id() != region.id && local.state().region().is_some_and(overlaps)
        };
        let is_obsolete =
            |local: &Arc<LocalRegion>| obsolete_replicas.iter().any(|it| it.id() == local.id());
        match self.ranges.values().filter(overlaps_snapshot).all(is_obsolete) {
            true => Ok(obsolete_replicas),
            false => Err(conflict),
        }
    }

    /// Returns the peer id in the region's tombstone, if there is one.
    pub(super) fn removed_peer(&self, region: RegionId) -> Option<PeerId> {
        self.tombstones.get(&region).map(|tombstone| tombstone.peer)
    }
}
