//! Executes placement's orders (operator steps) to split a region by load.
//!
//! The agent samples the region's requests for two periods. It then queues an ordinary split at the
//! keys that [`plan_by_load`] picks, or refuses the order with the reason. Sampling ends without a
//! result if the region changes, its leader moves, or placement orders another split of it.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::RegionId;

use super::Agent;
use crate::core::background::split::{MIN_SAMPLES, plan_by_load};
use crate::core::state::directory::AdmittedRegion;
use crate::core::state::key_sampler::SampledKey;

/// The duration of each of the two samples.
const SAMPLE_PERIOD: Duration = Duration::from_secs(1);
/// Large requests overload a store at a low rate, so a sample with too few is extended. Both
/// together get this many more periods, which is within the timeout of placement's operator.
const MAX_EXTENSIONS: u32 = 12;
/// Maximum number of regions that are sampled at once. Further orders are refused.
const MAX_SAMPLED_REGIONS: usize = 4;

/// The regions that are being sampled.
#[derive(Debug, Default)]
pub(super) struct LoadSplits(BTreeMap<RegionId, Sampling>);

#[derive(Debug)]
struct Sampling {
    admitted: AdmittedRegion,
    operator: u64,
    parts: usize,
    /// The sample of the first period, once that has ended.
    first_sample: Option<Vec<SampledKey>>,
    period_end: Instant,
    extensions: u32,
}

impl LoadSplits {
    pub(super) fn due(&self) -> Option<Instant> {
        self.0.values().map(|sampling| sampling.period_end).min()
    }

    /// Stops sampling a region, if it is being sampled.
    pub(super) fn cancel(&mut self, region: RegionId) {
        if let Some(sampling) = self.0.remove(&region) {
            sampling.admitted.local.sampler().switch(false);
        }
    }
}

impl Agent {
    /// Starts sampling a region for a split into at most `parts` parts.
    pub(super) fn split_by_load(
        &mut self,
        operator: u64,
        admitted: AdmittedRegion,
        parts: usize,
        now: Instant,
    ) -> Result<(), String> {
        let id = admitted.region.id;
        // Placement repeats an order until it sees the result.
        let is_sampling = self.load_splits.0.get(&id).is_some_and(|it| it.operator == operator);
        if is_sampling || self.splits.is_ordered(id, operator) {
            return Ok(());
        }
        self.load_splits.cancel(id);
        if self.load_splits.0.len() >= MAX_SAMPLED_REGIONS {
            return Err("too many regions are being sampled on this store".to_owned());
        }
        admitted.local.sampler().switch(true);
        let period_end = now + SAMPLE_PERIOD;
        self.load_splits.0.insert(
            id,
            Sampling { admitted, operator, parts, first_sample: None, period_end, extensions: 0 },
        );
        Ok(())
    }

    /// Ends the sampling periods that are over.
    pub(super) fn advance_load_splits(&mut self, now: Instant) {
        for (id, mut sampling) in std::mem::take(&mut self.load_splits.0) {
            let sampler = sampling.admitted.local.sampler();
            if !sampling.admitted.is_unchanged() || !sampling.admitted.local.view().is_leader() {
                sampler.switch(false);
                continue;
            }
            if self.splits.is_running(id) {
                // Refuse the order before the running split is reported, or placement would mistake
                // that split for the one that it ordered.
                sampler.switch(false);
                let why = "the region is already being split".to_owned();
                self.reports.refuse(sampling.operator, id, why);
                continue;
            }
            if now >= sampling.period_end
                && sampling.extensions < MAX_EXTENSIONS
                && (1..MIN_SAMPLES).contains(&sampler.count())
            {
                (sampling.extensions, sampling.period_end) =
                    (sampling.extensions + 1, now + SAMPLE_PERIOD);
            }
            if now >= sampling.period_end {
                let samples = sampler.switch(sampling.first_sample.is_none());
                if let Some(first) = sampling.first_sample.take() {
                    self.finish_sampling(sampling, first, samples);
                    continue;
                }
                (sampling.first_sample, sampling.period_end) = (Some(samples), now + SAMPLE_PERIOD);
            }
            self.load_splits.0.insert(id, sampling);
        }
    }

    fn finish_sampling(
        &mut self,
        Sampling { admitted, operator, parts, .. }: Sampling,
        first: Vec<SampledKey>,
        second: Vec<SampledKey>,
    ) {
        let id = admitted.region.id;
        let keys = plan_by_load(&admitted.region.range, first, second, parts);
        let queued = keys
            .map_err(|why| why.to_string())
            .and_then(|keys| self.split_on_order(operator, admitted, keys));
        if let Err(why) = queued {
            self.reports.refuse(operator, id, why);
        }
    }
}
