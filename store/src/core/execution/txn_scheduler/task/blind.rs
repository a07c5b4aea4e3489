//! The steps that give an evaluated batch of blind commits its timestamps and propose it.

use quorate_proto::Tso;

use super::{TxnAdmission, TxnPhase, TxnTask};
use crate::core::execution::result::RequestFailure;
use crate::core::execution::txn_scheduler::scheduler::{LatchHandle, TxnScheduler};
use crate::core::execution::txn_scheduler::{TxnCommand, TxnRuntime, TxnStep};
use crate::core::format::region_error::RegionError;
use crate::core::mvcc::{BlindPlan, MemoryLockId};

/// An evaluated batch whose keys have latches and memory locks.
#[derive(Debug)]
pub(super) struct LockedBatch {
    admission: TxnAdmission,
    handle: LatchHandle,
    memory_lock: MemoryLockId,
    plan: BlindPlan,
}

impl TxnTask {
    /// Returns the number of consecutive timestamps that [`TxnStep::FetchTimestamp`] asks for.
    pub fn timestamp_count(&self) -> u32 {
        if let TxnPhase::AwaitingTimestamp(.., prewrite) = &self.phase {
            return prewrite.request().alignment.block();
        }
        let TxnPhase::AwaitingTimestamps(batch) = &self.phase else { return 1 };
        batch.plan.timestamp_count()
    }

    /// Returns true if those timestamps must be requested as a block.
    pub fn needs_block(&self) -> bool {
        if let TxnPhase::AwaitingTimestamp(.., prewrite) = &self.phase {
            return prewrite.request().alignment.needs_block();
        }
        matches!(&self.phase, TxnPhase::AwaitingTimestamps(batch) if batch.plan.needs_block())
    }

    /// Returns true if the request got its result from another request's batch.
    pub fn has_joined_batch(&self) -> bool {
        matches!(self.phase, TxnPhase::Joined)
    }

    /// Adds the batch's memory locks. Proposes it at once if its clients' timestamps are usable.
    pub(super) fn lock_batch<W: Clone>(
        &mut self,
        runtime: &TxnRuntime<W>,
        (admission, handle): (TxnAdmission, LatchHandle),
        plan: BlindPlan,
        time_ms: u64,
        to_wake: &mut Vec<W>,
    ) -> TxnStep {
        let added = runtime.scheduler.lock().add_memory_lock(handle, &plan);
        let Some((memory_lock, proposed)) = added else {
            return self.fail(runtime, handle, RegionError::StaleCommand.into(), to_wake);
        };
        let batch = LockedBatch { admission, handle, memory_lock, plan };
        if proposed.is_none() {
            self.phase = TxnPhase::AwaitingTimestamps(batch);
            return TxnStep::FetchTimestamp;
        }
        let timestamps: Vec<Tso> = batch.plan.proposed_timestamps().collect();
        self.propose_batch(runtime, batch, &timestamps, time_ms, to_wake)
    }

    /// Continues with the first of the batch's fresh timestamps.
    pub(super) fn on_batch_timestamps<W: Clone>(
        &mut self,
        runtime: &TxnRuntime<W>,
        batch: LockedBatch,
        first: Result<Tso, RegionError>,
        time_ms: u64,
        to_wake: &mut Vec<W>,
    ) -> TxnStep {
        let error = match first {
            Ok(first) if batch.plan.can_start_at(first) => {
                let all = batch.plan.timestamps_from(first);
                return self.propose_batch(runtime, batch, &all, time_ms, to_wake);
            }
            // A commit above that timestamp would be invisible to the next reader.
            Ok(_) => RegionError::Busy("a write to this key has a timestamp in the future"),
            Err(error) => error,
        };
        runtime.scheduler.lock().remove_memory_lock(batch.handle, batch.memory_lock, to_wake);
        self.fail(runtime, batch.handle, error.into(), to_wake)
    }

    fn propose_batch<W: Clone>(
        &mut self,
        runtime: &TxnRuntime<W>,
        LockedBatch { admission, handle, memory_lock, plan }: LockedBatch,
        timestamps: &[Tso],
        time_ms: u64,
        to_wake: &mut Vec<W>,
    ) -> TxnStep {
        let TxnCommand::Blind(batch) = &mut self.cmd else { panic!("only a batch has a plan") };
        runtime.scheduler.lock().set_commit_ts(handle, memory_lock, timestamps[0]);
        let (writes, response) = batch.finish_at(plan, timestamps);
        let command = admission.command(time_ms, &writes);
        self.propose_locked(runtime, (handle, memory_lock), command, response, to_wake)
    }

    /// Ends the requests that have joined this one, with their responses or with `failure`.
    pub(super) fn complete_joined<W: Clone>(
        &mut self,
        scheduler: &mut TxnScheduler<W>,
        failure: Option<&RequestFailure>,
        to_wake: &mut Vec<W>,
    ) {
        if let TxnCommand::Blind(batch) = &mut self.cmd {
            batch.complete_joined(scheduler, failure, to_wake);
        }
    }
}
