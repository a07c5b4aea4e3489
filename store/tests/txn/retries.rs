//! Tests of delayed and retried requests, which have caused data loss in other implementations.

use quorate_proto::Tso;
use quorate_store::core::mvcc::*;

use crate::prewrites::conflict;
use crate::world::{Txn, World, key, long_value, ts};

/// Guards against TiKV bug #1649, #7364: the rollback was collapsed or hidden, and the late
/// prewrite succeeded.
#[test]
fn a_late_prewrite_fails_after_a_rollback_however_long_ago() {
    let world = World::default();
    let txn = Txn::put(10, "k", "v");
    world.prewrite(&txn).unwrap();
    world.rollback(10, "k").unwrap();
    // Later rollbacks and commits must not hide the rollback record at 10.
    for start in [11, 12, 13] {
        world.rollback(start, "k").unwrap();
    }
    assert_eq!(conflict(world.prewrite(&txn)).0, ConflictReason::SelfRolledBack);
    world.write(20, "k", "new", 30);
    assert!(world.prewrite(&txn).is_err());
    world.delete(40, "k", 50);
    assert!(world.prewrite(&txn).is_err());
    assert!(world.lock("k").is_none());
}

#[test]
fn a_prewrite_that_comes_after_its_rollback_fails() {
    let world = World::default();
    world.rollback(10, "k").unwrap();
    let late = world.prewrite(&Txn::put(10, "k", "v"));
    assert_eq!(conflict(late).0, ConflictReason::SelfRolledBack);
}

/// Guards against TiKV bug #8349, #8439: a rollback record and another transaction's commit record
/// with the same timestamp overwrote each other.
#[test]
fn rollback_and_commit_at_the_same_timestamp_are_both_kept() {
    for rollback_first in [true, false] {
        let world = World::default();
        let rolled_back = Txn::put(20, "k", "v");
        if rollback_first {
            world.rollback(20, "k").unwrap();
        }
        world.write(10, "k", "other", 20);
        if !rollback_first {
            world.rollback(20, "k").unwrap();
        }
        assert_eq!(world.get(30, "k"), "other");
        assert_eq!(conflict(world.prewrite(&rolled_back)).0, ConflictReason::SelfRolledBack);
        let error = world.commit(20, "k", 40).unwrap_err();
        assert!(
            matches!(error, MvccError::TxnLockNotFound { .. }),
            "expected TxnLockNotFound, as the commit record is another transaction's; got {error}"
        );
    }
}

#[test]
fn a_repeated_prewrite_finds_its_lock() {
    let world = World::default();
    let txn = Txn::put(10, "k", "v").and_put("l", "v");
    assert_eq!(world.prewrite(&txn), Ok(PrewriteOutcome::TwoPhase));
    let before = world.lock("k");
    assert_eq!(world.prewrite(&txn), Ok(PrewriteOutcome::TwoPhase));
    assert_eq!(world.lock("k"), before);
}

/// Guards against TiKV bug #10600, TiDB bug #26359: the retry locked the key again, and the
/// transaction committed twice.
#[test]
fn a_prewrite_repeated_after_the_commit_succeeds_and_does_nothing() {
    let world = World::default();
    let txn = Txn::put(10, "k", "v").and_put("l", "v");
    let attempts = [
        (txn.clone(), PrewriteOutcome::TwoPhase),
        (txn.clone().async_commit(), PrewriteOutcome::Async(ts(20))),
        (txn.clone().one_phase(), PrewriteOutcome::Committed(ts(20))),
    ];
    world.prewrite(&txn).unwrap();
    world.commit(10, "k l", 20).unwrap();
    let before = world.record_counts();
    for (late, expected) in &attempts {
        assert_eq!(world.prewrite_at(late, 99), Ok(expected.clone()));
        assert_eq!(world.record_counts(), before);
    }
    // tikv #12369: another transaction has locked or overwritten the key since.
    world.prewrite(&Txn::put(30, "k", "new")).unwrap();
    for (late, expected) in &attempts {
        assert_eq!(world.prewrite_at(late, 99), Ok(expected.clone()));
    }
    world.commit(30, "k", 40).unwrap();
    for (late, expected) in attempts {
        assert_eq!(world.prewrite_at(&late, 99), Ok(expected));
    }
}

/// The `is_retry_request` flag cannot be relied on: a duplicate made by the network lacks it.
#[test]
fn a_pessimistic_prewrite_repeated_after_the_commit_does_nothing() {
    let world = World::default();
    let unlocked = Txn::put(10, "k", "v").with(|request| request.for_update_ts = Some(ts(10)));
    let locked = Txn::put(10, "k", "v").locked(10);
    world.prewrite(&unlocked).unwrap();
    world.commit(10, "k", 20).unwrap();
    for late in [unlocked, locked] {
        assert_eq!(world.prewrite(&late), Ok(PrewriteOutcome::TwoPhase));
        assert!(world.lock("k").is_none());
    }
}

/// Guards against TiKV bug #12615: the retry got an error that its commit timestamp was too large.
#[test]
fn retry_after_commit_ignores_max_commit_ts() {
    let world = World::default();
    let txn = Txn::put(10, "k", "v").one_phase().with(|request| {
        request.mode = CommitMode::OnePhase { max_commit_ts: ts(30) };
    });
    assert_eq!(world.prewrite_at(&txn, 20), Ok(PrewriteOutcome::Committed(ts(20))));
    assert_eq!(world.prewrite_at(&txn, 99), Ok(PrewriteOutcome::Committed(ts(20))));
    assert!(world.lock("k").is_none());
}

/// Guards against TiKV bug #10468, #10551, #10552. A retry must not take its transaction's rollback
/// record for a commit record and succeed.
#[test]
fn own_rollback_record_is_not_mistaken_for_a_commit() {
    let world = World::default();
    world.rollback(10, "k").unwrap();
    world.write(20, "k", "other", 30);
    let txn = Txn::put(10, "k", "v");
    for late in [txn.clone(), txn.clone().async_commit(), txn.clone().one_phase(), txn.locked(10)] {
        assert!(world.prewrite_at(&late, 40).is_err());
    }
    assert!(world.commit(10, "k", 40).is_err());
    assert_eq!(world.rollback(10, "k"), Ok(()), "a repeated rollback must succeed");
}

/// Guards against TiKV bug #9884: if a retry reported async commit after a fallback to 2PC, the
/// client would wrongly consider the transaction committed.
#[test]
fn retry_after_fallback_stays_2pc() {
    let world = World::default();
    let txn = Txn::put(10, "k", "v").and_put("l", "v").async_commit().with(|request| {
        request.mode = CommitMode::Async { secondaries: vec![key("l")], max_commit_ts: ts(15) };
    });
    assert_eq!(world.prewrite_at(&txn, 20), Ok(PrewriteOutcome::TwoPhase));
    assert_eq!(world.prewrite_at(&txn, 20), Ok(PrewriteOutcome::TwoPhase));
    // The same holds if further keys of the transaction arrive later.
    let rest = txn.clone().and_put("m", "v").with(|request| {
        request.mode = CommitMode::Async { secondaries: Vec::new(), max_commit_ts: Tso::ZERO };
    });
    assert_eq!(world.prewrite_at(&rest, 20), Ok(PrewriteOutcome::TwoPhase));
    assert!(["k", "l", "m"].iter().all(|name| world.lock(name).unwrap().async_commit.is_none()));
    let one_phase = txn.one_phase();
    assert_eq!(world.prewrite_at(&one_phase, 20), Ok(PrewriteOutcome::TwoPhase));
    assert!(world.lock("k").is_some(), "the retry must not use 1PC either");
}

#[test]
fn a_repeated_commit_succeeds_and_a_late_rollback_does_not() {
    let world = World::default();
    world.write(10, "k", &long_value('x'), 20);
    let before = world.record_counts();
    assert_eq!(world.commit(10, "k", 20), Ok(20));
    assert_eq!(world.commit(10, "k", 25), Ok(20), "a retry must return the first commit_ts");
    let refused = Err(MvccError::Committed { start_ts: ts(10), commit_ts: ts(20) });
    assert_eq!(world.rollback(10, "k"), refused);
    assert_eq!(world.record_counts(), before);
    world.write(30, "k", "new", 40);
    assert_eq!(world.commit(10, "k", 20), Ok(20));
    assert_eq!(world.rollback(10, "k"), refused);
}

/// If the retry got a different result, the client could roll back a transaction that others are
/// committing, or report a committed one as failed.
#[test]
fn retry_below_the_safe_point_gets_its_original_result_or_an_error() {
    let mut world = World::default();
    let locked = Txn::put(10, "a", "1").async_commit();
    world.prewrite_at(&locked, 11).unwrap();
    world.rollback(12, "b").unwrap();
    world.safe_point = ts(50);
    assert_eq!(world.prewrite_at(&locked, 60), Ok(PrewriteOutcome::Async(ts(11))));
    assert!(matches!(world.commit(12, "b", 13), Err(MvccError::TxnLockNotFound { .. })));
    // This transaction may have had a commit record that was garbage-collected.
    let too_old = MvccError::TooOld { ts: ts(14), safe_point: ts(50) };
    assert_eq!(world.commit(14, "c", 15), Err(too_old.clone()));
    assert_eq!(world.rollback(14, "c"), Err(too_old));
}
