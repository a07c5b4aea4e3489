//! Tests that hot regions are balanced by load, not by count, and then stay in place.

use std::collections::BTreeMap;

use quorate_placement::core::cluster::policy::{HotSettings, Policy};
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
    let summary = "s1 has 300 % of the mean request load; no move would relieve it now";
    assert_eq!(status.last_summary, summary);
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
    assert_eq!(model.schedulers.list()[1].last_summary, "no store is overloaded");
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
    model.has_constant_load = false;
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
    model.run(1, STEP);
    assert!(model.skews().1 <= 0.01, "{:?}", model.counts());
    assert!(model.started.iter().all(|operator| operator.candidate.proposer == "balance-leader"));
}

/// Returns six stores, of which the first three and the last three each share 30 regions.
fn two_sets_of_stores(bytes: u64) -> Model {
    let mut model = Model::without_labels(6);
    let region = |n: u64| ((0..3).map(|k| (n + k) % 3 + 1 + n / 30 * 3).collect(), bytes);
    model.fill(&(0..60).map(region).collect::<Vec<_>>());
    model
}

fn set_writes(model: &mut Model, regions: std::ops::Range<u64>, writes: u64) {
    regions.for_each(|number| model.actual_regions.get_mut(&hot(number)).unwrap().writes = writes);
}

#[test]
fn writes_are_balanced_over_all_replicas_even_if_the_leaders_are_balanced() {
    // Each store leads two busy regions, but s1 and s2 have a replica of all twelve.
    let mut model = Model::without_labels(6);
    let busy = (0..12).map(|n: u64| match n % 6 + 1 {
        leader @ (1 | 2) => vec![leader, 3 - leader, 3 + n / 6 * 2 + leader % 2],
        leader => vec![leader, 1, 2],
    });
    let idle = (0..12).map(|n: u64| vec![3 + n % 4, 3 + (n + 1) % 4, 3 + (n + 2) % 4]);
    model.fill(&busy.chain(idle).map(|stores| (stores, 24 * MIB)).collect::<Vec<_>>());
    set_writes(&mut model, 0..12, 100);
    assert_eq!(model.peak_loads(), (2.0, 1.0));
    let count_balancers = ["balance-region", "balance-leader"];
    for name in count_balancers {
        model.schedulers.set_paused(name, true).unwrap();
    }
    model.run(1, STEP);
    for name in count_balancers {
        model.schedulers.set_paused(name, false).unwrap();
    }
    assert_eq!(model.peak_loads().0, 1.0);
    let reason = &model.started.iter().find(|it| it.candidate.proposer == "hot-region").unwrap();
    let reason = &reason.candidate.reason;
    assert!(reason.contains("has 200 % of the mean write load"), "{reason}");
    model.run(7, STEP);
    assert_converged(&model);
}

#[test]
fn a_burst_moves_nothing() {
    let mut model = two_sets_of_stores(24 * MIB);
    model.has_constant_load = false;
    set_writes(&mut model, 0..60, 50);
    for _ in 0..5 {
        model.run(1, STEP);
        set_writes(&mut model, 0..6, 1_000);
        (0..8).for_each(|_| model.step(STEP));
        set_writes(&mut model, 0..6, 50);
    }
    model.run(1, STEP);
    assert_eq!(model.started.len(), 0, "{:?}", model.started);
}

#[test]
fn a_large_replica_waits_longer_for_its_move_than_a_small_one() {
    let first_move = |bytes: u64| {
        let mut model = two_sets_of_stores(bytes);
        set_writes(&mut model, 0..12, 200);
        let start = model.now;
        model.run(1, STEP);
        model.started[0].at.since(start).as_secs()
    };
    assert_eq!([first_move(0), first_move(48 * MIB), first_move(96 * MIB)], [12, 22, 32]);
}

#[test]
fn a_hot_spot_that_moves_is_followed_and_then_nothing_moves() {
    let mut model = two_sets_of_stores(4 * MIB);
    model.has_constant_load = false;
    for first in [0, 36, 12, 48] {
        set_writes(&mut model, 0..60, 2);
        set_writes(&mut model, first..first + 12, 200);
        model.run(1, STEP);
        assert!(model.peak_loads().0 <= 1.2, "{first}: {:?}", model.peak_loads());
    }
    model.run(7, STEP);
    assert_converged(&model);
}

#[test]
fn the_random_arrival_of_few_large_writes_moves_nothing() {
    // 20 regions cannot be shared equally, so a little noise would make a transfer look useful.
    let mut model = Model::without_labels(3);
    model.fill(&even(20, 24 * MIB));
    (model.has_constant_load, model.value_bytes) = (false, 100 * 1024);
    for _ in 0..1_200 {
        for number in 0..20 {
            let writes = (0..8).filter(|_| model.random_below(8) == 0).count() as u64;
            set_writes(&mut model, number..number + 1, writes);
        }
        (0..4).for_each(|_| model.step(STEP));
    }
    assert_eq!(model.started.len(), 0, "{:?}", model.started);
}

#[test]
fn a_burst_moves_nothing_in_a_zone_that_is_always_overloaded() {
    let zones = ["a", "a", "b", "b", "b", "b", "c", "c", "c", "c"].map(|zone| [("zone", zone)]);
    let mut model = Model::new(&zones.each_ref().map(|labels| &labels[..]));
    let stores = |n: u64| {
        let mut stores = vec![1 + n % 2, 3 + n % 4, 7 + n % 4];
        stores.rotate_left((n / 4 % 5).div_ceil(2) as usize);
        (stores, 96 * MIB)
    };
    model.fill(&(0..40).map(stores).collect::<Vec<_>>());
    set_writes(&mut model, 0..40, 100);
    model.run(3, STEP);
    let summary = &model.schedulers.list()[1].last_summary;
    assert!(summary.ends_with("failure domains; add stores where s1 is"), "{summary}");
    model.has_constant_load = false;
    set_writes(&mut model, 0..1, 3_000);
    (0..12).for_each(|_| model.step(STEP));
    set_writes(&mut model, 0..1, 100);
    model.run(1, STEP);
    assert_eq!(model.bytes_moved(), 0, "{:?}", model.started);
}

#[test]
fn a_high_threshold_for_splits_does_not_stop_moves() {
    let mut model = two_sets_of_stores(0);
    let hot = HotSettings { split_load: 1e6, ..model.policy.hot };
    model.policy = Policy { hot, ..(*model.policy).clone() }.into();
    set_writes(&mut model, 0..12, 200);
    model.run(1, STEP);
    assert_eq!(model.peak_loads().0, 1.0);
}

#[test]
fn a_replica_that_lags_on_an_overloaded_store_may_leave_it() {
    let mut model = two_sets_of_stores(0);
    set_writes(&mut model, 0..12, 200);
    for truth in model.actual_regions.values_mut().filter(|truth| truth.leader != StoreId(1)) {
        truth.pending.extend(truth.region.peer_on(StoreId(1)).map(|peer| peer.id));
    }
    model.run(1, STEP);
    assert_eq!(model.peak_loads().0, 1.0);
}

#[test]
fn stores_that_are_not_busy_copy_a_replica_only_once_that_has_paid() {
    let mut model = two_sets_of_stores(4 * MIB);
    (model.has_constant_load, model.is_saturated) = (false, false);
    for first in [0, 36, 12, 48, 6, 30] {
        set_writes(&mut model, 0..60, 0);
        set_writes(&mut model, first..first + 12, 200);
        model.run(3, STEP);
    }
    assert_eq!(model.bytes_moved(), 0);
    let summary = &model.schedulers.list()[1].last_summary;
    assert!(summary.ends_with("to repay a copy"), "{summary}");
    model.run(10, STEP);
    assert_eq!(model.peak_loads().0, 1.0);
}

#[test]
fn light_reads_copy_a_replica_only_if_their_leaders_cannot_be_balanced() {
    let bytes_moved = |last: [u64; 3]| {
        let mut model = Model::without_labels(4);
        let stores = [[1, 2, 3], [2, 3, 1], [3, 1, 2], last].repeat(3);
        model.fill(&Vec::from_iter(stores.iter().map(|stores| (stores.to_vec(), 4 * MIB))));
        (model.has_constant_load, model.is_saturated) = (false, false);
        for scheduler in ["balance-region", "load-split"] {
            model.schedulers.set_paused(scheduler, true).unwrap();
        }
        for number in 0..12 {
            model.actual_regions.get_mut(&hot(number)).unwrap().reads = 2_000;
        }
        model.run(60, STEP);
        assert_eq!(Vec::from_iter(leader_loads(&model).into_values()), [6_000; 4]);
        model.bytes_moved()
    };
    assert!(bytes_moved([1, 2, 3]) > 0);
    // The fourth store has few replicas, but serves its share of the reads.
    assert_eq!(bytes_moved([4, 1, 2]), 0);
}

#[test]
fn light_load_moves_at_once_to_a_new_store_but_not_to_one_that_returns() {
    let mut model = two_sets_of_stores(4 * MIB);
    (model.has_constant_load, model.is_saturated) = (false, false);
    model.schedulers.set_paused("balance-region", true).unwrap();
    set_writes(&mut model, 0..12, 200);
    model.run(1, STEP);
    model.kill(StoreId(6));
    model.run(1, STEP);
    model.dead.clear();
    model.run(1, STEP);
    assert_eq!(model.bytes_moved(), 0);
    model.add_store(&[]);
    model.run(1, STEP);
    assert!(model.peak_loads().0 <= 1.2, "{:?}", model.peak_loads());
}

#[test]
fn a_join_justifies_no_further_copy_once_the_load_has_spread_as_far_as_it_can() {
    let mut model = two_sets_of_stores(4 * MIB);
    (model.has_constant_load, model.is_saturated) = (false, false);
    for scheduler in ["balance-region", "load-split"] {
        model.schedulers.set_paused(scheduler, true).unwrap();
    }
    // One region overloads its stores, wherever it is.
    set_writes(&mut model, 0..1, 2_000);
    model.run(1, STEP);
    model.add_store(&[]);
    model.run(1, STEP);
    let moved = model.bytes_moved();
    set_writes(&mut model, 0..12, 200);
    model.run(2, STEP);
    assert_eq!(model.bytes_moved(), moved);
}

#[test]
fn few_large_reads_are_spread() {
    let mut model = Model::without_labels(3);
    model.fill(&even(30, 24 * MIB));
    (model.has_constant_load, model.value_bytes) = (false, 512 * 1024);
    for number in [0, 3, 6] {
        model.actual_regions.get_mut(&hot(number)).unwrap().reads = 20;
    }
    model.run(1, STEP);
    assert_eq!(leader_loads(&model).into_values().collect::<Vec<_>>(), [20; 3]);
}

#[test]
fn an_import_leaves_its_leaders_spread_for_the_load_that_follows() {
    let mut model = Model::without_labels(3);
    model.fill(&even(31, 40 * MIB));
    model.has_constant_load = false;
    for number in 31..63 {
        let last = model.actual_regions.get_mut(&hot(30)).unwrap();
        (last.region.epoch.version, last.changed) = (last.region.epoch.version + 1, true);
        let mut part = last.clone();
        (part.region.id, part.writes, last.writes) = (hot(number), 0, 30_000);
        part.region.range.end = format!("k{number:06}").into();
        last.region.range.start = part.region.range.end.clone();
        model.actual_regions.insert(hot(number), part);
        (0..8).for_each(|_| model.step(STEP));
    }
    let before = model.started.len();
    set_writes(&mut model, 30..63, 1_000);
    model.run(3, STEP);
    assert!(model.started.len() - before <= 2, "{} transfers", model.started.len() - before);
}
