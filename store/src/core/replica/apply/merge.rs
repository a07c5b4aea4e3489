//! Applies `PrepareMerge`, `CommitMerge`, `RollbackMerge`, and the commands that only raise the
//! epoch.
//!
//! The target's log decides the outcome: `CommitMerge` takes effect only if no earlier command,
//! such as `RefuseMerge`, has changed the target's epoch. Before `CommitMerge` is proposed, every
//! source replica has durably stored its log up to `PrepareMerge`. Each store therefore catches the
//! source up from its local log, regardless of the source's commit index, and then merges it into
//! the target in one batch. A store that lacks that log, because it runs on an older copy of its
//! directory, rebuilds its replica of the target from a snapshot.
//!
//! `PrepareMerge` freezes the source and raises its version far above the target's. A target that
//! has absorbed the source stays above that version; one that has not is below it. The target's
//! version thus proves whether the source may roll back the merge or its replica may be removed
//! (see [`crate::core::background::merge`] and [`crate::core::state::directory`]).

use std::sync::Arc;

use quorate_consensus::members::is_joint;
use quorate_consensus::multi_raft::durable_entries;
use quorate_consensus::worker::ApplyOutcome;
use quorate_engine::{EngineError, WriteBatch};
use quorate_proto::wire::command::{CommitMerge, PrepareMerge, RollbackMerge};
use quorate_proto::{Epoch, LogIndex, Region, RegionId, StoreId};

use super::damage::empty_journals;
use super::{AppliedRegion, Applier, ApplyBatch, BATCH_BYTES, RegionChange};
use crate::core::format::command::Commands;
use crate::core::format::keys::{self, corrupt};
use crate::core::format::region_error::RegionError;
use crate::core::replica::merge_rules::{
    MERGE_VERSION_GAP, check_rollback_proof, is_valid_raise, merged_region,
    starts_at_initial_sentinel,
};
use crate::core::replica::snapshot::tombstone_state;
use crate::core::state::directory::{
    LocalRegion, MergedRegion, PendingMerge, RegionDirectory, members,
};
use crate::core::state::history_gaps;
use crate::core::state::journal::RegionJournal;

/// Maximum number of merged regions that a target remembers, for stores that missed the merges.
const MAX_MERGED_REGIONS: usize = 32;

/// A merge whose batch is being written.
pub(super) struct AppliedMerge {
    /// The target region after the merge.
    after: Arc<Region>,
    source: Arc<LocalRegion>,
}

impl AppliedMerge {
    /// Updates the in-memory `RegionDirectory` and `outcome` with the merge, after its batch is
    /// written.
    pub(super) fn publish(
        self,
        slot: &AppliedRegion,
        directory: &RegionDirectory,
        outcome: &mut ApplyOutcome,
    ) {
        let Self { after, source } = self;
        outcome.merged.push((source.id(), source.peer()));
        outcome.changed.push(after.id);
        directory.merge(&slot.local, after, &source);
    }
}

impl<T> ApplyBatch<T> {
    pub(super) fn prepare_merge(
        &mut self,
        slot: &mut AppliedRegion,
        conf_ver: u64,
        prepare: PrepareMerge,
    ) -> Result<(), RegionError> {
        check_conf(&slot.region, conf_ver)?;
        let bad_merge = |reason| RegionError::BadMerge { region: slot.region.id, reason };
        let target = RegionId(prepare.target_id);
        let target_epoch = match prepare.target_epoch.map(Epoch::from) {
            Some(epoch) if target.0 != 0 && target != slot.region.id => epoch,
            Some(_) | None => {
                return Err(bad_merge("the target or its epoch is missing or invalid"));
            }
        };
        if starts_at_initial_sentinel(&slot.region) {
            return Err(bad_merge(
                "its start key is a permanent region boundary, created at bootstrap",
            ));
        }
        if is_joint(&members(&slot.region)) {
            return Err(bad_merge("a membership change is in progress"));
        }
        let before = slot.region.epoch;
        let frozen_version =
            before.version.max(target_epoch.version).checked_add(MERGE_VERSION_GAP);
        let version =
            frozen_version.ok_or_else(|| bad_merge("the target's version is too large"))?;
        let epoch = Epoch { version, conf_ver: before.conf_ver + 1 };
        let merging = PendingMerge { target, target_epoch, frozen_index: slot.index };
        self.set_epoch(slot, epoch, Some(merging));
        Ok(())
    }

    pub(super) fn rollback_merge(
        &mut self,
        slot: &mut AppliedRegion,
        rollback: RollbackMerge,
    ) -> Result<(), RegionError> {
        let frozen = LogIndex(rollback.frozen_index);
        let bad_merge = |reason| RegionError::BadMerge { region: slot.region.id, reason };
        let merging = slot.merging.filter(|merging| merging.frozen_index == frozen);
        let merging =
            merging.ok_or_else(|| bad_merge("it has no pending PrepareMerge at that log index"))?;
        let target_epoch =
            rollback.target_epoch.ok_or_else(|| bad_merge("the target's epoch is missing"))?;
        check_rollback_proof(&slot.region, &merging, target_epoch.into()).map_err(bad_merge)?;
        self.set_epoch(slot, next_version(&slot.region), None);
        Ok(())
    }

    pub(super) fn raise_version(
        &mut self,
        slot: &mut AppliedRegion,
        conf_ver: u64,
    ) -> Result<(), RegionError> {
        check_conf(&slot.region, conf_ver)?;
        self.set_epoch(slot, next_version(&slot.region), None);
        Ok(())
    }

    pub(super) fn raise_epoch(
        &mut self,
        slot: &mut AppliedRegion,
        conf_ver: u64,
        to: Epoch,
    ) -> Result<(), RegionError> {
        check_conf(&slot.region, conf_ver)?;
        if !is_valid_raise(slot.region.epoch, to) {
            return Err(RegionError::EpochNotMatch { current: vec![Arc::clone(&slot.region)] });
        }
        self.set_epoch(slot, to, None);
        Ok(())
    }

    fn set_epoch(&mut self, slot: &mut AppliedRegion, epoch: Epoch, merging: Option<PendingMerge>) {
        let region = Arc::new(Region { epoch, ..slot.region.as_ref().clone() });
        slot.set_region(Arc::clone(&region));
        slot.merging = merging;
        keys::put_region_state(&mut self.batch, region.id, &slot.state());
        self.changes.push(RegionChange::Epoch(region, merging));
    }

    pub(super) fn commit_merge(
        &mut self,
        slot: &mut AppliedRegion,
        applier: &mut Applier,
        conf_ver: u64,
        commit: CommitMerge,
        outcome: &mut ApplyOutcome,
    ) -> Result<Result<(), RegionError>, EngineError> {
        if let Err(error) = check_conf(&slot.region, conf_ver) {
            return Ok(Err(error));
        }
        let source = commit.source.unwrap_or_default();
        let parts = Region::try_from(source)
            .map_err(|_| "the source region's metadata is invalid")
            .and_then(|source| Ok((merged_region(&slot.region, &source)?, source)));
        let (after, source) = match parts {
            Ok(parts) => parts,
            Err(reason) => {
                return Ok(Err(RegionError::BadMerge { region: slot.region.id, reason }));
            }
        };
        let (target, frozen) = (&slot.region, LogIndex(commit.frozen_index));
        let merging =
            PendingMerge { target: target.id, target_epoch: target.epoch, frozen_index: frozen };
        if !applier.has_source_log(&source, frozen)? {
            applier.quarantine_forked(slot, &mut self.batch)?;
            let reason = "this store lacks the source's log";
            return Ok(Err(RegionError::BadMerge { region: slot.region.id, reason }));
        }
        // The batch may hold earlier writes of the source, which must precede its catch-up writes.
        // Catching up may flush the batch, so hold back the target's writes after `saved_ops`. No
        // applied index in the batch covers them yet, so a crash after such a flush would apply
        // them twice.
        let saved = self.saved_ops;
        let (mut ops, mut source_writes) = (self.take().into_ops().into_iter(), WriteBatch::new());
        source_writes.extend(ops.by_ref().take(saved));
        let (mut source_state, batch) =
            applier.catch_up::<T>(&source, merging, source_writes, outcome)?;
        self.batch = batch;
        self.batch.extend(ops);
        let peer = source_state.local.peer();
        let region = Arc::clone(&source_state.region);
        let merged = MergedRegion { into: target.id, region };
        let state = tombstone_state(None, peer, Some(&merged));
        keys::put_region_state(&mut self.batch, source.id, &state);
        keys::delete_apply_state(&mut self.batch, source.id);
        let after = Arc::new(after);
        // The higher version is the proof that the source was merged.
        let (merged_version, source_version) = (after.epoch.version, source.epoch.version);
        assert!(
            merged_version > source_version,
            "the version of {} must exceed that of its merge source {}",
            after.id,
            source.id
        );
        slot.time_ms = slot.time_ms.max(source_state.time_ms);
        slot.raise_safe_point(source_state.safe_point);
        let is_exact = slot.journal.feed.keeps_history || source_state.journal.feed.keeps_history;
        let add_gaps = if is_exact { history_gaps::add_exact } else { history_gaps::add };
        slot.change_gaps(|target_gaps| {
            add_gaps(target_gaps, std::mem::take(&mut source_state.history_gaps))
        });
        if source_state.local.view().is_quarantined() {
            applier.mark_quarantined(&slot.local, &mut self.batch)?;
        }
        let (range, engine) = (std::slice::from_ref(&after.range), applier.engine.as_ref());
        let journals = applier.if_intact(slot, self, |slot, pending| {
            let old_journals = &mut [&mut slot.journal, &mut source_state.journal];
            RegionJournal::repartition(
                old_journals,
                range,
                slot.time_ms,
                engine,
                &mut pending.batch,
            )
        })?;
        slot.journal = journals.unwrap_or_else(|| empty_journals(range)).remove(0);
        slot.set_region(Arc::clone(&after));
        slot.merged_regions.extend(source_state.merged_regions);
        slot.merged_regions.push(source.id);
        let surplus = slot.merged_regions.len().saturating_sub(MAX_MERGED_REGIONS);
        slot.merged_regions.drain(..surplus);
        keys::put_region_state(&mut self.batch, after.id, &slot.state());
        self.changes.push(RegionChange::Merge(AppliedMerge { after, source: source_state.local }));
        Ok(Ok(()))
    }
}

impl Applier {
    /// Returns whether the local replica of `source` has applied the entry at `frozen`, or has a
    /// `PrepareMerge` at that index of its log.
    fn has_source_log(&self, source: &Region, frozen: LogIndex) -> Result<bool, EngineError> {
        let peer = source.peer_on(self.directory.store()).map(|peer| peer.id);
        let slot = self.slots.get(&source.id).filter(|slot| Some(slot.local.peer()) == peer);
        let Some(slot) = slot else { return Ok(false) };
        if slot.index >= frozen {
            return Ok(true);
        }
        let (engine, before) = (self.engine.as_ref(), LogIndex(frozen.0 - 1));
        let entries = match durable_entries::<()>(engine, source.id, before, frozen, BATCH_BYTES) {
            Err(EngineError::Corrupt { .. }) => return Ok(false),
            entries => entries?,
        };
        let mut commands = entries.into_iter().flat_map(|entry| Commands::new(entry.data));
        Ok(commands.any(|command| command.is_ok_and(|it| it.prepare_merge.is_some())))
    }

    /// Takes the source replica out of `slots` and applies its local log up to `PrepareMerge`,
    /// appending to the batch `source_writes`. Returns the replica and the batch, not yet written.
    fn catch_up<T>(
        &mut self,
        source: &Region,
        merging: PendingMerge,
        source_writes: WriteBatch,
        outcome: &mut ApplyOutcome,
    ) -> Result<(AppliedRegion, WriteBatch), EngineError> {
        let (id, store) = (source.id, self.directory.store());
        let mut slot = self.slots.remove(&id).expect("the caller has checked the source's log");
        let mut pending: ApplyBatch<T> = ApplyBatch::new(0, source_writes);
        let mut responses = Vec::new();
        while slot.index < merging.frozen_index {
            let (engine, from) = (Arc::clone(&self.engine), slot.index);
            let entries =
                durable_entries(engine.as_ref(), id, from, merging.frozen_index, BATCH_BYTES)?;
            if !self.apply_entries(&mut slot, entries, &mut pending, &mut responses, outcome)? {
                return Err(lost_source_error(id, store, "the local replica was removed from it"));
            }
        }
        if slot.merging != Some(merging) || slot.region.as_ref() != source {
            let mismatch =
                format!("it is {:?} at entry {}, {:?}", slot.region, slot.index, slot.merging);
            return Err(lost_source_error(id, store, &mismatch));
        }
        Ok((*slot, pending.batch))
    }
}

/// Returns the fatal error for a merge source that cannot be caught up from local data.
fn lost_source_error(source: RegionId, store: StoreId, what: &str) -> EngineError {
    corrupt(
        &format!("the state of {source}"),
        &format!(
            "it is merged into its neighbour, and {what}; {store} has lost data: replace the store"
        ),
    )
}

fn next_version(region: &Region) -> Epoch {
    Epoch { version: region.epoch.version + 1, ..region.epoch }
}

fn check_conf(region: &Arc<Region>, conf_ver: u64) -> Result<(), RegionError> {
    if conf_ver == region.epoch.conf_ver {
        return Ok(());
    }
    Err(RegionError::EpochNotMatch { current: vec![Arc::clone(region)] })
}
