//! Tests of prewrite: conflict detection, assertions, and the locks that it writes.

use quorate_proto::Tso;
use quorate_store::core::mvcc::*;

use crate::pessimistic::request;
use crate::world::{Txn, World, key, long_value, ts};

pub(crate) fn conflict(result: Result<PrewriteOutcome, MvccError>) -> (ConflictReason, u64) {
    match result {
        Err(MvccError::WriteConflict { reason, conflict_commit_ts, .. }) => {
            (reason, conflict_commit_ts.physical_ms())
        }
        other => panic!("no conflict: {other:?}"),
    }
}

fn is_lock_not_found(result: &Result<PrewriteOutcome, MvccError>) -> bool {
    matches!(result, Err(MvccError::PessimisticLockNotFound { .. }))
}

#[test]
fn a_prewrite_locks_all_of_its_keys() {
    let world = World::default();
    let txn =
        Txn::put(10, "p", "v").and_put("k", &long_value('x')).with(|request| request.txn_size = 7);
    assert_eq!(world.prewrite(&txn), Ok(PrewriteOutcome::TwoPhase));
    let lock = world.lock("k").unwrap();
    assert_eq!((lock.kind, lock.primary, lock.start_ts), (LockKind::Put, key("p"), ts(10)));
    assert_eq!((lock.ttl_ms, lock.txn_size, lock.async_commit), (100, 7, None));
    assert_eq!(world.record_counts(), [("lock", 2), ("value", 1)].into());
}

#[test]
fn conflict_on_one_key_writes_nothing() {
    let world = World::default();
    world.write(10, "b", "old", 30);
    let before = world.record_counts();
    let txn = Txn::put(20, "a", "v").and_put("b", "v").and_put("c", "v");
    assert_eq!(conflict(world.prewrite(&txn)), (ConflictReason::Optimistic, 30));
    assert_eq!(world.record_counts(), before);
}

#[test]
fn all_conflicting_locks_are_returned_together() {
    let world = World::default();
    world.prewrite(&Txn::put(10, "a", "v")).unwrap();
    world.prewrite(&Txn::put(11, "c", "v")).unwrap();
    let txn = Txn::put(20, "a", "v").and_put("b", "v").and_put("c", "v");
    let Ok(PrewriteOutcome::Locked(locks)) = world.prewrite(&txn) else {
        panic!("expected conflicting locks")
    };
    let locks: Vec<_> = locks.into_iter().map(|info| (info.key, info.lock.start_ts)).collect();
    assert_eq!(locks, [(key("a"), ts(10)), (key("c"), ts(11))]);
    assert!(world.lock("b").is_none());
}

#[test]
fn commit_after_start_ts_is_a_write_conflict() {
    let world = World::default();
    world.write(10, "k", "old", 30);
    assert_eq!(conflict(world.prewrite(&Txn::put(29, "k", "v"))), (ConflictReason::Optimistic, 30));
    assert_eq!(world.prewrite(&Txn::put(31, "k", "v")), Ok(PrewriteOutcome::TwoPhase));
}

/// A `Lock` mutation changes no value, but must still prevent concurrent writes to the key.
#[test]
fn a_committed_lock_conflicts_like_a_write() {
    let world = World::default();
    world.prewrite(&Txn::new(10).and("k", MutationKind::Lock)).unwrap();
    world.commit(10, "k", 30).unwrap();
    assert_eq!(conflict(world.prewrite(&Txn::put(20, "k", "v"))), (ConflictReason::Optimistic, 30));
}

#[test]
fn an_insert_fails_on_a_live_value_only() {
    let world = World::default();
    let insert = |start| Txn::new(start).and("k", MutationKind::Insert(key("v")));
    world.write(10, "k", "old", 20);
    assert_eq!(world.prewrite(&insert(30)), Err(MvccError::AlreadyExists { key: key("k") }));
    // This also holds if a `Lock` record follows the value.
    world.prewrite(&Txn::new(31).and("k", MutationKind::Lock)).unwrap();
    world.commit(31, "k", 32).unwrap();
    assert_eq!(world.prewrite(&insert(33)), Err(MvccError::AlreadyExists { key: key("k") }));
    world.delete(40, "k", 50);
    assert_eq!(world.prewrite(&insert(60)), Ok(PrewriteOutcome::TwoPhase));
}

#[test]
fn check_not_exists_writes_nothing() {
    let world = World::default();
    world.write(10, "k", "old", 20);
    let check = |user_key: &str| Txn::put(30, "p", "v").and(user_key, MutationKind::CheckNotExists);
    assert_eq!(world.prewrite(&check("k")), Err(MvccError::AlreadyExists { key: key("k") }));
    assert!(world.lock("p").is_none());
    assert_eq!(world.prewrite(&check("new")), Ok(PrewriteOutcome::TwoPhase));
    assert!(world.lock("p").is_some() && world.lock("new").is_none());
}

#[test]
fn assertions_follow_their_level_and_are_reported_last() {
    let world = World::default();
    world.write(10, "k", "old", 20);
    world.write(31, "later", "v", 32);
    let with_assertion = |user_key: &str, assertion, assertion_level| {
        Txn::put(30, user_key, "v").with(|request| {
            request.assertion_level = assertion_level;
            request.mutations[0].assertion = assertion;
        })
    };
    for level in [AssertionLevel::Fast, AssertionLevel::Strict] {
        let error = world.prewrite(&with_assertion("k", Assertion::NotExist, level)).unwrap_err();
        let existing = (ts(10), ts(20));
        assert!(
            matches!(error, MvccError::AssertionFailed { existing_start_ts, existing_commit_ts, .. }
            if (existing_start_ts, existing_commit_ts) == existing)
        );
        let error = world.prewrite(&with_assertion("new", Assertion::Exist, level)).unwrap_err();
        assert!(matches!(error, MvccError::AssertionFailed { .. }));
        // A write conflict takes precedence, because it explains the failed assertion.
        let txn = with_assertion("k", Assertion::NotExist, level).and_put("later", "v");
        assert_eq!(conflict(world.prewrite(&txn)), (ConflictReason::Optimistic, 32));
    }
    let unchecked = with_assertion("k", Assertion::NotExist, AssertionLevel::Off);
    assert_eq!(world.prewrite(&unchecked), Ok(PrewriteOutcome::TwoPhase));
}

#[test]
fn fast_assertion_is_skipped_under_a_pessimistic_lock() {
    let world = World::default();
    world.write(10, "k", "old", 20);
    world.apply(pessimistic_lock(&world.view(), &request(30, "k", 30))).unwrap();
    let with_false_assertion = |assertion_level| {
        Txn::put(30, "k", "v").locked(30).with(|request| {
            request.assertion_level = assertion_level;
            request.mutations[0].assertion = Assertion::NotExist;
        })
    };
    let strict = world.prewrite(&with_false_assertion(AssertionLevel::Strict));
    assert!(matches!(strict, Err(MvccError::AssertionFailed { .. })));
    assert_eq!(
        world.prewrite(&with_false_assertion(AssertionLevel::Fast)),
        Ok(PrewriteOutcome::TwoPhase)
    );
}

#[test]
fn prewrite_keeps_the_ttl_and_timestamps_of_its_pessimistic_lock() {
    let world = World::default();
    let lock = PessimisticLock { ttl_ms: 5000, min_commit_ts: ts(45), ..request(30, "k", 40) };
    world.apply(pessimistic_lock(&world.view(), &lock)).unwrap();
    let txn = Txn::put(30, "k", "v").locked(35);
    assert_eq!(world.prewrite(&txn), Ok(PrewriteOutcome::TwoPhase));
    let lock = world.lock("k").unwrap();
    assert_eq!((lock.kind, lock.ttl_ms), (LockKind::Put, 5000));
    assert_eq!((lock.for_update_ts, lock.min_commit_ts), (ts(40), ts(45)));
}

#[test]
fn lost_pessimistic_lock_is_amended_only_if_the_key_is_unchanged() {
    let world = World::default();
    world.write(10, "k", "old", 20);
    let txn = |start| Txn::put(start, "k", "v").locked(start);
    assert!(is_lock_not_found(&world.prewrite(&txn(19))));
    assert_eq!(world.prewrite(&txn(21)), Ok(PrewriteOutcome::TwoPhase));
    assert!(is_lock_not_found(&world.prewrite(&txn(30))), "another transaction holds the lock");
}

/// Guards against TiKV bug #14311: the lock was lost in a leader change, another transaction
/// committed, and a delayed retry of the request locked the key again.
#[test]
fn a_pessimistic_lock_must_be_the_one_that_the_client_knows() {
    let world = World::default();
    let forced = PessimisticLock { force: true, ..request(10, "k", 10) };
    world.write(20, "k", "new", 30);
    world.apply(pessimistic_lock(&world.view(), &forced)).unwrap();
    let txn = |expected| {
        Txn::put(10, "k", "v").locked(10).with(|request| {
            request.mutations[0].expected_for_update_ts = Some(ts(expected));
        })
    };
    assert!(is_lock_not_found(&world.prewrite(&txn(10))));
    assert_eq!(world.prewrite(&txn(30)), Ok(PrewriteOutcome::TwoPhase));
}

/// Guards against TiKV bug #11187, #11264.
#[test]
fn unlocked_keys_are_rechecked_on_a_retry() {
    let world = World::default();
    world.write(20, "k", "new", 30);
    let txn = |is_retry| {
        Txn::put(10, "k", "v").with(|request| {
            request.for_update_ts = Some(ts(15));
            request.is_retry = is_retry;
        })
    };
    assert!(is_lock_not_found(&world.prewrite(&txn(true))));
    assert_eq!(world.prewrite(&txn(false)), Ok(PrewriteOutcome::TwoPhase));
}

#[test]
fn pessimistic_prewrite_supports_deferred_constraint_checks() {
    let world = World::default();
    world.write(20, "k", "new", 30);
    let txn = |start: u64| {
        Txn::new(start).and("k", MutationKind::Insert(key("v"))).with(|request| {
            request.for_update_ts = Some(ts(40));
            request.mutations[0].pessimistic = PessimisticAction::CheckConstraints;
        })
    };
    assert_eq!(conflict(world.prewrite(&txn(25))), (ConflictReason::LazyUniquenessCheck, 30));
    assert_eq!(world.prewrite(&txn(35)), Err(MvccError::AlreadyExists { key: key("k") }));
}

#[test]
fn optimistic_prewrite_over_its_own_pessimistic_lock_is_rejected() {
    let world = World::default();
    world.apply(pessimistic_lock(&world.view(), &request(10, "k", 10))).unwrap();
    assert!(matches!(world.prewrite(&Txn::put(10, "k", "v")), Err(MvccError::Invalid(_))));
}

#[test]
fn commit_below_min_commit_ts_is_rejected() {
    let world = World::default();
    let txn = Txn::put(10, "k", "v").with(|request| request.min_commit_ts = ts(50));
    world.prewrite(&txn).unwrap();
    let expired = world.commit(10, "k", 49).unwrap_err();
    assert!(
        matches!(expired, MvccError::CommitTsExpired { min_commit_ts, .. } if min_commit_ts == ts(50))
    );
    assert_eq!(world.commit(10, "k", 50), Ok(50));
    assert_eq!(world.view().safe_point, Tso::ZERO);
}
