//! The store's metrics and their Prometheus exposition.
//!
//! Counters and histograms are relaxed atomics. On the hot path, recording a request costs three
//! uncontended additions and no extra clock read.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_server::status::Exposition;

use crate::core::request::RequestKind;

/// The outcome of a request, as a metric label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestOutcome {
    /// The request succeeded.
    Ok,
    /// The client's route was stale (region, leader or epoch), so it must retry elsewhere.
    Rerouted,
    /// The store or region is overloaded or not ready.
    Busy,
    /// The request is invalid.
    Invalid,
    /// The outcome is unknown: the write may or may not be applied.
    Undetermined,
}

impl RequestOutcome {
    const ALL: [RequestOutcome; 5] = [
        RequestOutcome::Ok,
        RequestOutcome::Rerouted,
        RequestOutcome::Busy,
        RequestOutcome::Invalid,
        RequestOutcome::Undetermined,
    ];

    const fn name(self) -> &'static str {
        match self {
            RequestOutcome::Ok => "ok",
            RequestOutcome::Rerouted => "rerouted",
            RequestOutcome::Busy => "busy",
            RequestOutcome::Invalid => "invalid",
            RequestOutcome::Undetermined => "undetermined",
        }
    }
}

/// Upper bounds of the latency buckets, microseconds.
const BOUNDS_US: [u64; 16] = [
    10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 500_000,
    1_000_000, 5_000_000,
];

/// The counters and histograms of a store.
#[derive(Debug, Default)]
pub(crate) struct StoreMetrics {
    requests: [[AtomicU64; RequestOutcome::ALL.len()]; RequestKind::ALL.len()],
    latency: [Histogram; RequestKind::ALL.len()],
    /// Messages received on batched streams.
    pub(crate) batches_in: AtomicU64,
    /// Messages sent on batched streams.
    pub(crate) batches_out: AtomicU64,
    /// Batched streams that are open.
    pub(crate) streams: AtomicU64,
    /// Reads that needed a ReadIndex.
    pub(crate) read_index: AtomicU64,
    /// Stale reads served locally.
    pub(crate) stale_reads: AtomicU64,
    /// Stale reads rejected because the replica was too far behind.
    pub(crate) stale_reads_refused: AtomicU64,
    /// Small reads moved off the network thread because of a cache miss or too many tombstones.
    pub(crate) disk_reads: AtomicU64,
    /// Pauses of background clients.
    pub(crate) background_pauses: AtomicU64,
    /// Splits proposed.
    pub(crate) splits_proposed: AtomicU64,
    /// Splits that failed.
    pub(crate) splits_failed: AtomicU64,
    /// Reports sent to placement.
    pub(crate) reports: AtomicU64,
    /// Heartbeat streams to placement that were lost.
    pub(crate) report_streams_lost: AtomicU64,
}

impl StoreMetrics {
    /// Records a completed request, and its latency if `took` was measured.
    pub(crate) fn record_request(
        &self,
        kind: RequestKind,
        outcome: RequestOutcome,
        took: Option<Duration>,
    ) {
        self.requests[kind as usize][outcome as usize].fetch_add(1, Ordering::Relaxed);
        if let Some(took) = took {
            self.latency[kind as usize].record(took);
        }
    }

    /// Returns the number of completed requests, of any outcome.
    pub(crate) fn operations(&self) -> u64 {
        self.requests.iter().flatten().map(|count| count.load(Ordering::Relaxed)).sum()
    }

    /// Writes the counters of requests and streams.
    pub(crate) fn write(&self, to: &mut Exposition) {
        to.family("quorate_store_requests_total", "counter", "Requests by kind and outcome.");
        for kind in RequestKind::ALL {
            for outcome in RequestOutcome::ALL {
                let count = self.requests[kind as usize][outcome as usize].load(Ordering::Relaxed);
                // Export zeros too, so that an alert can detect the first increment.
                let labels = [("kind", kind.name()), ("outcome", outcome.name())];
                to.sample("quorate_store_requests_total", &labels, count);
            }
        }
        let name = "quorate_store_request_seconds";
        to.family(name, "histogram", "Request latency, from arrival to response.");
        for kind in RequestKind::ALL {
            self.latency[kind as usize].write(to, name, kind.name());
        }
        let counters: [(&str, &str, &AtomicU64); 12] = [
            (
                "quorate_store_batches_in_total",
                "Messages received on batched streams.",
                &self.batches_in,
            ),
            (
                "quorate_store_batches_out_total",
                "Messages sent on batched streams.",
                &self.batches_out,
            ),
            ("quorate_store_read_index_total", "Reads that needed a ReadIndex.", &self.read_index),
            (
                "quorate_store_stale_reads_total",
                "Stale reads served from the local replica.",
                &self.stale_reads,
            ),
            (
                "quorate_store_stale_reads_refused_total",
                "Stale reads rejected because the replica was too far behind.",
                &self.stale_reads_refused,
            ),
            (
                "quorate_store_disk_reads_total",
                "Small reads moved off the network thread, mostly because of cache misses.",
                &self.disk_reads,
            ),
            (
                "quorate_store_background_pauses_total",
                "Pauses of background clients, such as a backup, in favor of foreground requests.",
                &self.background_pauses,
            ),
            ("quorate_store_splits_proposed_total", "Splits proposed.", &self.splits_proposed),
            ("quorate_store_splits_failed_total", "Splits that failed.", &self.splits_failed),
            ("quorate_store_reports_total", "Reports sent to placement.", &self.reports),
            (
                "quorate_store_report_streams_lost_total",
                "Heartbeat streams to placement that were lost.",
                &self.report_streams_lost,
            ),
            ("quorate_store_streams", "Batched streams that are open.", &self.streams),
        ];
        for (name, help, value) in counters {
            let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
            to.single(name, kind, help, value.load(Ordering::Relaxed));
        }
    }
}

/// Counts durations in fixed buckets.
#[derive(Debug, Default)]
struct Histogram {
    buckets: [AtomicU64; BOUNDS_US.len() + 1],
    sum_ns: AtomicU64,
}

impl Histogram {
    fn record(&self, took: Duration) {
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        let micros = nanos / 1_000;
        let bucket = BOUNDS_US.partition_point(|bound| *bound < micros);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_ns.fetch_add(nanos, Ordering::Relaxed);
    }

    fn write(&self, to: &mut Exposition, name: &str, kind: &str) {
        let counts: Vec<u64> =
            self.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed)).collect();
        let total: u64 = counts.iter().sum();
        if total == 0 {
            return;
        }
        let mut sum = 0;
        for (count, bound) in counts.iter().zip(BOUNDS_US) {
            sum += count;
            let bound = (bound as f64 / 1e6).to_string();
            to.sample(&format!("{name}_bucket"), &[("kind", kind), ("le", &bound)], sum);
        }
        to.sample(&format!("{name}_bucket"), &[("kind", kind), ("le", "+Inf")], total);
        let seconds = self.sum_ns.load(Ordering::Relaxed) as f64 / 1e9;
        to.sample(&format!("{name}_sum"), &[("kind", kind)], seconds);
        to.sample(&format!("{name}_count"), &[("kind", kind)], total);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_appear_by_kind_and_outcome_with_cumulative_buckets() {
        let metrics = StoreMetrics::default();
        metrics.record_request(
            RequestKind::Get,
            RequestOutcome::Ok,
            Some(Duration::from_micros(20)),
        );
        metrics.record_request(
            RequestKind::Get,
            RequestOutcome::Ok,
            Some(Duration::from_micros(200)),
        );
        metrics.record_request(RequestKind::Put, RequestOutcome::Busy, None);
        let mut page = Exposition::default();
        metrics.write(&mut page);
        let page = page.finish();
        for line in [
            "quorate_store_requests_total{kind=\"raw_get\",outcome=\"ok\"} 2",
            "quorate_store_requests_total{kind=\"raw_put\",outcome=\"busy\"} 1",
            "quorate_store_request_seconds_bucket{kind=\"raw_get\",le=\"0.00001\"} 0",
            "quorate_store_request_seconds_bucket{kind=\"raw_get\",le=\"0.000025\"} 1",
            "quorate_store_request_seconds_bucket{kind=\"raw_get\",le=\"+Inf\"} 2",
            "quorate_store_request_seconds_count{kind=\"raw_get\"} 2",
        ] {
            assert!(page.lines().any(|found| found == line), "{line} is missing in\n{page}");
        }
        assert_eq!(metrics.operations(), 3);
    }
}
