//! The last hour of throughput, latency and errors, for the console's charts.
//!
//! Every placement member samples the counters of all stores in rounds and keeps its own
//! [`PerformanceHistory`]. The placement leader takes no part, so a failover does not affect the
//! history.
//!
//! A point is the difference between two consecutive samples of one store process, divided by the
//! time between them on that store's clock. A delayed response therefore distorts no rate, and a
//! restart or a missed sample leaves a gap. The cluster's percentiles are computed from the merged
//! buckets of all stores. Only the resulting points are kept.

mod latency;
mod point;

use std::collections::{BTreeMap, VecDeque};

use quorate_proto::StoreId;
use quorate_proto::wire::placement::PerformanceSample;

pub use latency::Percentiles;
pub use point::PerformancePoint;
use point::PointBuilder;

/// The time between two rounds of samples.
pub const INTERVAL_MS: u64 = 5_000;
/// Samples that are further apart than this give no point.
pub const MAX_INTERVAL_MS: u64 = 2 * INTERVAL_MS;
/// The time for which points are kept.
pub const RETENTION_MS: u64 = 3_600_000;
/// Maximum points of the cluster, and of each store.
pub const MAX_POINTS: usize = (RETENTION_MS / INTERVAL_MS) as usize;

/// The samples of one round, with `None` for each store that did not provide one.
pub type SampleRound = BTreeMap<StoreId, Option<PerformanceSample>>;

/// The points of the cluster and of each store.
#[derive(Debug, Default)]
pub struct PerformanceHistory {
    last_round: SampleRound,
    /// Points by store, oldest first. The key `None` is the cluster.
    series: BTreeMap<Option<StoreId>, VecDeque<PerformancePoint>>,
}

impl PerformanceHistory {
    /// Adds the round that began at `at_ms` on a monotonic clock, and drops expired points.
    pub fn push(&mut self, at_ms: u64, round: SampleRound) {
        let (mut cluster, mut missing) = (PointBuilder::default(), 0);
        for (store, sample) in &round {
            match (self.last_sample(*store), sample) {
                (Some(before), Some(after)) if are_consecutive(before, after) => {
                    let mut own = PointBuilder::default();
                    own.add(before, after);
                    cluster.add(before, after);
                    self.append(Some(*store), own.finish(at_ms, 0));
                }
                _ => missing += 1,
            }
        }
        if missing < round.len() {
            self.append(None, cluster.finish(at_ms, missing));
        }
        self.last_round = round;
        self.series.retain(|_, points| {
            let is_expired = |it: &PerformancePoint| at_ms.saturating_sub(it.at_ms) >= RETENTION_MS;
            points.drain(..points.partition_point(is_expired));
            !points.is_empty()
        });
    }

    /// Returns the points of a store, or of the cluster if `store` is `None`, oldest first.
    pub fn points(&self, store: Option<StoreId>) -> impl Iterator<Item = &PerformancePoint> {
        self.series.get(&store).into_iter().flatten()
    }

    /// Returns the newest point of each store that has any.
    pub fn newest(&self) -> impl Iterator<Item = (StoreId, &PerformancePoint)> {
        self.series.iter().filter_map(|(store, points)| store.zip(points.back()))
    }

    /// Returns the store's sample from the last round, if it provided one.
    pub fn last_sample(&self, store: StoreId) -> Option<&PerformanceSample> {
        self.last_round.get(&store)?.as_ref()
    }

    fn append(&mut self, store: Option<StoreId>, point: PerformancePoint) {
        let points =
            self.series.entry(store).or_insert_with(|| VecDeque::with_capacity(MAX_POINTS));
        if points.len() == MAX_POINTS {
            points.pop_front();
        }
        points.push_back(point);
    }
}

fn are_consecutive(before: &PerformanceSample, after: &PerformanceSample) -> bool {
    // Over a very short interval, a single batch of requests would look like a high rate.
    let usable_ms = INTERVAL_MS / 5..=MAX_INTERVAL_MS;
    before.incarnation == after.incarnation
        && usable_ms.contains(&after.uptime_ms.saturating_sub(before.uptime_ms))
}
