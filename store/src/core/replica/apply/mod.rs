//! The replicated state machine of all regions of a store.
//!
//! It turns committed entries into engine writes. Each region's applied index goes into the same
//! batch, so after a crash the log is replayed from exactly that point. The Raft log is durable, so
//! batches need no fsync, except when they leave a joint configuration (see `change_peers`). The
//! writes of all regions in one call share a batch, which is flushed between entries at
//! [`BATCH_BYTES`]; an entry is always atomic. A request gets its response after the batch with its
//! effects is written.
//!
//! Every command is checked against the region again at apply time, because a split may have moved
//! its keys since it was proposed.
//!
//! **Splits.** The rightmost part keeps the region's id, and the parts to its left become new
//! regions. Ascending writes (an import, a log) thus stay with the group that has a leader and a
//! lease, and only the idle part needs an election.
//!
//! **Merges.** See `merge`. The target catches the source up to its `PrepareMerge` entry through
//! the normal apply path, which may split the source or merge another region into it.
//!
//! Entries of a region without apply state (removed, or waiting for its first snapshot) are
//! dropped, and their proposers get an undetermined outcome.
//!
//! Applying never depends on local time or leadership, so all replicas reach the same state.

mod change_peers;
mod commands;
mod damage;
mod delete_range;
mod merge;
mod overlay;
mod raw;
mod region;
mod shared;
mod split;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use quorate_consensus::api::{ApplyTask, CommittedEntry, MergeNotice, NewGroup};
use quorate_consensus::multi_raft::forget_group;
use quorate_consensus::worker::{ApplyOutcome, ApplyProgress};
use quorate_engine::{Cf, Damage, Engine, EngineError, WriteBatch};
use quorate_proto::wire::command::ApplyState;
use quorate_proto::{KeyRange, LogIndex, PeerId, RangeSet, Region, RegionId, StoreId, Term};
use rustc_hash::FxBuildHasher;

use self::merge::AppliedMerge;
use self::overlay::Overlay;
pub use self::raw::WriteOutput;
pub(in crate::core) use self::region::AppliedRegion;
pub use self::shared::{RunningInstall, SharedApplier};
use self::split::AppliedSplit;
use super::release::{Released, copy_bytes, release};
use crate::core::format::keys;
use crate::core::format::region_error::RegionError;
use crate::core::state::commit_log::with_commits_listed;
use crate::core::state::directory::{
    LocalRegion, MergedRegion, PendingMerge, RegionDirectory, ReplicaState, new_group,
};
use crate::core::state::disputes::Standing;

/// Batch size at which the batch is written before the next entry is applied. A batch exceeds it
/// by at most one entry.
pub const BATCH_BYTES: usize = 1024 * 1024;

/// The result of applying a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ApplyResponse {
    /// The command was applied.
    Done,
    /// The command was applied and produced output.
    Output(Box<WriteOutput>),
    /// The command was rejected and had no effect.
    Refused(RegionError),
    /// The outcome is unknown: the command may have been applied, or may be applied later.
    Undetermined,
}

/// A request's token and its result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedRequest<T> {
    /// Identifies the request.
    pub token: T,
    /// The result of the request.
    pub response: ApplyResponse,
}

/// The state machine of all regions of a store. Threads share it as a [`SharedApplier`].
pub struct Applier {
    pub(in crate::core) engine: Arc<dyn Engine>,
    pub(in crate::core) directory: Arc<RegionDirectory>,
    /// The apply state (*slot*) of each initialized region. It is taken out while in use.
    pub(in crate::core) slots: HashMap<RegionId, Box<AppliedRegion>, FxBuildHasher>,
    /// Damaged ranges that the engine is currently excising (dropping from its files).
    pub(in crate::core) excising: Vec<Damage>,
    /// The removed replicas whose data stays until there is space to save it.
    pub(in crate::core) postponed: BTreeSet<RegionId>,
    space_for_copies: u64,
    /// Damage whose replicas are quarantined (taken out of service), but which has not been
    /// reported as an event yet.
    pub(in crate::core) findings: Vec<super::quarantine::DamageFinding>,
    /// Replicas that were quarantined because they lack part of their group's history, and have not
    /// been reported as an event yet.
    pub(in crate::core) forked: Vec<RegionId>,
}

/// Writes and responses that one call of [`Applier::apply`] has accumulated but not yet written.
struct ApplyBatch<T> {
    batch: WriteBatch,
    /// Length of the prefix of `batch` that is safe to write on its own, because it also updates
    /// the applied index of each region that it changes.
    saved_ops: usize,
    overlay: Overlay,
    /// True if the batch deletes most of a region's keys as expired, which triggers a compaction.
    needs_compaction: bool,
    /// True if staged SST files must be ingested once the batch is written.
    has_files: bool,
    /// True if the batch leaves a joint configuration and so needs an fsync: see [`change_peers`].
    must_sync: bool,
    /// Responses to release once the batch is written.
    responses: Vec<AppliedRequest<T>>,
    /// Region changes to publish, in order, once the batch is written.
    changes: Vec<RegionChange>,
}

impl<T> ApplyBatch<T> {
    fn new(entries: usize, batch: WriteBatch) -> Self {
        let (saved, overlay, responses) =
            (batch.len(), Overlay::default(), Vec::with_capacity(entries));
        Self {
            batch,
            saved_ops: saved,
            overlay,
            needs_compaction: false,
            has_files: false,
            must_sync: false,
            responses,
            changes: Vec::new(),
        }
    }

    fn take(&mut self) -> WriteBatch {
        (self.saved_ops, self.overlay) = (0, Overlay::default());
        std::mem::take(&mut self.batch)
    }
}

/// A change of a region whose batch is being written.
enum RegionChange {
    /// The region split.
    Split(AppliedSplit),
    /// The region's membership changed.
    Peers(Arc<Region>),
    /// The region applied `PrepareMerge` or `RollbackMerge`, or raised its epoch version.
    Epoch(Arc<Region>, Option<PendingMerge>),
    /// The region absorbed its neighbour.
    Merge(AppliedMerge),
}

impl Applier {
    /// Creates an applier without regions.
    pub(in crate::core) fn empty(engine: Arc<dyn Engine>, store: StoreId) -> Self {
        let directory = Arc::new(RegionDirectory::new(store));
        Self {
            engine,
            directory,
            slots: HashMap::default(),
            excising: Vec::new(),
            postponed: BTreeSet::new(),
            space_for_copies: u64::MAX,
            findings: Vec::new(),
            forked: Vec::new(),
        }
    }

    /// Returns the in-memory [`RegionDirectory`] that this applier maintains.
    pub fn directory(&self) -> &Arc<RegionDirectory> {
        &self.directory
    }

    /// Applies committed entries. Appends a response for each token to `responses` once the
    /// request's effects are written.
    ///
    /// # Errors
    /// Returns an engine error, or [`EngineError::Corrupt`] for an undecodable entry. The caller
    /// must stop the process. No response has been released for unwritten data.
    pub fn apply<T>(
        &mut self,
        tasks: Vec<ApplyTask<T>>,
        responses: &mut Vec<AppliedRequest<T>>,
    ) -> Result<ApplyOutcome, EngineError> {
        let mut outcome = ApplyOutcome::default();
        let entries: usize = tasks.iter().map(|task| task.entries.len()).sum();
        let mut pending =
            ApplyBatch::new(entries, WriteBatch::with_capacity(entries + tasks.len()));
        outcome.progress.reserve(tasks.len());
        for task in tasks {
            let local = self.slots.get(&task.group).map(|slot| Arc::clone(&slot.local));
            let _applying = local.as_ref().map(|local| local.apply_lock.lock());
            let Some(mut slot) = self.take_region(task.group) else {
                tracing::debug!(region = %task.group, "dropped entries of a region without data");
                let tokens = task.entries.into_iter().flat_map(|entry| entry.tokens);
                pending.responses.extend(tokens.map(undetermined));
                continue;
            };
            let is_member =
                self.apply_entries(&mut slot, task.entries, &mut pending, responses, &mut outcome)?;
            let (index, term) = (slot.index, slot.term);
            outcome.progress.push(ApplyProgress { group: task.group, index, term });
            if is_member {
                slot.save(&mut pending.batch);
                pending.saved_ops = pending.batch.len();
                self.slots.insert(task.group, slot);
            }
        }
        if !pending.batch.is_empty() {
            self.engine.write(with_commits_listed(pending.batch))?;
        }
        for progress in &outcome.progress {
            self.slots.entry(progress.group).and_modify(|slot| slot.on_written());
        }
        if pending.needs_compaction {
            self.engine.purge_deletions(Cf::Data);
        }
        responses.append(&mut pending.responses);
        Ok(outcome)
    }

    /// Takes a region's apply state out of `slots`. Returns `None` for a region that another store
    /// reported as merged: its replica may be destroyed, or replaced by a snapshot of the merge
    /// target, based on its current range, which further entries could change.
    fn take_region(&mut self, region: RegionId) -> Option<Box<AppliedRegion>> {
        let slot = self.slots.remove(&region)?;
        if slot.local.known_merged().is_none() {
            return Some(slot);
        }
        self.slots.insert(region, slot);
        None
    }

    /// Applies entries of one region, which the caller has taken out of `slots`. Returns false if
    /// an entry removed the local replica.
    fn apply_entries<T>(
        &mut self,
        slot: &mut AppliedRegion,
        entries: Vec<CommittedEntry<T>>,
        pending: &mut ApplyBatch<T>,
        responses: &mut Vec<AppliedRequest<T>>,
        outcome: &mut ApplyOutcome,
    ) -> Result<bool, EngineError> {
        let mut is_member = true;
        let mut entries = entries.into_iter();
        while is_member && let Some(entry) = entries.next() {
            if entry.index <= slot.index {
                // Already applied before the log was replayed.
                pending.responses.extend(entry.tokens.into_iter().map(undetermined));
                continue;
            }
            pending.apply_entry(slot, self, entry, outcome)?;
            if pending.changes.is_empty() && pending.batch.bytes() < BATCH_BYTES {
                continue;
            }
            slot.save(&mut pending.batch);
            let batch = with_commits_listed(pending.take());
            match std::mem::take(&mut pending.must_sync) {
                true => self.engine.write_synced(batch)?,
                false => self.engine.write(batch)?,
            }
            if std::mem::take(&mut pending.has_files)
                && super::ingest::complete(self.engine.as_ref())?
            {
                slot.local.view().set_quarantined(true);
            }
            slot.on_written();
            responses.append(&mut pending.responses);
            for change in pending.changes.drain(..) {
                is_member &= self.publish(slot, change, outcome);
            }
        }
        pending.responses.extend(entries.flat_map(|entry| entry.tokens).map(undetermined));
        Ok(is_member)
    }

    /// Publishes a change after its batch is written. Returns false if it removed the replica.
    fn publish(
        &mut self,
        slot: &AppliedRegion,
        change: RegionChange,
        outcome: &mut ApplyOutcome,
    ) -> bool {
        match change {
            RegionChange::Split(split) => {
                let mut created = Vec::new();
                outcome.created.extend(split.publish(slot, &self.directory, &mut created));
                self.slots.extend(created.into_iter().map(|slot| (slot.region.id, Box::new(slot))));
            }
            RegionChange::Peers(region) => {
                let changes = &mut outcome.reconfigured;
                return change_peers::publish(slot, &self.directory, region, changes);
            }
            RegionChange::Epoch(region, merging) => {
                outcome.changed.push(region.id);
                self.directory.set_merging(&slot.local, region, merging);
            }
            RegionChange::Merge(merged) => merged.publish(slot, &self.directory, outcome),
        }
        true
    }

    /// Durably deletes a region's data and Raft state from this store, leaving a tombstone. The
    /// group must already be removed from its worker. Does nothing if the region is not here. If a
    /// copy is due and does not fit, the deletion waits for [`Self::finish_removals`].
    ///
    /// # Errors
    /// Returns an engine error, which is fatal.
    pub fn destroy(&mut self, region: RegionId) -> Result<(), EngineError> {
        let Some(local) = self.directory.get(region) else { return Ok(()) };
        // Stop reads before deleting the data, and keep the range reserved.
        self.directory.retire(&local);
        self.slots.remove(&region);
        let (state, merged) = (local.state(), local.known_merged());
        if let Some(replica) = state.region()
            && !self.take_space(replica)?
        {
            let disputes = self.directory.disputes();
            if disputes.standing(&replica.range) == Standing::Disputed {
                disputes.await_copy(&replica.range);
                disputes.persist(self.engine.as_ref())?;
            }
            self.postponed.insert(region);
            return Ok(());
        }
        self.erase(region, local.peer(), state.region().map(Arc::as_ref), merged.as_ref())?;
        self.directory.remove(&local);
        Ok(())
    }

    /// Sets the disk space that copies of disputed replicas may take, and finishes the removals that
    /// were postponed. Returns those that still wait.
    ///
    /// # Errors
    /// Returns an engine error, which is fatal.
    pub fn finish_removals(&mut self, space: u64) -> Result<Vec<RegionId>, EngineError> {
        self.space_for_copies = space;
        for region in std::mem::take(&mut self.postponed) {
            // A snapshot may have replaced the replica meanwhile.
            let state = self.directory.get(region).map(|local| local.state());
            if state.is_some_and(|it| matches!(*it, ReplicaState::Removing(_))) {
                self.destroy(region)?;
            }
        }
        Ok(Vec::from_iter(self.postponed.iter().copied()))
    }

    /// Takes the space for the copy of a replica, if it needs one. Returns false if there is too
    /// little.
    pub(in crate::core) fn take_space(&mut self, replica: &Region) -> Result<bool, EngineError> {
        let bytes =
            copy_bytes(self.engine.as_ref(), self.directory.disputes(), replica)?.unwrap_or(0);
        let rest = self.space_for_copies.checked_sub(bytes);
        self.space_for_copies = rest.unwrap_or(self.space_for_copies);
        Ok(rest.is_some())
    }

    /// Cleans up after the group of `peer` was removed from its worker. If `peer` is the local
    /// replica, calls [`Applier::destroy`] and returns true. Otherwise calls
    /// [`Applier::forget_merged`] and returns false.
    ///
    /// # Errors
    /// Returns an engine error, which is fatal.
    pub fn remove_replica(&mut self, region: RegionId, peer: PeerId) -> Result<bool, EngineError> {
        // A newer replica of the region may have been created since.
        if self.directory.get(region).is_some_and(|local| local.peer() == peer) {
            return self.destroy(region).map(|()| true);
        }
        self.forget_merged(region).map(|()| false)
    }

    /// Records another store's notification that a region was merged. Returns the local replica if
    /// it is no longer needed; the caller must stop its group and then [`Applier::destroy`] it.
    pub fn on_merge_notification(
        &mut self,
        notification: MergeNotice,
    ) -> Option<(RegionId, PeerId)> {
        let MergeNotice { group, target: into, region } = notification;
        let region = match Region::try_from(region) {
            Ok(region) if region.id == group && into.0 != 0 => Arc::new(region),
            Ok(_) | Err(_) => {
                tracing::warn!(region = %group, %into, "ignoring malformed merge notification");
                return None;
            }
        };
        let local = self.directory.record_merged(into, region)?;
        tracing::info!(region = %group, peer = %local.peer(), %into, "removing merged replica");
        Some((group, local.peer()))
    }

    /// Deletes the Raft state of a region that was merged, or whose range unsafe recovery assigned
    /// to another region. Its group must already be removed from its worker. Does nothing for other
    /// regions.
    ///
    /// # Errors
    /// Returns an engine error, which is fatal.
    pub fn forget_merged(&mut self, region: RegionId) -> Result<(), EngineError> {
        let is_gone = self.directory.merged_into(region).is_some()
            || (self.directory.get(region).is_none()
                && keys::read_region_state(self.engine.as_ref(), region)?
                    .is_some_and(|it| it.retired));
        if is_gone { self.forget(region) } else { Ok(()) }
    }

    pub(in crate::core) fn forget(&self, region: RegionId) -> Result<(), EngineError> {
        let mut batch = WriteBatch::new();
        forget_group(region, &mut batch);
        self.engine.write(batch)
    }

    /// Replaces everything stored for a replica with a tombstone, in one fsynced batch.
    pub(in crate::core) fn erase(
        &self,
        id: RegionId,
        peer: PeerId,
        region: Option<&Region>,
        merged: Option<&MergedRegion>,
    ) -> Result<(), EngineError> {
        let mut batch = WriteBatch::new();
        keys::put_region_state(
            &mut batch,
            id,
            &super::snapshot::tombstone_state(region, peer, merged),
        );
        keys::delete_apply_state(&mut batch, id);
        if let Some(region) = region {
            self.release(id, &region.range, &RangeSet::default())?.delete(None, &mut batch);
        }
        forget_group(id, &mut batch);
        self.engine.write_synced(batch)
    }

    /// Calls [`release`] for a replica of this store.
    pub(in crate::core) fn release(
        &self,
        region: RegionId,
        keys: &KeyRange,
        reported: &RangeSet,
    ) -> Result<Released, EngineError> {
        release(self.engine.as_ref(), self.directory.disputes(), (region, keys), reported)
    }

    /// Registers an initialized region's apply state and returns its Raft group to host.
    pub(in crate::core) fn host(
        &mut self,
        local: Arc<LocalRegion>,
        region: Arc<Region>,
        history: (Option<PendingMerge>, Vec<RegionId>),
        applied: &ApplyState,
    ) -> NewGroup {
        let at = (LogIndex(applied.index), Term(applied.term));
        let group = new_group(&local, &region, at, false);
        self.slots.insert(region.id, Box::new(AppliedRegion::new(local, region, history, applied)));
        group
    }
}

fn undetermined<T>(token: T) -> AppliedRequest<T> {
    AppliedRequest { token, response: ApplyResponse::Undetermined }
}
