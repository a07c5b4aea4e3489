//! Tests that MVCC garbage collection removes old versions and nothing else.

use proptest::prelude::*;
use quorate_engine::Engine;
use quorate_proto::{KeyRange, Tso};
use quorate_store::core::mvcc::*;

use crate::pessimistic::request;
use crate::world::{Txn, World, key, long_value, ts};

/// Runs GC to completion at the safe point `safe_ms`, and returns the number of pages (batches
/// bounded by `limits`).
fn run(world: &mut World, safe_ms: u64, limits: GcLimits) -> usize {
    let (mut next_cursor, mut pages) = (Some(GcCursor::default()), 0);
    world.safe_point = ts(safe_ms);
    while let Some(cursor) = next_cursor {
        let view = world.view();
        let found = collect(&view, &KeyRange::default(), ts(safe_ms), cursor, limits).unwrap();
        world.engine.write(found.0).unwrap();
        (next_cursor, pages) = (found.1, pages + 1);
    }
    pages
}

#[test]
fn the_newest_value_at_the_safe_point_stays() {
    let mut world = World::default();
    world.write(10, "k", &long_value('x'), 20);
    world.write(30, "k", &long_value('y'), 40);
    world.write(50, "k", "new", 60);
    world.prewrite(&Txn::new(61).and("k", MutationKind::Lock)).unwrap();
    world.commit(61, "k", 62).unwrap();
    run(&mut world, 45, GcLimits::default());
    assert_eq!((world.get(45, "k"), world.get(60, "k")), (long_value('y'), "new".into()));
    assert_eq!(world.record_counts(), [("write", 3), ("value", 1)].into());
    run(&mut world, 100, GcLimits::default());
    assert_eq!(world.record_counts(), [("write", 1)].into());
    assert_eq!(world.get(100, "k"), "new");
}

#[test]
fn delete_is_collected_with_the_versions_it_hides() {
    let mut world = World::default();
    for round in 0..10 {
        world.write(10 + 2 * round, "k", &long_value('x'), 11 + 2 * round);
    }
    world.delete(40, "k", 50);
    let small_pages = GcLimits { records: 100, deletions: 3 };
    assert!(run(&mut world, 49, small_pages) > 3);
    assert_eq!(world.get(49, "k"), long_value('x'));
    assert!(run(&mut world, 50, small_pages) >= 2);
    assert_eq!(world.record_counts(), [].into());
}

#[test]
fn key_with_more_versions_than_one_page_is_collected() {
    let mut world = World::default();
    for round in 0..50 {
        world.write(10 + 2 * round, "k", "v", 11 + 2 * round);
    }
    run(&mut world, 12, GcLimits { records: 5, deletions: 5 });
    assert_eq!(world.record_counts(), [("write", 50)].into());
    run(&mut world, 99, GcLimits { records: 5, deletions: 5 });
    assert_eq!(world.record_counts(), [("write", 6)].into());
}

/// If a delayed retry were accepted below the safe point, it could revive a transaction that was
/// rolled back.
#[test]
fn requests_below_the_safe_point_are_refused() {
    let mut world = World::default();
    world.write(10, "k", "v", 20);
    world.rollback(30, "k").unwrap();
    world.rollback(50, "k").unwrap();
    run(&mut world, 40, GcLimits::default());
    assert_eq!(world.record_counts(), [("write", 1), ("rollback", 1)].into());
    let old = |ms: u64| MvccError::TooOld { ts: ts(ms), safe_point: ts(40) };
    assert_eq!(world.prewrite(&Txn::put(30, "k", "late")), Err(old(30)));
    assert_eq!(world.prewrite(&Txn::put(40, "k", "late")), Err(old(40)));
    let lock = world.apply(pessimistic_lock(&world.view(), &request(30, "k", 60)));
    assert_eq!(lock, Err(old(30)));
    assert_eq!(world.get_at(&ReadAt::new(ts(39)), "k"), Err(old(39)));
    assert_eq!(world.get(40, "k"), "v");
    assert!(matches!(
        scan(
            &world.view(),
            &ReadAt::new(ts(39)),
            &TxnScan {
                range: KeyRange::default(),
                reverse: false,
                limit: 1,
                max_bytes: 9,
                key_only: true,
                sample_step: 0,
            }
        ),
        Err(TxnFailure::Txn(MvccError::TooOld { .. }))
    ));
    assert!(world.prewrite(&Txn::put(50, "k", "late")).is_err(), "GC removed the rollback at 50");
    assert_eq!(world.prewrite(&Txn::put(51, "k", "new")), Ok(PrewriteOutcome::TwoPhase));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]

    /// Reads at and above the safe point return the same results before and after GC, for any GC
    /// page size.
    #[test]
    fn gc_does_not_change_reads_at_or_above_the_safe_point(
        changes in prop::collection::vec((0_u8..4, 0_u8..4), 1..40),
        safe_ms in 10_u64..100,
        records in 1_usize..8,
        deletions in 1_usize..5,
    ) {
        let mut world = World::default();
        for (round, (number, change)) in changes.into_iter().enumerate() {
            let (start, name) = (10 + 2 * round as u64, format!("k{number}"));
            let kind = match change {
                0 => MutationKind::Delete,
                1 => MutationKind::Lock,
                2 => MutationKind::Put(key(&long_value('x'))),
                _ => MutationKind::Put(key(&start.to_string())),
            };
            world.prewrite(&Txn::new(start).and(&name, kind)).unwrap();
            world.commit(start, &name, start + 1).unwrap();
        }
        let read_all = |world: &World| -> Vec<String> {
            (safe_ms..100).flat_map(|ms| (0..4).map(move |n| (ms, format!("k{n}"))))
                .map(|(ms, name)| world.get(ms, &name)).collect()
        };
        let before = read_all(&world);
        run(&mut world, safe_ms, GcLimits { records, deletions });
        prop_assert_eq!(read_all(&world), before);
        // A second pass finds no more garbage.
        let done = world.record_counts();
        run(&mut world, safe_ms, GcLimits::default());
        prop_assert_eq!(world.record_counts(), done);
        prop_assert!(world.view().safe_point > Tso::ZERO);
    }
}
