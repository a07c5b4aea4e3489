//! Creates and installs Raft snapshots.
//!
//! Installation has these steps, each durable before the next:
//!
//! 1. The replaced data is [released](super::release). One batch then writes the snapshot's log
//!    start and hard state, sets the region's state to `Installing` with its new metadata, and
//!    deletes data outside the new range. Replicas of regions that were merged into it become
//!    tombstones, and their data outside the range is deleted too.
//! 2. The staged file (the received snapshot data) is ingested over the new range.
//! 3. One fsynced batch sets the state to `Serving` (or `Merging`) and writes the apply state.
//! 4. The staged file is discarded.
//!
//! A crash before step 1 is durable changes nothing, and the leader resends. After step 1,
//! [`Applier::recover`] resumes at step 2; after step 3, it only discards the file. Meanwhile the
//! in-memory `RegionDirectory` shows `Installing`, and a read that started earlier detects the
//! changed metadata. Other regions apply data commands during steps 2 to 4, which wait for the disk.
//!
//! A snapshot is admitted before its first chunk is accepted ([`RegionDirectory::admit_snapshot`]),
//! because Raft cannot undo the restore of a snapshot. Admission reserves its key range.
//! Installation repeats the check for overlapping replicas as an invariant.
//!
//! [`RegionDirectory::admit_snapshot`]: crate::core::state::directory::RegionDirectory::admit_snapshot

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use quorate_consensus::api::SnapshotInstall;
use quorate_consensus::snapshot::SnapshotSource;
use quorate_consensus::worker::InstallOutcome;
use quorate_engine::{Cf, Engine, EngineError, WriteBatch};
use quorate_proto::wire::command::{
    ApplyState, PeerState, RegionState, SnapshotRef, SnapshotState,
};
use quorate_proto::{PeerId, RangeSet, Region, RegionId};

use super::apply::{AppliedRegion, Applier};
use crate::core::format::keys::{self, corrupt};
use crate::core::state::commit_log;
use crate::core::state::directory::{
    LocalRegion, MergedRegion, PendingMerge, ReplicaState, members,
};

/// Returns the stored state of a serving region.
pub(in crate::core) fn serving_state(region: &Region, peer: PeerId) -> RegionState {
    RegionState {
        state: PeerState::Serving.into(),
        region: Some(region.into()),
        peer_id: peer.0,
        ..RegionState::default()
    }
}

/// Returns the stored state of a region that is serving or frozen for a merge. The regions that
/// were merged into it are stored as `taken_in`.
pub(in crate::core) fn replicated_state(
    region: &Region,
    peer: PeerId,
    merging: Option<PendingMerge>,
    merged_regions: &[RegionId],
) -> RegionState {
    let state = if merging.is_some() { PeerState::Merging } else { PeerState::Serving };
    RegionState {
        state: state.into(),
        merging: merging.map(Into::into),
        taken_in: merged_regions.iter().map(|region| region.0).collect(),
        ..serving_state(region, peer)
    }
}

/// Returns the stored state of a removed replica, with the region's final metadata if it was merged
/// and otherwise the last metadata that the replica knew.
pub(in crate::core) fn tombstone_state(
    region: Option<&Region>,
    peer: PeerId,
    merged_region: Option<&MergedRegion>,
) -> RegionState {
    let region = merged_region.map(|merged_region| merged_region.region.as_ref()).or(region);
    RegionState {
        state: PeerState::Tombstone.into(),
        region: region.map(Into::into),
        peer_id: peer.0,
        merged_into: merged_region.map_or(0, |merged_region| merged_region.into.0),
        ..RegionState::default()
    }
}

/// The region state that a snapshot carries besides its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotMetadata {
    /// The region's metadata.
    pub region: Region,
    /// The time of the region's last applied command, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The safe point: older MVCC versions may have been collected.
    pub safe_point: u64,
    /// The merge that the region is frozen for, if any.
    pub merging: Option<PendingMerge>,
    /// Regions that were merged into this one and no longer exist.
    pub merged_regions: Vec<RegionId>,
    /// The disputed keys that the sender knows.
    pub disputed: RangeSet,
}

/// Parses the region state of a snapshot.
///
/// # Errors
/// The state is malformed, so the snapshot must be rejected.
pub fn parse_state(state: Bytes) -> Result<SnapshotMetadata, EngineError> {
    let (what, state) = (METADATA_NAME, decode_state(state)?);
    let region = state.region.unwrap_or_default();
    let region = Region::try_from(region).map_err(|error| corrupt(what, &error))?;
    let merging = state.merging.map(PendingMerge::try_from).transpose();
    let merging = merging.map_err(|reason| corrupt(what, &reason))?;
    let merged_regions = state.taken_in.into_iter().map(RegionId).collect();
    let disputed = RangeSet::from_bounds(&state.disputed_bounds);
    let SnapshotState { time_ms, safe_point, .. } = state;
    Ok(SnapshotMetadata { region, time_ms, safe_point, merging, merged_regions, disputed })
}

const METADATA_NAME: &str = "the metadata of a snapshot";

fn decode_state(state: Bytes) -> Result<SnapshotState, EngineError> {
    SnapshotState::decode(state).map_err(|error| corrupt(METADATA_NAME, &error))
}

/// An installation after step 1 of the module documentation.
pub(in crate::core) struct BegunInstall {
    pub(super) local: Arc<LocalRegion>,
    pub(super) region: Arc<Region>,
    pub(super) merge_state: (Option<PendingMerge>, Vec<RegionId>),
    pub(super) id: String,
    pub(super) applied: ApplyState,
    /// The replicas that the snapshot has replaced.
    pub(super) merged: Vec<(RegionId, PeerId)>,
}

impl BegunInstall {
    /// Runs step 2, which involves no other region.
    pub(in crate::core) fn ingest(&self, engine: &dyn Engine) -> Result<(), EngineError> {
        engine.ingest(&self.id, &self.region.range.start, &self.region.range.end)
    }
}

impl Applier {
    /// Takes a snapshot of a region at its applied index. Returns `None` if this store has no
    /// intact data for the region.
    ///
    /// # Errors
    /// Currently never fails.
    pub fn snapshot(&self, group: RegionId) -> Result<Option<SnapshotSource>, EngineError> {
        let Some(slot) = self.slots.get(&group) else { return Ok(None) };
        if slot.local.view().is_quarantined() {
            return Ok(None);
        }
        let state = SnapshotState {
            region: Some(slot.region.as_ref().into()),
            time_ms: slot.time_ms,
            safe_point: slot.safe_point,
            raw: slot.journal.state(),
            history_gaps: slot.history_gaps.clone(),
            merging: slot.merging.map(Into::into),
            taken_in: slot.merged_regions.iter().map(|region| region.0).collect(),
            disputed_bounds: Vec::new(),
        };
        let disputed_bounds = self.directory.disputes().bounds_for_snapshot(&slot.region.range);
        // Protobuf merges concatenated messages.
        let local_state = SnapshotState { disputed_bounds, ..SnapshotState::default() };
        Ok(Some(SnapshotSource {
            index: slot.index,
            term: slot.term,
            members: members(&slot.region),
            start: slot.region.range.start.clone(),
            end: slot.region.range.end.clone(),
            state: Bytes::from(state.encode_to_vec()),
            local_state: Bytes::from(local_state.encode_to_vec()),
            reader: self.engine.snapshot(),
        }))
    }

    /// Durably replaces a region's data with a received snapshot, and removes the replicas of
    /// regions that it has absorbed. Returns the snapshot's members and the removed replicas. If
    /// the region is no longer on this store, does nothing and returns no members.
    ///
    /// # Errors
    /// The engine failed, or the snapshot was never admitted. Stop the process; at restart it
    /// either keeps the old state or finishes the installation, depending on what reached the disk.
    pub fn install(&mut self, install: SnapshotInstall) -> Result<InstallOutcome, EngineError> {
        let Some(begun) = self.begin_install(install)? else {
            return Ok(InstallOutcome::default());
        };
        let ingested = begun.ingest(self.engine.as_ref());
        self.end_install(begun, ingested)
    }

    /// Runs step 1 of the module documentation. Returns `None` if the region was removed.
    pub(in crate::core) fn begin_install(
        &mut self,
        install: SnapshotInstall,
    ) -> Result<Option<BegunInstall>, EngineError> {
        let SnapshotInstall { group, id, index, term, state, mut batch } = install;
        let is_hosted = |local: &Arc<LocalRegion>| match &*local.state() {
            ReplicaState::Uninitialized { .. }
            | ReplicaState::Serving(_)
            | ReplicaState::Merging(..)
            | ReplicaState::Installing(_) => true,
            ReplicaState::Removing(_) | ReplicaState::Tombstone => false,
        };
        let Some(local) = self.directory.get(group).filter(is_hosted) else {
            tracing::warn!(region = %group, "dropped a snapshot of a region that was removed");
            return Ok(None);
        };
        let SnapshotState { raw, history_gaps, .. } = decode_state(state.clone())?;
        let SnapshotMetadata { region, time_ms, safe_point, merging, merged_regions, disputed } =
            parse_state(state)?;
        let region = Arc::new(region);
        let refused = |reason: &dyn std::fmt::Display| EngineError::Fatal {
            during: format!("installing a snapshot of {group}"),
            reason: reason.to_string(),
        };
        if region.id != group {
            return Err(refused(&format!("it belongs to {}", region.id)));
        }
        let old = local.state().region().cloned();
        let started = self.directory.begin_install(&local, &region, &merged_regions);
        let replaced = started.map_err(|conflict| refused(&conflict))?;
        self.slots.remove(&group);

        let (at, term) = (index.0, term.0);
        let reference = SnapshotRef {
            id: id.clone(),
            index: at,
            term,
            time_ms,
            safe_point,
            raw: raw.clone(),
            history_gaps: history_gaps.clone(),
        };
        let installing = RegionState {
            state: PeerState::Installing.into(),
            installing: Some(reference),
            ..replicated_state(&region, local.peer(), merging, &merged_regions)
        };
        keys::put_region_state(&mut batch, group, &installing);
        if let Some(old) = old {
            self.release(group, &old.range, &disputed)?.delete([&region.range], &mut batch);
        }
        let mut merged = Vec::with_capacity(replaced.len());
        for (other, old, merged_region) in replaced {
            self.slots.remove(&other.id());
            let state = tombstone_state(None, other.peer(), Some(&merged_region));
            keys::put_region_state(&mut batch, other.id(), &state);
            keys::delete_apply_state(&mut batch, other.id());
            self.release(other.id(), &old.range, &disputed)?.delete([&region.range], &mut batch);
            merged.push((other.id(), other.peer()));
        }
        // The ingest begins with an fsync.
        self.engine.write(batch)?;
        let applied = ApplyState { index: at, term, time_ms, safe_point, raw, history_gaps };
        let merge_state = (merging, merged_regions);
        Ok(Some(BegunInstall { local, region, merge_state, id, applied, merged }))
    }

    /// Runs steps 3 and 4 of the module documentation, given the result of step 2.
    pub(in crate::core) fn end_install(
        &mut self,
        begun: BegunInstall,
        ingested: Result<(), EngineError>,
    ) -> Result<InstallOutcome, EngineError> {
        self.finish_install(&begun, ingested)?;
        self.engine.discard_staged(&begun.id)?;
        Ok(InstallOutcome { members: members(&begun.region), merged: begun.merged })
    }

    /// Runs step 3 of the module documentation for a replica in the state `Installing`.
    pub(super) fn finish_install(
        &mut self,
        begun: &BegunInstall,
        ingested: Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let BegunInstall { local, region, id, applied, .. } = begun;
        let (merging, merged_regions) = begun.merge_state.clone();
        self.retry_despite_damage(ingested, id, region)?;
        let mut batch = WriteBatch::new();
        commit_log::record_ingested(self.engine.as_ref(), id, &mut batch)?;
        let state = replicated_state(region, local.peer(), merging, &merged_regions);
        keys::put_region_state(&mut batch, region.id, &state);
        keys::put_apply_state(&mut batch, region.id, applied);
        let stays_quarantined = self.is_being_excised(region);
        if stays_quarantined {
            self.mark_quarantined(local, &mut batch)?;
        } else {
            batch.delete(Cf::Meta, keys::quarantine(region.id));
        }
        self.engine.write_synced(batch)?;
        local.view().set_quarantined(stays_quarantined);

        let slot = AppliedRegion::new(
            Arc::clone(local),
            Arc::clone(region),
            (merging, merged_regions),
            applied,
        );
        self.slots.insert(region.id, Box::new(slot));
        // Publish a new `Arc`, so that reads that started earlier detect the change when they
        // recheck the region before responding.
        self.directory.set_merging(local, Arc::clone(region), merging);
        Ok(())
    }
}
