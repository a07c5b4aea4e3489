//! Tests of `PerformanceHistory`, the time series behind the web console's charts.

use quorate_placement::core::cluster::performance::{
    INTERVAL_MS, MAX_POINTS, Percentiles, PerformanceHistory, PerformancePoint, RETENTION_MS,
};
use quorate_proto::StoreId;
use quorate_proto::wire::placement::{LatencyBucket, PerformanceSample, RequestTotals};

/// Returns a sample with these numbers of writes of up to 1 ms, 10 ms, 100 ms, and longer.
fn sample(incarnation: u64, uptime_s: u64, counts: [u64; 4]) -> Option<PerformanceSample> {
    let buckets = [1_000, 10_000, 100_000, u64::MAX].into_iter().zip(counts);
    let latency = buckets.map(|(upper_us, count)| LatencyBucket { upper_us, count }).collect();
    let writes = Some(RequestTotals { succeeded: counts.iter().sum(), latency });
    Some(PerformanceSample {
        incarnation,
        uptime_ms: uptime_s * 1_000,
        writes,
        ..Default::default()
    })
}

/// Returns a sample of a store that has served 100 writes per second since its start.
fn steady(uptime_s: u64) -> Option<PerformanceSample> {
    sample(1, uptime_s, [100 * uptime_s, 0, 0, 0])
}

/// Returns the history of these rounds, each of which samples every store once. Stores are numbered
/// from 1.
fn history<const STORES: usize>(
    rounds: impl IntoIterator<Item = [Option<PerformanceSample>; STORES]>,
) -> PerformanceHistory {
    let mut history = PerformanceHistory::default();
    for (round, samples) in (0..).zip(rounds) {
        history.push(round * INTERVAL_MS, (1..).map(StoreId).zip(samples).collect());
    }
    history
}

/// Returns the round and the write rate of each cluster-wide data point.
fn rates(history: &PerformanceHistory) -> Vec<(u64, f32)> {
    history.points(None).map(|point| (point.at_ms / INTERVAL_MS, point.writes)).collect()
}

#[test]
fn old_totals_and_delayed_responses_cause_no_spike() {
    let history = history([0, 5, 13, 15].map(|second| [steady(90_000_000 + second)]));
    assert_eq!(rates(&history), [(1, 100.0), (2, 100.0), (3, 100.0)]);
}

#[test]
fn a_restart_leaves_a_gap_even_if_the_counters_are_higher_afterwards() {
    let restarted = |uptime_s, writes| [sample(2, uptime_s, [writes, 0, 0, 0])];
    let history = history([[steady(1)], restarted(4, 90_000), restarted(9, 90_500)]);
    assert_eq!(rates(&history), [(2, 100.0)]);
}

#[test]
fn samples_that_are_too_close_or_too_far_apart_give_no_point() {
    let history = history([5, 5, 600, 605].map(|second| [steady(second)]));
    assert_eq!(rates(&history), [(3, 100.0)]);
}

#[test]
fn an_unreachable_store_is_marked_missing_and_returns_without_a_spike() {
    let round = |second| [steady(second), steady(second).filter(|_| second != 10)];
    let history = history([0, 5, 10, 15, 20].map(round));
    assert_eq!(rates(&history), [(1, 200.0), (2, 100.0), (3, 100.0), (4, 200.0)]);
    let missing: Vec<_> = history.points(None).map(|point| point.missing_stores).collect();
    assert_eq!(missing, [0, 1, 1, 0]);
    assert_eq!(history.points(Some(StoreId(2))).count(), 2);
}

#[test]
fn cluster_percentiles_come_from_the_merged_buckets_of_the_interval() {
    let history = history([
        [sample(1, 0, [0, 0, 0, 7_000]), sample(1, 0, [0; 4])],
        [sample(1, 5, [995, 0, 0, 7_000]), sample(1, 5, [0, 0, 5, 0])],
    ]);
    let latency = |store| history.points(store).next().unwrap().write_us.unwrap();
    assert_eq!(latency(Some(StoreId(1))).p99, 990);
    assert_eq!(latency(Some(StoreId(2))).p99, 99_100);
    assert_eq!(latency(None), Percentiles { p50: 503, p99: 995, p999: 82_000 });
}

#[test]
fn latency_is_absent_without_requests_and_capped_at_the_highest_bound() {
    let history =
        history([(0, 0), (5, 0), (10, 3)].map(|(at, slow)| [sample(1, at, [0, 0, 0, slow])]));
    let p99: Vec<_> = history.points(None).map(|point| point.write_us.map(|it| it.p99)).collect();
    assert_eq!(p99, [None, Some(100_000)]);
}

#[test]
fn errors_and_cpu_time_become_rates() {
    let counters = |it| PerformanceSample {
        rerouted: 5,
        busy: 10,
        invalid: 15,
        undetermined: 20,
        cpu_us: 2_500_000,
        ..it
    };
    let history = history([[steady(0)], [steady(5).map(counters)]]);
    let it = history.points(None).next().unwrap();
    assert_eq!(
        [it.rerouted, it.busy, it.invalid, it.undetermined, it.cpu_cores],
        [1.0, 2.0, 3.0, 4.0, 0.5]
    );
}

#[test]
fn memory_is_bounded_and_removed_stores_are_forgotten() {
    let mut history = PerformanceHistory::default();
    for round in 0..2_000 {
        history.push(round, [(StoreId(1), steady(5 * round))].into());
    }
    assert_eq!(history.points(Some(StoreId(1))).count(), MAX_POINTS);
    assert!(size_of::<[PerformancePoint; MAX_POINTS]>() <= 70 << 10, "see docs/console.md");
    history.push(1_998 + RETENTION_MS, [].into());
    assert_eq!(history.points(None).count(), 1);
    history.push(1_999 + RETENTION_MS, [].into());
    assert_eq!((history.newest().count(), history.last_sample(StoreId(1))), (0, None));
}
