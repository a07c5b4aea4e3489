//! Loads a store's regions at startup, and bootstraps the first regions of a cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_consensus::api::NewGroup;
use quorate_consensus::multi_raft::has_records;
use quorate_engine::{Engine, EngineError, WriteBatch};
use quorate_proto::limits::INITIAL_INDEX;
use quorate_proto::wire::command::{ApplyState, PeerState, RegionState};
use quorate_proto::{PeerId, Region, RegionId, StoreId};
use thiserror::Error;

use super::apply::Applier;
use super::release::copy_bytes;
use super::snapshot::{BegunInstall, serving_state};
use super::{ingest, quarantine, saved};
use crate::core::format::keys::{self, corrupt};
use crate::core::state::directory::{MergedRegion, PendingMerge, RegionConflict, ReplicaState};
use crate::core::state::disputes::Standing;

/// The reason why a store could not create its first regions.
#[derive(Debug, Error)]
pub enum BootstrapError {
    /// The regions overlap each other or a local region.
    #[error("the bootstrap regions conflict with a region on this store: {0}")]
    Conflict(#[from] RegionConflict),
    /// This store is not a member of a region.
    #[error("cannot bootstrap the initial region {0}: it has no replica on this store ({1})")]
    NotMember(RegionId, StoreId),
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

impl Applier {
    /// Loads all regions at startup, finishes snapshot installations that a crash interrupted, and
    /// discards unreferenced staged files. Returns the groups to host, ordered by region id.
    ///
    /// # Errors
    /// The engine failed, or the stored state is unreadable, inconsistent or refers to a missing
    /// staged file. The store must not start.
    pub fn recover(
        engine: Arc<dyn Engine>,
        store: StoreId,
    ) -> Result<(Self, Vec<NewGroup>), EngineError> {
        ingest::complete(engine.as_ref())?;
        saved::discard_partial(engine.as_ref())?;
        super::unsafe_recovery::resume(&engine, store)?;
        let mut applier = Self::empty(engine, store);
        let mut states = keys::region_states(applier.engine.as_ref())?;
        applier.directory.disputes().load(applier.engine.as_ref(), !states.is_empty())?;
        saved::recount(applier.engine.as_ref(), applier.directory.disputes())?;
        applier.directory.quotas().load(applier.engine.as_ref())?;
        // Resume snapshot installations last. If one finds corruption, the affected replicas must
        // already be loaded to be quarantined (taken out of service).
        states.sort_by_key(|(_, state)| state.state() == PeerState::Installing);
        let applied: BTreeMap<_, _> =
            keys::apply_states(applier.engine.as_ref())?.into_iter().collect();
        let mut groups = Vec::with_capacity(states.len());
        for (id, state) in states {
            groups.extend(applier.recover_region(id, state, applied.get(&id))?);
        }
        groups.sort_by_key(|new| new.group);
        // Any region may be disputed, until placement has responded to the first report.
        for local in applier.directory.all() {
            let standing = |it: &Arc<Region>| applier.directory.disputes().standing(&it.range);
            let is_disputed = local.state().region().map(standing) == Some(Standing::Disputed);
            local.view().set_irreplaceable(is_disputed);
            local.view().presume_irreplaceable();
        }
        let mut staged = applier.engine.staged_files()?;
        // Keep files staged for ingestion, because a log entry may still refer to them.
        staged.retain(|name| ingest::parse_staged_name(name).is_none());
        staged.iter().try_for_each(|name| applier.engine.discard_staged(name))?;
        Ok((applier, groups))
    }

    pub(in crate::core) fn recover_region(
        &mut self,
        id: RegionId,
        stored: RegionState,
        applied: Option<&ApplyState>,
    ) -> Result<Option<NewGroup>, EngineError> {
        let what = format!("the state of {id}");
        let peer = PeerId(stored.peer_id);
        let state = stored.state();
        let parse_region = |region: Option<_>| {
            let region = Region::try_from(region.unwrap_or_default())
                .map_err(|error| corrupt(&what, &error))?;
            match region.id == id && peer.0 != 0 {
                true => Ok(Arc::new(region)),
                false => Err(corrupt(&what, &"its region id or peer id is invalid")),
            }
        };
        let merging = |is_frozen: bool| match (stored.merging, is_frozen) {
            (Some(merging), true) => {
                PendingMerge::try_from(merging).map(Some).map_err(|error| corrupt(&what, &error))
            }
            (None, true) => Err(corrupt(&what, &"it is frozen for a merge but has no merge state")),
            (_, false) => Ok(None),
        };
        match state {
            PeerState::Tombstone => {
                let merged = match stored.merged_into {
                    0 => None,
                    into => Some(MergedRegion {
                        into: RegionId(into),
                        region: parse_region(stored.region)?,
                    }),
                };
                // A crash may have occurred after the region was merged away or replaced by unsafe
                // recovery (`retired`), but before its Raft state was deleted.
                let is_gone = merged.is_some() || stored.retired;
                self.directory.insert_tombstone(id, peer, merged);
                if is_gone && has_records(self.engine.as_ref(), id)? {
                    self.forget(id)?;
                }
                Ok(None)
            }
            PeerState::Serving | PeerState::Merging => {
                let merging = merging(state == PeerState::Merging)?;
                let merged_regions = stored.taken_in.into_iter().map(RegionId).collect();
                let region = parse_region(stored.region)?;
                if region.peer(peer).is_none() {
                    let disputes = self.directory.disputes();
                    // The free space is not known yet, and a failed write would prevent every start.
                    if copy_bytes(self.engine.as_ref(), disputes, &region)?.is_some() {
                        let inserted = self.directory.insert(peer, ReplicaState::Removing(region));
                        inserted.map_err(|conflict| corrupt(&what, &conflict))?;
                        self.postponed.insert(id);
                        return Ok(None);
                    }
                    tracing::info!(region = %id, %peer, "finishing the removal of a replica");
                    self.erase(id, peer, Some(&region), None)?;
                    self.directory.insert_tombstone(id, peer, None);
                    return Ok(None);
                }
                let applied =
                    applied.ok_or_else(|| corrupt(&what, &"it lacks its applied index"))?;
                let local = self
                    .directory
                    .insert(peer, ReplicaState::Serving(Arc::clone(&region)))
                    .map_err(|conflict| corrupt(&what, &conflict))?;
                local.view().set_quarantined(quarantine::has_marker(self.engine.as_ref(), id)?);
                if merging.is_some() {
                    self.directory.set_merging(&local, Arc::clone(&region), merging);
                }
                Ok(Some(self.host(local, region, (merging, merged_regions), applied)))
            }
            PeerState::Installing => {
                let merging = merging(stored.merging.is_some())?;
                let merged_regions: Vec<_> = stored.taken_in.into_iter().map(RegionId).collect();
                let merge_state = (merging, merged_regions);
                let region = parse_region(stored.region)?;
                let snapshot = stored
                    .installing
                    .ok_or_else(|| corrupt(&what, &"it is `Installing` but names no snapshot"))?;
                let local = self
                    .directory
                    .insert(peer, ReplicaState::Installing(Arc::clone(&region)))
                    .map_err(|conflict| corrupt(&what, &conflict))?;
                let applied = ApplyState {
                    index: snapshot.index,
                    term: snapshot.term,
                    time_ms: snapshot.time_ms,
                    safe_point: snapshot.safe_point,
                    raw: snapshot.raw,
                    history_gaps: snapshot.history_gaps,
                };
                tracing::info!(region = %id, snapshot = %snapshot.id, "resuming installation");
                let (id, merged) = (snapshot.id, Vec::new());
                let begun = BegunInstall { local, region, merge_state, id, applied, merged };
                let installed = self.finish_install(&begun, begun.ingest(self.engine.as_ref()));
                installed.map_err(|error| match error {
                    EngineError::NotStaged { name } | EngineError::BadStaged { name, .. } => {
                        corrupt(
                            &what,
                            &format!(
                                "its snapshot {name} was being installed and is missing or damaged"
                            ),
                        )
                    }
                    error @ (EngineError::Fatal { .. }
                    | EngineError::Corrupt { .. }
                    | EngineError::Damaged { .. }
                    | EngineError::Full { .. }
                    | EngineError::Locked { .. }
                    | EngineError::Unusable { .. }
                    | EngineError::NewerFormat { .. }
                    | EngineError::LostWrites { .. }
                    | EngineError::OlderCopy { .. }
                    | EngineError::Closed
                    | EngineError::Incomplete
                    | EngineError::TooLarge
                    | EngineError::Unordered { .. }) => error,
                })?;
                Ok(Some(self.host(begun.local, begun.region, begun.merge_state, &begun.applied)))
            }
            // Never stored: an uninitialized replica is recreated by the first message to it.
            PeerState::Uninitialized => Err(corrupt(&what, &"it has an invalid peer state")),
        }
    }

    /// Durably creates the first regions of a cluster and returns the groups to host. Idempotent:
    /// skips regions that this store has or had.
    ///
    /// # Errors
    /// The regions overlap or have no peer on this store, in which case nothing was created. An
    /// engine error is fatal.
    pub fn bootstrap(&mut self, regions: Vec<Region>) -> Result<Vec<NewGroup>, BootstrapError> {
        let store = self.directory.store();
        let (index, term) = (INITIAL_INDEX, INITIAL_INDEX);
        let applied = ApplyState { index, term, ..ApplyState::default() };
        let mut batch = WriteBatch::new();
        let mut fresh: Vec<(Arc<Region>, PeerId)> = Vec::new();
        for region in regions {
            let id = region.id;
            if self.directory.get(id).is_some() || self.directory.tombstone(id).is_some() {
                continue;
            }
            let peer = region.peer_on(store).ok_or(BootstrapError::NotMember(id, store))?.id;
            self.directory.check_free(&region)?;
            let overlap = fresh.iter().find(|(other, _)| other.range.overlaps(&region.range));
            if let Some((other, _)) = overlap {
                return Err(RegionConflict::Overlap { region: id, other: other.id }.into());
            }
            keys::put_region_state(&mut batch, id, &serving_state(&region, peer));
            keys::put_apply_state(&mut batch, id, &applied);
            fresh.push((Arc::new(region), peer));
        }
        if !fresh.is_empty() {
            self.directory.disputes().put(&mut batch);
        }
        self.engine.write_synced(batch)?;
        let mut groups = Vec::with_capacity(fresh.len());
        for (region, peer) in fresh {
            let local = self.directory.insert(peer, ReplicaState::Serving(Arc::clone(&region)))?;
            groups.push(self.host(local, region, (None, Vec::new()), &applied));
        }
        Ok(groups)
    }
}
