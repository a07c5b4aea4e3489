//! Tests of splits by load, from the detection of a hot range to the merge of its parts.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use quorate_placement::core::changes::operators::{OperatorGoal, Order};
use quorate_placement::core::cluster::heat::KeyTraffic;
use quorate_placement::core::cluster::report::OrderRefusal;
use quorate_placement::core::scheduling::schedulers::load_split::LoadSplitCounts;
use quorate_proto::wire::placement::TrafficCounts;
use quorate_proto::{Region, RegionId, StoreId};

use super::{Cluster, FIRST, ModelRegion};

const MINUTE: u64 = 60;

impl Cluster {
    /// Returns the keys of a region that have load, with their writes per second.
    fn writes_in(&self, region: &Region) -> Vec<(Bytes, u64)> {
        let inside = self.writes.iter().filter(|(key, _)| region.range.contains(key));
        inside.map(|(key, rate)| (key.clone(), *rate)).collect()
    }

    fn write_rate(&self, region: &Region) -> u64 {
        self.writes_in(region).iter().map(|(_, rate)| rate).sum()
    }

    /// Returns one second of traffic of these regions.
    pub(super) fn traffic(&self, regions: &[RegionId]) -> Vec<(RegionId, KeyTraffic)> {
        let rate = |hosted: &ModelRegion| hosted.write_rate + self.write_rate(&hosted.region);
        let rates = regions.iter().map(|id| (*id, rate(&self.regions[id])));
        let counts = |written_keys| TrafficCounts { written_keys, ..TrafficCounts::default() };
        rates.filter(|(_, rate)| *rate > 0).map(|(id, rate)| (id, counts(rate).into())).collect()
    }

    /// Splits a region so that each part has the same number of keys with load. Refuses if there
    /// are fewer such keys than parts.
    pub(super) fn split_by_load(&mut self, store: StoreId, order: &Order, parts: usize) {
        let region = order.region;
        let keys = self.writes_in(&self.regions[&region].region);
        if keys.len() < parts {
            self.executed.push(format!("{region} declines"));
            let refusal =
                OrderRefusal { operator: order.operator, region, reason: "one key".into() };
            return self.report(store.0, &[], false, vec![refusal]);
        }
        self.regions.get_mut(&region).unwrap().region.epoch.version += parts as u64 - 1;
        let mut reported = vec![region];
        for part in 1..parts {
            let id = RegionId(1_000 + 10 * self.executed.len() as u64 + part as u64);
            let parent = &mut self.regions.get_mut(&region).unwrap().region;
            let mut child = Region { id, ..parent.clone() };
            child.range.end = keys[keys.len() * part / parts].0.clone();
            parent.range.start = child.range.end.clone();
            child.peers.iter_mut().for_each(|peer| peer.id.0 = id.0 * 100 + peer.store.0);
            self.regions.insert(id, ModelRegion::new(child, store));
            reported.push(id);
        }
        self.executed.push(format!("{region} splits into {parts}"));
        self.report(store.0, &reported, false, Vec::new());
    }

    /// Replaces the load with `total` writes per second, spread evenly over `keys` of each prefix.
    fn set_load(&mut self, prefixes: &[&str], keys: Range<u64>, total: u64) {
        let all = prefixes.iter().flat_map(|prefix| {
            keys.clone().map(move |number| Bytes::from(format!("{prefix}/{number:06}")))
        });
        let rate = total / all.clone().count().max(1) as u64;
        self.writes = all.map(|key| (key, rate)).collect();
    }

    /// Returns the most writes that a store's replicas take, in percent of the mean.
    fn peak_writes(&self) -> u64 {
        let mut stores: BTreeMap<StoreId, u64> = BTreeMap::new();
        for hosted in self.regions.values() {
            for peer in &hosted.region.peers {
                *stores.entry(peer.store).or_default() += self.write_rate(&hosted.region);
            }
        }
        100 * self.stores.len() as u64 * stores.values().max().unwrap()
            / stores.values().sum::<u64>()
    }

    /// Returns the busiest store's share of the load, in percent.
    fn busiest_share(&self) -> u64 {
        let mut stores: BTreeMap<StoreId, u64> = BTreeMap::new();
        for hosted in self.regions.values() {
            *stores.entry(hosted.leader).or_default() += self.write_rate(&hosted.region);
        }
        100 * stores.values().max().unwrap() / stores.values().sum::<u64>()
    }

    fn splits(&self) -> LoadSplitCounts {
        self.leader.schedulers().load_split.counts()
    }

    fn load_split_status(&self) -> &str {
        let mut all = self.leader.schedulers().list().iter();
        &all.find(|status| status.name == "load-split").unwrap().last_summary
    }
}

/// Returns a cluster of three stores with all schedulers running. If `regions` is above 1, each
/// region gets 64 MiB, so that the merge checker leaves them alone.
fn cluster(regions: u64) -> Cluster {
    let mut cluster = Cluster::new(3, regions);
    if regions > 1 {
        cluster.regions.values_mut().for_each(|hosted| hosted.bytes = 64 << 20);
    }
    cluster.set("schedule.paused", "");
    cluster
}

#[test]
fn a_hot_range_is_spread_while_its_load_lasts_and_merged_afterwards() {
    let mut cluster = cluster(1);
    cluster.set("merge.min_age_ms", "0");
    cluster.set_load(&["a"], 0..60, 6_000);
    cluster.run_seconds(9);
    assert_eq!(cluster.executed, [""; 0], "the load has not lasted long enough");
    cluster.run_seconds(11);
    assert_eq!((cluster.executed[0].as_str(), cluster.busiest_share()), ("r100 splits into 3", 33));
    let event = "r100 was split by load into r1001, r1002, r100: it serves 0 reads and 6000 writes \
                 per second, 100 % of the cluster's load";
    assert!(cluster.events().iter().any(|text| text == event), "{:?}", cluster.events());
    assert!(cluster.decisions(RegionId(1_001)).contains(&format!("load-split: {event}")));

    // No further operator runs, even under a new placement leader, which starts without load data.
    let done = cluster.executed.clone();
    assert_eq!(done.len(), 3, "{done:?}");
    cluster.run_seconds(10 * MINUTE);
    assert!(cluster.load_split_status().starts_with("no store is overloaded"));
    cluster.failover();
    cluster.run_seconds(10 * MINUTE);
    assert_eq!(cluster.executed, done);
    let why = cluster.leader.describe_merge_check(&cluster.machine.state, FIRST, cluster.now);
    assert_eq!(why.unwrap(), "it is small, but the region has too much load");

    cluster.writes.clear();
    cluster.run_seconds(MINUTE);
    assert_eq!(cluster.regions.len(), 2, "{:?}", cluster.executed);
}

#[test]
fn a_hot_range_is_split_and_spread_despite_many_idle_regions() {
    let mut cluster = cluster(30);
    cluster.set_load(&["k000007"], 0..60, 1_200);
    cluster.run_seconds(30);
    assert_eq!(cluster.busiest_share(), 33, "{:?}", cluster.executed);
    let done = cluster.executed.clone();
    cluster.run_seconds(10 * MINUTE);
    assert_eq!(cluster.executed, done);
}

#[test]
fn load_is_not_split_if_it_is_low_brief_spread_or_movable() {
    // Regions are led round-robin, so every third has the same leader.
    for (prefixes, total, why) in [
        (&["k000001"][..], 960, "its load is below hot.split_load"),
        (&["k000001", "k000002", "k000003"], 90_000, "for long and by enough"),
        (&["k000001", "k000004", "k000007"], 90_000, "moving whole regions can even out the load"),
    ] {
        let mut cluster = cluster(9);
        cluster.set("schedule.paused", "hot-region");
        cluster.set_load(prefixes, 0..60, total);
        cluster.run_seconds(20);
        assert!(cluster.load_split_status().ends_with(why), "{}", cluster.load_split_status());
        cluster.set("schedule.paused", "");
        cluster.run_seconds(5 * MINUTE);
        assert_eq!(cluster.regions.len(), 10, "{:?}", cluster.executed);
    }

    let mut cluster = cluster(1);
    for _ in 0..10 {
        cluster.set_load(&["a"], 0..60, 1_800);
        cluster.run_seconds(4);
        cluster.writes.clear();
        cluster.run_seconds(13);
    }
    assert_eq!(cluster.executed, [""; 0]);
}

#[test]
fn regions_that_cannot_be_balanced_whole_are_split_until_they_can() {
    for prefixes in [&["k000001", "k000004"][..], &["k000001", "k000002", "k000003", "k000004"]] {
        let mut cluster = cluster(9);
        cluster.set_load(prefixes, 0..60, 48_000);
        cluster.run_seconds(5 * MINUTE);
        assert!(cluster.busiest_share() <= 38, "{:?}", cluster.executed);
        assert!(cluster.splits().split <= 3, "{:?}", cluster.executed);
        let done = cluster.executed.clone();
        cluster.run_seconds(20 * MINUTE);
        assert_eq!(cluster.executed, done);
    }
}

#[test]
fn a_region_is_split_until_its_writes_can_be_shared_by_all_stores() {
    for (stores, writes) in
        [(4, 24_000), (5, 2_400), (7, 2_400), (7, 24_000), (9, 2_400), (16, 24_000)]
    {
        let mut cluster = cluster(1);
        cluster.set_load(&["a"], 0..1_200, writes);
        cluster.run_seconds(30);
        for store in 4..=stores {
            cluster.join(store);
        }
        cluster.run_seconds(MINUTE);
        assert!(cluster.peak_writes() <= 115, "{stores} stores: {} %", cluster.peak_writes());
        // The leaders may need further splits, and the pauses between those double.
        cluster.run_seconds(3 * MINUTE);
        let done = cluster.executed.clone();
        cluster.run_seconds(6 * MINUTE);
        assert_eq!(cluster.executed, done, "{stores} stores");
    }
}

#[test]
fn a_declined_split_is_explained_once_and_tried_again() {
    let mut cluster = cluster(1);
    cluster.set_load(&["a"], 0..1, 6_000);
    cluster.run_seconds(10 * MINUTE);
    let LoadSplitCounts { split, declined } = cluster.splits();
    assert!(split == 0 && (10..=16).contains(&declined), "{:?}", cluster.executed);
    let events = cluster.events();
    let explained = |text: &&String| *text == "r100 overloads its store but is not split: one key";
    assert_eq!(events.iter().filter(explained).count(), 1, "{events:?}");
    // A refusal does not hold up repairs and moves.
    for _ in 0..MINUTE {
        cluster.run_seconds(1);
        assert!(!cluster.leader.operators().in_backoff(FIRST, cluster.leader.time_ms(cluster.now)));
    }

    cluster.set_load(&["a"], 0..60, 6_000);
    cluster.run_seconds(MINUTE);
    assert_eq!(cluster.busiest_share(), 33, "{:?}", cluster.executed);
}

#[test]
fn a_hot_spot_that_keeps_moving_leaves_few_regions() {
    let mut cluster = cluster(1);
    for step in 0..180 {
        cluster.set_load(&["a"], step * 60..(step + 1) * 60, 6_000);
        cluster.run_seconds(10);
    }
    assert!((3..=8).contains(&cluster.splits().split), "{:?}", cluster.executed);
}

#[test]
fn a_pending_load_split_survives_a_failover_and_a_manual_transfer_preempts_it() {
    let mut cluster = cluster(1);
    let store = cluster.stores.get_mut(&1).unwrap();
    (store.held_merge_orders, store.delays_all_orders) = (Some(Vec::new()), true);
    cluster.set_load(&["a"], 0..60, 6_000);
    cluster.run_seconds(15);
    cluster.failover();
    let goal = &cluster.leader.operators().of(FIRST).unwrap().goal;
    assert_eq!(*goal, OperatorGoal::SplitByLoad { parts: 3 });
    cluster.leader.transfer(FIRST, StoreId(2), cluster.now).unwrap().unwrap();
}

#[test]
fn splits_by_load_can_be_turned_off() {
    for (name, value) in [("hot.split_load", "0"), ("schedule.paused", "load-split")] {
        let mut cluster = cluster(1);
        cluster.set(name, value);
        cluster.set_load(&["a"], 0..60, 6_000);
        cluster.run_seconds(MINUTE);
        assert_eq!(cluster.executed, [""; 0]);
    }
}
