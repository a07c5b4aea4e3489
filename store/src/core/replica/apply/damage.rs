//! Applying entries to a replica whose data cannot be read (see
//! [`crate::core::replica::quarantine`]).

use quorate_engine::EngineError;
use quorate_proto::KeyRange;

use super::{AppliedRegion, Applier, ApplyBatch};
use crate::core::state::journal::RegionJournal;

impl Applier {
    /// Runs a step that reads the region's data. Returns `None` if the replica is quarantined (out
    /// of service until a snapshot replaces its data), or if the step finds corruption. In the
    /// latter case the replica is quarantined in the same batch as the step's partial writes. Even
    /// the only replica of a region is quarantined, because a store that stopped instead would fail
    /// again on the same entry at every start.
    pub(super) fn if_intact<T, R>(
        &self,
        slot: &mut AppliedRegion,
        pending: &mut ApplyBatch<T>,
        step: impl FnOnce(&mut AppliedRegion, &mut ApplyBatch<T>) -> Result<R, EngineError>,
    ) -> Result<Option<R>, EngineError> {
        if slot.local.view().is_quarantined() {
            return Ok(None);
        }
        match step(slot, pending) {
            Err(error @ EngineError::Damaged { .. }) => {
                tracing::error!(region = %slot.region.id, %error, "quarantined a replica");
                self.mark_quarantined(&slot.local, &mut pending.batch)?;
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

/// Returns empty journals (records of operation ids and of changes to watched keys) for quarantined
/// regions, as placeholders until a snapshot arrives.
pub(super) fn empty_journals(ranges: &[KeyRange]) -> Vec<RegionJournal> {
    ranges.iter().map(|range| RegionJournal::new(range, None)).collect()
}
