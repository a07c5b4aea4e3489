//! Tests of transactional point reads.

use quorate_proto::Tso;
use quorate_store::core::mvcc::*;

use crate::world::{Txn, World, key, keys, long_value, text, ts};

#[test]
fn a_read_sees_the_newest_commit_up_to_its_timestamp() {
    let world = World::default();
    let long = long_value('x');
    world.write(10, "k", "one", 20);
    world.write(30, "k", &long, 40);
    world.delete(50, "k", 60);
    world.write(70, "k", "", 80);
    for (at, expected) in
        [(19, "none"), (20, "one"), (39, "one"), (40, &long), (60, "none"), (80, ""), (999, "")]
    {
        assert_eq!(world.get(at, "k"), expected, "at {at}");
    }
    assert_eq!(world.get(100, "other"), "none");
    let found = get(&world.view(), &ReadAt::new(ts(45)), &key("k")).unwrap().unwrap();
    assert_eq!(found.commit_ts, ts(40));
}

#[test]
fn keys_with_a_common_prefix_are_distinct() {
    let world = World::default();
    for (name, value) in
        [("", "empty"), ("k", "1"), ("k\0", "2"), ("k\0\0\0\0\0\0\0", "3"), ("kk", "4")]
    {
        world.prewrite_at(&Txn::put(10, name, value).one_phase(), 20).unwrap();
    }
    assert_eq!(
        (world.get(30, ""), world.get(30, "k"), world.get(30, "k\0")),
        ("empty".into(), "1".into(), "2".into())
    );
    assert_eq!(world.get(30, "k\0\0\0\0\0\0\0"), "3");
    assert_eq!(world.get(30, "k\0\0"), "none");
}

#[test]
fn lock_blocks_reads_at_or_above_its_start_ts() {
    let world = World::default();
    world.write(10, "k", "old", 20);
    world.prewrite(&Txn::put(30, "p", "v").and_put("k", "new")).unwrap();
    assert_eq!(world.get(29, "k"), "old", "the transaction started after the read");
    assert_eq!(world.get(30, "k"), "locked by 30");
    assert_eq!(world.get(99, "k"), "locked by 30");
    let deleting = Txn::put(40, "q", "v").and("d", MutationKind::Delete);
    world.prewrite(&deleting).unwrap();
    assert_eq!(world.get(50, "d"), "locked by 40");
}

#[test]
fn locks_that_change_nothing_block_no_read() {
    let world = World::default();
    world.write(10, "k", "old", 20);
    world.write(10, "l", "old", 20);
    world.prewrite(&Txn::put(30, "p", "v").and("k", MutationKind::Lock)).unwrap();
    world
        .apply(pessimistic_lock(&world.view(), &crate::pessimistic::request(30, "l", 30)))
        .unwrap();
    assert_eq!((world.get(50, "k"), world.get(50, "l")), ("old".into(), "old".into()));
    // The commit record of the `Lock` mutation does not hide the value either.
    world.commit(30, "k", 60).unwrap();
    assert_eq!(world.get(70, "k"), "old");
}

#[test]
fn read_below_min_commit_ts_skips_the_lock() {
    let world = World::default();
    world.write(10, "k", "old", 20);
    let txn = Txn::put(30, "k", "new").with(|request| request.min_commit_ts = ts(50));
    world.prewrite(&txn).unwrap();
    assert_eq!((world.get(49, "k"), world.get(50, "k")), ("old".into(), "locked by 30".into()));
}

#[test]
fn read_honors_resolved_and_committed_locks() {
    let world = World::default();
    world.write(10, "k", "old", 20);
    world.prewrite(&Txn::put(30, "p", "v").and_put("k", "new")).unwrap();
    let with_resolved_lock = ReadAt { resolved_locks: vec![ts(30)], ..ReadAt::new(ts(50)) };
    assert_eq!(world.get_at(&with_resolved_lock, "k").unwrap().unwrap(), "old");
    let committed = ReadAt { committed_locks: vec![ts(30)], ..ReadAt::new(ts(50)) };
    assert_eq!(world.get_at(&committed, "k").unwrap().unwrap(), "new");
    // The same holds for a long value and for a delete.
    let long = long_value('x');
    world.prewrite(&Txn::put(31, "q", &long).and("d", MutationKind::Delete)).unwrap();
    let committed = ReadAt { committed_locks: vec![ts(31)], ..ReadAt::new(ts(50)) };
    assert_eq!(world.get_at(&committed, "q").unwrap().unwrap(), long);
    assert_eq!(world.get_at(&committed, "d"), Ok(None));
}

#[test]
fn max_ts_read_skips_a_primary_lock() {
    let world = World::default();
    world.write(10, "k", "old", 20);
    world.write(10, "l", "old", 20);
    world.prewrite(&Txn::put(30, "k", "new").and_put("l", "new")).unwrap();
    let newest = ReadAt::new(Tso::MAX);
    assert_eq!(world.get_at(&newest, "k").unwrap().unwrap(), "old");
    assert!(
        matches!(world.get_at(&newest, "l"), Err(MvccError::Locked(_))),
        "the transaction may be committed"
    );
}

/// Guards against TiKV bugs #8589 and #18117: an async commit transaction that still holds locks
/// may have been reported as committed.
#[test]
fn max_ts_read_does_not_skip_an_async_commit_lock() {
    let world = World::default();
    world.prewrite_at(&Txn::put(30, "k", "new").async_commit(), 40).unwrap();
    assert!(matches!(world.get_at(&ReadAt::new(Tso::MAX), "k"), Err(MvccError::Locked(_))));
}

#[test]
fn read_committed_ignores_locks() {
    let world = World::default();
    world.write(10, "k", "old", 20);
    world.prewrite(&Txn::put(30, "p", "v").and_put("k", "new")).unwrap();
    let at = ReadAt { ignores_locks: true, ..ReadAt::new(ts(50)) };
    assert_eq!(world.get_at(&at, "k").unwrap().unwrap(), "old");
}

/// Guards against TiKV bug #9069: one locked key made the response lose the other keys.
#[test]
fn batch_get_returns_values_and_locks() {
    let world = World::default();
    world.write(10, "a", "1", 20);
    world.write(10, "c", "3", 20);
    world.prewrite(&Txn::put(30, "p", "v").and_put("b", "2")).unwrap();
    let rows = batch_get(&world.view(), &ReadAt::new(ts(50)), &keys("c b missing a")).unwrap();
    let actual: Vec<_> = rows
        .into_iter()
        .map(|(key, row)| (text(&key), row.map(|found| text(&found.value)).map_err(|_| "locked")))
        .collect();
    let value = |value: &str| Ok(value.to_owned());
    let expected =
        [("c".into(), value("3")), ("b".into(), Err("locked")), ("a".into(), value("1"))];
    assert_eq!(actual, expected);
}
