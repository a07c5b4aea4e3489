//! Tests of region load rates, with reports at varying intervals.

use std::time::Duration;

use quorate_placement::core::cluster::load::{Loads, RegionLoad, TIME_CONSTANT};
use quorate_placement::core::cluster::tree::RegionTree;
use quorate_proto::{RegionId, StoreId};

use crate::support::{region, report, seconds, status_led_by};

/// Reports region 7 from `store`, with the counts since its last report.
fn report_counts(loads: &mut Loads, store: u64, at: u64, written: u64, read: u64) {
    let mut info = status_led_by(&region(7, "a", "b", 1), store, 6);
    info.stats.written_keys = written;
    info.stats.written_bytes = written * 100;
    info.stats.read_keys = read;
    loads.record_report(&report(store, false, vec![info]), seconds(at));
}

fn load(loads: &Loads, at: u64) -> RegionLoad {
    loads.of(RegionId(7), seconds(at))
}

fn approx_eq(a: f64, b: f64) -> bool {
    (a - b).abs() <= b.abs() * 0.01
}

#[test]
fn a_steady_rate_is_independent_of_the_report_interval() {
    for interval in [1, 7, 30] {
        let mut loads = Loads::default();
        for report in 0..=(600 / interval) {
            report_counts(&mut loads, 1, report * interval, 50 * interval, 300 * interval);
        }
        let at = 600 / interval * interval;
        let load = load(&loads, at);
        assert!(approx_eq(load.written_keys, 50.0), "{load:?}");
        assert!(approx_eq(load.written_bytes, 5_000.0));
        assert!(approx_eq(load.read_keys, 300.0));
        assert!(approx_eq(load.writes(), 50.0 + 5_000.0 / 1_024.0));
    }
}

#[test]
fn rate_needs_two_reports_and_smooths_bursts() {
    let mut loads = Loads::default();
    report_counts(&mut loads, 1, 0, 1_000_000, 0);
    assert_eq!(load(&loads, 0), RegionLoad::default(), "one report must not yield a rate");
    report_counts(&mut loads, 1, 6, 6_000, 0);
    let burst = load(&loads, 6).written_keys;
    assert!(
        (90.0..100.0).contains(&burst),
        "expected a tenth of the burst's 1000 writes per second: {burst}"
    );
}

#[test]
fn a_rate_decays_without_reports() {
    let mut loads = Loads::default();
    for at in 0..=600 {
        report_counts(&mut loads, 1, at, 100, 0);
    }
    let later = 600 + TIME_CONSTANT.as_secs();
    assert!(approx_eq(load(&loads, later).written_keys, 100.0 / std::f64::consts::E));
    // A late report with the counts for the whole interval restores the rate.
    report_counts(&mut loads, 1, later, 100 * TIME_CONSTANT.as_secs(), 0);
    assert!(approx_eq(load(&loads, later).written_keys, 100.0));
}

#[test]
fn a_new_leader_keeps_the_rate() {
    let mut loads = Loads::default();
    for at in 0..=600 {
        report_counts(&mut loads, 1, at, 100, 0);
    }
    // The new leader's counts start at its election.
    report_counts(&mut loads, 2, 603, 0, 0);
    assert!(approx_eq(load(&loads, 603).written_keys, 100.0));
    report_counts(&mut loads, 2, 604, 100, 0);
    assert!(approx_eq(load(&loads, 604).written_keys, 100.0));
}

#[test]
fn cpu_usage_is_measured_and_reset_by_a_restart() {
    let mut loads = Loads::default();
    let mut report_cpu = |at: u64, incarnation: u64, cpu_us: u64| {
        let mut report = report(1, false, Vec::new());
        report.incarnation = incarnation;
        report.stats.cpu_us = cpu_us;
        loads.record_report(&report, seconds(at));
        loads.cpu_usage(StoreId(1))
    };
    assert_eq!(report_cpu(0, 1, 5_000_000), 0.0);
    let mut cores = 0.0;
    for second in 1..=600 {
        cores = report_cpu(second, 1, 5_000_000 + second * 1_500_000);
    }
    assert!(approx_eq(cores, 1.5), "{cores}");
    assert_eq!(report_cpu(601, 2, 10), 0.0, "a restart must reset the CPU usage");
}

#[test]
fn regions_that_are_gone_are_forgotten() {
    let mut loads = Loads::default();
    for at in 0..=60 {
        report_counts(&mut loads, 1, at, 100, 0);
    }
    let mut tree = RegionTree::default();
    tree.insert(status_led_by(&region(7, "a", "b", 1), 1, 6)).unwrap();
    loads.mark_departed(RegionId(7));
    loads.prune(&tree);
    assert_eq!(loads.iter(seconds(60) + Duration::ZERO).count(), 1);
    loads.prune(&RegionTree::default());
    assert_eq!(loads.iter(seconds(60)).count(), 0);
    assert!(loads.total(seconds(60)).work() < 1e-6);
}

#[test]
fn total_load_and_lookup_by_minimum_load_match_the_rates_of_the_regions() {
    let mut loads = Loads::default();
    for at in 0..300 {
        // Regions report at different intervals, change leaders, and fall idle one by one.
        for id in (1..=20).filter(|id| at % id == 0 && at < 100 + id * 10) {
            let store = 1 + at / 70 % 3;
            let mut info = status_led_by(&region(id, "a", "b", 1), store, 6);
            (info.stats.written_keys, info.stats.read_keys) = (id * id * id, id % 3 * 500);
            loads.record_report(&report(store, false, vec![info]), seconds(at));
        }
        let now = seconds(at + 1);
        let sum: f64 = loads.iter(now).map(|(_, load)| load.work()).sum();
        assert!((loads.total(now).work() - sum).abs() < 1e-6, "at {at} s");
        let listed: Vec<RegionId> = loads.with_work(30.0, now).collect();
        for (id, load) in loads.iter(now).filter(|it| !(28.5..30.0).contains(&it.1.work())) {
            assert_eq!(listed.contains(&id), load.work() >= 30.0, "{id} at {at} s");
        }
    }
}

#[test]
fn a_leader_change_does_not_revive_the_load_of_an_idle_region() {
    let mut loads = Loads::default();
    for at in 0..=600 {
        report_counts(&mut loads, 1, at, 100, 0);
    }
    report_counts(&mut loads, 2, 1_200, 0, 0);
    assert!(load(&loads, 1_200).written_keys < 0.01);
}
