//! Tests that new stores take their share of the load quickly, and with few moves.

use std::time::Duration;

use quorate_placement::core::changes::limit::BURST;

use super::model::{MIB, Model};
use super::{STEP, assert_converged, even};

/// Runs until `holds`, and returns the seconds that it took.
fn seconds_until(model: &mut Model, holds: impl Fn(&Model) -> bool) -> u64 {
    let start = model.now;
    while !holds(model) {
        model.step(STEP);
        let (loads, skews) = (model.peak_loads(), model.skews());
        assert!(model.now.since(start) < Duration::from_secs(1_800), "{loads:?}, {skews:?}");
    }
    model.now.since(start).as_secs()
}

fn add_stores(model: &mut Model, count: usize) {
    for _ in 0..count {
        model.add_store(&[]);
    }
}

/// Gives `writes` per second to `count` adjacent regions.
fn load(model: &mut Model, count: usize, writes: u64) {
    model.actual_regions.values_mut().skip(1).take(count).for_each(|truth| truth.writes = writes);
}

#[test]
fn the_busy_tenth_of_the_regions_moves_first() {
    for (stores, regions) in [(5, 100), (9, 180), (12, 2_000)] {
        let mut model = Model::without_labels(3);
        model.fill(&even(regions, 4 * MIB));
        load(&mut model, regions / 10, 25_000 / regions as u64);
        model.run(1, STEP);
        add_stores(&mut model, stores - 3);
        let seconds = seconds_until(&mut model, |it| it.peak_loads().0 <= 1.15);
        assert!(seconds <= 30, "{stores} stores took {seconds} s");
        seconds_until(&mut model, |it| it.recently_started(5).is_empty());
        let (writes, served) = model.peak_loads();
        assert!(writes <= 1.15 && served <= 1.5, "{stores} stores: {writes}, {served}");
        assert!(model.skews().0 <= 0.10, "{:?}", model.counts());
    }
}

#[test]
fn empty_regions_are_not_held_up_by_limits_meant_for_full_ones() {
    let mut model = Model::without_labels(3);
    model.fill(&even(800, 0));
    add_stores(&mut model, 21);
    let seconds = seconds_until(&mut model, |it| it.counts().values().all(|it| it.0 <= 115));
    assert!(seconds <= 60, "took {seconds} s");
}

/// Run it with `--nocapture` to see the figures.
#[test]
fn fifty_stores_grow_to_a_hundred() {
    let mut model = Model::without_labels(50);
    let region =
        |n: u64| (vec![n % 50 + 1, (n + 7) % 50 + 1, (n + 23) % 50 + 1], (48 + n % 49) * MIB);
    let regions: Vec<(Vec<u64>, u64)> = (0..2_500).map(region).collect();
    model.fill(&regions);
    load(&mut model, 500, 200);
    model.run(1, STEP);
    assert_eq!(model.started.len(), 0);
    add_stores(&mut model, 50);

    let start = model.now;
    let load_seconds = seconds_until(&mut model, |it| it.peak_loads().0 <= 1.15);
    seconds_until(&mut model, |it| it.recently_started(5).is_empty());
    let mut moves = model.started.iter().filter(|it| it.candidate.goal.changes_members());
    let seconds = moves.next_back().unwrap().at.since(start).as_secs();
    // Half of all replicas must move, and each new store takes 15 full-size ones per minute,
    // after an initial burst.
    let min_bytes = regions.iter().map(|(_, bytes)| bytes * 3).sum::<u64>() / 2;
    let min_seconds = min_bytes / 50 * 60 / (15 * 96 * MIB) - BURST.as_secs();
    let bytes = model.bytes_moved() as f64 / min_bytes as f64;
    println!(
        "the write load was even after {load_seconds} s; the last move began after {seconds} s \
         (minimum {min_seconds} s); {} GiB moved, {bytes:.2} times half of all data",
        model.bytes_moved() >> 30,
    );
    assert!(load_seconds <= 60 && seconds <= min_seconds * 5 / 4 && bytes <= 1.1);
    let (writes, served) = model.peak_loads();
    assert!(writes <= 1.15 && served <= 1.25, "{writes}, {served}");
    assert!(model.skews().0 <= 0.10, "{:?}", model.counts());
    assert_converged(&model);
}
