//! Tests of `CheckTxnStatus`, `CheckSecondaryLocks` and transaction heartbeats.

use quorate_proto::Tso;
use quorate_store::core::mvcc::*;

use crate::pessimistic::request;
use crate::world::{Txn, World, key, keys, ts};

/// Returns a status check from a caller that is not a reader, so it pushes no `min_commit_ts`.
pub(crate) fn status_request(start: u64, primary: &str, now: u64) -> CheckTxnStatus {
    CheckTxnStatus {
        primary: key(primary),
        start_ts: ts(start),
        caller_start_ts: Tso::ZERO,
        current_ts: ts(now),
        rollback_if_not_exist: false,
        force_sync_commit: false,
        resolving_pessimistic_lock: false,
        verify_is_primary: true,
    }
}

fn check(world: &World, status_request: &CheckTxnStatus) -> Result<TxnStatus, MvccError> {
    world.apply(check_txn_status(&world.view(), status_request))
}

/// Returns whether a live transaction's `min_commit_ts` is reported as pushed, and its value.
fn pushed(status: Result<TxnStatus, MvccError>) -> (bool, Tso) {
    match status {
        Ok(TxnStatus::Alive { lock, min_commit_ts_pushed }) => {
            (min_commit_ts_pushed, lock.lock.min_commit_ts)
        }
        other => panic!("expected a live transaction: {other:?}"),
    }
}

#[test]
fn a_heartbeat_keeps_a_transaction_alive() {
    let world = World::default();
    let heartbeat =
        |start, ttl_ms| world.apply(heart_beat(&world.view(), ts(start), &key("p"), ttl_ms));
    let not_found = Err(MvccError::TxnNotFound { start_ts: ts(10), primary: key("p") });
    assert_eq!(heartbeat(10, 500), not_found);
    world.apply(pessimistic_lock(&world.view(), &request(10, "p", 10))).unwrap();
    assert_eq!((heartbeat(10, 500), heartbeat(10, 50)), (Ok(500), Ok(500)));
    assert!(matches!(check(&world, &status_request(10, "p", 510)), Ok(TxnStatus::Alive { .. })));
    world.prewrite(&Txn::put(10, "p", "v").locked(10)).unwrap();
    assert_eq!((heartbeat(10, 900), heartbeat(11, 900).is_err()), (Ok(900), true));
    world.commit(10, "p", 20).unwrap();
    assert_eq!(heartbeat(10, 999), not_found);
}

#[test]
fn an_expired_transaction_is_rolled_back() {
    let world = World::default();
    world.prewrite(&Txn::put(10, "p", "v").and_put("k", "v")).unwrap();
    assert!(matches!(check(&world, &status_request(10, "p", 110)), Ok(TxnStatus::Alive { .. })));
    assert_eq!(check(&world, &status_request(10, "p", 111)), Ok(TxnStatus::TtlExpired));
    assert_eq!(check(&world, &status_request(10, "p", 111)), Ok(TxnStatus::RolledBack));
    assert!(world.commit(10, "p", 200).is_err());
}

#[test]
fn the_outcome_of_a_transaction_is_remembered() {
    let world = World::default();
    world.write(10, "p", "v", 20);
    world.write(30, "p", "v", 40);
    assert_eq!(check(&world, &status_request(10, "p", 999)), Ok(TxnStatus::Committed(ts(20))));
}

#[test]
fn unknown_transaction_is_an_error_or_is_rolled_back() {
    let world = World::default();
    let not_found = Err(MvccError::TxnNotFound { start_ts: ts(10), primary: key("p") });
    assert_eq!(check(&world, &status_request(10, "p", 20)), not_found);
    let rollback_check =
        CheckTxnStatus { rollback_if_not_exist: true, ..status_request(10, "p", 20) };
    assert_eq!(check(&world, &rollback_check), Ok(TxnStatus::LockNotExistRolledBack));
    assert!(world.prewrite(&Txn::put(10, "p", "late")).is_err());
    // Another transaction's lock on the key is unaffected.
    world.prewrite(&Txn::put(30, "p", "v")).unwrap();
    assert_eq!(check(&world, &status_request(10, "p", 999)), Ok(TxnStatus::RolledBack));
    assert!(world.lock("p").is_some());
}

#[test]
fn readers_push_min_commit_ts() {
    let world = World::default();
    let reader_check =
        |ms| CheckTxnStatus { caller_start_ts: ts(ms), ..status_request(10, "p", 60) };
    world.prewrite(&Txn::put(10, "p", "v").with(|request| request.min_commit_ts = ts(20))).unwrap();
    assert_eq!(
        pushed(check(&world, &reader_check(19))),
        (true, ts(20)),
        "min_commit_ts is already above the read"
    );
    assert_eq!(pushed(check(&world, &reader_check(50))), (true, ts(50).next()));
    assert!(matches!(world.commit(10, "p", 50), Err(MvccError::CommitTsExpired { .. })));
    let newest = CheckTxnStatus { caller_start_ts: Tso::MAX, ..status_request(10, "p", 60) };
    assert_eq!(
        pushed(check(&world, &newest)),
        (true, ts(50).next()),
        "a read at the maximum timestamp reports a push but leaves min_commit_ts unchanged"
    );
    assert_eq!(pushed(check(&world, &status_request(10, "p", 60))), (false, ts(50).next()));
}

/// An old client, which sets no `min_commit_ts`, would not retry with a later commit timestamp
/// after a push.
#[test]
fn lock_without_min_commit_ts_is_not_pushed() {
    let world = World::default();
    world.prewrite(&Txn::put(10, "p", "v")).unwrap();
    let reader_check = CheckTxnStatus { caller_start_ts: ts(50), ..status_request(10, "p", 60) };
    assert_eq!(pushed(check(&world, &reader_check)), (false, Tso::ZERO));
}

/// Guards against TiDB bug #33641: a transaction that had been reported as committed was rolled
/// back.
#[test]
fn async_commit_transaction_is_neither_rolled_back_nor_pushed() {
    let world = World::default();
    world.prewrite_at(&Txn::put(10, "p", "v").and_put("k", "v").async_commit(), 20).unwrap();
    let reader_check = CheckTxnStatus { caller_start_ts: ts(50), ..status_request(10, "p", 9999) };
    assert_eq!(pushed(check(&world, &reader_check)), (false, ts(20)));
    let forced = CheckTxnStatus { force_sync_commit: true, ..reader_check };
    assert_eq!(check(&world, &forced), Ok(TxnStatus::TtlExpired));
}

/// Returns the check of a client that has met an expired pessimistic lock naming the primary `p`.
fn pessimistic_check() -> CheckTxnStatus {
    CheckTxnStatus {
        resolving_pessimistic_lock: true,
        rollback_if_not_exist: true,
        ..status_request(10, "p", 999)
    }
}

#[test]
fn an_expired_pessimistic_lock_can_be_taken_again_unless_that_is_unsafe() {
    for (case, min_commit_ts, current_ts, may_continue) in [
        ("Go client or SDK", ts(11), ts(999), true),
        ("Rust client", Tso::ZERO, ts(999), false),
        ("forced", ts(11), Tso::MAX, false),
    ] {
        let world = World::default();
        let request = PessimisticLock { min_commit_ts, ..request(10, "p", 10) };
        let lock = || world.apply(pessimistic_lock(&world.view(), &request));
        lock().unwrap();
        let req = CheckTxnStatus { current_ts, ..pessimistic_check() };
        assert_eq!(check(&world, &req), Ok(TxnStatus::PessimisticLockExpired), "{case}");
        assert!(world.lock("p").is_none(), "{case}");
        assert_eq!(check(&world, &req), Ok(TxnStatus::NoPrimaryLock), "{case}");
        assert_eq!(lock().is_ok(), may_continue, "{case}");
        let prewrite = world.prewrite(&Txn::put(10, "p", "late").locked(10));
        assert_eq!(prewrite.is_ok(), may_continue, "{case}");
    }
}

#[test]
fn a_former_primary_never_reports_a_rollback() {
    let world = World::default();
    assert_eq!(check(&world, &pessimistic_check()), Ok(TxnStatus::NoPrimaryLock));
    assert!(world.record_counts().is_empty());
    // The Java and Python clients leave a rollback record there.
    world.apply(cleanup(&world.view(), ts(10), &key("p"), Tso::ZERO)).unwrap();
    assert_eq!(check(&world, &pessimistic_check()), Ok(TxnStatus::NoPrimaryLock));

    // It has become a secondary, and an old Go client does not ask for verification.
    let world = World::default();
    world.prewrite(&Txn::put(10, "new", "v").and_put("p", "v").locked(10)).unwrap();
    world.commit(10, "new", 20).unwrap();
    let unverified = CheckTxnStatus { verify_is_primary: false, ..pessimistic_check() };
    assert_eq!(check(&world, &unverified), Ok(TxnStatus::NoPrimaryLock));
    let cleaned = world.apply(cleanup(&world.view(), ts(10), &key("p"), Tso::ZERO));
    assert!(matches!(cleaned, Err(MvccError::PrimaryMismatch(_))), "{cleaned:?}");
    assert_eq!(world.commit(10, "p", 20), Ok(20));
}

#[test]
fn a_prewritten_lock_on_either_key_makes_an_expiry_final() {
    let world = World::default();
    let request = PessimisticLock { min_commit_ts: ts(11), ..request(10, "p", 10) };
    world.apply(pessimistic_lock(&world.view(), &request)).unwrap();
    assert_eq!(check(&world, &status_request(10, "p", 999)), Ok(TxnStatus::TtlExpired));
    assert!(world.prewrite(&Txn::put(10, "p", "late").locked(10)).is_err());

    let world = World::default();
    world.prewrite(&Txn::put(10, "p", "v").locked(10)).unwrap();
    assert_eq!(check(&world, &pessimistic_check()), Ok(TxnStatus::TtlExpired));
    assert!(world.commit(10, "p", 1_000).is_err());
}

/// Guards against TiDB bug #42937, #43243: the transaction had chosen a new primary, but its status
/// was read from the old one.
#[test]
fn status_check_of_a_secondary_decides_nothing() {
    let world = World::default();
    world.prewrite(&Txn::put(10, "p", "v").and_put("k", "v")).unwrap();
    let mismatch = check(&world, &status_request(10, "k", 999));
    assert!(
        matches!(mismatch, Err(MvccError::PrimaryMismatch(info)) if info.lock.primary == key("p"))
    );
    // Prewritten locks name the final primary. If the caller found one that names `l`, a
    // pessimistic lock on `l` that names another primary is stale, and is removed.
    let leftover = PessimisticLock { primary: key("p"), ..request(20, "l", 20) };
    world.apply(pessimistic_lock(&world.view(), &leftover)).unwrap();
    let pessimistic =
        CheckTxnStatus { resolving_pessimistic_lock: true, ..status_request(20, "l", 999) };
    assert!(matches!(check(&world, &pessimistic), Err(MvccError::PrimaryMismatch(_))));
    let rollback_check =
        CheckTxnStatus { rollback_if_not_exist: true, ..status_request(20, "l", 999) };
    assert_eq!(check(&world, &rollback_check), Ok(TxnStatus::LockNotExistRolledBack));
    assert!(world.lock("l").is_none());
}

#[test]
fn check_secondary_locks_rolls_back_keys_that_are_not_prewritten() {
    let world = World::default();
    world.prewrite_at(&Txn::put(10, "p", "v").and_put("a", "v").async_commit(), 20).unwrap();
    world.apply(pessimistic_lock(&world.view(), &request(10, "b", 10))).unwrap();
    let check_secondaries =
        |at| world.apply(check_secondary_locks(&world.view(), ts(10), &keys(at))).unwrap();
    let SecondaryLocks::Locked(locks) = check_secondaries("p a") else {
        panic!("expected both keys to be locked")
    };
    assert_eq!(locks.len(), 2);
    assert_eq!(
        check_secondaries("a b"),
        SecondaryLocks::RolledBack,
        "a pessimistic lock must not count as a prewrite"
    );
    assert!(world.lock("b").is_none());
    assert!(world.prewrite(&Txn::put(10, "b", "late")).is_err());
}
