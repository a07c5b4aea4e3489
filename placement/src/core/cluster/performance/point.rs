//! One point of the console's performance charts, and its computation from pairs of samples.

use quorate_proto::wire::placement::PerformanceSample;
use serde::Serialize;

use super::latency::{MergedHistogram, Percentiles};

/// The activity of a store, or of all stores together, in one interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct PerformancePoint {
    /// The end of the interval.
    pub at_ms: u64,
    /// In a point for the whole cluster, the number of stores left out for lack of samples.
    pub missing_stores: usize,
    /// Successful reads per second.
    pub reads: f32,
    /// Successful writes per second.
    pub writes: f32,
    /// The latency of reads, if there were any.
    pub read_us: Option<Percentiles>,
    /// The latency of writes, if there were any.
    pub write_us: Option<Percentiles>,
    /// Requests per second that had a stale route.
    pub rerouted: f32,
    /// Requests per second that found the store or region overloaded or not ready.
    pub busy: f32,
    /// Invalid requests per second.
    pub invalid: f32,
    /// Writes per second with an unknown outcome.
    pub undetermined: f32,
    /// CPU seconds per second.
    pub cpu_cores: f32,
    /// Resident memory at the end of the interval.
    pub resident_bytes: f32,
    /// Number of replicas at the end of the interval.
    pub replicas: f32,
    /// Number of leaders at the end of the interval.
    pub leaders: f32,
    /// Number of requests in flight at the end of the interval.
    pub in_flight: f32,
}

/// Sums the activity of stores into one point.
#[derive(Debug, Default)]
pub(super) struct PointBuilder {
    point: PerformancePoint,
    reads: MergedHistogram,
    writes: MergedHistogram,
}

impl PointBuilder {
    /// Adds the activity between two samples of one process. `after` must be the later one.
    pub(super) fn add(&mut self, before: &PerformanceSample, after: &PerformanceSample) {
        let seconds = (after.uptime_ms - before.uptime_ms) as f32 / 1e3;
        let rate = |before: u64, after: u64| after.saturating_sub(before) as f32 / seconds;
        let point = &mut self.point;
        for (before, after, throughput, latency) in [
            (&before.reads, &after.reads, &mut point.reads, &mut self.reads),
            (&before.writes, &after.writes, &mut point.writes, &mut self.writes),
        ] {
            if let (Some(before), Some(after)) = (before, after) {
                *throughput += rate(before.succeeded, after.succeeded);
                latency.add(&before.latency, &after.latency);
            }
        }
        point.rerouted += rate(before.rerouted, after.rerouted);
        point.busy += rate(before.busy, after.busy);
        point.invalid += rate(before.invalid, after.invalid);
        point.undetermined += rate(before.undetermined, after.undetermined);
        point.cpu_cores += rate(before.cpu_us, after.cpu_us) / 1e6;
        point.resident_bytes += after.resident_bytes as f32;
        point.replicas += after.replicas as f32;
        point.leaders += after.leaders as f32;
        point.in_flight += after.requests_in_flight as f32;
    }

    pub(super) fn finish(self, at_ms: u64, missing_stores: usize) -> PerformancePoint {
        let (read_us, write_us) = (self.reads.percentiles(), self.writes.percentiles());
        PerformancePoint { at_ms, missing_stores, read_us, write_us, ..self.point }
    }
}
