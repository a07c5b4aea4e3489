//! Safe points in the replicated state.

use quorate_engine::WriteBatch;
use quorate_proto::Tso;

use super::ClusterState;
use crate::core::cluster::safe_points::{SafePointChange, SafePoints, ServiceSafePoints};
use crate::core::replicated::command::CommandOutcome;
use crate::core::replicated::record::StoredRecord;

impl ClusterState {
    /// Returns the transaction and GC safe points.
    pub fn safe_points(&self) -> SafePoints {
        let gc = Tso(self.counters.safe_point);
        SafePoints { txn: self.txn_safe_point.max(gc), gc }
    }
    /// Returns the service safe points.
    pub fn service_safe_points(&self) -> &ServiceSafePoints {
        &self.service_safe_points
    }

    pub(super) fn change_safe_points(
        &mut self,
        change: SafePointChange,
        batch: &mut WriteBatch,
    ) -> CommandOutcome {
        let before = self.safe_points();
        let now = match self.service_safe_points.change(before, change) {
            Ok(now) => now,
            Err(message) => return CommandOutcome::Refused(message),
        };
        assert!(now.txn >= before.txn && now.gc >= before.gc, "a safe point decreased");
        if now.gc > before.gc {
            self.counters.safe_point = now.gc.0;
            StoredRecord::Counters(self.counters).put(batch);
        }
        self.txn_safe_point = now.txn;
        StoredRecord::SafePoints(now.txn, self.service_safe_points.clone()).put(batch);
        CommandOutcome::SafePoints { before, now }
    }
}
