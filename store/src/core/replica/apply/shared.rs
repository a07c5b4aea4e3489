//! Lets several Raft workers apply entries at the same time.
//!
//! A data command reads and writes only the keys and the apply state of its own region, and each
//! region belongs to one worker. A worker therefore detaches its regions from the store's
//! [`Applier`], applies their entries in parallel with other workers, and attaches them again.
//!
//! Everything else may involve other regions: splits, merges, membership changes, ingestion,
//! snapshots and repairs. These operations take an exclusive lock, which waits until no region is
//! detached. An installation admits data commands again once it has replaced the regions' states.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::{
    MappedRwLockWriteGuard, Mutex, RwLock, RwLockUpgradableReadGuard, RwLockWriteGuard,
};
use quorate_consensus::api::{ApplyTask, SnapshotInstall};
use quorate_consensus::worker::{ApplyOutcome, InstallOutcome};
use quorate_engine::EngineError;
use quorate_proto::RegionId;

use super::{AppliedRequest, Applier};
use crate::core::format::command::has_only_data_commands;
use crate::core::replica::quarantine::DamageFinding;
use crate::core::replica::snapshot::BegunInstall;

/// A store's [`Applier`], shared between threads.
pub struct SharedApplier {
    /// A worker holds the read lock for as long as its regions are detached. It takes the mutex
    /// only to detach and attach them.
    applier: RwLock<Mutex<Applier>>,
}

/// An installation in progress. Until it ends, only data commands are applied.
pub struct RunningInstall<'a> {
    applier: RwLockUpgradableReadGuard<'a, Mutex<Applier>>,
    /// `None` if the region was removed.
    begun: Option<BegunInstall>,
}

impl RunningInstall<'_> {
    /// Ingests the snapshot's file, and completes the installation.
    ///
    /// # Errors
    /// See [`Applier::install`].
    pub fn finish(self) -> Result<InstallOutcome, EngineError> {
        let Some(begun) = self.begun else { return Ok(InstallOutcome::default()) };
        let mut detached = self.applier.lock().detach::<()>(&[]);
        detached.excising.clone_from(&self.applier.lock().excising);
        let ingested = begun.ingest(detached.engine.as_ref());
        if ingested.is_err() {
            // Excising damage involves other regions.
            let mut applier = RwLockUpgradableReadGuard::upgrade(self.applier);
            return applier.get_mut().end_install(begun, ingested);
        }
        let outcome = detached.end_install(begun, ingested)?;
        self.applier.lock().attach(detached);
        Ok(outcome)
    }
}

impl SharedApplier {
    /// Wraps `applier`.
    pub fn new(applier: Applier) -> Self {
        Self { applier: RwLock::new(Mutex::new(applier)) }
    }

    /// Returns the applier with all its regions. No worker applies until the guard is dropped.
    pub fn lock(&self) -> MappedRwLockWriteGuard<'_, Applier> {
        RwLockWriteGuard::map(self.applier.write(), Mutex::get_mut)
    }

    /// Begins what [`Applier::install`] does.
    ///
    /// # Errors
    /// See [`Applier::install`].
    pub fn begin_install(
        &self,
        install: SnapshotInstall,
    ) -> Result<RunningInstall<'_>, EngineError> {
        let mut applier = self.applier.write();
        let begun = applier.get_mut().begin_install(install)?;
        Ok(RunningInstall { applier: RwLockWriteGuard::downgrade_to_upgradable(applier), begun })
    }

    /// Calls [`Applier::take_findings`] without pausing the workers.
    pub fn take_findings(&self) -> Vec<DamageFinding> {
        self.applier.read().lock().take_findings()
    }

    /// Calls [`Applier::take_forked`] without pausing the workers.
    pub fn take_forked(&self) -> Vec<RegionId> {
        self.applier.read().lock().take_forked()
    }

    /// Calls [`Applier::finish_removals`], and pauses the workers only if a removal waits.
    ///
    /// # Errors
    /// See [`Applier::finish_removals`].
    pub fn finish_removals(&self, space: u64) -> Result<Vec<RegionId>, EngineError> {
        {
            let shared = self.applier.read();
            let mut applier = shared.lock();
            if applier.postponed.is_empty() {
                return applier.finish_removals(space);
            }
        }
        self.lock().finish_removals(space)
    }

    /// Calls [`Applier::apply`], in parallel with other callers if the entries only change data.
    /// Concurrent calls must be for different regions.
    ///
    /// # Errors
    /// See [`Applier::apply`].
    pub fn apply<T>(
        &self,
        tasks: Vec<ApplyTask<T>>,
        responses: &mut Vec<AppliedRequest<T>>,
    ) -> Result<ApplyOutcome, EngineError> {
        if !Applier::can_detach(&tasks) {
            return self.lock().apply(tasks, responses);
        }
        let shared = self.applier.read();
        let mut detached = shared.lock().detach(&tasks);
        let outcome = detached.apply(tasks, responses)?;
        shared.lock().attach(detached);
        Ok(outcome)
    }
}

impl Applier {
    /// Returns true if applying `tasks` involves no other regions.
    pub fn can_detach<T>(tasks: &[ApplyTask<T>]) -> bool {
        let mut entries = tasks.iter().flat_map(|task| &task.entries);
        entries.all(|entry| has_only_data_commands(&entry.data))
    }

    /// Moves the regions of `tasks` into a new applier. Requires [`Applier::can_detach`].
    pub fn detach<T>(&mut self, tasks: &[ApplyTask<T>]) -> Self {
        Self {
            engine: Arc::clone(&self.engine),
            directory: Arc::clone(&self.directory),
            slots: tasks.iter().filter_map(|task| self.slots.remove_entry(&task.group)).collect(),
            excising: Vec::new(),
            postponed: BTreeSet::new(),
            space_for_copies: 0,
            findings: Vec::new(),
            forked: Vec::new(),
        }
    }

    /// Takes back the regions that [`Applier::detach`] moved out.
    pub fn attach(&mut self, detached: Self) {
        self.slots.extend(detached.slots);
        self.forked.extend(detached.forked);
    }
}
