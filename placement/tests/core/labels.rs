//! Tests of failure domain levels and store locations.

use std::collections::BTreeMap;

use proptest::prelude::*;
use quorate_placement::core::cluster::labels::{
    BadLevels, Isolation, Levels, Location, LocationInterner,
};

fn labels(labels: &[(&str, &str)]) -> BTreeMap<String, String> {
    labels.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
}

fn locations(levels: &Levels, stores: &[BTreeMap<String, String>]) -> Vec<Location> {
    let mut interner = LocationInterner::new(levels);
    stores.iter().map(|labels| interner.locate(labels)).collect()
}

#[test]
fn isolation_levels_are_parsed_and_formatted() {
    assert_eq!(Levels::default().to_string(), "zone,rack,host");
    assert_eq!(Levels::parse(" zone , host ").unwrap().to_string(), "zone,host");
    assert_eq!(Levels::parse("").unwrap().names().len(), 0);
    assert_eq!(Levels::parse("zone,,host"), Err(BadLevels::Name(String::new())));
    assert_eq!(Levels::parse("zone,zone"), Err(BadLevels::Duplicate("zone".to_owned())));
    assert_eq!(Levels::parse("a,b,c,d,e,f,g,h,i"), Err(BadLevels::TooMany(9)));
    assert!(Levels::parse("zo ne").unwrap_err().to_string().contains("zone,rack,host"));
}

#[test]
fn stores_are_separated_at_the_widest_level_that_differs() {
    let levels = Levels::default();
    let stores = [
        labels(&[("zone", "a"), ("rack", "r1"), ("host", "h1")]),
        labels(&[("zone", "a"), ("rack", "r2"), ("host", "h1")]),
        labels(&[("zone", "b"), ("rack", "r1"), ("host", "h1")]),
        labels(&[("zone", "a"), ("rack", "r1"), ("host", "h2")]),
        labels(&[]),
    ];
    let places = locations(&levels, &stores);
    assert_eq!(places[0].separated_at(&places[0]), None);
    assert_eq!(places[0].separated_at(&places[1]), Some(1));
    assert_eq!(places[0].separated_at(&places[2]), Some(0));
    assert_eq!(places[0].separated_at(&places[3]), Some(2));
    assert_eq!(places[0].separated_at(&places[4]), None, "a store without labels may be anywhere");
}

#[test]
fn a_wider_level_outweighs_narrower_ones() {
    let levels = Levels::default();
    let store = |zone, host| labels(&[("zone", zone), ("host", host)]);
    let all = [store("a", "1"), store("a", "2"), store("b", "1"), store("b", "2"), store("c", "1")];
    let places = locations(&levels, &all);
    let group = |stores: &[usize]| {
        Isolation::among(&stores.iter().map(|store| places[*store]).collect::<Vec<_>>())
    };
    assert!(group(&[0, 2, 4]) > group(&[0, 1, 2]), "three zones are better than two");
    assert!(group(&[0, 1, 2]) > group(&[0, 1, 1]), "two zones are better than one");
    assert_eq!(group(&[0, 1, 2]).worse_at(&group(&[0, 2, 4])), Some(0));
    assert_eq!(group(&[0, 2, 4]).worse_at(&group(&[0, 1, 2])), None);
    // Five replicas in three zones: 2 + 2 + 1 is better than 3 + 1 + 1.
    assert!(group(&[0, 1, 2, 3, 4]) > group(&[0, 1, 1, 2, 4]));
}

proptest! {
    /// Adding a replica raises a group's isolation (its number of replica pairs in different
    /// failure domains) if and only if the replica is in such a pair.
    #[test]
    fn a_groups_isolation_is_the_sum_of_its_pairs(
        stores in proptest::collection::vec((0u8..3, 0u8..3, 0u8..3), 1..7),
    ) {
        let levels = Levels::default();
        let store_labels = stores.iter().map(|(zone, rack, host)| {
            let all = [("zone", zone), ("rack", rack), ("host", host)];
            // 0: no label.
            let set = all.iter().filter(|(_, value)| **value != 0);
            set.map(|(name, value)| (name.to_string(), value.to_string())).collect()
        });
        let store_labels: Vec<BTreeMap<String, String>> = store_labels.collect();
        let places = locations(&levels, &store_labels);
        let (last, others) = places.split_last().unwrap();
        let (with_last, without_last) = (Isolation::among(&places), Isolation::among(others));
        let contribution = Isolation::of(last, others.iter().copied());
        prop_assert!(with_last >= without_last);
        prop_assert_eq!(with_last == without_last, contribution == Isolation::default());
    }
}

#[test]
fn a_voter_without_a_zone_cedes_a_majority_that_it_could_prevent() {
    // One character per store: the target, then the other voters. `?` has no labels.
    for (zones, cedes) in [
        ("aab", true),
        ("aa?", true),
        ("baa", true),
        ("cab", false),
        ("aaa", false),
        ("a??", false),
    ] {
        let store = |(host, zone): (usize, char)| match zone {
            '?' => labels(&[]),
            _ => labels(&[("zone", &zone.to_string()), ("host", &host.to_string())]),
        };
        let stores = Vec::from_iter(zones.chars().enumerate().map(store));
        let places = locations(&Levels::default(), &stores);
        let level = Location::default().cedes_majority(&places[0], places[1..].iter().copied());
        assert_eq!(level, cedes.then_some(0), "{zones}");
    }
}
