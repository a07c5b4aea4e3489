//! Tests of the lock resolution rules.

use quorate_proto::wire::kvrpcpb::{KeyError, PrimaryMismatch, TxnNotFound};

use super::*;

/// Returns a lock with a start timestamp of 100 ms and a TTL of 50 ms.
fn lock(min_commit_ts: u64, use_async_commit: bool) -> LockInfo {
    let lock_version = Tso::of_ms(100).0;
    LockInfo { lock_version, lock_ttl: 50, min_commit_ts, use_async_commit, ..LockInfo::default() }
}

fn alive(lock: LockInfo, action: Action) -> CheckTxnStatusResponse {
    let (lock_ttl, action) = (lock.lock_ttl, action.into());
    CheckTxnStatusResponse { lock_ttl, action, lock_info: Some(lock), ..Default::default() }
}

fn failed(error: KeyError) -> CheckTxnStatusResponse {
    CheckTxnStatusResponse { error: Some(error), ..Default::default() }
}

const BEFORE_EXPIRY: Tso = Tso::of_ms(150);
const AFTER_EXPIRY: Tso = Tso::of_ms(151);

#[test]
fn primary_determines_the_outcome() {
    let decide = |now, response| interpret_status(&lock(0, false), now, response).unwrap();
    let known = StatusDecision::Known;
    let committed = CheckTxnStatusResponse { commit_version: 7, ..Default::default() };
    assert_eq!(decide(BEFORE_EXPIRY, committed), known(TxnOutcome::Committed(Tso(7))));
    assert_eq!(
        decide(BEFORE_EXPIRY, CheckTxnStatusResponse::default()),
        known(TxnOutcome::RolledBack)
    );
    let response = alive(lock(0, false), Action::NoAction);
    assert_eq!(decide(AFTER_EXPIRY, response), known(TxnOutcome::Alive { pushed: false }));
    let response = alive(lock(0, false), Action::MinCommitTsPushed);
    assert_eq!(decide(BEFORE_EXPIRY, response), known(TxnOutcome::Alive { pushed: true }));
}

#[test]
fn secondaries_are_checked_only_after_expiry() {
    let decide = |now| {
        interpret_status(&lock(0, true), now, alive(lock(9, true), Action::NoAction)).unwrap()
    };
    assert_eq!(decide(BEFORE_EXPIRY), StatusDecision::Known(TxnOutcome::Alive { pushed: false }));
    assert_eq!(decide(AFTER_EXPIRY), StatusDecision::CheckSecondaries(lock(9, true)));
    assert_eq!(decide(Tso::MAX), StatusDecision::CheckSecondaries(lock(9, true)));
}

#[test]
fn unknown_transaction_is_rolled_back_only_after_expiry() {
    let unknown =
        || KeyError { txn_not_found: Some(TxnNotFound::default()), ..KeyError::default() };
    let decide = |now| interpret_status(&lock(0, false), now, failed(unknown())).unwrap();
    assert_eq!(decide(BEFORE_EXPIRY), StatusDecision::Known(TxnOutcome::Alive { pushed: false }));
    assert_eq!(decide(AFTER_EXPIRY), StatusDecision::WriteRollback);
}

#[test]
fn only_a_pessimistic_lock_may_have_a_mismatched_primary() {
    let mismatch = || {
        let primary_mismatch = Some(PrimaryMismatch::default());
        failed(KeyError { primary_mismatch, ..KeyError::default() })
    };
    assert!(interpret_status(&lock(0, false), AFTER_EXPIRY, mismatch()).is_err());
    let pessimistic_lock = LockInfo { lock_type: Op::PessimisticLock.into(), ..lock(0, false) };
    assert_eq!(
        interpret_status(&pessimistic_lock, AFTER_EXPIRY, mismatch()).unwrap(),
        StatusDecision::Known(TxnOutcome::RolledBack)
    );
}

#[test]
fn async_commit_uses_the_largest_min_commit_ts() {
    let part = |keys: usize, locks: &[u64], commit_ts| {
        let locks = locks.iter().map(|min| lock(*min, *min > 0)).collect();
        (keys, CheckSecondaryLocksResponse { locks, commit_ts, ..Default::default() })
    };
    let recovered = |parts: &[_]| async_commit_outcome(&lock(5, true), parts);
    let committed = |ts| Some(TxnOutcome::Committed(Tso(ts)));
    assert_eq!(recovered(&[]), committed(5), "the transaction has no secondaries");
    assert_eq!(recovered(&[part(2, &[4, 8], 0), part(1, &[6], 0)]), committed(8));
    assert_eq!(recovered(&[part(2, &[4, 8], 0), part(1, &[], 0)]), Some(TxnOutcome::RolledBack));
    // Another client has already resolved some of the locks.
    assert_eq!(recovered(&[part(2, &[4, 8], 0), part(1, &[], 9)]), committed(9));
    assert_eq!(recovered(&[part(2, &[4, 0], 0)]), None, "one secondary fell back to 2PC");
}
