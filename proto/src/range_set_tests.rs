//! Compares every set of three ranges over a few keys with the ranges themselves.

use super::*;

const KEYS: [&str; 5] = ["", "a", "b", "c", "d"];

/// Returns all ranges between the keys, including empty, reversed and unbounded ones.
fn all_ranges() -> Vec<KeyRange> {
    KEYS.map(|start| KEYS.map(|end| KeyRange::new(start, end))).concat()
}

fn for_each_triple(mut check: impl FnMut([KeyRange; 3])) {
    let all = all_ranges();
    for first in &all {
        for second in &all {
            for third in &all {
                check([first.clone(), second.clone(), third.clone()]);
            }
        }
    }
}

fn keys_in(range: &KeyRange) -> impl Iterator<Item = &'static [u8]> {
    KEYS.map(str::as_bytes).into_iter().filter(|key| range.contains(key))
}

#[test]
fn a_set_contains_exactly_the_keys_of_its_ranges() {
    for_each_triple(|ranges| {
        let set = RangeSet::from_iter(ranges.clone());
        assert!(set.iter().all(has_keys));
        assert!(set.iter().is_sorted_by(|a, b| !a.end.is_empty() && a.end < b.start));
        assert_eq!(RangeSet::from_bounds(&set.to_bounds()), set);
        for key in KEYS.map(str::as_bytes) {
            assert_eq!(set.contains(key), ranges.iter().any(|range| range.contains(key)));
            let from_key = set.iter().filter(|range| range.end.is_empty() || *key < *range.end);
            assert!(set.iter_from(key).eq(from_key));
        }
    });
}

#[test]
fn a_removal_leaves_the_other_keys() {
    for_each_triple(|[first, second, removed]| {
        let set = RangeSet::from_iter([first, second]);
        let mut rest = set.clone();
        rest.remove(&removed);
        assert_eq!(rest, set.without(&RangeSet::from_iter([removed.clone()])));
        for key in KEYS.map(str::as_bytes) {
            assert_eq!(rest.contains(key), set.contains(key) && !removed.contains(key));
        }
    });
}

#[test]
fn a_range_overlaps_with_any_of_its_keys_and_is_covered_with_all() {
    for_each_triple(|[first, second, keys]| {
        let set = RangeSet::from_iter([first, second]);
        if has_keys(&keys) {
            assert_eq!(set.overlaps(&keys), keys_in(&keys).any(|key| set.contains(key)));
            assert_eq!(set.covers(&keys), keys_in(&keys).all(|key| set.contains(key)));
        }
    });
}

#[test]
fn sets_with_the_same_starts_and_other_ends_differ() {
    let until = |end| RangeSet::from_iter([KeyRange::new("a", end)]);
    assert_ne!(until("b"), until("c"));
}
