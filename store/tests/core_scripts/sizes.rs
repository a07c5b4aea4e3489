//! Tests of region sizes: the figures that placement gets, and the cost of the scans behind them.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_engine::{Cf, WriteBatch};
use quorate_proto::wire::placement::RegionReport;
use quorate_proto::{Region, Term, Tso, memcomparable};
use quorate_store::core::background::agent::{Agent, AgentEffect, AgentEvent, AgentOptions};
use quorate_store::core::background::measure;
use quorate_store::core::format::command::{delete_all, delete_range, put_all, txn_writes};
use quorate_store::core::{ApplyResponse, SplitOptions};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::agent::{Script, reports};
use super::world::{World, child, dump, region, stamp};
use super::{ingest, install, merge};

const MIB: u64 = 1 << 20;

/// A store with the default options, and the last report of each region.
pub(super) struct Store {
    script: Script,
    options: SplitOptions,
    pub(super) reported: BTreeMap<u64, RegionReport>,
}

impl Store {
    fn new(regions: Vec<Region>, options: SplitOptions) -> Self {
        let mut store = Self { script: Script::new(regions), options, reported: BTreeMap::new() };
        store.start_agent();
        store
    }

    pub(super) fn one_region(options: SplitOptions) -> Self {
        let mut store = Self::new(vec![region(1, "", "z")], options);
        store.run(3);
        store
    }

    fn start_agent(&mut self) {
        let options = AgentOptions { split: self.options, ..AgentOptions::default() };
        let script = &mut self.script;
        script.agent = Agent::new(script.world.directory(), Default::default(), options);
        script.step(AgentEvent::Tick);
        let effects = script.step(AgentEvent::Connected);
        self.receive(&effects);
    }

    pub(super) fn world(&mut self) -> &mut World {
        &mut self.script.world
    }

    fn receive(&mut self, effects: &[AgentEffect]) {
        for report in reports(effects).into_iter().flat_map(|report| &report.regions) {
            self.reported.insert(report.region.as_ref().unwrap().id, report.clone());
        }
    }

    /// Runs the agent, refuses the splits that it asks for, and returns their number.
    pub(super) fn run(&mut self, seconds: u64) -> usize {
        let mut refused = 0;
        for _ in 0..seconds {
            let effects = self.script.run_connected(1);
            self.receive(&effects);
            for effect in effects {
                if let AgentEffect::AskSplit(region, _) = effect {
                    let failure = AgentEvent::SplitIds(region.id, Err("no ids".to_owned()));
                    let effects = self.script.step(failure);
                    self.receive(&effects);
                    refused += 1;
                }
            }
        }
        refused
    }

    pub(super) fn apply(&mut self, id: u64, command: impl FnOnce(&Region) -> Bytes) {
        let command = command(&self.world().region(id));
        assert_eq!(self.world().apply(id, command).1, ApplyResponse::Done);
    }

    pub(super) fn put(&mut self, id: u64, pairs: impl IntoIterator<Item = (String, usize)>) {
        let pairs: Vec<_> = pairs.into_iter().map(|(key, bytes)| (key, vec![7; bytes])).collect();
        for chunk in pairs.chunks(500) {
            self.apply(id, |region| put_all(stamp(region, 0), chunk).unwrap());
        }
    }

    pub(super) fn delete(&mut self, id: u64, keys: impl IntoIterator<Item = String>) {
        for chunk in Vec::from_iter(keys).chunks(500) {
            self.apply(id, |region| delete_all(stamp(region, 0), chunk).unwrap());
        }
    }

    /// Puts a version with a long value, or deletes it as GC does.
    fn set_version(&mut self, key: &str, ts: u64, bytes: Option<usize>) {
        let stored = [memcomparable::encode(key.as_bytes()), ts.to_be_bytes().into()].concat();
        let mut batch = WriteBatch::new();
        for (cf, bytes) in [(Cf::Write, bytes.map(|_| 9)), (Cf::Value, bytes)] {
            match bytes {
                Some(bytes) => batch.put(cf, stored.clone(), vec![0; bytes]),
                None => batch.delete(cf, stored.clone()),
            }
        }
        self.apply(1, |region| txn_writes(stamp(region, 0), Term(0), &batch, Tso::ZERO).unwrap());
    }

    fn size(&self, id: u64) -> (u64, u64) {
        (self.reported[&id].approximate_bytes, self.reported[&id].approximate_keys)
    }

    /// Asserts that ten seconds later, the figures of all regions are within a factor of 1.5.
    #[track_caller]
    fn assert_true_sizes(&mut self, after: &str) {
        self.run(10);
        let data = dump(&self.script.world.engine, Cf::Data);
        for local in self.script.world.directory().all() {
            let (id, range) = (local.id().0, local.region().unwrap().range.clone());
            let pairs = data.iter().filter(|(key, _)| range.contains(key));
            let bytes = pairs.clone().map(|(key, value)| (key.len() + value.len()) as u64).sum();
            let (stored, reported) = ((bytes, pairs.count() as u64), self.size(id));
            let is_close = |one: u64, other: u64| 2 * one.max(other) <= 3 * one.min(other);
            assert!(
                is_close(stored.0, reported.0) && is_close(stored.1, reported.1),
                "after {after}, r{id} stores {stored:?} and reports {reported:?}"
            );
            assert!(!self.reported[&id].is_unmeasured, "after {after}");
        }
    }

    /// Returns the cost of the scans since the last call.
    pub(super) fn take_scanned(&mut self) -> u64 {
        std::mem::take(&mut self.script.scanned_bytes)
    }
}

pub(super) fn key(number: usize) -> String {
    format!("customer/{number:06}")
}

#[test]
fn sizes_follow_random_writes_of_very_uneven_values() {
    for seed in 0..6 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut store = Store::one_region(SplitOptions::default());
        for step in 0..12 {
            let (first, count) = (rng.random_range(0..4_000), 1 << rng.random_range(0..14));
            let keys = (first..first + count).map(key);
            match rng.random_range(0..5) {
                0 => store.delete(1, keys),
                1 => store.apply(1, |region| {
                    let (start, end) = (key(first), key(first + count));
                    delete_range(stamp(region, 0), start.as_bytes(), end.as_bytes()).unwrap()
                }),
                _ => {
                    let largest = (4 << 20) / count;
                    let shifts = rng.random_range(1..20);
                    let sizes = || (largest >> rng.random_range(0..shifts)).max(1);
                    store.put(1, keys.zip(std::iter::repeat_with(sizes)));
                }
            }
            store.assert_true_sizes(&format!("step {step} of seed {seed}"));
        }
    }
}

#[test]
fn the_loss_of_one_large_value_among_many_small_ones_is_noticed() {
    let mut store = Store::one_region(SplitOptions::default());
    store.put(1, (0..5_000).map(|number| (key(number), 10)));
    for after in ["an overwrite", "a deletion"] {
        store.put(1, [(key(77), 900_000)]);
        store.assert_true_sizes("a large put");
        match after {
            "an overwrite" => store.put(1, [(key(77), 1)]),
            _ => store.delete(1, [key(77)]),
        }
        store.assert_true_sizes(after);
    }
}

#[test]
fn overwrites_and_keys_that_come_and_go_cause_no_scan() {
    let mut store = Store::one_region(SplitOptions::default());
    store.take_scanned();
    for round in 0..8 {
        store.put(1, (0..3_000).map(|number| (key(number), 1_000)));
        let locks = (0..2_000).map(|number| format!("lock/{round}/{number}"));
        store.put(1, locks.clone().map(|key| (key, 1)));
        store.delete(1, locks);
        store.assert_true_sizes("overwrites");
    }
    store.run(600);
    assert_eq!(store.take_scanned(), 0);
}

#[test]
fn sizes_are_exact_after_splits_merges_restarts_snapshots_and_restores() {
    let mut store = Store::one_region(SplitOptions::default());
    store.put(1, (0..3_000).map(|number| (key(number), 84)));
    store.world().split(1, vec![child(2, "a"), child(3, "customer/002000")]);
    [2, 3].into_iter().for_each(|id| store.world().lead(id));
    store.run(4);
    assert_eq!([2, 3, 1].map(|id| store.size(id)), [(0, 0), (200_000, 2_000), (100_000, 1_000)]);

    let (source, frozen) = merge::prepare(store.world(), 3, 1);
    store.apply(1, |target| merge::commit_command(target, &source, frozen));
    store.run(4);
    assert_eq!(store.size(1), (300_000, 3_000));

    let files = ingest::stage(store.world(), 1, false, &[(&key(0), "restored"), ("d", "new")]);
    store.apply(1, |_| files.unwrap());
    store.run(4);
    assert_eq!(store.size(1).1, 3_001, "an ingested key replaces the stored one");

    store.world().restart();
    store.start_agent();
    store.world().lead(1);
    let effects = store.script.step_until_reported(AgentEvent::Changed(1.into()));
    store.receive(&effects);
    assert!(store.reported[&1].is_unmeasured, "placement must keep the size that it knows");
    store.run(4);
    assert_eq!((store.size(1).1, store.reported[&1].is_unmeasured), (3_001, false));

    let mut sender = World::new(vec![(*store.world().region(1)).clone()]);
    (0..40).for_each(|_| _ = sender.put(1, "only", "key"));
    let snapshot = install::receive(&sender, 1, &store.world().engine);
    store.world().applier.install(snapshot).unwrap();
    store.run(4);
    assert_eq!(store.size(1), (8, 1));
}

#[test]
fn writes_in_the_batch_of_a_split_count_only_where_their_keys_are() {
    let mut store = Store::one_region(SplitOptions::default());
    let stamp = stamp(&store.world().region(1), 0);
    let entries = [
        put_all(stamp, &[("a", "left"), ("x", "right")]).unwrap(),
        quorate_store::core::format::command::split(stamp, vec![child(2, "m")]).unwrap(),
    ];
    let task = store.world().task(1, &entries);
    store.world().try_apply(vec![task]).0.unwrap();
    store.world().lead(2);
    store.assert_true_sizes("a split");
}

#[test]
fn a_version_counts_as_one_key_until_it_is_collected() {
    let mut store = Store::one_region(SplitOptions::default());
    (1..=600).for_each(|ts| store.set_version(&key(ts as usize % 3), ts, Some(2_000)));
    store.run(10);
    let (bytes, keys) = store.size(1);
    assert!(keys == 600 && (1_200_000..1_300_000).contains(&bytes), "{bytes} B, {keys} keys");
    (1..=600).for_each(|ts| store.set_version(&key(ts as usize % 3), ts, None));
    store.run(10);
    assert_eq!(store.size(1), (0, 0));
}

#[test]
fn a_region_that_cannot_split_is_reported_and_rarely_scanned() {
    let options = SplitOptions { max_bytes: MIB, ..SplitOptions::default() };
    let mut hot = region(1, "", "z");
    hot.range.start = memcomparable::encode(b"counters/state").into();
    let mut store = Store::new(vec![hot], options);
    for ts in 1..=300 {
        store.set_version("counters/state", ts, Some(100_000));
        assert_eq!(store.run(2), 0);
    }
    let scanned = store.take_scanned();
    assert!((MIB..2 * 30_000_000).contains(&scanned), "{scanned} B were scanned");
    store.run(10);
    assert!(store.reported[&1].cannot_split);
    assert!((28_000_000..31_000_000).contains(&store.size(1).0), "{:?}", store.size(1));

    (1..=295).for_each(|ts| store.set_version("counters/state", ts, None));
    store.run(2);
    assert!(!store.reported[&1].cannot_split, "GC has removed the versions");
}

#[test]
fn a_failed_split_is_tried_again_without_a_scan() {
    let mut store = Store::one_region(SplitOptions { max_bytes: MIB, max_keys: 1_000 });
    store.put(1, (0..1_500).map(|number| (key(number), 10)));
    assert_eq!(store.run(3), 1);
    store.take_scanned();
    assert!(store.run(60) >= 10);
    assert_eq!(store.take_scanned(), 0);
    assert!(!store.reported[&1].cannot_split);
}

#[test]
fn scans_after_a_restart_have_a_bounded_rate_and_a_growing_region_goes_first() {
    let bound = |number: u64| format!("{number:05}");
    let regions = (1..=10_000).map(|id| region(id, &bound(id), &bound(id + 1))).collect();
    let mut store = Store::new(regions, SplitOptions { max_bytes: MIB, max_keys: 10 });
    let unmeasured = |store: &Store| store.reported.values().filter(|it| it.is_unmeasured).count();
    assert!(unmeasured(&store) > 7_000, "{}", unmeasured(&store));
    store.take_scanned();
    store.put(10_000, (0..20).map(|number| (format!("10000/{number}"), 1)));
    // However long the previous scans took, the next ones must end soon.
    store.script.now = store.script.now + Duration::from_secs(4);
    assert_eq!(store.run(1), 1);
    for _ in 0..5 {
        assert!(store.take_scanned() <= 129 * MIB);
        store.run(2);
    }
    assert_eq!(unmeasured(&store), 0);
}

#[test]
fn a_region_with_damage_stays_unmeasured_and_is_not_read_again() {
    let mut world = World::new(vec![region(1, "", "z")]);
    let (local, options) = (world.local(1), SplitOptions::default());
    world.lead(1);
    world.put(1, "b", "lost");
    world.engine.corrupt(Cf::Data, b"a", b"c");
    measure::scan(&world.engine, &local, &options, &Default::default()).unwrap();
    assert_eq!(measure::need(&local, &options, &Default::default()), None);
    assert_eq!(local.size().read().scan, None);
}
