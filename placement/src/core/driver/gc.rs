//! Advances the safe points for MVCC garbage collection.
//!
//! The leader raises both safe points (transaction and GC) to the current time minus the retention,
//! as far as service safe points allow, and sends them to stores in heartbeat responses. Deletion
//! starts only after all regions have resolved their locks: a leftover lock may belong to a
//! committed transaction, and GC could otherwise delete that transaction's commit record in another
//! region.

use std::time::Duration;

use quorate_proto::Tso;
use quorate_proto::wire::placement as wire;

use super::LeaderContext;
use super::tasks::LeaderProposal;
use crate::core::cluster::safe_points::{SafePointChange, SafePoints};
use crate::core::replicated::command::Command;

/// Interval between two runs of this task.
const INTERVAL: Duration = Duration::from_secs(1);
/// The safe points advance at most this many times per retention period (but see
/// [`MAX_STEP_MS`]), because every advance causes work in every region.
const STEPS_PER_RETENTION: u64 = 10;
/// Caps the interval between two advances of the safe points if the retention is long.
const MAX_STEP_MS: u64 = 600_000;

/// The periodic task that advances the safe points. Returns the time until its next run.
pub(super) fn advance_safe_points(ctx: &mut LeaderContext<'_>) -> Duration {
    let current = ctx.state.safe_points();
    // A cluster that has issued no timestamps has no transactions, so leave its regions quiescent.
    let is_used = ctx.oracle.lock().has_issued() || !current.txn.is_zero();
    if !is_used {
        return INTERVAL;
    }
    if ctx.leader.resolved_ts() < current.gc {
        ctx.leader.advance_resolved_ts();
    }
    let (now_ms, retention_ms) = (ctx.clock_ms(), ctx.state.settings().gc_retention_ms());
    let retention_cutoff = Tso::of_ms(now_ms.saturating_sub(retention_ms));
    let oldest_service = ctx.state.service_safe_points().oldest(now_ms);
    let to = oldest_service
        .map_or(retention_cutoff, |(_, service)| service.safe_point.min(retention_cutoff));
    let step_ms = (retention_ms / STEPS_PER_RETENTION).min(MAX_STEP_MS);
    if to.physical_ms() >= current.gc.physical_ms().saturating_add(step_ms) {
        let to = SafePoints { txn: to, gc: to };
        let change = SafePointChange { now_ms, to, service: None };
        ctx.propose(LeaderProposal::SafePoints, &Command::ChangeSafePoints(change));
    }
    INTERVAL
}

impl LeaderContext<'_> {
    /// Returns the safe points to send to stores, unless they are in the future.
    pub(super) fn safe_points_for_stores(&mut self) -> Option<wire::SafePoints> {
        let SafePoints { txn, gc } = self.state.safe_points();
        // The earliest releases stored any safe point, and one in the future would block all reads.
        let may_send = txn.physical_ms() <= self.clock_ms();
        may_send.then(|| wire::SafePoints { txn: txn.0, gc: gc.min(self.leader.resolved_ts()).0 })
    }

    /// Returns the user-visible status of garbage collection.
    pub(super) fn gc_status(&mut self) -> wire::CollectionStatus {
        let (now_ms, retention_ms) = (self.clock_ms(), self.state.settings().gc_retention_ms());
        let SafePoints { txn, gc } = self.state.safe_points();
        let retention_cutoff = Tso::of_ms(now_ms.saturating_sub(retention_ms));
        let oldest = self.state.service_safe_points().oldest(now_ms);
        let blocking_service = oldest.filter(|(_, service)| service.safe_point < retention_cutoff);
        let until_ms = blocking_service.map_or(0, |(_, service)| service.until_ms);
        wire::CollectionStatus {
            now_ms,
            collected_ms: self.leader.tree().min_collected_ts().physical_ms(),
            retention_ms,
            txn_safe_point_ms: txn.physical_ms(),
            gc_safe_point_ms: gc.physical_ms(),
            resolved_ms: gc.min(self.leader.resolved_ts()).physical_ms(),
            held_by: blocking_service.map(|(name, _)| name.to_owned()).unwrap_or_default(),
            held_until_ms: if until_ms == u64::MAX { 0 } else { until_ms },
        }
    }
}
