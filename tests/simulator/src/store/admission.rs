//! Admission control in a simulated store. A delayed write may start after a split, a merge or a
//! leader change.

use std::time::Duration;

use quorate_proto::{RegionId, Tso};
use quorate_store::core::request::PendingOp;
use quorate_store::core::request::admission::{MAX_DELAY, WriteDemand};

use super::StoreRole;
use super::serving::{ServingJob, SimCaller, TokenWaiter};
use super::transactions::TaskOrigin;
use crate::process::role::Host;
use crate::txn_guarantees::Expected;

/// Simulated writes are tiny, so each of their bytes counts this many times.
const BYTE_WEIGHT: usize = 200;

/// A raw write or a transactional request that has not started yet.
pub(super) struct PendingWrite {
    pub(super) caller: SimCaller,
    pub(super) region: RegionId,
    pub(super) op: PendingOp,
    /// The check that the simulator applies to the response, such as that a prewrite must fail
    /// because a store has already confirmed its transaction's rollback.
    pub(super) expected: Expected,
    /// The commit timestamp that the client proposed in its prewrite.
    pub(super) offered_commit_ts: Option<Tso>,
}

impl StoreRole {
    /// Starts, delays or rejects a write.
    pub(super) fn admit_write(&mut self, write: PendingWrite, host: &mut Host<'_>) {
        let pressures = &host.monitor.pressures;
        let Some(info) = write.op.write_info().filter(|_| !pressures.is_empty()) else {
            return self.queue_write(write, host);
        };
        let bytes = info.bytes * BYTE_WEIGHT;
        let demand = WriteDemand { region: info.region(), bytes, max_delay: MAX_DELAY };
        match self.admission.admit(demand, &self.directory, pressures, host.now) {
            Ok(Duration::ZERO) => self.queue_write(write, host),
            Ok(delay) => {
                host.cx.delayed_writes += 1;
                let job = ServingJob::Admitted(Box::new(write));
                self.schedule_after(delay.as_nanos() as u64, job, host);
            }
            Err(busy) => self.fail(write.caller, busy.into(), host),
        }
    }

    /// Starts a write, and returns the number of its token or task.
    pub(super) fn start_write(&mut self, write: PendingWrite, host: &mut Host<'_>) -> u64 {
        let PendingWrite { caller, region, op, expected, offered_commit_ts: offered } = write;
        if let PendingOp::Propose(command, _) = op {
            let token = self.new_token(TokenWaiter::Write { caller, region });
            host.propose(region, command, token, false);
            // Does nothing unless the injected bug `Mutant::AcknowledgedBeforeApplied` is enabled.
            self.ack_before_apply(caller, host);
            token.0
        } else if let PendingOp::Transaction(task) = op {
            let task = self.begin_task(TaskOrigin::Client(caller), expected, task, host);
            self.tasks.entry(task).and_modify(|task| task.offered_commit_ts = offered);
            task
        } else {
            unreachable!("{op:?} is not a write");
        }
    }
}
