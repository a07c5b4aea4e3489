//! A store's part in a consistency check: proposes a no-op log entry (the *marker*), and checksums
//! the region when the marker is applied.

use std::ops::ControlFlow;

use quorate_consensus::api::ApplyTask;
use quorate_consensus::consistency::{PendingCheck, apply_with_markers, checksum, mark};
use quorate_consensus::worker::ApplyOutcome;
use quorate_engine::EngineError;
use quorate_proto::wire::consistency::StateChecksum;
use quorate_proto::{LogIndex, Region};
use quorate_store::core::format::command::{self, Stamp};
use quorate_store::core::{AppliedRequest, Applier};

use super::StoreRole;
use crate::messages::SimToken;
use crate::mutant::Mutant;
use crate::process::role::Host;

impl StoreRole {
    pub(crate) fn propose_marker(
        &mut self,
        region: &Region,
        check: PendingCheck,
        host: &mut Host<'_>,
    ) {
        let tick = command::tick(Stamp::of(region, self.time_ms(host.now)));
        // The store's background `Agent` gets the result, but ignores it because none of its own
        // requests has id 0.
        host.propose(region.id, mark(tick, check.id), self.proposal_token(0), false);
    }

    /// Applies entries, and computes a checksum at the marker of the running check.
    pub(super) fn apply_checked(
        &mut self,
        tasks: Vec<ApplyTask<SimToken>>,
        responses: &mut Vec<AppliedRequest<SimToken>>,
        host: &mut Host<'_>,
    ) -> Result<ApplyOutcome, EngineError> {
        let pending = host.cx.consistency.running;
        let mut found = None;
        let outcome = apply_with_markers(
            &mut self.applier,
            pending.as_slice(),
            tasks,
            |applier, tasks| {
                // Move the regions to a separate `Applier` if possible, as a store does.
                if !Applier::can_detach(&tasks) {
                    return applier.apply(tasks, responses);
                }
                let mut detached = applier.detach(&tasks);
                let outcome = detached.apply(tasks, responses)?;
                applier.attach(detached);
                Ok(outcome)
            },
            |applier, check, index| found = checksum_region(applier, check, Some(index)),
        )?;
        // Only a restored copy loses synced writes, so otherwise no replica may lack history.
        if let Some(region) = self.applier.take_forked().pop()
            && !host.cx.settings.restored_copies
        {
            let reason = "it is merged into its neighbour, or its epoch was raised".to_owned();
            return Err(EngineError::Corrupt { what: format!("the history of {region}"), reason });
        }
        if let (Some(check), Some(mut found)) = (pending, found) {
            if host.cx.has_mutant(Mutant::ChecksumAfterBatch) {
                let late = checksum_region(&self.applier, check, None).unwrap_or(found);
                found = StateChecksum { index: found.index, ..late };
            }
            if host.cx.has_mutant(Mutant::ChecksumOfRawOnly) {
                found = StateChecksum { index: found.index, raw: found.raw, ..Default::default() };
            }
            host.cx.consistency.checksums.insert(host.node, found);
        }
        Ok(outcome)
    }
}

fn checksum_region(
    applier: &Applier,
    check: PendingCheck,
    at: Option<LogIndex>,
) -> Option<StateChecksum> {
    let source = applier.snapshot(check.group).ok()??;
    let source = at.is_none_or(|index| index == source.index).then_some(source)?;
    checksum(&source, |_| true, &mut |_| ControlFlow::Continue(())).ok()?
}
