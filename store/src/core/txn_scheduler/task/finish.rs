//! The steps after evaluation: fetching a timestamp, then replicating or confirming the lease.

use quorate_consensus::view::Lease;
use quorate_proto::Tso;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::{TxnAdmission, TxnClock, TxnPhase, TxnTask};
use crate::core::error::RegionError;
use crate::core::mvcc::PrewriteOutcome;
use crate::core::request::{RequestFailure, RequestOutput};
use crate::core::txn_scheduler::command::prewrite_result;
use crate::core::txn_scheduler::scheduler::LatchHandle;
use crate::core::txn_scheduler::{TxnRuntime, TxnStep};

impl TxnTask {
    /// Releases the latches and fails a request that had no effect.
    pub(super) fn fail<W: Clone>(
        &mut self,
        runtime: &TxnRuntime<W>,
        handle: LatchHandle,
        failure: RequestFailure,
        to_wake: &mut Vec<W>,
    ) -> TxnStep {
        self.phase = TxnPhase::Finished;
        runtime.scheduler.lock().release(handle, false, to_wake);
        TxnStep::Respond(Err(failure))
    }

    /// Finishes a request without writes. Its response is valid if this store was the leader
    /// throughout, which the lease confirms, or else an empty command.
    pub(super) fn confirm(
        &mut self,
        admission: TxnAdmission,
        handle: LatchHandle,
        lease: Option<Lease>,
        response: ResponseCmd,
        time_ms: u64,
    ) -> TxnStep {
        if let Some(lease) = lease {
            let renew = lease.renew.then(|| self.region());
            self.phase = TxnPhase::Confirming(admission, handle, lease, response);
            return TxnStep::ConfirmLease(renew);
        }
        self.phase = TxnPhase::Proposed(handle, None, response);
        TxnStep::Propose(self.region(), admission.empty_command(time_ms))
    }

    /// Checks the lease against a clock reading taken after the evaluation.
    ///
    /// # Panics
    /// Panics unless the last step was [`TxnStep::ConfirmLease`].
    pub fn on_lease_checked<W: Clone>(
        &mut self,
        runtime: &TxnRuntime<W>,
        (now, time_ms): TxnClock,
        to_wake: &mut Vec<W>,
    ) -> TxnStep {
        match std::mem::replace(&mut self.phase, TxnPhase::Finished) {
            TxnPhase::Confirming(admission, handle, lease, response) => {
                let admitted = &admission.admitted;
                if !admission.holds() || !admitted.local.view().still_holds(lease, now) {
                    return self.confirm(admission, handle, None, response, time_ms);
                }
                runtime.scheduler.lock().release(handle, false, to_wake);
                self.respond(response)
            }
            phase => panic!("unexpected lease check in phase {phase:?}"),
        }
    }

    /// Continues with a fresh timestamp from placement, or `None` if that failed.
    ///
    /// # Panics
    /// Panics unless the last step was [`TxnStep::Stamp`].
    pub fn on_timestamp<W: Clone>(
        &mut self,
        runtime: &TxnRuntime<W>,
        timestamp: Option<Tso>,
        time_ms: u64,
        to_wake: &mut Vec<W>,
    ) -> TxnStep {
        let phase = std::mem::replace(&mut self.phase, TxnPhase::Finished);
        if matches!(phase, TxnPhase::CheckingTimestamp) {
            return self.compare_with_fresh(timestamp);
        }
        let TxnPhase::AwaitingTimestamp(admission, handle, publication, prewrite) = phase else {
            panic!("unexpected timestamp in phase {phase:?}");
        };
        let Some(timestamp) = timestamp else {
            runtime.scheduler.lock().withdraw(handle, publication, to_wake);
            let message = "could not get a timestamp from placement";
            return self.fail(runtime, handle, RegionError::Busy(message).into(), to_wake);
        };
        let effect = prewrite.at(timestamp);
        if let PrewriteOutcome::Async(commit_ts) | PrewriteOutcome::Committed(commit_ts) =
            effect.output
        {
            assert!(commit_ts >= timestamp, "commit_ts is below reads that missed the commit");
            runtime.scheduler.lock().set_commit_ts(handle, publication, commit_ts);
        }
        let (writes, response) = prewrite_result(effect);
        match admission.command(time_ms, &writes) {
            Ok(command) => {
                self.phase = TxnPhase::Proposed(handle, Some(publication), response);
                TxnStep::Propose(self.region(), command)
            }
            Err(error) => {
                runtime.scheduler.lock().withdraw(handle, publication, to_wake);
                self.fail(runtime, handle, error.into(), to_wake)
            }
        }
    }

    /// Continues with the result of the proposed command.
    ///
    /// # Panics
    /// Panics unless the last step was [`TxnStep::Propose`].
    pub fn on_proposal_done<W: Clone>(
        &mut self,
        runtime: &TxnRuntime<W>,
        result: Result<(), RequestFailure>,
        to_wake: &mut Vec<W>,
    ) -> TxnStep {
        let (handle, publication, response) =
            match std::mem::replace(&mut self.phase, TxnPhase::Finished) {
                TxnPhase::Opening(handle) => (handle, None, None),
                TxnPhase::Proposed(handle, publication, response) => {
                    (handle, publication, Some(response))
                }
                phase => panic!("unexpected proposal result in phase {phase:?}"),
            };
        let mut scheduler = runtime.scheduler.lock();
        match (result, response) {
            (Ok(()), None) => {
                scheduler.on_opened(handle, to_wake);
                self.phase = TxnPhase::Start;
                TxnStep::Continue
            }
            (Ok(()), Some(response)) => {
                publication.into_iter().for_each(|it| scheduler.withdraw(handle, it, to_wake));
                scheduler.release(handle, true, to_wake);
                drop(scheduler);
                self.respond(response)
            }
            (Err(failure), None) => {
                // The empty command changes nothing and no latches were granted, so a retry is
                // safe.
                scheduler.release_undetermined(handle, to_wake);
                TxnStep::Respond(Err(match failure {
                    RequestFailure::Undetermined(_) => RegionError::StaleCommand.into(),
                    failure => failure,
                }))
            }
            (Err(RequestFailure::Undetermined(region)), Some(_)) => {
                // Keep the memory locks: readers must not miss a commit that may still be applied.
                scheduler.release_undetermined(handle, to_wake);
                TxnStep::Respond(Err(RequestFailure::Undetermined(region)))
            }
            (Err(failure), Some(_)) => {
                publication.into_iter().for_each(|it| scheduler.withdraw(handle, it, to_wake));
                scheduler.release(handle, true, to_wake);
                TxnStep::Respond(Err(failure))
            }
        }
    }

    fn respond(&mut self, response: ResponseCmd) -> TxnStep {
        if self.cmd.next_page(&response) {
            self.phase = TxnPhase::Start;
            return TxnStep::Continue;
        }
        TxnStep::Respond(Ok(RequestOutput::Wire(Box::new(response))))
    }
}
