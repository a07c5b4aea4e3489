//! Tests that the schedulers balance a model cluster and then converge.

mod disks;
mod execute;
mod growth;
mod hot;
mod measure;
mod model;
mod potential;
mod scheduler;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::{MIB, Model, SENTINEL};
use proptest::prelude::*;
use quorate_placement::core::changes::limit::{LimitRates, StoreLimits};
use quorate_placement::core::cluster::stores::DOWN_AFTER;
use quorate_proto::{RegionId, StoreId};

const STEP: Duration = Duration::from_millis(250);

/// Returns regions of equal size on stores 1 to 3, led round-robin.
fn even(regions: usize, bytes: u64) -> Vec<(Vec<u64>, u64)> {
    let stores = |n: usize| (0..3).map(|k| (n as u64 + k) % 3 + 1).collect();
    (0..regions).map(|n| (stores(n), bytes)).collect()
}

/// Asserts that no operator started in the last five minutes.
fn assert_converged(model: &Model) {
    let recent = model.recently_started(5);
    assert!(recent.is_empty(), "still scheduling: {recent:?}");
    assert_eq!(model.view().moves + model.view().transfers, 0);
}

#[test]
fn a_fourth_store_joins_three_with_200_regions() {
    let mut model = Model::without_labels(3);
    model.fill(&even(200, 24 * MIB));
    model.run(3, STEP);
    assert_eq!(model.started.len(), 0, "operators started in a balanced cluster");
    model.add_store(&[]);
    model.run(10, STEP);
    let (replicas, leaders, bytes) = model.skews();
    assert!(replicas <= 0.10, "replicas: {:?}", model.counts());
    assert!(leaders <= 0.10, "leaders: {:?}", model.counts());
    assert!(bytes <= 0.10, "bytes: {:?}", model.counts());
    model.run(5, STEP);
    assert_converged(&model);
    model.assert_no_thrash();
    let moves = model
        .started
        .iter()
        .filter(|operator| operator.candidate.proposer == "balance-region")
        .count();
    assert!(moves <= 150, "{moves} moves, but 150 suffice for perfect balance");
    let moved: BTreeSet<RegionId> = model
        .started
        .iter()
        .filter(|operator| operator.candidate.goal.moves_replica().0.is_some())
        .map(|operator| operator.candidate.region)
        .collect();
    assert_eq!(moved.len(), moves, "a region moved more than once");
    assert_eq!(model.actual_regions[&SENTINEL].region.epoch.conf_ver, 1);
}

#[test]
fn store_limits_are_respected_in_every_minute() {
    let mut model = Model::without_labels(3);
    // Moving a full-sized region costs one token of the store limit.
    model.fill(&even(60, 96 * MIB));
    model.add_store(&[]);
    let rates = LimitRates { additions: 12.0, removals: 6.0, ..LimitRates::default() };
    model.limits = StoreLimits::new(rates);
    model.run(8, STEP);
    let mut minutes: BTreeMap<(u64, StoreId, bool), usize> = BTreeMap::new();
    for operator in &model.started {
        if let (Some(from), Some(to)) = operator.candidate.goal.moves_replica() {
            let minute = operator.at.0 / 60_000_000_000;
            *minutes.entry((minute, from, false)).or_default() += 1;
            *minutes.entry((minute, to, true)).or_default() += 1;
        }
    }
    // One minute's tokens, a burst of ten seconds, and one token of debt.
    let max = |adds: &bool| if *adds { 12 + 2 + 1 } else { 6 + 1 + 1 };
    assert!(minutes.iter().all(|((.., adds), count)| *count <= max(adds)), "{minutes:?}");
    let (replicas, leaders, _) = model.skews();
    assert!(replicas <= 0.10 && leaders <= 0.14, "{:?}", model.counts());
}

#[test]
fn uneven_regions_are_balanced_by_count_and_nearly_by_bytes() {
    let mut model = Model::without_labels(3);
    let mut regions = even(200, 0);
    for region in &mut regions {
        region.1 = (1 + model.random_below(192)) * MIB;
    }
    model.fill(&regions);
    model.add_store(&[]);
    model.run(40, STEP);
    let (replicas, leaders, bytes) = model.skews();
    assert!(replicas <= 0.10 && leaders <= 0.10, "{:?}", model.counts());
    assert!(bytes <= 0.12, "bytes: {:?}", model.counts());
    assert_converged(&model);
    model.assert_no_thrash();
}

#[test]
fn stores_with_equal_replica_counts_are_balanced_by_bytes() {
    let mut model = Model::without_labels(6);
    // Two sets of stores with 60 replicas each; one set's regions are ten times as large.
    let large = (0..60).map(|n: u64| (vec![n % 3 + 1, (n + 1) % 3 + 1, (n + 2) % 3 + 1], 90 * MIB));
    let small = (0..60).map(|n: u64| (vec![n % 3 + 4, (n + 1) % 3 + 4, (n + 2) % 3 + 4], 9 * MIB));
    model.fill(&large.chain(small).collect::<Vec<_>>());
    model.run(40, STEP);
    let (replicas, leaders, bytes) = model.skews();
    assert!(replicas <= 0.10 && leaders <= 0.10, "{:?}", model.counts());
    assert!(bytes <= 0.15, "bytes: {:?}", model.counts());
    assert!(model.started.iter().any(|operator| operator.candidate.reason.contains("swapped")));
    assert_converged(&model);
    model.assert_no_thrash();
}

#[test]
#[ignore = "takes minutes: scripts/test.sh --ci"]
fn ten_thousand_regions_get_a_fourth_store() {
    let mut model = Model::without_labels(3);
    model.fill(&even(10_000, 2 * MIB));
    model.limits = StoreLimits::new(LimitRates {
        additions: 600.0,
        removals: 600.0,
        max_incoming: 32,
        ..LimitRates::default()
    });
    model.run(1, STEP);
    model.add_store(&[]);
    let step = Duration::from_millis(1_000);
    let mut minutes = 0;
    while !model.recently_started(1).is_empty() || minutes < 2 {
        minutes += 1;
        assert!(minutes <= 40, "{:?}", model.counts());
        model.run(1, step);
    }
    model.run(6, step);
    let (replicas, leaders, _) = model.skews();
    assert!(replicas <= 0.10 && leaders <= 0.10, "{:?}", model.counts());
    assert_converged(&model);
    model.assert_no_thrash();
}

#[test]
fn a_zone_that_loses_one_of_its_stores_keeps_its_replicas() {
    let zones: [&[(&str, &str)]; 6] = [
        &[("zone", "a"), ("host", "a1")],
        &[("zone", "a"), ("host", "a2")],
        &[("zone", "b"), ("host", "b1")],
        &[("zone", "b"), ("host", "b2")],
        &[("zone", "c"), ("host", "c1")],
        &[("zone", "c"), ("host", "c2")],
    ];
    let mut model = Model::new(&zones);
    let stores = |n: u64| vec![1 + n % 2, 3 + (n / 2) % 2, 5 + (n / 4) % 2];
    model.fill(&(0..120).map(|n| (stores(n), 24 * MIB)).collect::<Vec<_>>());
    model.run(4, STEP);
    let isolation = |model: &Model| {
        let regions = model.actual_regions.values().filter(|truth| truth.region.id != SENTINEL);
        let stores =
            regions.map(|truth| truth.region.peers.iter().map(|peer| peer.store).collect());
        stores.map(|stores| potential::separated_pairs(model, &stores)).min().unwrap()
    };
    assert_eq!(isolation(&model), [3, 3, 3]);
    model.kill(StoreId(1));
    model.run(DOWN_AFTER.as_secs() / 60 + 30, Duration::from_millis(500));
    let counts = model.counts();
    assert_eq!(counts[&StoreId(2)].0, 120, "zone a has one store left: {counts:?}");
    assert_eq!(isolation(&model), [3, 3, 3], "every region must stay in three zones");
    assert_converged(&model);
    // Leaders are spread over the five remaining stores.
    assert!(model.skews().1 <= 0.10, "{counts:?}");
    let regions = model.actual_regions.values().filter(|truth| truth.region.id != SENTINEL);
    assert!(regions.clone().all(|truth| truth.region.peer_on(StoreId(1)).is_none()));
}

#[test]
fn a_second_store_in_a_zone_takes_replicas_without_reducing_isolation() {
    let zones: [&[(&str, &str)]; 4] =
        [&[("zone", "a")], &[("zone", "b")], &[("zone", "c")], &[("zone", "c")]];
    let mut model = Model::new(&zones);
    let mut regions = even(90, 24 * MIB);
    // Zone c has two stores, and one of them, store 4, begins empty.
    for (stores, _) in &mut regions {
        stores.rotate_left(1);
    }
    model.fill(&regions);
    model.run(12, STEP);
    let counts = model.counts();
    let replicas: Vec<usize> = counts.values().map(|count| count.0).collect();
    assert_eq!(replicas[..2], [90, 90], "zones a and b must keep their replicas: {counts:?}");
    assert!(replicas[2].abs_diff(replicas[3]) <= 3, "zone c's stores are unbalanced: {counts:?}");
    model.run(6, STEP);
    assert_converged(&model);
    model.assert_no_thrash();
}

/// A random cluster: stores with or without zones, and regions on any of them.
#[derive(Clone, Debug)]
struct RandomCluster {
    zones: Vec<u64>,
    regions: Vec<(Vec<u64>, u64)>,
}

fn any_cluster() -> impl Strategy<Value = RandomCluster> {
    let zones = proptest::collection::vec(0u64..4, 3..8);
    zones.prop_flat_map(|zones| {
        let stores: Vec<u64> = (1..=zones.len() as u64).collect();
        let region = (Just(stores).prop_shuffle(), 0..300u64);
        let regions = proptest::collection::vec(region, 1..150);
        (Just(zones), regions).prop_map(|(zones, regions)| RandomCluster {
            zones,
            regions: regions
                .into_iter()
                .map(|(stores, mib)| (stores[..3].to_vec(), mib * MIB))
                .collect(),
        })
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]
    /// In every round, the model asserts that each operator lowers the potential (the measure of
    /// imbalance in `potential.rs`) and keeps replicas spread over as many failure domains as
    /// before.
    #[test]
    fn any_cluster_converges(any in any_cluster()) {
        let names: Vec<String> = any.zones.iter().map(|zone| format!("z{zone}")).collect();
        let labels: Vec<Vec<(&str, &str)>> = any.zones.iter().zip(&names).map(|(zone, name)| {
            if *zone == 0 { Vec::new() } else { vec![("zone", name.as_str())] }
        }).collect();
        let labels: Vec<&[(&str, &str)]> = labels.iter().map(Vec::as_slice).collect();
        let mut model = Model::new(&labels);
        model.limits = StoreLimits::new(LimitRates {
            additions: 600.0, removals: 600.0, ..LimitRates::default()
        });
        model.fill(&any.regions);
        model.run(6, STEP);
        let started_count = model.started.len();
        model.run(3, STEP);
        prop_assert_eq!(model.started.len(), started_count, "scheduling has not converged");
        if any.zones.iter().all(|zone| *zone == any.zones[0]) {
            let counts = model.counts();
            let replicas: Vec<usize> = counts.values().map(|count| count.0).collect();
            let mean = replicas.iter().sum::<usize>() as f64 / replicas.len() as f64;
            let spread = replicas.iter().max().unwrap() - replicas.iter().min().unwrap();
            prop_assert!(spread <= ((mean * 0.04) as usize).max(1), "{:?}", counts);
        }
    }
}
