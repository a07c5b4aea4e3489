//! The state machine of all regions of a store.
//!
//! Committed entries come in, writes to [`Cf::Data`] go out, and with them, in the same batch, how
//! far each region has applied: after a crash the log is applied again from exactly there. The
//! batches are not synced, since the log is (but see [`change_peers`]). What many regions have to write
//! in one call becomes one batch, cut between entries at [`BATCH_BYTES`]; what one entry does is never
//! cut. Requests are answered after the batch that holds their effect is written.
//!
//! Every command is checked against the region as it is when its turn comes: between proposal and
//! turn a split may have moved its keys elsewhere.
//!
//! **Splits.** The region keeps its right end under its id, and the parts to the left become new
//! regions. Keys that only ever ascend (an import, a log) then stay with the group whose leader and
//! lease are in place, and it is the part that has gone quiet which elects a leader.
//!
//! **Merges.** See [`merge`]. A region is brought up to the entry that stopped it by the one it is
//! merged into, through the same code as always; that may split it, or merge yet another one into it.
//!
//! A region without a slot here (removed, or waiting for its first snapshot) has its entries
//! dropped; whoever proposed them is told that nobody can say.
//!
//! Absent on purpose: any answer of its own to time or leadership. All replicas do the same.

mod change_peers;
mod commands;
mod damage;
mod delete_range;
mod merge;
mod overlay;
mod raw;
mod region;
mod split;

use std::collections::HashMap;
use std::sync::Arc;

use quorate_consensus::engine::{Cf, Damage, Engine, EngineError, WriteBatch};
use quorate_consensus::hash::FixedState;
use quorate_consensus::multi_raft::{ApplyTask, Committed, Merged, NewGroup, forget_group};
use quorate_consensus::node::{ApplyOutcome, ApplyProgress};
use quorate_proto::{LogIndex, PeerId, Region, RegionId, StoreId, Term};
use quorate_wire::command::ApplyState;

use self::merge::Union;
use self::overlay::Overlay;
pub use self::raw::WriteOutput;
pub(super) use self::region::AppliedRegion;
use self::split::Division;
use super::directory::{Gone, LocalRegion, PendingMerge, RegionDirectory, RegionWrites, new_group};
use super::error::RegionError;
use super::keys;

/// A batch of this many bytes is written before the next entry is looked at. A batch ends up
/// larger by at most one entry.
pub const BATCH_BYTES: usize = 1024 * 1024;

/// How a request ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ApplyAnswer {
    /// It is applied.
    Done,
    /// It is applied, and has more to say.
    Output(Box<WriteOutput>),
    /// It certainly is not.
    Refused(RegionError),
    /// Nobody can say whether it will be.
    Undetermined,
}

/// A request and how it ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedRequest<T> {
    /// The request.
    pub token: T,
    /// How it ended.
    pub answer: ApplyAnswer,
}

/// The state machine of all regions of a store. Owned by one thread.
pub struct Applier {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) directory: Arc<RegionDirectory>,
    pub(super) slots: HashMap<RegionId, AppliedRegion, FixedState>,
    /// Damaged ranges that the engine is excising now.
    pub(super) excising: Vec<Damage>,
    /// Contained damage that is not reported yet.
    pub(super) findings: Vec<super::quarantine::DamageFinding>,
}

/// What one call of [`Applier::apply`] has gathered and not written yet.
struct ApplyBatch<T> {
    batch: WriteBatch,
    /// So many changes at its beginning come with the applied indexes that they belong to.
    saved: usize,
    overlay: Overlay,
    /// Most keys of a region have expired with it.
    compacts: bool,
    /// It marks files, which are added once it is written.
    has_files: bool,
    /// It leaves a joint configuration: see [`change_peers`].
    must_sync: bool,
    /// What the batch stands for.
    answers: Vec<AppliedRequest<T>>,
    /// What the others are to know once the batch is written, in order.
    changes: Vec<RegionChange>,
}

impl<T> ApplyBatch<T> {
    fn new(entries: usize, batch: WriteBatch) -> Self {
        let (saved, overlay, answers) =
            (batch.len(), Overlay::default(), Vec::with_capacity(entries));
        Self {
            batch,
            saved,
            overlay,
            compacts: false,
            has_files: false,
            must_sync: false,
            answers,
            changes: Vec::new(),
        }
    }

    fn take(&mut self) -> WriteBatch {
        (self.saved, self.overlay) = (0, Overlay::default());
        std::mem::take(&mut self.batch)
    }
}

/// A change of a region whose batch is being written.
enum RegionChange {
    /// It was split.
    Split(Division),
    /// It has other peers.
    Peers(Arc<Region>),
    /// It stops for a merge, or goes on, or has another version.
    Epoch(Arc<Region>, Option<PendingMerge>),
    /// Its neighbour was merged into it.
    Union(Union),
}

impl Applier {
    /// Creates an applier without regions.
    pub(super) fn empty(engine: Arc<dyn Engine>, store: StoreId) -> Self {
        let directory = Arc::new(RegionDirectory::new(store));
        Self {
            engine,
            directory,
            slots: HashMap::default(),
            excising: Vec::new(),
            findings: Vec::new(),
        }
    }

    /// What this applier keeps up to date.
    pub fn directory(&self) -> &Arc<RegionDirectory> {
        &self.directory
    }

    /// Applies committed entries. Adds an answer for each token to `answers`, once what it stands
    /// for is written.
    ///
    /// # Errors
    /// An error of the engine, or an entry that cannot be read ([`EngineError::Corrupt`]): stop the
    /// process. Nothing that was not written has been answered.
    pub fn apply<T>(
        &mut self,
        tasks: Vec<ApplyTask<T>>,
        answers: &mut Vec<AppliedRequest<T>>,
    ) -> Result<ApplyOutcome, EngineError> {
        let mut outcome = ApplyOutcome::default();
        let entries: usize = tasks.iter().map(|task| task.entries.len()).sum();
        let mut work = ApplyBatch::new(entries, WriteBatch::with_capacity(entries + tasks.len()));
        outcome.progress.reserve(tasks.len());
        for task in tasks {
            let Some(mut slot) = self.take_slot(task.group) else {
                tracing::debug!(region = %task.group, "dropped entries of a region without data");
                let tokens = task.entries.into_iter().flat_map(|entry| entry.tokens);
                work.answers.extend(tokens.map(undetermined));
                continue;
            };
            let stays = self.run(&mut slot, task.entries, &mut work, answers, &mut outcome)?;
            let (index, term) = (slot.index, slot.term);
            outcome.progress.push(ApplyProgress { group: task.group, index, term });
            if stays {
                slot.save(&mut work.batch);
                work.saved = work.batch.len();
                self.slots.insert(task.group, slot);
            }
        }
        if !work.batch.is_empty() {
            self.engine.write(work.batch)?;
        }
        for progress in &outcome.progress {
            self.slots.entry(progress.group).and_modify(AppliedRegion::written);
        }
        if work.compacts {
            self.engine.purge_deletions(Cf::Data);
        }
        answers.append(&mut work.answers);
        Ok(outcome)
    }

    /// Takes a region out of its slot. One that is known to be merged elsewhere does not move any
    /// more by itself, so that what is decided about its range holds.
    fn take_slot(&mut self, region: RegionId) -> Option<AppliedRegion> {
        let slot = self.slots.remove(&region)?;
        if slot.local.known_gone().is_none() {
            return Some(slot);
        }
        self.slots.insert(region, slot);
        None
    }

    /// Applies entries of one region, which is out of its slot meanwhile. False where the local
    /// replica was removed by one of them.
    fn run<T>(
        &mut self,
        slot: &mut AppliedRegion,
        entries: Vec<Committed<T>>,
        work: &mut ApplyBatch<T>,
        answers: &mut Vec<AppliedRequest<T>>,
        outcome: &mut ApplyOutcome,
    ) -> Result<bool, EngineError> {
        let mut written = RegionWrites::default();
        let mut stays = true;
        let mut entries = entries.into_iter();
        while stays && let Some(entry) = entries.next() {
            if entry.index <= slot.index {
                // Applied before the log was read again.
                work.answers.extend(entry.tokens.into_iter().map(undetermined));
                continue;
            }
            work.entry(slot, self, entry, &mut written, outcome)?;
            if work.changes.is_empty() && work.batch.bytes() < BATCH_BYTES {
                continue;
            }
            slot.save(&mut work.batch);
            match std::mem::take(&mut work.must_sync) {
                true => self.engine.write_synced(work.take())?,
                false => self.engine.write(work.take())?,
            }
            if std::mem::take(&mut work.has_files) && super::ingest::complete(self.engine.as_ref())?
            {
                slot.local.view().set_quarantined(true);
            }
            slot.written();
            answers.append(&mut work.answers);
            for change in work.changes.drain(..) {
                stays &= self.publish(slot, change, outcome);
            }
        }
        work.answers.extend(entries.flat_map(|entry| entry.tokens).map(undetermined));
        slot.local.stats().record_write(written);
        Ok(stays)
    }

    /// The batch is written: everybody may know. False where the local replica was removed.
    fn publish(
        &mut self,
        slot: &AppliedRegion,
        change: RegionChange,
        outcome: &mut ApplyOutcome,
    ) -> bool {
        match change {
            RegionChange::Split(division) => {
                let mut created = Vec::new();
                outcome.created.extend(division.publish(slot, &self.directory, &mut created));
                self.slots.extend(created.into_iter().map(|slot| (slot.region.id, slot)));
            }
            RegionChange::Peers(region) => {
                let changes = &mut outcome.reconfigured;
                return change_peers::publish(slot, &self.directory, region, changes);
            }
            RegionChange::Epoch(region, merging) => {
                outcome.changed.push(region.id);
                self.directory.set_merging(&slot.local, region, merging);
            }
            RegionChange::Union(union) => union.publish(slot, &self.directory, outcome),
        }
        true
    }

    /// Takes a region off this store for good: its data and the records of its group go, its id
    /// stays known. Durable when it returns; the group must be gone from its worker. A region that
    /// is not here is fine.
    ///
    /// # Errors
    /// An error of the engine stops the process.
    pub fn destroy(&mut self, region: RegionId) -> Result<(), EngineError> {
        let Some(local) = self.directory.get(region) else { return Ok(()) };
        // Nobody reads it any more before its data goes, and nothing takes its place.
        self.directory.retire(&local);
        self.slots.remove(&region);
        let (state, gone) = (local.state(), local.known_gone());
        self.erase(region, local.peer(), state.region().map(Arc::as_ref), gone.as_ref())?;
        self.directory.remove(&local);
        Ok(())
    }

    /// The group of `peer` is gone from its worker: [`Applier::destroy`] where that is the replica
    /// here, and returns true; [`Applier::forget_merged`] otherwise.
    ///
    /// # Errors
    /// An error of the engine stops the process.
    pub fn remove_replica(&mut self, region: RegionId, peer: PeerId) -> Result<bool, EngineError> {
        // Another replica of the region may have been let in since.
        if self.directory.get(region).is_some_and(|here| here.peer() == peer) {
            return self.destroy(region).map(|()| true);
        }
        self.forget_merged(region).map(|()| false)
    }

    /// Takes note of a region that others know to be merged. Returns its replica here, if there
    /// is one and nobody needs it any more: stop hosting it, then [`Applier::destroy`] it.
    pub fn merged(&mut self, told: Merged) -> Option<(RegionId, PeerId)> {
        let Merged { group, into, region } = told;
        let region = match Region::try_from(region) {
            Ok(region) if region.id == group && into.0 != 0 => Arc::new(region),
            Ok(_) | Err(_) => {
                tracing::warn!(region = %group, %into, "dropped word of a merge that says too little");
                return None;
            }
        };
        let local = self.directory.note_merged(into, region)?;
        tracing::info!(region = %group, peer = %local.peer(), %into, "the region was merged without us");
        Some((group, local.peer()))
    }

    /// Removes what raft has stored of a region that was merged, or retired by a recovery. Its group
    /// must be gone from its worker. Others stay as they are.
    ///
    /// # Errors
    /// An error of the engine stops the process.
    pub fn forget_merged(&mut self, region: RegionId) -> Result<(), EngineError> {
        let is_gone = self.directory.merged_into(region).is_some()
            || (self.directory.get(region).is_none()
                && keys::read_region_state(self.engine.as_ref(), region)?
                    .is_some_and(|it| it.retired));
        if is_gone { self.forget(region) } else { Ok(()) }
    }

    pub(super) fn forget(&self, region: RegionId) -> Result<(), EngineError> {
        let mut batch = WriteBatch::new();
        forget_group(region, &mut batch);
        self.engine.write(batch)
    }

    /// One synced batch: a tombstone instead of everything that is stored of a replica.
    pub(super) fn erase(
        &self,
        id: RegionId,
        peer: PeerId,
        region: Option<&Region>,
        gone: Option<&Gone>,
    ) -> Result<(), EngineError> {
        let mut batch = WriteBatch::new();
        keys::put_region_state(&mut batch, id, &super::snapshot::tombstone(region, peer, gone));
        keys::delete_apply_state(&mut batch, id);
        if let Some(region) = region {
            keys::delete_data(&mut batch, &region.range);
        }
        forget_group(id, &mut batch);
        self.engine.write_synced(batch)
    }

    /// Gives a region with data its slot, and describes its group.
    pub(super) fn host(
        &mut self,
        local: Arc<LocalRegion>,
        region: Arc<Region>,
        history: (Option<PendingMerge>, Vec<RegionId>),
        applied: &ApplyState,
    ) -> NewGroup {
        let at = (LogIndex(applied.index), Term(applied.term));
        let group = new_group(&local, &region, at, false);
        self.slots.insert(region.id, AppliedRegion::new(local, region, history, applied));
        group
    }
}

fn undetermined<T>(token: T) -> AppliedRequest<T> {
    AppliedRequest { token, answer: ApplyAnswer::Undetermined }
}
