//! Tests of the load model: the regions' rates, and what they cost the stores.

use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_placement::core::cluster::load::rate::TIME_CONSTANT;
use quorate_placement::core::cluster::load::{Loads, Measure, RegionEstimate, RegionLoad};
use quorate_placement::core::cluster::report::ReceivedReport;
use quorate_placement::core::cluster::tree::RegionTree;
use quorate_proto::wire::placement::TrafficCounts;
use quorate_proto::{Region, RegionId, Role, StoreId};

use crate::support::{region, report, seconds, status_led_by};

/// Regions on stores 1 to 3, initially only r7, which s1 leads.
struct Regions {
    loads: Loads,
    tree: RegionTree,
    now: Instant,
    term: u64,
}

impl Regions {
    fn new() -> Self {
        let (loads, tree) = (Loads::default(), RegionTree::default());
        let mut regions = Self { loads, tree, now: seconds(0), term: 6 };
        regions.route(&region(7, "a", "z", 1), 1, false);
        (1..=3).for_each(|store| regions.report(store, &[]));
        regions
    }

    fn route(&mut self, region: &Region, leader: u64, has_new_range: bool) {
        self.term += 1;
        let info = status_led_by(region, leader, self.term);
        let evicted = self.tree.insert(info.clone()).unwrap().evicted;
        evicted.into_iter().for_each(|region| self.loads.record_eviction(region));
        self.loads.record_route(&info, has_new_range);
    }

    /// Reports the keys written and read, by region. Each written key has 100 bytes.
    fn report(&mut self, store: u64, counts: &[(u64, u64, u64)]) {
        let traffic = counts.iter().map(|&(id, written_keys, read_keys)| {
            let written_bytes = written_keys * 100;
            (RegionId(id), TrafficCounts { written_keys, written_bytes, read_keys }.into())
        });
        let traffic = traffic.collect();
        let report = ReceivedReport { traffic, ..report(store, false, Vec::new()) };
        self.loads.record_report(&report, &self.tree, self.now);
    }

    /// Lets each store report its counts once a second.
    fn serve(&mut self, seconds: u64, counts: [&[(u64, u64, u64)]; 3]) {
        for _ in 0..seconds {
            self.now = self.now + Duration::from_secs(1);
            (1..).zip(counts).for_each(|(store, counts)| self.report(store, counts));
        }
    }

    fn estimate(&self, id: u64) -> Option<&RegionEstimate> {
        self.loads.regions().get(RegionId(id))
    }

    fn sustained(&self, id: u64) -> RegionLoad {
        self.estimate(id).map(RegionEstimate::sustained).unwrap_or_default()
    }

    fn stores(&self, measure: Measure) -> [u64; 4] {
        [1, 2, 3, 4].map(|store| self.loads.of_store(StoreId(store)).of(measure).round() as u64)
    }
}

fn approx_eq(a: f64, b: f64) -> bool {
    (a - b).abs() <= b.abs() * 0.01
}

#[test]
fn a_steady_rate_is_known_at_once_and_independent_of_the_report_interval() {
    for interval in [1, 7, 30] {
        let mut regions = Regions::new();
        for report in 1..=20 {
            regions.now = seconds(report * interval);
            regions.report(1, &[(7, 50 * interval, 300 * interval)]);
            let load = regions.sustained(7);
            assert!(approx_eq(load.written_keys, 50.0), "{load:?}");
            assert!(approx_eq(load.written_bytes, 5_000.0));
            assert!(approx_eq(load.read_keys, 300.0));
            assert!(approx_eq(load.writes(), 50.0 + 5_000.0 / 1_024.0));
        }
    }
}

#[test]
fn the_first_report_of_a_store_yields_no_rate() {
    let mut regions = Regions::new();
    regions.loads = Loads::default();
    regions.report(1, &[(7, 1_000_000, 0)]);
    assert_eq!(regions.estimate(7), None);
    assert!(!regions.loads.has_load_of(StoreId(1)));
    regions.serve(2, [&[], &[], &[]]);
    assert!(regions.loads.has_load_of(StoreId(1)));
}

#[test]
fn the_sustained_rate_rises_slowly_and_falls_quickly() {
    let mut regions = Regions::new();
    regions.serve(60, [&[], &[], &[]]);
    regions.serve(1, [&[(7, 1_000, 0)], &[], &[]]);
    assert!((90.0..100.0).contains(&regions.sustained(7).written_keys));
    regions.serve(100, [&[(7, 1_000, 0)], &[], &[]]);
    regions.serve(TIME_CONSTANT.as_secs(), [&[], &[], &[]]);
    assert!(regions.sustained(7).written_keys < 20.0);
    let peak = regions.loads.regions().of(RegionId(7)).written_keys;
    assert!(approx_eq(peak, 1_000.0 / std::f64::consts::E), "{peak}");
    regions.serve(120, [&[], &[], &[]]);
    assert_eq!(regions.estimate(7), None);
    assert_eq!(regions.stores(Measure::Work), [0; 4]);
}

#[test]
fn a_write_costs_every_replica_and_a_read_the_one_that_serves_it() {
    let mut regions = Regions::new();
    regions.serve(5, [&[(7, 1_024, 1_600)], &[(7, 0, 800)], &[]]);
    assert_eq!(regions.stores(Measure::Writes), [1_124, 1_124, 1_124, 0]);
    assert_eq!(regions.stores(Measure::Work), [1_224, 1_224, 1_224, 0]);
    assert_eq!(regions.stores(Measure::Served), [1_324, 100, 0, 0]);
    // s2 already serves half as many reads as the leader.
    let moved = |to| regions.estimate(7).unwrap().leader_cost(StoreId(to)).served.round();
    assert_eq!([moved(2), moved(3)], [1_224.0, 1_324.0]);
}

#[test]
fn the_reads_of_a_learner_cost_the_voters_nothing() {
    let mut regions = Regions::new();
    let mut with_learner = region(7, "a", "z", 1);
    (with_learner.epoch.conf_ver, with_learner.peers[2].role) = (9, Role::Learner);
    regions.route(&with_learner, 1, false);
    regions.serve(5, [&[], &[], &[(7, 0, 16_000)]]);
    assert_eq!(regions.stores(Measure::Work), [0; 4]);
    assert_eq!(regions.stores(Measure::Served), [0, 0, 2_000, 0]);
}

#[test]
fn the_load_follows_the_leader_and_the_replicas_at_once() {
    let mut regions = Regions::new();
    regions.serve(60, [&[(7, 1_024, 0)], &[], &[]]);
    let mut moved = region(7, "a", "z", 1);
    (moved.epoch.conf_ver, moved.peers[0].store) = (moved.epoch.conf_ver + 4, StoreId(4));
    regions.route(&moved, 2, false);
    for _ in 0..2 {
        assert_eq!(regions.stores(Measure::Writes), [0, 1_124, 1_124, 1_124]);
        assert_eq!(regions.stores(Measure::Served), [0, 1_124, 0, 0]);
        regions.serve(1, [&[], &[(7, 1_024, 0)], &[]]);
    }
}

#[test]
fn the_parts_of_a_split_are_measured_within_seconds() {
    let mut regions = Regions::new();
    regions.serve(60, [&[(7, 1_024, 0)], &[], &[]]);
    regions.route(&region(8, "a", "m", 2), 1, true);
    regions.route(&region(7, "m", "z", 2), 1, true);
    assert_eq!(regions.stores(Measure::Served)[0], 1_124);
    // The first period includes traffic from before the split.
    regions.serve(1, [&[(7, 640, 0), (8, 384, 0)], &[], &[]]);
    assert_eq!(regions.stores(Measure::Served)[0], 1_124);
    assert!(!regions.estimate(8).unwrap().is_measured());
    regions.serve(2, [&[(7, 256, 0), (8, 768, 0)], &[], &[]]);
    assert!(regions.estimate(8).unwrap().is_measured());
    assert_eq!([7, 8].map(|id| regions.sustained(id).written_keys), [256.0, 768.0]);
}

#[test]
fn the_load_of_a_merged_region_and_of_a_silent_store_is_forgotten() {
    let mut regions = Regions::new();
    regions.serve(60, [&[(7, 100, 0)], &[], &[]]);
    regions.route(&region(9, "", "z", 2), 2, true);
    regions.serve(2, [&[], &[(9, 1_024, 0)], &[]]);
    assert_eq!(regions.estimate(7), None);
    assert_eq!(regions.stores(Measure::Served), [0, 1_124, 0, 0]);
    regions.loads.forget_silent_stores(regions.now + Duration::from_secs(60));
    assert_eq!(regions.estimate(9), None);
    assert_eq!(regions.stores(Measure::Writes), [0; 4]);
}
