//! The step in which a request changes a reservation, or is refused because of one.

use quorate_consensus::time::Instant;
use quorate_proto::access::Permissions;

use super::TxnTask;
use crate::core::execution::txn_scheduler::{TxnCommand, TxnRuntime};
use crate::core::format::region_error::RegionError;

impl TxnTask {
    /// Assigns any reservation to the caller, and restricts it to what the caller's roles allow.
    pub(in crate::core) fn restrict_reservation(&mut self, permissions: &Permissions) {
        if let TxnCommand::Reserve(request) = &mut self.cmd {
            request.set_caller(permissions);
        }
    }

    /// Applies a reservation, or checks a new write against all reservations. Requests that end a
    /// transaction always pass. Call it before the request queues for its latches.
    pub(super) fn apply_reservations<W>(
        &self,
        runtime: &TxnRuntime<W>,
        now: Instant,
    ) -> Result<(), RegionError> {
        let (table, first) = (&runtime.reservations, self.first_start_ts);
        match &self.cmd {
            TxnCommand::Reserve(request) => {
                table.write().update(request.clone(), now);
                Ok(())
            }
            TxnCommand::Prewrite(req) => {
                let keys = req.mutations.iter().map(|mutation| &mutation.key);
                table.read().check((req.start_ts, first), keys, now)
            }
            TxnCommand::Blind(batch) => {
                let keys = batch.own().writes.iter().map(|write| &write.user_key);
                table.read().check((batch.own().start_ts, first), keys, now)
            }
            TxnCommand::Lock(req) => {
                table.read().check((req.start_ts, first), req.keys.iter().map(|(key, _)| key), now)
            }
            TxnCommand::Commit { .. }
            | TxnCommand::BatchRollback { .. }
            | TxnCommand::Cleanup { .. }
            | TxnCommand::HeartBeat { .. }
            | TxnCommand::CheckStatus(_)
            | TxnCommand::CheckSecondaries { .. }
            | TxnCommand::ScanLocks { .. }
            | TxnCommand::Resolve(..)
            | TxnCommand::Unlock { .. }
            | TxnCommand::DeleteRange(_)
            | TxnCommand::DeleteKeys(_)
            | TxnCommand::Maintenance(_) => Ok(()),
        }
    }
}
