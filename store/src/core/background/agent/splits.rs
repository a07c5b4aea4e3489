//! Splits regions that exceed a size threshold or that placement orders to be split.
//!
//! For each split, the `Agent` (which drives the store's background work) finds the split keys,
//! gets ids from placement and proposes the command. Each region runs one split at a time, and the
//! store at most `AgentOptions::concurrent_splits`. A failed split is tried again after a pause.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_engine::{Engine, EngineError};
use quorate_proto::wire::placement::SplitIds;
use quorate_proto::{Region, RegionId};

use super::orders::ProposalPurpose;
use super::sizes::SizeScans;
use super::{Agent, AgentEffect, AgentEvent, ExpirySweep};
use crate::core::background::measure;
use crate::core::background::split::{self, SplitOptions};
use crate::core::state::directory::{AdmittedRegion, LocalRegion, Visitor};

/// Maximum number of queued split orders.
const MAX_QUEUED_SPLITS: usize = 256;

/// Split keys in ascending order.
pub type SplitKeys = Vec<Bytes>;

/// Split counters since process start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SplitCounts {
    /// Splits proposed to Raft.
    pub proposed: u64,
    /// Splits that failed, before or after being proposed.
    pub failed: u64,
}

/// A background scan of region data.
#[derive(Debug)]
pub enum Measurement {
    /// Scans that measure regions and plan their splits.
    Sizes(SizeScans),
    /// A search for the key that halves this region by size.
    Half(Arc<Region>),
    /// One step of a sweep for expired keys.
    Expired(Box<ExpirySweep>),
}

impl Measurement {
    /// Runs the scan and returns its result as an event for the agent.
    pub fn run(self, engine: &dyn Engine) -> AgentEvent {
        match self {
            Measurement::Sizes(scans) => AgentEvent::Measured(scans.run(engine)),
            Measurement::Expired(mut sweep) => {
                let keys = sweep.step(engine);
                AgentEvent::ExpiredKeys(sweep, keys)
            }
            Measurement::Half(region) => {
                let half = split::plan_half(engine.snapshot().as_ref(), &region);
                AgentEvent::HalfSplitKey(region.id, half)
            }
        }
    }
}

/// A queued or running split.
#[derive(Debug)]
struct PendingSplit {
    /// The region at the epoch for which the split was planned.
    admitted: AdmittedRegion,
    /// The split keys, once known.
    keys: SplitKeys,
    /// The id of the operator that ordered the split, if any.
    operator: Option<u64>,
}

/// Queued, running and recently failed splits.
#[derive(Debug, Default)]
pub(super) struct Splits {
    pub(super) counts: SplitCounts,
    next_check: Instant,
    queued: BTreeMap<RegionId, PendingSplit>,
    running: BTreeMap<RegionId, PendingSplit>,
    paused_until: BTreeMap<RegionId, Instant>,
}

impl Splits {
    pub(super) fn due(&self) -> Instant {
        self.next_check
    }

    /// Returns whether this operator's split of the region is queued or running.
    pub(super) fn is_ordered(&self, region: RegionId, operator: u64) -> bool {
        let splits = [&self.queued, &self.running].map(|splits| splits.get(&region));
        splits.into_iter().flatten().any(|split| split.operator == Some(operator))
    }

    /// Returns whether a split of the region is running.
    pub(super) fn is_running(&self, region: RegionId) -> bool {
        self.running.contains_key(&region)
    }

    /// Returns the regions whose split is still pending although their epoch has already changed.
    pub(super) fn changed(&self) -> impl Iterator<Item = RegionId> {
        let changed = self.running.iter().filter(|(_, split)| !split.admitted.is_unchanged());
        changed.map(|(id, _)| *id)
    }
}

impl Agent {
    /// Changes the split settings, effective from the next call to `schedule_splits`.
    pub fn set_split_options(
        &mut self,
        bounds: SplitOptions,
        interval: Duration,
        concurrent: usize,
    ) {
        self.options.split = bounds;
        (self.options.split_interval, self.options.concurrent_splits) = (interval, concurrent);
        self.splits.next_check = Instant::default();
        self.directory.revisit_all(Visitor::Splits);
    }

    /// Queues a split ordered by placement. Without keys, the region is split in half.
    pub(super) fn split_on_order(
        &mut self,
        operator: u64,
        admitted: AdmittedRegion,
        keys: SplitKeys,
    ) -> Result<(), String> {
        if !keys.is_empty() {
            split::validate_keys(&admitted.region, keys.clone())
                .map_err(|error| error.to_string())?;
        }
        let (id, queued) = (admitted.region.id, &mut self.splits.queued);
        if queued.len() >= MAX_QUEUED_SPLITS && !queued.contains_key(&id) {
            return Err("too many splits are queued on this store; retry later".to_owned());
        }
        queued.insert(id, PendingSplit { admitted, keys, operator: Some(operator) });
        Ok(())
    }

    /// Starts queued splits and size checks, up to the concurrency limit.
    pub(super) fn schedule_splits(&mut self, now: Instant) {
        while self.splits.running.len() < self.options.concurrent_splits
            && let Some((id, split)) = self.splits.queued.pop_first()
        {
            // A running or completed split of the region makes the order stale.
            if self.splits.running.contains_key(&id) || !split.admitted.is_unchanged() {
                continue;
            }
            let (region, keys) = (Arc::clone(&split.admitted.region), split.keys.clone());
            self.splits.running.insert(id, split);
            match keys.is_empty() {
                true => self.effects.push(AgentEffect::Measure(Measurement::Half(region))),
                false => self.on_split_keys(id, Ok(keys), now),
            }
        }
        if now < self.splits.next_check {
            return;
        }
        self.splits.next_check = now + self.options.split_interval;
        self.splits.paused_until.retain(|_, until| *until > now);
        let (options, quotas) = (&self.options.split, self.directory.quotas());
        let visit = self.directory.visit_while(Visitor::Splits, |local| {
            measure::need(local, options, quotas).is_some()
                || split::planned(local, options).is_some()
        });
        self.start_planned_splits(&visit.replicas, now);
        self.schedule_scans(visit, now);
    }

    /// Starts the splits that scans have planned for `regions`, up to the concurrency limit.
    pub(super) fn start_planned_splits(&mut self, regions: &[Arc<LocalRegion>], now: Instant) {
        for local in regions {
            let (id, splits) = (local.id(), &mut self.splits);
            if splits.running.len() < self.options.concurrent_splits
                && !splits.running.contains_key(&id)
                && !splits.paused_until.contains_key(&id)
                && let Some(region) = local.region()
                && let Some(keys) = split::planned(local, &self.options.split)
            {
                let admitted = AdmittedRegion { local: Arc::clone(local), region };
                let split = PendingSplit { admitted, keys: Vec::new(), operator: None };
                splits.running.insert(id, split);
                self.on_split_keys(id, Ok(keys), now);
            }
        }
    }

    /// Validates the split keys and asks placement for the new regions' ids.
    pub(super) fn on_split_keys(
        &mut self,
        id: RegionId,
        keys: Result<SplitKeys, EngineError>,
        now: Instant,
    ) {
        let Some(split) = self.splits.running.get_mut(&id) else { return };
        let region = &split.admitted.region;
        let keys = keys.map_err(|error| error.to_string());
        match keys
            .and_then(|keys| split::validate_keys(region, keys).map_err(|why| why.to_string()))
        {
            Ok(keys) => {
                self.effects.push(AgentEffect::AskSplit(Arc::clone(region), keys.len()));
                split.keys = keys;
            }
            Err(why) => {
                // Repeating the order would not help.
                if let Some(operator) = split.operator {
                    self.reports.refuse(operator, id, why.clone());
                }
                self.on_split_failed(id, &why, now);
            }
        }
    }

    /// Proposes the split with the ids from placement, or fails it.
    pub(super) fn on_split_ids(
        &mut self,
        id: RegionId,
        ids: Result<Vec<SplitIds>, String>,
        now: Instant,
    ) {
        let Some(split) = self.splits.running.get_mut(&id) else { return };
        let (keys, time_ms) = (std::mem::take(&mut split.keys), self.time.at(now));
        let parts = keys.len() + 1;
        let command = ids.and_then(|ids| {
            split::command(&split.admitted, keys, ids, time_ms).map_err(|error| error.to_string())
        });
        match command {
            Ok(command) => {
                self.splits.counts.proposed += 1;
                let call = self.propose(id, ProposalPurpose::Split(parts), now);
                let suspends_lease = true;
                self.effects.push(AgentEffect::Propose {
                    call,
                    region: id,
                    command,
                    suspends_lease,
                });
            }
            Err(why) => self.on_split_failed(id, &why, now),
        }
    }

    /// Handles the result of a proposed split.
    pub(super) fn on_split_done(
        &mut self,
        region: RegionId,
        parts: usize,
        result: Result<(), String>,
        now: Instant,
    ) {
        match result {
            Ok(()) => {
                tracing::info!(%region, parts, "split");
                self.splits.running.remove(&region);
                // The parts are not measured yet, and may need more splits.
                self.splits.next_check = now + self.options.split_interval / 10;
            }
            Err(why) => self.on_split_failed(region, &why, now),
        }
    }

    fn on_split_failed(&mut self, region: RegionId, reason: &str, now: Instant) {
        tracing::info!(%region, reason, "split failed");
        self.splits.counts.failed += 1;
        self.splits.running.remove(&region);
        self.splits.paused_until.insert(region, now + self.options.split_pause);
    }
}
