//! Tests of commits and rollbacks, by the transaction's own client or by a lock resolver.

use std::collections::BTreeMap;

use quorate_proto::{KeyRange, Tso};
use quorate_store::core::mvcc::*;

use crate::pessimistic::request;
use crate::world::{Txn, World, key, long_value, ts};

#[test]
fn a_commit_makes_values_visible_and_frees_the_keys() {
    let world = World::default();
    world.prewrite(&Txn::put(10, "a", "1").and_put("b", &long_value('x'))).unwrap();
    assert_eq!(world.commit(10, "a b", 20), Ok(20));
    assert_eq!((world.get(20, "a"), world.get(20, "b")), ("1".into(), long_value('x')));
    assert_eq!(world.record_counts(), [("write", 2), ("value", 1)].into());
}

#[test]
fn a_commit_without_a_lock_is_refused_as_a_whole() {
    let world = World::default();
    world.prewrite(&Txn::put(10, "a", "1")).unwrap();
    let missing = Err(MvccError::TxnLockNotFound { start_ts: ts(10), key: key("b") });
    assert_eq!(world.commit(10, "a b", 20), missing);
    assert!(world.lock("a").is_some());
    world.rollback(10, "b").unwrap();
    assert_eq!(world.commit(10, "a b", 20), missing);
    world.prewrite(&Txn::put(15, "b", "1")).unwrap();
    assert_eq!(world.commit(10, "a b", 20), missing, "the lock belongs to another transaction");
}

#[test]
fn commit_ts_must_be_above_start_ts() {
    let world = World::default();
    world.prewrite(&Txn::put(10, "a", "1")).unwrap();
    for at in [9, 10] {
        assert!(matches!(world.commit(10, "a", at), Err(MvccError::Invalid(_))));
    }
}

#[test]
fn committing_a_pessimistic_lock_removes_it_and_writes_no_record() {
    let world = World::default();
    world.apply(pessimistic_lock(&world.view(), &request(10, "k", 10))).unwrap();
    assert_eq!(world.commit(10, "k", 20), Ok(20));
    assert_eq!(world.record_counts(), BTreeMap::new());
}

#[test]
fn a_rollback_removes_locks_and_their_values() {
    let world = World::default();
    world.prewrite(&Txn::put(10, "a", "1").and_put("b", &long_value('x'))).unwrap();
    world.prewrite(&Txn::put(11, "c", "other")).unwrap();
    assert_eq!(world.rollback(10, "a b c"), Ok(()));
    assert_eq!(world.record_counts(), [("lock", 1), ("rollback", 3)].into());
    assert_eq!(world.rollback(10, "a b c"), Ok(()));
}

fn run_cleanup(
    world: &World,
    start: u64,
    key_text: &str,
    now: u64,
) -> Result<CleanupOutcome, MvccError> {
    let now = if now == 0 { Tso::ZERO } else { ts(now) };
    world.apply(cleanup(&world.view(), ts(start), &key(key_text), now))
}

#[test]
fn cleanup_with_current_ts_respects_the_lock_ttl() {
    let world = World::default();
    world.prewrite(&Txn::put(10, "k", "1")).unwrap();
    assert!(
        matches!(run_cleanup(&world, 10, "k", 110), Err(MvccError::Locked(_))),
        "the TTL of 100 ms has not expired"
    );
    assert_eq!(run_cleanup(&world, 10, "k", 111), Ok(CleanupOutcome::RolledBack));
    world.prewrite(&Txn::put(20, "k", "1")).unwrap();
    assert_eq!(run_cleanup(&world, 20, "k", 0), Ok(CleanupOutcome::RolledBack));
    world.write(30, "k", "1", 40);
    assert_eq!(run_cleanup(&world, 30, "k", 0), Ok(CleanupOutcome::Committed(ts(40))));
    assert_eq!(run_cleanup(&world, 35, "k", 0), Ok(CleanupOutcome::RolledBack));
    assert!(world.prewrite(&Txn::put(35, "k", "late")).is_err());
}

/// Guards against client-rust bug #209: transactions that had been reported as committed were
/// rolled back.
#[test]
fn cleanup_does_not_roll_back_an_async_commit_lock() {
    let world = World::default();
    world.prewrite_at(&Txn::put(10, "p", "1").and_put("k", "2").async_commit(), 20).unwrap();
    for now in [0, 999] {
        let Ok(CleanupOutcome::Unknown(info)) = run_cleanup(&world, 10, "p", now) else {
            panic!("expected an unknown outcome")
        };
        assert_eq!(
            info.lock.async_commit,
            Some(vec![key("k")]),
            "the primary lists the secondaries"
        );
        assert!(world.lock("p").is_some());
    }
}

/// Resolves the locks of transactions given as (start, commit or `None` for a rollback), two locks
/// per page. Returns the number of pages.
fn resolve(world: &World, outcomes: &[(u64, Option<u64>)]) -> Result<usize, MvccError> {
    let outcomes: BTreeMap<_, _> =
        outcomes.iter().map(|(start, commit)| (ts(*start), commit.map(ts))).collect();
    let (mut rest, mut pages) = (Some(KeyRange::default()), 0);
    while let Some(range) = rest {
        let page =
            scan_locks(&world.view(), &range, 2, |start| outcomes.contains_key(&start)).unwrap();
        let keys: Vec<Key> = page.locks.into_iter().map(|(key, _)| key).collect();
        world.apply(resolve_locks(&world.view(), &outcomes, &keys))?;
        (rest, pages) = (page.rest, pages + 1);
    }
    Ok(pages)
}

#[test]
fn resolve_lock_covers_the_whole_region() {
    let world = World::default();
    let committed = Txn::put(10, "a", "1").and_put("c", "1").and_put("e", "1").and_put("g", "1");
    world.prewrite(&committed).unwrap();
    world.prewrite(&Txn::put(11, "b", "2").and_put("f", &long_value('x'))).unwrap();
    world.prewrite(&Txn::put(12, "d", "3")).unwrap();
    world.apply(pessimistic_lock(&world.view(), &request(10, "h", 10))).unwrap();
    assert_eq!(resolve(&world, &[(10, Some(20)), (11, None)]), Ok(4));
    assert_eq!((world.get(30, "a"), world.get(30, "g")), ("1".into(), "1".into()));
    assert_eq!((world.get(30, "b"), world.get(30, "d")), ("none".into(), "locked by 12".into()));
    assert_eq!(world.record_counts(), [("lock", 1), ("write", 4), ("rollback", 2)].into());
    assert!(world.prewrite(&Txn::put(11, "b", "late")).is_err());
}

/// Another transaction may lock a key between the lock scan and the release.
#[test]
fn resolve_lock_releases_only_the_named_transactions() {
    let world = World::default();
    world.prewrite(&Txn::put(12, "a", "1")).unwrap();
    let outcomes = BTreeMap::from([(ts(10), None)]);
    let keys = [Key::new(b"a"), Key::new(b"b")];
    world.apply(resolve_locks(&world.view(), &outcomes, &keys)).unwrap();
    assert_eq!(world.record_counts(), [("lock", 1)].into());
}

#[test]
fn scan_lock_filters_by_start_ts() {
    let world = World::default();
    world.prewrite(&Txn::put(10, "a", "1")).unwrap();
    world.prewrite(&Txn::put(20, "b", "1")).unwrap();
    world.apply(pessimistic_lock(&world.view(), &request(15, "c", 15))).unwrap();
    let find = |range: &KeyRange, limit| {
        let page = scan_locks(&world.view(), range, limit, |start| start <= ts(15)).unwrap();
        page.infos().map(|info| info.key).collect::<Vec<_>>()
    };
    assert_eq!(
        find(&KeyRange::default(), 0),
        [key("a"), key("c")],
        "pessimistic locks are included"
    );
    assert_eq!(find(&KeyRange::default(), 1), [key("a")]);
    assert_eq!(find(&encoded_range(b"b", b"d"), 0), [key("c")]);
}
