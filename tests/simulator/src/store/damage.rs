//! Quarantines replicas with corrupt data and excises (drops) the corrupt range. Runs one step per
//! call, so that faults can occur between steps.

use quorate_consensus::api::RaftEvent;
use quorate_engine::{Cf, Engine, EngineError, WriteBatch};
use quorate_proto::RegionId;
use quorate_store::core::format::keys;
use quorate_store::core::replica::quarantine::{Containment, rebuilding_regions};

use super::StoreRole;
use crate::mutant::Mutant;
use crate::process::role::Host;
use crate::random::StreamId;

impl StoreRole {
    /// Returns true if the store has damage, or replicas that wait for a rebuild.
    pub(crate) fn is_damaged(&self, disk: &dyn Engine) -> bool {
        !disk.damage().is_empty() || !rebuilding_regions(&self.directory).is_empty()
    }

    /// Quarantines a replica that a consistency check has found to differ from the majority.
    pub(crate) fn rebuild(&mut self, group: RegionId, host: &mut Host<'_>) {
        self.applier.quarantine(group).expect("writes succeed once disk faults have stopped");
        host.raft_events.push(RaftEvent::Wake { group });
    }

    pub(crate) fn repair(&mut self, host: &mut Host<'_>) -> Result<(), EngineError> {
        self.applier.finish_removals(u64::MAX)?;
        if host.cx.settings.restored_copies {
            self.applier.quarantine_diverged()?;
            let rebuilding = rebuilding_regions(&self.directory).into_iter();
            host.raft_events.extend(rebuilding.map(|group| RaftEvent::Wake { group }));
        }
        // Includes damage found while installing a snapshot.
        let found = self.applier.take_findings().into_iter().flat_map(|finding| finding.regions);
        host.raft_events.extend(found.map(|group| RaftEvent::Wake { group }));
        let Some(damage) =
            host.disk.damage().into_iter().next().or(self.pending_excisions.last().cloned())
        else {
            return Ok(());
        };
        if !host.cx.random_bool(StreamId::Disk(host.node), 0.3) {
            return Ok(());
        }
        if host.cx.has_mutant(Mutant::ExcisedWithoutQuarantine) {
            return host.disk.excise(&damage);
        }
        if let Some(damage) = self.pending_excisions.pop() {
            host.disk.excise(&damage)?;
            self.applier.finish_excision(&damage);
            return Ok(());
        }
        let Containment { quarantined: regions, to_excise: excise, .. } =
            self.applier.contain(&damage, None)?;
        if excise.is_empty() {
            return Ok(());
        }
        host.cx.note(format_args!("{} quarantines {regions:?}", host.node));
        host.cx.quarantined += regions.len() as u64;
        if host.cx.has_mutant(Mutant::QuarantineNotDurable) {
            let mut batch = WriteBatch::new();
            regions.iter().for_each(|region| batch.delete(Cf::Meta, keys::quarantine(*region)));
            host.disk.write_synced(batch)?;
        }
        self.pending_excisions = excise;
        Ok(())
    }
}
