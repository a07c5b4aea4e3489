//! Schedules the scans that [measure] regions, at a bounded rate.
//!
//! Each check has a budget, which comes from the time and the writes since the previous one. A
//! region is scanned whole, so the last scan may overdraw the budget, and later checks repay that.
//! An unused budget is not saved. Regions that only need a size get one interval's worth at most, so
//! that a backlog of them never delays a split for long.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_engine::{Engine, EngineError};
use quorate_proto::RegionId;

use super::{Agent, AgentEffect, Measurement};
use crate::core::background::measure::{self, ScanNeed};
use crate::core::background::split::SplitOptions;
use crate::core::state::directory::{LocalRegion, RegionDirectory, Visit};

/// Rate of scans without writes on a small machine.
pub(crate) const SCAN_BYTES_PER_SEC: u64 = 64 << 20;
/// Further bytes scanned for each byte written, so that splits keep up with any load: a growing
/// region is scanned at twice the size with which it began.
const SCANNED_PER_WRITTEN: u64 = 2;
/// Minimum time between two [recounts](ScanNeed::Recount) of a region. The budget alone would let a
/// trickle of deletions keep a store scanning at its full rate.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(30);

/// The budget of scans.
#[derive(Debug, Default)]
pub(super) struct ScanBudget {
    /// The time of the previous check, and the bytes that were written since.
    previous: Option<(Instant, u64)>,
    /// The bytes that each replica had written at its last visit.
    written: BTreeMap<RegionId, u64>,
    /// The bytes by which scans have overdrawn their budgets.
    debt: u64,
    /// The budget of the running scans.
    running: Option<u64>,
    /// The recounts that were scheduled within the last [`RECOUNT_INTERVAL`].
    recounts: BTreeMap<RegionId, Recount>,
}

/// A scheduled recount, for which the budget may not have sufficed.
#[derive(Debug)]
struct Recount {
    at: Instant,
    /// The number of scans that the region had ended before.
    scans: u64,
}

impl ScanBudget {
    /// Returns false if a region that has ended this many scans was recently recounted. Otherwise
    /// records the recount.
    fn admit_recount(&mut self, region: RegionId, scans: u64, now: Instant) -> bool {
        if self.recounts.get(&region).is_some_and(|earlier| earlier.scans != scans) {
            return false;
        }
        self.recounts.insert(region, Recount { at: now, scans });
        true
    }
}

/// Scans of regions, within a budget.
#[derive(Debug)]
pub struct SizeScans {
    /// The regions, most urgent first, each with the total cost from which it must wait.
    regions: Vec<(Arc<LocalRegion>, u64)>,
    options: SplitOptions,
    directory: Arc<RegionDirectory>,
}

impl SizeScans {
    /// Runs the scans, and returns their cost in bytes.
    pub(super) fn run(&self, engine: &dyn Engine) -> Result<u64, EngineError> {
        let mut cost = 0;
        for (local, budget) in &self.regions {
            if cost >= *budget {
                break;
            }
            cost += measure::scan(engine, local, &self.options, self.directory.quotas())?;
        }
        Ok(cost)
    }
}

impl Agent {
    /// Starts the scans that are due.
    pub(super) fn schedule_scans(&mut self, Visit { replicas, removed }: Visit, now: Instant) {
        let state = &mut self.scan_budget;
        removed.iter().for_each(|id| _ = state.written.remove(id));
        for local in &replicas {
            measure::publish_size(local);
            let total = local.stats().written_bytes();
            let before = state.written.insert(local.id(), total).unwrap_or(0);
            if let Some((_, written)) = &mut state.previous {
                *written += total.saturating_sub(before);
            }
        }
        if state.running.is_some() {
            return;
        }
        let (elapsed, written) = match state.previous.replace((now, 0)) {
            Some((then, written)) => (now.since(then), written),
            None => (self.options.split_interval, 0),
        };
        let earned =
            scanned_in(elapsed, self.options.scan_bytes_per_sec) + written * SCANNED_PER_WRITTEN;
        let budget = earned.saturating_sub(state.debt);
        state.debt = state.debt.saturating_sub(earned);
        state.recounts.retain(|_, recount| now.since(recount.at) < RECOUNT_INTERVAL);

        let options = self.options.split;
        let with_rank = |local: Arc<LocalRegion>| {
            let need = measure::need(&local, &options, self.directory.quotas())?;
            let scans = local.size().read().scans;
            if need == ScanNeed::Recount && !state.admit_recount(local.id(), scans, now) {
                return None;
            }
            // A region that keeps becoming stale must not starve the others.
            Some(((need, scans), local))
        };
        let regions = replicas.into_iter().filter(|local| !self.splits.is_running(local.id()));
        let mut due: Vec<_> = regions.filter_map(with_rank).collect();
        due.sort_by_key(|(rank, _)| *rank);
        if budget > 0 && !due.is_empty() {
            state.running = Some(budget);
            let budget_for = |need| match need {
                ScanNeed::Split => budget,
                ScanNeed::Size | ScanNeed::Recount => budget
                    .min(scanned_in(self.options.split_interval, self.options.scan_bytes_per_sec)),
            };
            let regions = due.into_iter().map(|((need, _), local)| (local, budget_for(need)));
            let directory = Arc::clone(&self.directory);
            let scans = SizeScans { regions: regions.collect(), options, directory };
            self.effects.push(AgentEffect::Measure(Measurement::Sizes(scans)));
        }
    }

    /// Charges the scans that have ended, and starts the splits that they have planned.
    pub(super) fn on_scans_done(&mut self, cost: Result<u64, EngineError>, now: Instant) {
        let budget = self.scan_budget.running.take().unwrap_or(0);
        match cost {
            Ok(cost) => self.scan_budget.debt += cost.saturating_sub(budget),
            Err(error) => tracing::warn!(%error, "region size check failed"),
        }
        self.start_planned_splits(&self.directory.all(), now);
    }
}

/// Returns the bytes that may be scanned in this time without writes.
fn scanned_in(time: Duration, bytes_per_sec: u64) -> u64 {
    (time.as_millis() * u128::from(bytes_per_sec) / 1_000) as u64
}
