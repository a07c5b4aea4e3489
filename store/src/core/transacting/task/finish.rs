//! The steps after evaluation: fetching a timestamp, then replicating or confirming the lease.

use quorate_consensus::view::Lease;
use quorate_proto::Tso;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::{TxnAdmission, TxnClock, TxnPhase, TxnTask};
use crate::core::error::RegionError;
use crate::core::serving::{RequestFailure, RequestOutput};
use crate::core::transacting::ask::dated;
use crate::core::transacting::scheduler::LatchPlace;
use crate::core::transacting::{Transactions, TxnStep};
use crate::core::txn::Prewritten;

impl TxnTask {
    /// Releases the latches and fails a request that had no effect.
    pub(super) fn give_up<W: Clone>(
        &mut self,
        all: &Transactions<W>,
        place: LatchPlace,
        failure: RequestFailure,
        woken: &mut Vec<W>,
    ) -> TxnStep {
        self.phase = TxnPhase::Over;
        all.scheduler.lock().leave(place, false, woken);
        TxnStep::Answer(Err(failure))
    }

    /// Finishes a request without writes. Its response is valid if this store was the leader
    /// throughout, which the lease confirms, or else an empty command.
    pub(super) fn confirm(
        &mut self,
        admission: TxnAdmission,
        place: LatchPlace,
        lease: Option<Lease>,
        response: ResponseCmd,
        time_ms: u64,
    ) -> TxnStep {
        if let Some(lease) = lease {
            let renew = lease.renew.then(|| self.region());
            self.phase = TxnPhase::Confirming(admission, place, lease, response);
            return TxnStep::Confirm(renew);
        }
        self.phase = TxnPhase::Proposed(place, None, response);
        TxnStep::Propose(self.region(), admission.empty_command(time_ms))
    }

    /// Checks the lease against a clock reading taken after the evaluation.
    ///
    /// # Panics
    /// Panics unless the last step was [`TxnStep::Confirm`].
    pub fn confirmed<W: Clone>(
        &mut self,
        all: &Transactions<W>,
        (now, time_ms): TxnClock,
        woken: &mut Vec<W>,
    ) -> TxnStep {
        match std::mem::replace(&mut self.phase, TxnPhase::Over) {
            TxnPhase::Confirming(admission, place, lease, response) => {
                let admitted = &admission.admitted;
                if !admission.holds() || !admitted.local.view().still_holds(lease, now) {
                    return self.confirm(admission, place, None, response, time_ms);
                }
                all.scheduler.lock().leave(place, false, woken);
                self.answer(response)
            }
            phase => panic!("unexpected lease check in phase {phase:?}"),
        }
    }

    /// Continues with a fresh timestamp from placement, or `None` if that failed.
    ///
    /// # Panics
    /// Panics unless the last step was [`TxnStep::Stamp`].
    pub fn dated<W: Clone>(
        &mut self,
        all: &Transactions<W>,
        timestamp: Option<Tso>,
        time_ms: u64,
        woken: &mut Vec<W>,
    ) -> TxnStep {
        let phase = std::mem::replace(&mut self.phase, TxnPhase::Over);
        if matches!(phase, TxnPhase::Ahead) {
            return self.compare_with_fresh(timestamp);
        }
        let TxnPhase::Stamping(admission, place, publication, undated) = phase else {
            panic!("unexpected timestamp in phase {phase:?}");
        };
        let Some(timestamp) = timestamp else {
            all.scheduler.lock().withdraw(place, publication, woken);
            let words = "could not get a timestamp from placement";
            return self.give_up(all, place, RegionError::Busy(words).into(), woken);
        };
        let effect = undated.at(timestamp);
        if let Prewritten::Async(commit_ts) | Prewritten::Committed(commit_ts) = effect.answer {
            assert!(commit_ts >= timestamp, "commit_ts is below reads that missed the commit");
            all.scheduler.lock().date(place, publication, commit_ts);
        }
        let (writes, response) = dated(effect);
        match admission.command(time_ms, &writes) {
            Ok(command) => {
                self.phase = TxnPhase::Proposed(place, Some(publication), response);
                TxnStep::Propose(self.region(), command)
            }
            Err(error) => {
                all.scheduler.lock().withdraw(place, publication, woken);
                self.give_up(all, place, error.into(), woken)
            }
        }
    }

    /// Continues with the result of the proposed command.
    ///
    /// # Panics
    /// Panics unless the last step was [`TxnStep::Propose`].
    pub fn ended<W: Clone>(
        &mut self,
        all: &Transactions<W>,
        result: Result<(), RequestFailure>,
        woken: &mut Vec<W>,
    ) -> TxnStep {
        let (place, publication, response) =
            match std::mem::replace(&mut self.phase, TxnPhase::Over) {
                TxnPhase::Opening(place) => (place, None, None),
                TxnPhase::Proposed(place, publication, response) => {
                    (place, publication, Some(response))
                }
                phase => panic!("unexpected proposal result in phase {phase:?}"),
            };
        let mut scheduler = all.scheduler.lock();
        match (result, response) {
            (Ok(()), None) => {
                scheduler.opened(place, woken);
                self.phase = TxnPhase::Arriving;
                TxnStep::Again
            }
            (Ok(()), Some(response)) => {
                publication.into_iter().for_each(|it| scheduler.withdraw(place, it, woken));
                scheduler.leave(place, true, woken);
                drop(scheduler);
                self.answer(response)
            }
            (Err(failure), None) => {
                // The empty command changes nothing and no latches were granted, so a retry is
                // safe.
                scheduler.lose(place, woken);
                TxnStep::Answer(Err(match failure {
                    RequestFailure::Undetermined(_) => RegionError::StaleCommand.into(),
                    failure => failure,
                }))
            }
            (Err(RequestFailure::Undetermined(region)), Some(_)) => {
                // Keep the memory locks: readers must not miss a commit that may still be applied.
                scheduler.lose(place, woken);
                TxnStep::Answer(Err(RequestFailure::Undetermined(region)))
            }
            (Err(failure), Some(_)) => {
                publication.into_iter().for_each(|it| scheduler.withdraw(place, it, woken));
                scheduler.leave(place, true, woken);
                TxnStep::Answer(Err(failure))
            }
        }
    }

    fn answer(&mut self, response: ResponseCmd) -> TxnStep {
        if self.ask.turn_over(&response) {
            self.phase = TxnPhase::Arriving;
            return TxnStep::Again;
        }
        TxnStep::Answer(Ok(RequestOutput::Wire(Box::new(response))))
    }
}
