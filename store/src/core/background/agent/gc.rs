//! Schedules MVCC garbage collection according to placement's safe points.
//!
//! Each region that this store leads goes through these steps, a few regions at a time:
//!
//! 1. The region raises its safe point to the transaction safe point, so that it rejects older
//!    requests under any leader. The locks of older transactions are then resolved in batches until
//!    none remain; a full batch is followed immediately by the next.
//! 2. The next report informs placement, which raises the GC safe point once all regions have
//!    completed step 1.
//! 3. The region's old versions are collected up to the GC safe point.
//!
//! Failed steps are retried after a delay. Progress is kept only while this store leads: a new
//! leader repeats all steps and finds little to do.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_proto::wire::placement::SafePoints;
use quorate_proto::{RegionId, Term, Tso};

use super::{Agent, AgentEffect};
use crate::core::execution::result::RequestResult;
use crate::core::execution::txn_scheduler::{LOCK_BATCH, MaintenanceTask, TxnTask, found_locks};
use crate::core::state::directory::Visitor;

/// Delay before an unfinished region is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Longest wait for a full batch of locks to be resolved before the region is scanned again.
const BATCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Safe points, per-region progress and running tasks.
#[derive(Debug, Default)]
pub(super) struct GcState {
    /// The transaction safe point.
    txn_safe_point: Tso,
    /// The GC safe point, which never exceeds `txn_safe_point`.
    gc_safe_point: Tso,
    led_regions: BTreeMap<RegionId, RegionGcState>,
    /// Regions still to be checked in the current pass over the store's regions.
    to_check: VecDeque<RegionId>,
    /// Running tasks by call id, each with its region and the region's epoch version.
    in_flight: BTreeMap<u64, (RegionId, u64, MaintenanceTask)>,
    paused_until: BTreeMap<RegionId, Instant>,
    next_check: Instant,
}

/// GC progress of a region that this store leads.
#[derive(Debug, Default)]
struct RegionGcState {
    /// The GC safe point up to which the region has been collected.
    up_to: Tso,
    /// Last observed epoch version, term and written bytes. `changed_ms` is when they last changed,
    /// by placement's clock.
    seen: (u64, Term, u64),
    changed_ms: u64,
    /// The last key of the latest batch of locks, if that batch was full.
    batch_end: Option<Bytes>,
    /// True if the batch being resolved is full and differs from the previous one, so that the next
    /// scan starts without a delay.
    has_backlog: bool,
}

impl RegionGcState {
    /// Returns false once GC has passed the region's last write, so idle data is not rescanned.
    fn may_have_garbage(&self, gc: Tso) -> bool {
        self.up_to < gc && self.up_to.physical_ms() <= self.changed_ms
    }
}

impl GcState {
    pub(super) fn due(&self) -> Instant {
        if self.txn_safe_point.is_zero() { Instant(u64::MAX) } else { self.next_check }
    }
}

impl Agent {
    /// Records placement's safe points. Ignores decreases, which can occur after a placement
    /// failover.
    pub(super) fn on_safe_points(&mut self, points: SafePoints) {
        let state = &mut self.gc;
        let before = (state.txn_safe_point, state.gc_safe_point);
        state.txn_safe_point = state.txn_safe_point.max(Tso(points.txn));
        state.gc_safe_point = state.gc_safe_point.max(Tso(points.gc).min(state.txn_safe_point));
        if (state.txn_safe_point, state.gc_safe_point) != before {
            self.directory.revisit_all(Visitor::Gc);
        }
    }

    /// Starts the tasks of the regions that are due.
    pub(super) fn schedule_gc(&mut self, now: Instant) {
        let state = &mut self.gc;
        if now >= state.due() {
            state.next_check = now + self.options.collect_interval;
            state.paused_until.retain(|_, until| *until > now);
            if state.to_check.is_empty() {
                let visit = self.directory.visit(Visitor::Gc);
                state.to_check.extend(visit.replicas.iter().map(|local| local.id()));
                visit.removed.iter().for_each(|id| _ = state.led_regions.remove(id));
            }
        }
        while state.in_flight.len() < self.options.concurrent_cleanups
            && let Some(id) = state.to_check.pop_front()
        {
            let local = self.directory.get(id).filter(|local| local.view().is_leader());
            let Some((region, local)) = local.and_then(|local| Some((local.region()?, local)))
            else {
                state.led_regions.remove(&id);
                continue;
            };
            if state.in_flight.values().any(|(busy, ..)| *busy == id)
                || state.paused_until.contains_key(&id)
            {
                self.directory.revisit(Visitor::Gc, [id]);
                continue;
            }
            let (version, progress) =
                (region.epoch.version, state.led_regions.entry(id).or_default());
            let seen = (version, local.view().term(), local.stats().written_bytes());
            if progress.seen != seen {
                (progress.seen, progress.changed_ms) = (seen, self.time.upper_bound_at(now));
            }
            let task = if local.resolved_ts(version) < state.txn_safe_point {
                MaintenanceTask::RaiseSafePoint(state.txn_safe_point)
            } else if progress.may_have_garbage(state.gc_safe_point) {
                assert!(
                    state.gc_safe_point <= state.txn_safe_point,
                    "{id}: GC safe point exceeds the txn safe point"
                );
                local.set_collected(progress.up_to);
                MaintenanceTask::Gc(state.gc_safe_point)
            } else {
                local.set_collected(state.gc_safe_point);
                continue;
            };
            self.directory.revisit(Visitor::Gc, [id]);
            self.last_call_id += 1;
            state.in_flight.insert(self.last_call_id, (id, version, task.clone()));
            let transaction = TxnTask::maintenance(&region, self.directory.store(), task);
            self.effects.push(AgentEffect::Maintenance(self.last_call_id, Box::new(transaction)));
        }
    }

    /// Handles the result of a lock scan or GC task.
    pub(super) fn on_gc_task_done(&mut self, call: u64, result: RequestResult, now: Instant) {
        let state = &mut self.gc;
        let Some((id, version, task)) = state.in_flight.remove(&call) else { return };

        let Some(locks) = found_locks(result) else {
            state.paused_until.insert(id, now + RETRY_DELAY);
            return;
        };
        match task {
            MaintenanceTask::RaiseSafePoint(up_to) if locks.is_empty() => {
                if let Some(local) = self.directory.get(id) {
                    local.set_resolved(version, up_to);
                }
                // The region may be ready for GC now.
                state.to_check.push_back(id);
            }
            MaintenanceTask::RaiseSafePoint(_) => {
                let progress = state.led_regions.entry(id).or_default();
                let batch_end = locks.get(LOCK_BATCH - 1).map(|lock| lock.key.clone());
                // The same batch again means that none of it could be resolved: do not spin on it.
                progress.has_backlog = batch_end.is_some() && batch_end != progress.batch_end;
                progress.batch_end = batch_end;
                state.paused_until.insert(
                    id,
                    now + if progress.has_backlog { BATCH_TIMEOUT } else { RETRY_DELAY },
                );
                self.effects.push(AgentEffect::ResolveLocks(id, locks));
            }
            MaintenanceTask::Gc(up_to) => state.led_regions.entry(id).or_default().up_to = up_to,
            MaintenanceTask::Barrier | MaintenanceTask::CloseHistoryGaps => {}
        }
    }

    /// Schedules the next scan of a region whose batch of locks has been processed.
    pub(super) fn on_locks_resolved(&mut self, id: RegionId) {
        let state = &mut self.gc;
        state.paused_until.remove(&id);
        if state
            .led_regions
            .get_mut(&id)
            .is_some_and(|progress| std::mem::take(&mut progress.has_backlog))
        {
            state.to_check.push_back(id);
        }
    }
}
