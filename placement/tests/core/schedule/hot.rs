//! Tests that hot regions are balanced by load, not by count, and then stay in place.

use std::collections::BTreeMap;

use quorate_proto::{RegionId, StoreId};

use super::model::{MIB, Model};
use super::{STEP, assert_converged, even};

fn hot(number: u64) -> RegionId {
    RegionId(100 + number)
}

/// Returns the total load of the regions that each store leads.
fn leader_loads(model: &Model) -> BTreeMap<StoreId, u64> {
    let mut loads: BTreeMap<StoreId, u64> = model.stores.keys().map(|id| (*id, 0)).collect();
    for truth in model.actual_regions.values() {
        *loads.get_mut(&truth.leader).unwrap() += truth.writes + truth.reads;
    }
    loads
}

#[test]
fn six_hot_leaders_on_one_store_are_shared_by_three() {
    let mut model = Model::without_labels(3);
    model.fill(&even(60, 24 * MIB));
    // Every third region is led by the first store.
    for number in 0..6 {
        model.actual_regions.get_mut(&hot(number * 3)).unwrap().writes = 2_000;
    }
    model.run(10, STEP);
    assert_eq!(leader_loads(&model).into_values().collect::<Vec<_>>(), [4_000; 3]);
    let (_, leaders, _) = model.skews();
    assert!(leaders <= 0.10, "leader counts are unbalanced: {:?}", model.counts());
    model.run(5, STEP);
    assert_converged(&model);
    model.assert_no_thrash();
    let moves = model.started.iter().filter(|operator| operator.candidate.proposer == "hot-region");
    assert_eq!(moves.count(), 4);
}

#[test]
fn one_hot_region_stays_where_it_is() {
    let mut model = Model::without_labels(3);
    model.fill(&even(30, 24 * MIB));
    model.actual_regions.get_mut(&hot(0)).unwrap().reads = 50_000;
    model.run(10, STEP);
    assert_eq!(model.started.len(), 0, "moving the region would only move the hot spot");
    let status = &model.schedulers.list()[1];
    assert_eq!(status.name, "hot-region");
    assert_eq!(status.last_summary, "1 region is hot; no move would even them out noticeably");
}

#[test]
fn load_spread_over_many_regions_makes_none_hot() {
    let mut model = Model::without_labels(3);
    model.fill(&even(120, 24 * MIB));
    for truth in model.actual_regions.values_mut() {
        truth.reads = 3_000;
    }
    model.run(8, STEP);
    assert_eq!(model.started.len(), 0);
    assert_eq!(model.schedulers.list()[1].last_summary, "no region is hot");
}

#[test]
fn followers_move_if_no_leader_can() {
    // The hot regions are all on the first three of six stores.
    let mut model = Model::without_labels(6);
    let on_first_three =
        (0..30).map(|n: u64| (vec![n % 3 + 1, (n + 1) % 3 + 1, (n + 2) % 3 + 1], 24 * MIB));
    let on_last_three =
        (0..30).map(|n: u64| (vec![n % 3 + 4, (n + 1) % 3 + 4, (n + 2) % 3 + 4], 24 * MIB));
    model.fill(&on_first_three.chain(on_last_three).collect::<Vec<_>>());
    for number in 0..6 {
        model.actual_regions.get_mut(&hot(number)).unwrap().reads = 20_000;
    }
    model.run(40, STEP);
    let loads = leader_loads(&model);
    let max = *loads.values().max().unwrap();
    assert!(max <= 20_000, "a store leads more than one hot region: {loads:?}");
    let followers = model.started.iter().filter(|operator| {
        operator.candidate.proposer == "hot-region"
            && operator.candidate.goal.moves_replica().0.is_some()
    });
    assert!(followers.count() >= 3);
    let (replicas, leaders, _) = model.skews();
    assert!(replicas <= 0.10 && leaders <= 0.10, "{:?}", model.counts());
    model.run(5, STEP);
    assert_converged(&model);
    model.assert_no_thrash();
}

#[test]
fn fluctuating_load_moves_nothing() {
    let mut model = Model::without_labels(3);
    model.fill(&even(30, 24 * MIB));
    for number in 0..9 {
        model.actual_regions.get_mut(&hot(number)).unwrap().writes = 3_000;
    }
    // Each store leads three hot regions, whose load varies by a quarter every minute.
    for _ in 0..20 {
        for number in 0..9 {
            let noise = model.random_below(1_500);
            model.actual_regions.get_mut(&hot(number)).unwrap().writes = 2_250 + noise;
        }
        model.run(1, STEP);
    }
    assert_eq!(model.started.len(), 0, "{:?}", model.started);
}

#[test]
fn hot_regions_are_balanced_normally_while_hot_region_is_paused() {
    let mut model = Model::without_labels(3);
    let mut regions = even(12, 24 * MIB);
    for (stores, _) in &mut regions {
        stores.sort_unstable();
    }
    model.fill(&regions);
    for number in 0..12 {
        model.actual_regions.get_mut(&hot(number)).unwrap().reads = 20_000;
    }
    model.schedulers.set_paused("hot-region", true).unwrap();
    model.schedulers.set_paused("balance-leader", true).unwrap();
    model.run(4, STEP);
    assert_eq!(model.started.len(), 0);
    model.schedulers.set_paused("balance-leader", false).unwrap();
    // Remove the load. The model's convergence check (`potential.rs`) would count these regions as
    // hot, and fail the moves for not reducing the imbalance.
    for truth in model.actual_regions.values_mut() {
        truth.reads = 0;
    }
    model.run(1, STEP);
    assert!(model.skews().1 <= 0.01, "{:?}", model.counts());
    assert!(model.started.iter().all(|operator| operator.candidate.proposer == "balance-leader"));
}
