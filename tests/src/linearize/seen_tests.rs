//! Tests of multi-word bitsets, which small histories do not exercise.

use super::seen::{Placed, SeenNodes};
use super::timeline::OpId;

const COMPLETED: usize = 130;
const TOTAL: usize = 300;

/// Returns a set with capacity [`TOTAL`] that contains `ids`.
fn set(ids: impl IntoIterator<Item = usize>) -> Placed {
    let mut placed = Placed::new(COMPLETED, TOTAL);
    ids.into_iter().for_each(|id| placed.insert(OpId(id)));
    placed
}

#[test]
fn every_operation_has_a_bit_of_its_own() {
    for id in 0..TOTAL {
        let mut placed = set([id]);
        let present: Vec<usize> = (0..TOTAL).filter(|&id| placed.contains(OpId(id))).collect();
        assert_eq!(present, [id]);
        placed.remove(OpId(id));
        assert!(!placed.contains(OpId(id)));
    }
}

#[test]
fn a_search_node_is_identified_by_its_operations_and_state() {
    let mut seen = SeenNodes::default();
    let prefixes = (0..=COMPLETED).map(|end| (0..end).collect::<Vec<_>>());
    let gaps = (0..COMPLETED - 1).map(|gap| (0..COMPLETED).filter(|&id| id != gap).collect());
    let singles = (1..COMPLETED).map(|id| vec![id]);
    let sets: Vec<Vec<usize>> = prefixes.chain(gaps).chain(singles).collect();
    for ids in &sets {
        assert!(seen.insert(&set(ids.clone()), &'x'), "{ids:?}");
        assert!(seen.insert(&set(ids.clone()), &'y'), "{ids:?}");
    }
    for ids in &sets {
        assert!(!seen.insert(&set(ids.clone()), &'x'), "{ids:?}");
    }
}

#[test]
fn node_is_subsumed_by_one_with_fewer_unknown_operations() {
    let mut seen = SeenNodes::default();
    let known = [0, 1, 2];
    let (a, b, c) = (COMPLETED, COMPLETED + 64, TOTAL - 1);
    let mut insert =
        |unknown: &[usize]| seen.insert(&set(known.iter().chain(unknown).copied()), &());
    assert!(insert(&[a, b]));
    assert!(!insert(&[a, b]));
    assert!(!insert(&[a, b, c]));
    assert!(insert(&[c]), "neither contains the other");
    assert!(insert(&[b]), "a subset is new");
    assert!(!insert(&[a, b]), "a superset is pruned");
    assert!(insert(&[]));
    assert!(!insert(&[a]));
}
