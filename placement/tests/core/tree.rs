//! Tests of the region tree: scenarios, and comparison with a naive model.

use proptest::prelude::*;
use quorate_placement::core::cluster::tree::{MAX_FORMER, RegionStatus, RegionTree, Stale};
use quorate_proto::{KeyRange, Region, RegionId, StoreId, Term};

use crate::support::{region, status_led_by};

fn tree_of(infos: impl IntoIterator<Item = RegionStatus>) -> RegionTree {
    let mut tree = RegionTree::default();
    for info in infos {
        tree.insert(info).unwrap();
    }
    tree
}

#[test]
fn an_unmeasured_region_keeps_its_known_size_unless_its_range_is_new() {
    let report = |region: &Region, term, bytes, is_unmeasured| {
        let mut info = status_led_by(region, 1, term);
        (info.stats.bytes, info.stats.keys) = (bytes, bytes / 10);
        (info.stats.is_unmeasured, info.stats.cannot_split) = (is_unmeasured, bytes > 500);
        info
    };
    let (first, second) = (region(1, "", "m", 1), region(2, "m", "", 1));
    let mut tree = tree_of([report(&first, 6, 900, false), report(&second, 6, 100, false)]);
    tree.insert(report(&first, 7, 0, true)).unwrap();
    assert_eq!((tree.total_size(), tree.unsplittable().count()), ((1_000, 100), 1));
    tree.insert(report(&first, 7, 300, false)).unwrap();
    assert_eq!((tree.total_size(), tree.unsplittable().count()), ((400, 40), 0));
    tree.insert(report(&region(1, "", "", 3), 7, 410, true)).unwrap();
    assert_eq!(tree.total_size(), (410, 41));
}

#[test]
fn a_split_replaces_the_parent_in_either_order() {
    let parent = status_led_by(&region(1, "", "", 1), 1, 6);
    let left = status_led_by(&region(1, "", "m", 2), 1, 6);
    let right = status_led_by(&region(2, "m", "", 2), 1, 6);
    for order in [[&left, &right], [&right, &left]] {
        let mut tree = tree_of([parent.clone()]);
        for child in order {
            assert!(tree.insert(child.clone()).unwrap().route_changed);
        }
        assert_eq!(tree.len(), 2);
        assert_eq!(tree.find(b"").unwrap().region.id, RegionId(1));
        assert_eq!(tree.find(b"m").unwrap().region.id, RegionId(2));
        // A late report of the parent, from a store that missed the split.
        assert_eq!(tree.insert(parent.clone()), Err(Stale::Epoch(RegionId(1))));
    }
    // Only the right half is known so far. A late report of the parent must not replace it.
    let mut tree = tree_of([parent.clone()]);
    let inserted = tree.insert(right.clone()).unwrap();
    assert_eq!(inserted.evicted, [RegionId(1)]);
    let stale = Stale::Overlap { region: RegionId(1), known: RegionId(2) };
    assert_eq!(tree.insert(parent), Err(stale));
    assert!(tree.find(b"a").is_none(), "the stale parent must not cover the left half");
}

#[test]
fn a_report_from_an_older_term_is_ignored() {
    let mut tree = tree_of([status_led_by(&region(1, "", "", 1), 2, 7)]);
    let late = status_led_by(&region(1, "", "", 1), 1, 6);
    assert_eq!(tree.insert(late.clone()), Err(Stale::Term(RegionId(1))));
    // With a newer epoch, the epoch is accepted but the leader is not.
    let mut newer = late;
    newer.region.epoch.conf_ver = 2;
    assert!(tree.insert(newer).unwrap().route_changed);
    let info = tree.get(RegionId(1)).unwrap();
    assert_eq!((info.region.epoch.conf_ver, info.term), (2, Term(7)));
    assert_eq!(info.leader.unwrap().store, StoreId(2));
}

#[test]
fn an_insertion_reports_whether_a_route_changed() {
    let mut tree = tree_of([status_led_by(&region(1, "", "", 1), 1, 6)]);
    let mut again = status_led_by(&region(1, "", "", 1), 1, 6);
    again.stats.keys = 5;
    let inserted = tree.insert(again).unwrap();
    assert!(!inserted.route_changed);
    assert_eq!(tree.get(RegionId(1)).unwrap().stats.keys, 5);
    assert!(tree.insert(status_led_by(&region(1, "", "", 1), 3, 7)).unwrap().route_changed);
}

#[test]
fn the_number_of_remembered_replaced_regions_is_bounded() {
    let mut tree = tree_of([]);
    for version in 1..MAX_FORMER as u64 + 4 {
        // Each region replaces the previous one.
        tree.insert(status_led_by(&region(version, "", "", version), 1, 6)).unwrap();
    }
    let (first, second) = (RegionId(1), RegionId(2));
    assert!(tree.former(first).is_some());
    assert_eq!(tree.evict_oldest_former(), Some(first));
    assert_eq!(tree.evict_oldest_former(), Some(second));
    assert_eq!(tree.evict_oldest_former(), None);
    assert!(tree.former(RegionId(3)).is_some() && tree.former(second).is_none());
}

#[test]
fn lookups_at_the_edges() {
    let tree = tree_of([
        status_led_by(&region(1, "", "b", 1), 1, 6),
        status_led_by(&region(2, "b", "d", 1), 1, 6),
        status_led_by(&region(3, "f", "", 1), 1, 6),
    ]);
    let id = |info: Option<&std::sync::Arc<RegionStatus>>| info.map(|info| info.region.id.0);
    assert_eq!(id(tree.find(b"")), Some(1));
    assert_eq!(id(tree.find(b"a\xff")), Some(1));
    assert_eq!(id(tree.find(b"b")), Some(2));
    assert_eq!(id(tree.find(b"d")), None);
    assert_eq!(id(tree.find(b"z")), Some(3));
    assert_eq!(id(tree.left_neighbour(b"b")), Some(1));
    assert_eq!(id(tree.left_neighbour(b"")), None);
    assert_eq!(id(tree.left_neighbour(b"f")), None, "no region covers the keys just below f");
    let range = KeyRange::new("c", "g");
    let ids: Vec<u64> = tree.overlapping(&range).map(|info| info.region.id.0).collect();
    assert_eq!(ids, [2, 3]);
    let all = KeyRange::default();
    assert_eq!(tree.overlapping(&all).count(), 3);
}

#[test]
fn ten_thousand_regions_are_looked_up_and_updated() {
    let key = |number: u64| if number == 0 { String::new() } else { format!("{number:08}") };
    let regions = 10_000u64;
    let end = |number| if number + 1 == regions { String::new() } else { key(number + 1) };
    let mut tree = tree_of((0..regions).map(|number| {
        status_led_by(&region(number + 1, &key(number), &end(number), 1), number % 3 + 1, 6)
    }));
    assert_eq!(tree.len(), 10_000);
    for number in 0..regions {
        let looked_up = tree.find(format!("{number:08}x").as_bytes()).unwrap();
        assert_eq!(looked_up.region.id.0, number + 1);
        tree.clear_leader(RegionId(number + 1), StoreId(1));
    }
    assert_eq!(tree.iter().filter(|info| !info.leader_reported).count(), 3_334);
}

/// A naive implementation of the same rules over a list.
#[derive(Default)]
struct Naive(Vec<RegionStatus>);

impl Naive {
    fn insert(&mut self, info: RegionStatus) {
        let mut info = info;
        if let Some(known) = self.0.iter().find(|known| known.region.id == info.region.id) {
            let older = info.region.epoch.is_stale_against(known.region.epoch);
            let same = info.region.epoch == known.region.epoch;
            if older || (same && info.term < known.term) {
                return;
            }
            if info.term < known.term {
                info.term = known.term;
                info.leader = known.leader;
            }
        }
        let overlaps = |known: &&RegionStatus| {
            known.region.id != info.region.id && known.region.range.overlaps(&info.region.range)
        };
        if self
            .0
            .iter()
            .filter(overlaps)
            .any(|known| known.region.epoch.version >= info.region.epoch.version)
        {
            return;
        }
        self.0.retain(|known| {
            known.region.id != info.region.id && !known.region.range.overlaps(&info.region.range)
        });
        self.0.push(info);
        self.0.sort_by(|left, right| left.region.range.start.cmp(&right.region.range.start));
    }

    fn find(&self, key: &[u8]) -> Option<&Region> {
        self.0.iter().map(|info| &info.region).find(|region| region.range.contains(key))
    }
}

fn infos() -> impl Strategy<Value = RegionStatus> {
    (1u64..9, 0u8..12, 1u8..9, 1u64..9, 1u64..4, 1u64..4).prop_map(
        |(id, start, length, version, store, term)| {
            let end = start + length;
            let key = |number: u8| if number == 0 { String::new() } else { format!("{number:02}") };
            let end = if end > 14 { String::new() } else { key(end) };
            // An epoch determines the region's range.
            let version = version * 1_000 + u64::from(start) * 30 + u64::from(length);
            let mut info = status_led_by(&region(id, &key(start), &end, version), store, term);
            info.stats.bytes = id * 100 + term;
            info.last_index.0 = term % 2;
            info
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]
    #[test]
    fn tree_matches_a_reference_model(reports in proptest::collection::vec(infos(), 1..60)) {
        let (mut tree, mut naive) = (RegionTree::default(), Naive::default());
        for info in reports {
            let known = tree.get(info.region.id).map(|known| known.region.epoch);
            let id = info.region.id;
            let _ = tree.insert(info.clone());
            naive.insert(info);
            if let (Some(before), Some(after)) = (known, tree.get(id)) {
                prop_assert!(!after.region.epoch.is_stale_against(before));
            }
            let all = KeyRange::default();
            let listed: Vec<_> = tree.overlapping(&all).map(|info| info.as_ref().clone()).collect();
            prop_assert_eq!(&listed, &naive.0);
            prop_assert_eq!(listed.len(), tree.len());
            for pair in listed.windows(2) {
                prop_assert!(!pair[0].region.range.overlaps(&pair[1].region.range));
            }
            for number in 0..=14u8 {
                let key = format!("{number:02}");
                let found = tree.find(key.as_bytes()).map(|info| &info.region);
                prop_assert_eq!(found, naive.find(key.as_bytes()));
            }
            let holes: Vec<_> = all.holes(naive.0.iter().map(|info| &info.region.range)).collect();
            prop_assert_eq!(tree.is_complete(), holes.is_empty());
            prop_assert_eq!(tree.holes(), holes);
            for store in (1..=3).map(StoreId) {
                let scanned = tree.iter().filter(|info| info.reported_leader() == Some(store));
                prop_assert!(tree.led_by(store).eq(scanned));
                prop_assert!(tree.hosted_by(store).eq(tree.iter()));
            }
            // The indexes do not depend on the order of past insertions.
            let rebuilt = tree_of(naive.0.iter().cloned());
            prop_assert!(tree.stores().eq(rebuilt.stores()));
            prop_assert!(tree.unsteady().eq(rebuilt.unsteady()));
            prop_assert_eq!(tree.steady_by_voters(), rebuilt.steady_by_voters());
            prop_assert!(tree.voter_layouts().eq(rebuilt.voter_layouts()));
            let range = KeyRange::new("03", "09");
            let within: Vec<_> = tree.overlapping(&range).map(|info| info.region.id).collect();
            let naive_within: Vec<_> = naive.0.iter().map(|info| &info.region)
                .filter(|region| region.range.overlaps(&range)).map(|region| region.id).collect();
            prop_assert_eq!(within, naive_within);
        }
    }
}

#[test]
fn garbage_collection_has_reached_the_minimum_of_all_regions() {
    let mut tree = RegionTree::default();
    let mut report = |id, start, end, version, collected| {
        let mut info = status_led_by(&region(id, start, end, version), 1, 6);
        info.stats.collected_ts.0 = collected;
        tree.insert(info).unwrap();
        tree.min_collected_ts().0
    };
    assert_eq!(report(1, "", "m", 1, 5), 5);
    assert_eq!(report(2, "m", "t", 1, 7), 5);
    assert_eq!(report(1, "", "m", 1, 9), 7);
    assert_eq!(report(1, "", "t", 2, 9), 9, "a merged region no longer counts");
}
