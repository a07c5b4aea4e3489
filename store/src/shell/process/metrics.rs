//! The store's metrics.
//!
//! Counters and histograms are relaxed atomics. On the hot path, recording a request costs three
//! atomic additions and no extra clock read.

use std::time::Duration;

use quorate_server::metrics::{Counter, Exposition, Gauge, LatencyHistogram, Metric};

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

    pub(crate) const fn name(self) -> &'static str {
        match self {
            RequestOutcome::Ok => "ok",
            RequestOutcome::Rerouted => "rerouted",
            RequestOutcome::Busy => "busy",
            RequestOutcome::Invalid => "invalid",
            RequestOutcome::Undetermined => "undetermined",
        }
    }
}

quorate_server::metrics! {
    /// The counters and histograms of a store.
    pub(crate) struct StoreMetrics {
        requests: RequestCounts = "quorate_store_requests_total",
            "Requests by kind and outcome.";
        latency: RequestLatencies = "quorate_store_request_seconds",
            "Request latency, from arrival to response.";
        batches_in: Counter = "quorate_store_batches_in_total",
            "Messages received on batched streams.";
        batches_out: Counter = "quorate_store_batches_out_total",
            "Messages sent on batched streams.";
        read_index: Counter = "quorate_store_read_index_total",
            "Reads that needed a ReadIndex.";
        stale_reads: Counter = "quorate_store_stale_reads_total",
            "Stale reads served without a leader lease.";
        stale_reads_refused: Counter = "quorate_store_stale_reads_refused_total",
            "Stale reads rejected because the replica was too far behind.";
        disk_reads: Counter = "quorate_store_disk_reads_total",
            "Small reads moved off the network thread, mostly because of cache misses.";
        disk_probes: Counter = "quorate_store_disk_probes_total",
            "Completed fsyncs of the disk probe.";
        disk_probe: LatencyHistogram = "quorate_store_disk_probe_seconds",
            "Time that the disk took for one fsync of the disk probe.";
        replication: LatencyHistogram = "quorate_raft_replication_seconds",
            "Time from proposing an entry until the leader starts to apply it, including fsyncs.";
        batched_commits: Counter = "quorate_store_batched_commits_total",
            "One-phase commits that joined the batch of another commit to the same key.";
        latch_wait: LatencyHistogram = "quorate_store_latch_wait_seconds",
            "Time that a transactional command waited for latches, if it had to wait.";
        lock_wait: LatencyHistogram = "quorate_store_lock_wait_seconds",
            "Time that a read or command waited for other transactions, if it had to wait.";
        timestamp_wait: LatencyHistogram = "quorate_store_timestamp_wait_seconds",
            "Time to get a timestamp from placement for a request.";
        admission_wait: LatencyHistogram = "quorate_store_admission_wait_seconds",
            "Delay of each write that admission control delayed.";
        slow_requests: Counter = "quorate_store_slow_requests_total",
            "Requests that took at least log.slow_request_ms, whether logged or not.";
        background_pauses: Counter = "quorate_store_background_pauses_total",
            "Pauses of background clients, such as a backup, in favor of foreground requests.";
        writes_delayed: Counter = "quorate_store_writes_delayed_total",
            "Writes that admission control delayed.";
        write_delay: MicrosCounter = "quorate_store_write_delay_seconds_total",
            "Sum of the delays that admission control imposed.";
        writes_rejected: Counter = "quorate_store_writes_rejected_total",
            "Writes that admission control rejected as busy.";
        splits_proposed: Counter = "quorate_store_splits_proposed_total",
            "Splits proposed.";
        splits_failed: Counter = "quorate_store_splits_failed_total",
            "Splits that failed.";
        reports: Counter = "quorate_store_reports_total",
            "Reports sent to placement.";
        report_streams_lost: Counter = "quorate_store_report_streams_lost_total",
            "Heartbeat streams to placement that were lost.";
        streams: Gauge = "quorate_store_streams",
            "Batched streams that are open.";
    }
}

impl StoreMetrics {
    /// Records a completed request, and its latency if `took` was measured.
    pub(crate) fn record_request(
        &self,
        kind: RequestKind,
        outcome: RequestOutcome,
        took: Option<Duration>,
    ) {
        self.requests.0[kind as usize][outcome as usize].add(1);
        if let Some(took) = took {
            self.latency.0[kind as usize].record(took);
        }
    }

    /// Returns the number of completed requests, of any outcome.
    pub(crate) fn operations(&self) -> u64 {
        self.requests.0.iter().flatten().map(Counter::get).sum()
    }
}

/// A sum of durations, counted in microseconds and exported in seconds.
#[derive(Debug, Default)]
pub(crate) struct MicrosCounter(Counter);

impl MicrosCounter {
    pub(crate) fn add(&self, duration: Duration) {
        self.0.add(duration.as_micros() as u64);
    }
}

impl Metric for MicrosCounter {
    fn write(&self, page: &mut Exposition, name: &str, help: &str) {
        page.counter(name, help, Duration::from_micros(self.0.get()).as_secs_f64());
    }
}

/// The number of completed requests, by kind and outcome.
#[derive(Debug, Default)]
pub(crate) struct RequestCounts([[Counter; RequestOutcome::ALL.len()]; RequestKind::ALL.len()]);

impl RequestCounts {
    pub(crate) fn get(&self, kind: RequestKind, outcome: RequestOutcome) -> u64 {
        self.0[kind as usize][outcome as usize].get()
    }
}

impl Metric for RequestCounts {
    fn write(&self, page: &mut Exposition, name: &str, help: &str) {
        let mut family = page.labeled_counter(name, help);
        for kind in RequestKind::ALL {
            for outcome in RequestOutcome::ALL {
                // Export zeros too, so that an alert can detect the first increment.
                let labels = [("kind", kind.name()), ("outcome", outcome.name())];
                family.sample(&labels, self.0[kind as usize][outcome as usize].get());
            }
        }
    }
}

/// Request latencies, by kind.
#[derive(Debug, Default)]
pub(crate) struct RequestLatencies([LatencyHistogram; RequestKind::ALL.len()]);

impl RequestLatencies {
    pub(crate) fn get(&self, kind: RequestKind) -> &LatencyHistogram {
        &self.0[kind as usize]
    }
}

impl Metric for RequestLatencies {
    fn write(&self, page: &mut Exposition, name: &str, help: &str) {
        let series = RequestKind::ALL.map(|kind| (kind.name(), &self.0[kind as usize]));
        page.labeled_histogram(name, help, "kind", series);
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
