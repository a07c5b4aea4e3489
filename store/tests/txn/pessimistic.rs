//! Tests of pessimistic locks.

use quorate_proto::Tso;
use quorate_store::core::mvcc::*;

use crate::world::{Txn, World, key, keys, long_value, text, ts};

/// Returns a lock request for the space-separated keys `names`. The first one is the primary.
pub(crate) fn request(start: u64, names: &str, for_update: u64) -> PessimisticLock {
    let keys: Vec<_> = keys(names).into_iter().map(|key| (key, false)).collect();
    PessimisticLock {
        start_ts: ts(start),
        primary: keys[0].0.clone(),
        keys,
        ttl_ms: 100,
        for_update_ts: ts(for_update),
        min_commit_ts: Tso::ZERO,
        return_mode: ReturnMode::Nothing,
        only_if_exists: false,
        force: false,
    }
}

fn lock(world: &World, request: &PessimisticLock) -> Result<Vec<LockedKey>, MvccError> {
    world.apply(pessimistic_lock(&world.view(), request))
}

fn values(locked: Vec<LockedKey>) -> Vec<Option<String>> {
    locked.into_iter().map(|key| key.value.map(|value| text(&value))).collect()
}

fn is_write_conflict(result: &Result<Vec<LockedKey>, MvccError>, conflict_ms: u64) -> bool {
    matches!(result, Err(MvccError::WriteConflict { reason: ConflictReason::PessimisticRetry, conflict_commit_ts, .. })
        if conflict_commit_ts.physical_ms() == conflict_ms)
}

#[test]
fn all_keys_are_locked_or_none() {
    let world = World::default();
    assert_eq!(lock(&world, &request(10, "a b", 10)), Ok(vec![LockedKey::default(); 2]));
    assert!(world.lock("b").unwrap().is_pessimistic());
    world.write(10, "d", "v", 20);
    let blocked = lock(&world, &request(30, "c b", 30));
    assert!(matches!(blocked, Err(MvccError::Locked(info)) if info.key == key("b")));
    assert!(is_write_conflict(&lock(&world, &request(12, "c d", 12)), 20));
    assert!(world.lock("c").is_none());
}

#[test]
fn a_lock_request_can_return_the_newest_values() {
    let world = World::default();
    world.write(10, "a", &long_value('x'), 20);
    world.write(10, "b", "1", 20);
    world.delete(30, "b", 40);
    let lock_request =
        PessimisticLock { return_mode: ReturnMode::Values, ..request(15, "a b c", 50) };
    assert_eq!(values(lock(&world, &lock_request).unwrap()), [Some(long_value('x')), None, None]);
    // A retry returns the same values.
    assert_eq!(values(lock(&world, &lock_request).unwrap()), [Some(long_value('x')), None, None]);
    let lock_request = PessimisticLock { return_mode: ReturnMode::Existence, ..lock_request };
    let exist: Vec<_> = lock(&world, &lock_request)
        .unwrap()
        .into_iter()
        .map(|key| (key.exists, key.value))
        .collect();
    assert_eq!(exist, [(true, None), (false, None), (false, None)]);
}

#[test]
fn a_lock_is_taken_again_at_a_later_timestamp() {
    let world = World::default();
    lock(&world, &request(10, "k", 20)).unwrap();
    lock(&world, &request(10, "k", 30)).unwrap();
    assert_eq!(world.lock("k").unwrap().for_update_ts, ts(30));
    lock(&world, &request(10, "k", 25)).unwrap();
    assert_eq!(world.lock("k").unwrap().for_update_ts, ts(30), "for_update_ts never decreases");
    world.prewrite(&Txn::put(10, "k", "v").locked(30)).unwrap();
    assert!(matches!(lock(&world, &request(10, "k", 40)), Err(MvccError::Invalid(_))));
}

#[test]
fn stale_for_update_ts_gets_a_write_conflict() {
    let world = World::default();
    world.write(20, "k", "new", 30);
    assert!(is_write_conflict(&lock(&world, &request(10, "k", 29)), 30));
    assert!(lock(&world, &request(10, "k", 30)).is_ok());
}

/// Guards against TiKV bug #10570: the response had the previous value.
#[test]
fn forced_lock_returns_the_conflict_and_the_newest_value() {
    let world = World::default();
    world.write(20, "k", "new", 30);
    let forced = PessimisticLock { force: true, ..request(10, "k", 15) };
    let expected = LockedKey { exists: true, value: Some(key("new")), conflict_ts: Some(ts(30)) };
    assert_eq!(lock(&world, &forced), Ok(vec![expected.clone()]));
    assert_eq!(world.lock("k").unwrap().for_update_ts, ts(30));
    assert_eq!(lock(&world, &forced), Ok(vec![expected]), "a retry gets the same response");
    let several = PessimisticLock { force: true, ..request(10, "k l", 15) };
    assert!(matches!(lock(&world, &several), Err(MvccError::Invalid(_))));
}

#[test]
fn should_not_exist_fails_on_an_existing_value() {
    let world = World::default();
    world.write(20, "k", "v", 30);
    let must_not_exist = |for_update, force| {
        let mut request = PessimisticLock { force, ..request(10, "k", for_update) };
        request.keys[0].1 = true;
        request
    };
    assert_eq!(
        lock(&world, &must_not_exist(40, false)),
        Err(MvccError::AlreadyExists { key: key("k") })
    );
    // A write conflict takes precedence, because the key may be deleted by the time of the retry.
    assert!(is_write_conflict(&lock(&world, &must_not_exist(15, true)), 30));
    world.delete(40, "k", 50);
    assert!(lock(&world, &must_not_exist(50, false)).is_ok());
}

#[test]
fn keys_without_a_value_may_stay_unlocked() {
    let world = World::default();
    world.write(10, "a", "1", 20);
    let if_exists = PessimisticLock { only_if_exists: true, ..request(30, "a b", 30) };
    assert!(
        matches!(lock(&world, &if_exists), Err(MvccError::Invalid(_))),
        "only_if_exists requires returning values"
    );
    let if_exists = PessimisticLock { return_mode: ReturnMode::Values, ..if_exists };
    assert_eq!(values(lock(&world, &if_exists).unwrap()), [Some("1".to_owned()), None]);
    assert!(world.lock("a").is_some() && world.lock("b").is_none());
}

#[test]
fn rolled_back_transaction_gets_no_lock() {
    let world = World::default();
    world.rollback(10, "k").unwrap();
    let refused = Err(MvccError::RolledBack { start_ts: ts(10), key: key("k") });
    assert_eq!(lock(&world, &request(10, "k", 20)), refused);
    world.write(30, "k", "v", 40);
    assert_eq!(lock(&world, &request(10, "k", 50)), refused);
}

/// Guards against TiDB bug #43540, #40114: a request arrived after its transaction had ended, and
/// its lock stayed.
#[test]
fn a_late_request_locks_nothing_once_the_transaction_is_committed() {
    let world = World::default();
    let late = PessimisticLock { force: true, ..request(10, "k", 10) };
    lock(&world, &late).unwrap();
    world.prewrite(&Txn::put(10, "k", "v").locked(10)).unwrap();
    world.commit(10, "k", 20).unwrap();
    let refused = Err(MvccError::Committed { start_ts: ts(10), commit_ts: ts(20) });
    assert_eq!(lock(&world, &late), refused);
    world.write(30, "k", "v", 40);
    assert_eq!(lock(&world, &late), refused);
    assert!(world.lock("k").is_none());
}

#[test]
fn a_pessimistic_rollback_allows_relocking_and_keeps_newer_prewritten_and_foreign_locks() {
    let world = World::default();
    lock(&world, &request(10, "old new", 20)).unwrap();
    lock(&world, &request(10, "new", 30)).unwrap();
    lock(&world, &request(11, "other", 11)).unwrap();
    world.prewrite(&Txn::put(10, "written", "v")).unwrap();
    let keys: Vec<Key> =
        ["old", "new", "other", "written", "none"].map(|name| Key::new(name.as_bytes())).into();
    world.apply(pessimistic_rollback(&world.view(), ts(10), &keys, ts(20))).unwrap();
    let still_locked = ["old", "new", "other", "written"].map(|name| world.lock(name).is_some());
    assert_eq!(still_locked, [false, true, true, true]);
    assert!(lock(&world, &request(10, "old", 40)).is_ok(), "the key can be locked again");
}
