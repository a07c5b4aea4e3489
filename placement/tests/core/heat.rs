//! Tests of the heat map and of the paged region list. The map's rows are key ranges, and its
//! columns are time intervals.

use quorate_placement::core::cluster::heat::{
    COLUMNS, HOTTEST, HeatColumn, HeatHistory, HeatMap, HeatPeriod, KEY_BYTES, KeyTraffic,
    MAX_ROWS, TrafficMetric, TrafficWindows, WINDOW_MS,
};
use quorate_placement::core::cluster::report::ReceivedReport;
use quorate_placement::core::cluster::tree::{RegionStatus, RegionTree};
use quorate_placement::core::leader::Leader;
use quorate_proto::wire::placement as wire;
use quorate_proto::wire::placement::list_regions_request::Order;
use quorate_proto::{RegionId, Term};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::support::{TestState, region, report, seconds, status_led_by};

/// A time that is aligned to the column width of every `HeatPeriod`.
const START_MS: u64 = 86_400_000;

fn writes(region: u64, written_keys: u64) -> (RegionId, KeyTraffic) {
    (RegionId(region), wire::TrafficCounts { written_keys, ..Default::default() }.into())
}

/// Returns regions with these boundaries, with ids from 100.
fn regions(boundaries: &[impl AsRef<str>]) -> Vec<RegionStatus> {
    let keys: Vec<&str> =
        [""].into_iter().chain(boundaries.iter().map(AsRef::as_ref)).chain([""]).collect();
    (100..)
        .zip(keys.windows(2))
        .map(|(id, ends)| status_led_by(&region(id, ends[0], ends[1], 9), 1, 6))
        .collect()
}

fn numbered_boundaries(count: u64) -> Vec<String> {
    (1..count).map(|number| format!("{number:05}")).collect()
}

/// Models a placement leader that samples traffic, and a member that keeps the sample history.
struct HeatFixture {
    now_ms: u64,
    tree: RegionTree,
    windows: TrafficWindows,
    history: HeatHistory,
}

impl HeatFixture {
    fn new(boundaries: &[impl AsRef<str>]) -> Self {
        let (tree, history) = Default::default();
        let windows = TrafficWindows::new(START_MS);
        let mut fixture = Self { now_ms: START_MS, tree, windows, history };
        fixture.set_boundaries(boundaries);
        fixture
    }

    fn set_boundaries(&mut self, boundaries: &[impl AsRef<str>]) {
        self.tree = RegionTree::default();
        for info in regions(boundaries) {
            self.tree.insert(info).unwrap();
        }
    }

    /// Records `traffic` for one sampling window, and adds the sample to the history.
    fn record_window(&mut self, traffic: &[(RegionId, KeyTraffic)]) {
        self.windows.record(traffic, &self.tree, self.now_ms);
        self.now_ms += WINDOW_MS;
        if let Some(sample) = self.windows.sample(&self.tree, self.now_ms) {
            self.history.push(sample);
        }
    }

    fn map(&self, period: HeatPeriod) -> HeatMap {
        self.history.heat_map(period, TrafficMetric::WrittenKeys)
    }

    fn counts(&self, period: HeatPeriod) -> Vec<Vec<u64>> {
        self.map(period).columns.into_iter().map(|column| column.counts).collect()
    }
}

#[test]
fn traffic_follows_its_keys_through_splits_and_merges() {
    let mut heat = HeatFixture::new(&["m"]);
    heat.record_window(&[writes(100, 10), writes(101, 61), writes(7, 999)]);
    heat.set_boundaries(&["m", "t"]);
    heat.record_window(&[writes(102, 30), writes(102, 10)]);
    assert_eq!(heat.counts(HeatPeriod::TenMinutes), [[10, 31, 30], [0, 0, 40]]);

    // r101 is written to, and merged away before the window closes.
    heat.windows.record(&[writes(101, 5)], &heat.tree, heat.now_ms);
    heat.tree.insert(status_led_by(&region(100, "", "t", 10), 1, 6)).unwrap();
    heat.record_window(&[]);
    assert_eq!(heat.counts(HeatPeriod::TenMinutes), [[41, 30], [0, 40], [5, 0]]);
    assert_eq!(heat.counts(HeatPeriod::Day), [[46, 70]]);
    assert_eq!(heat.map(HeatPeriod::TenMinutes).columns[2].regions, [Some(RegionId(101)), None]);
}

#[test]
fn a_failover_leaves_a_gap_and_nothing_counts_twice() {
    let mut heat = HeatFixture::new(&["m"]);
    heat.record_window(&[writes(100, 1)]);
    heat.history.push(heat.windows.sample(&heat.tree, heat.now_ms).unwrap());
    heat.now_ms += 1;
    heat.windows = TrafficWindows::new(heat.now_ms);
    heat.record_window(&[writes(100, 2)]);
    heat.record_window(&[writes(100, 4)]);
    let columns = heat.map(HeatPeriod::TenMinutes).columns;
    let starts: Vec<u64> = columns.iter().map(|column| column.start_ms - START_MS).collect();
    assert_eq!(starts, [0, 2 * WINDOW_MS]);
    let minute = &heat.map(HeatPeriod::TwoHours).columns[0];
    assert_eq!((minute.counts[0], minute.sampled_ms), (5, 2 * WINDOW_MS));
}

#[test]
fn one_hot_region_of_ten_thousand_keeps_its_row_and_its_id() {
    let mut heat = HeatFixture::new(&numbered_boundaries(10_000));
    let mut traffic: Vec<_> = (100..10_100).map(|region| writes(region, 1)).collect();
    traffic.push(writes(7_100, 5_000));
    heat.record_window(&traffic);
    // Adding regions shifts the row boundaries.
    heat.set_boundaries(&numbered_boundaries(10_500));
    heat.record_window(&traffic);
    assert!(heat.history.span_count() <= 4 * (MAX_ROWS + 3 * HOTTEST));
    for HeatMap { rows, columns } in HeatPeriod::ALL.map(|period| heat.map(period)) {
        assert!((100..=MAX_ROWS).contains(&rows.len()));
        let hot = rows.iter().rposition(|row| *row <= "07000").unwrap();
        for column in columns {
            let hot_rows = (0..rows.len()).filter(|row| column.counts[*row] > 500);
            assert_eq!(hot_rows.collect::<Vec<_>>(), [hot]);
            assert_eq!(column.regions[hot], Some(RegionId(7_100)));
        }
    }
}

#[test]
fn long_keys_are_truncated_and_share_a_row() {
    let long = |last| format!("{}{last}", "k".repeat(8_191));
    let mut heat = HeatFixture::new(&[long('a'), long('b'), "z".to_owned()]);
    heat.record_window(&[writes(100, 1), writes(101, 2), writes(102, 4), writes(103, 8)]);
    assert_eq!(heat.map(HeatPeriod::Day).rows, ["", &"k".repeat(KEY_BYTES), "z"]);
    assert_eq!(heat.counts(HeatPeriod::Day), [[1, 6, 8]]);
}

#[test]
fn over_days_of_changing_regions_every_count_is_kept_in_bounded_memory() {
    for seed in 0..3 {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut heat = HeatFixture::new(&["m"]);
        let mut written = Vec::new();
        for _ in 0..400 {
            let (mut boundaries, share) = (numbered_boundaries(400), random.random());
            boundaries.retain(|_| random.random_bool(share));
            heat.set_boundaries(&boundaries);
            heat.now_ms += WINDOW_MS * [0, 0, 7, 300][random.random_range(0..4)];
            let ids = 100..=100 + boundaries.len() as u64;
            let traffic: Vec<_> = ids.map(|id| writes(id, random.random_range(0..99))).collect();
            let sum: u64 =
                traffic.iter().map(|(_, counts)| counts.of(TrafficMetric::WrittenKeys)).sum();
            written.push((heat.now_ms, sum));
            heat.record_window(&traffic);
        }
        let mut columns = 0;
        for period in HeatPeriod::ALL {
            let age =
                |at: u64| heat.history.newest_ms() / period.column_ms() - at / period.column_ms();
            assert!(age(START_MS) > COLUMNS, "seed {seed}: old columns must have been dropped");
            let recent = written.iter().filter(|(at, _)| age(*at) < COLUMNS).map(|(_, sum)| sum);
            let counts = heat.counts(period);
            assert_eq!(counts.iter().flatten().sum::<u64>(), recent.sum::<u64>(), "seed {seed}");
            columns += counts.len();
        }
        assert!(heat.history.span_count() <= columns * (MAX_ROWS + 3 * HOTTEST), "seed {seed}");
    }
}

#[test]
fn ten_thousand_regions_are_filtered_sorted_and_paged() {
    let machine = TestState::active(3);
    let state = &machine.state;
    let mut leader = Leader::new(Term(1), state, seconds(0));
    leader.tick(state, seconds(0));
    let mut all = regions(&numbered_boundaries(10_000));
    all[1].region.peers.pop();
    for (number, store) in (1..).zip(state.stores().values()) {
        let full_report = report(number, true, std::mem::take(&mut all));
        let traffic = vec![writes(900, 1), writes(5_000, 2)];
        leader.handle_report(store, ReceivedReport { traffic, ..full_report }, seconds(0));
    }
    let mut list = |change: fn(&mut wire::ListRegionsRequest)| {
        let mut request = wire::ListRegionsRequest { limit: 3, ..Default::default() };
        change(&mut request);
        let page = leader.list_regions(state, &request, seconds(WINDOW_MS / 1_000));
        (page.total, page.regions.into_iter().map(|row| row.region.unwrap().id).collect::<Vec<_>>())
    };
    assert_eq!(list(|req| req.offset = 9_998), (10_000, vec![10_098, 10_099]));
    assert_eq!(list(|req| req.set_order(Order::WrittenKeys)).1, [5_000, 900, 100]);
    assert_eq!(list(|req| req.unhealthy = true), (1, vec![101]));
    assert_eq!(list(|req| req.store_id = 3), (9_999, vec![100, 102, 103]));
    assert_eq!(list(|req| req.end_key = "00002".into()), (2, vec![100, 101]));
    assert_eq!(list(|req| req.limit = u32::MAX).1.len(), 200);
}

/// The usual peak is the rate of the hottest row under ordinary load.
#[test]
fn the_usual_peak_ignores_an_import_and_idle_time() {
    // Each phase is a number of columns and the rate of their hottest row.
    let usual_peak = |phases: &[(usize, u64)]| {
        let rates = phases.iter().flat_map(|&(columns, rate)| vec![rate; columns]);
        let columns = rates.map(|rate| HeatColumn {
            start_ms: 0,
            sampled_ms: 5_000,
            counts: vec![rate, 5 * rate],
            regions: vec![None; 2],
        });
        HeatMap { rows: vec!["".into(), "m".into()], columns: columns.collect() }.usual_peak()
    };
    assert_eq!(usual_peak(&[(20, 50), (80, 900_000), (20, 50)]), 50.0);
    assert_eq!(usual_peak(&[(100, 0), (1, 2), (18, 50), (1, 900_000)]), 50.0);
    assert_eq!(usual_peak(&[(100, 900_000), (3, 50)]), 50.0);
    assert_eq!(usual_peak(&[(5, 0)]), 0.0);
}
