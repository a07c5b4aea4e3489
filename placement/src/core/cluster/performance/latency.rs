//! Merges latency histograms and estimates their percentiles.

use std::collections::BTreeMap;

use quorate_proto::wire::placement::LatencyBucket;
use serde::Serialize;

/// Latency percentiles in microseconds. As in Prometheus, they are interpolated within a bucket
/// and never exceed the highest finite bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Percentiles {
    /// The median.
    pub p50: u32,
    /// The 99th percentile.
    pub p99: u32,
    /// The 99.9th percentile.
    pub p999: u32,
}

/// Request counts by latency bucket, keyed by its upper and lower bound in microseconds. Stores on
/// different releases may use different bounds.
#[derive(Debug, Default)]
pub(super) struct MergedHistogram(BTreeMap<(u64, u64), f64>);

impl MergedHistogram {
    /// Adds the requests that one process completed between two samples.
    pub(super) fn add(&mut self, before: &[LatencyBucket], after: &[LatencyBucket]) {
        let mut lower = 0;
        for (before, after) in before.iter().zip(after) {
            let upper = if after.upper_us == u64::MAX { lower } else { after.upper_us };
            if after.count > before.count {
                *self.0.entry((upper, lower)).or_default() += (after.count - before.count) as f64;
            }
            lower = upper;
        }
    }

    /// Returns the percentiles, or `None` if there were no requests.
    pub(super) fn percentiles(&self) -> Option<Percentiles> {
        let [p50, p99, p999] = [0.5, 0.99, 0.999].map(|share| self.quantile(share));
        Some(Percentiles { p50: p50?, p99: p99?, p999: p999? })
    }

    fn quantile(&self, share: f64) -> Option<u32> {
        let mut rank = share * self.0.values().sum::<f64>();
        for (&(upper, lower), &count) in &self.0 {
            if rank <= count {
                let width = upper.saturating_sub(lower) as f64;
                return Some((lower as f64 + width * rank / count).round() as u32);
            }
            rank -= count;
        }
        None
    }
}
