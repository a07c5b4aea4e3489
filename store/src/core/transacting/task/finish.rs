//! From what a request has decided to its answer: a timestamp, the log, or the lease.

use quorate_consensus::view::Lease;
use quorate_proto::Tso;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as Response;

use super::{TxnAdmission, TxnClock, TxnPhase, TxnTask};
use crate::core::error::RegionError;
use crate::core::serving::{RequestFailure, RequestOutput};
use crate::core::transacting::ask::dated;
use crate::core::transacting::scheduler::LatchPlace;
use crate::core::transacting::{Transactions, TxnStep};
use crate::core::txn::Prewritten;

impl TxnTask {
    /// Certainly nothing was done.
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

    /// Nothing changes: the answer holds if this store has led all the time. An empty command finds that
    /// out where there is no lease.
    pub(super) fn confirm(
        &mut self,
        admission: TxnAdmission,
        place: LatchPlace,
        lease: Option<Lease>,
        response: Response,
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

    /// The clock was read since.
    ///
    /// # Panics
    /// It waits for something else.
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
            phase => panic!("a request is confirmed while it is {phase:?}"),
        }
    }

    /// Placement gave a timestamp that was asked for since, or none.
    ///
    /// # Panics
    /// It waits for something else.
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
            panic!("a request gets a timestamp while it is {phase:?}");
        };
        let Some(timestamp) = timestamp else {
            all.scheduler.lock().withdraw(place, publication, woken);
            let words = "placement gives no timestamps at the moment";
            return self.give_up(all, place, RegionError::Busy(words).into(), woken);
        };
        let effect = undated.at(timestamp);
        if let Prewritten::Async(commit_ts) | Prewritten::Committed(commit_ts) = effect.answer {
            assert!(commit_ts >= timestamp, "a commit lies below reads that have missed it");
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

    /// What became of the command: it is applied, or it failed.
    ///
    /// # Panics
    /// It has proposed nothing.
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
                phase => panic!("a command ends while its request is {phase:?}"),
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
                // Nobody takes a turn before the table is open, and an empty command changes nothing.
                scheduler.lose(place, woken);
                TxnStep::Answer(Err(match failure {
                    RequestFailure::Undetermined(_) => RegionError::StaleCommand.into(),
                    failure => failure,
                }))
            }
            (Err(RequestFailure::Undetermined(region)), Some(_)) => {
                // Its keys stay published: readers must not miss what may still come.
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

    fn answer(&mut self, response: Response) -> TxnStep {
        if self.ask.turn_over(&response) {
            self.phase = TxnPhase::Arriving;
            return TxnStep::Again;
        }
        TxnStep::Answer(Ok(RequestOutput::Wire(Box::new(response))))
    }
}
