//! Closes the open history gaps that a prewrite meets.
//!
//! A prewrite is checked against the end timestamps of its keys' gaps. The store that opens a gap
//! normally closes it at once, but it may fail first. Any latch of the region excludes a range
//! deletion, so no gap opens between the allocation of the timestamp and the command that sets it.

use quorate_proto::Tso;

use super::{TxnAdmission, TxnPhase, TxnTask};
use crate::core::execution::result::RequestFailure;
use crate::core::execution::txn_scheduler::scheduler::LatchHandle;
use crate::core::execution::txn_scheduler::{TxnRuntime, TxnStep};
use crate::core::format::region_error::RegionError;
use crate::core::mvcc::MvccReader;
use crate::core::state::history_gaps::OPEN;

impl TxnTask {
    /// Returns true for a prewrite of a key whose gap has no end timestamp yet.
    pub(super) fn writes_in_open_gap(&self, view: &MvccReader<'_>) -> bool {
        self.is_prewrite()
            && view.gaps.iter().any(|gap| gap.until_ts == OPEN)
            && self.cmd.keys().iter().any(|key| view.gap_ts(key) == Tso(OPEN))
    }

    /// Asks for the end timestamp. The clients of requests that have joined this one retry.
    pub(super) fn start_closing_gaps<W: Clone>(
        &mut self,
        runtime: &TxnRuntime<W>,
        (admission, handle): (TxnAdmission, LatchHandle),
        to_wake: &mut Vec<W>,
    ) -> TxnStep {
        let stale = RequestFailure::from(RegionError::StaleCommand);
        self.complete_joined(&mut runtime.scheduler.lock(), Some(&stale), to_wake);
        self.phase = TxnPhase::ClosingGaps(admission, handle);
        TxnStep::FetchTimestamp
    }

    /// Starts the prewrite over once the gaps are closed.
    pub(super) fn on_gaps_closed<W: Clone>(
        &mut self,
        runtime: &TxnRuntime<W>,
        handle: LatchHandle,
        result: Result<(), RequestFailure>,
        to_wake: &mut Vec<W>,
    ) -> TxnStep {
        match result {
            Ok(()) => {
                runtime.scheduler.lock().release(handle, false, to_wake);
                self.phase = TxnPhase::Start;
                TxnStep::Continue
            }
            // The prewrite itself was not proposed, so its failure is definite.
            Err(RequestFailure::Undetermined(_)) => {
                runtime.scheduler.lock().release_undetermined(handle, to_wake);
                TxnStep::Respond(Err(RegionError::StaleCommand.into()))
            }
            Err(failure) => self.fail(runtime, handle, failure, to_wake),
        }
    }
}
