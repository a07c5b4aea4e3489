//! Tests of the commit state machine with scripted responses, including lost and late ones.

use bytes::Bytes;
use quorate_proto::wire::kvrpcpb::{CommitTsExpired, Op, TxnLockNotFound, WriteConflict};

use super::*;
use crate::base::limits::ASYNC_KEYS;

fn puts(keys: usize) -> Vec<Mutation> {
    let put = |number| Mutation { op: Op::Put.into(), key: key(number), ..Mutation::default() };
    (0..keys).map(put).collect()
}

fn key(number: usize) -> Bytes {
    Bytes::from(format!("k{number:04}"))
}

const START: Tso = Tso(100);

fn committer(keys: usize, parts: usize) -> Committer {
    Committer::new(START, &puts(keys), parts, ASYNC_KEYS)
}

fn prewrite_ok(min_commit_ts: u64, one_pc_commit_ts: u64) -> Result<PrewriteResponse, Error> {
    Ok(PrewriteResponse { min_commit_ts, one_pc_commit_ts, ..PrewriteResponse::default() })
}

fn refusal(error: KeyError) -> Result<PrewriteResponse, Error> {
    Ok(PrewriteResponse { errors: vec![error], ..PrewriteResponse::default() })
}

fn conflict() -> KeyError {
    KeyError { conflict: Some(WriteConflict::default()), ..KeyError::default() }
}

fn timeout() -> Error {
    let last = "no response".to_owned();
    Error::Timeout { operation: "commit", after: std::time::Duration::from_secs(1), last }
}

fn committed(step: &CommitStep) -> Option<(u64, bool)> {
    match step {
        CommitStep::Committed { at, locked } => Some((at.0, *locked)),
        CommitStep::CommitPrimary | CommitStep::DetermineOutcome | CommitStep::Failed(_) => None,
    }
}

fn failure(step: CommitStep) -> TxnError {
    match step {
        CommitStep::Failed(error) => error,
        other => panic!("{other:?}"),
    }
}

#[test]
fn single_batch_uses_1pc() {
    let (all, mut commit) = (puts(3), committer(3, 1));
    let request = commit.prewrite(&all, &all);
    assert!(request.try_one_pc && !request.use_async_commit && request.min_commit_ts == 101);
    assert!(commit.on_prewrite_result(3, true, prewrite_ok(0, 120)).is_empty());
    assert_eq!(committed(&commit.next()), Some((120, false)));
}

#[test]
fn optimistic_1pc_offers_a_commit_timestamp() {
    assert!(!committer(3, 2).can_propose_commit_ts());
    assert!(
        !committer(3, 1).with_pessimistic_locks(key(0), [key(0)].into()).can_propose_commit_ts()
    );
    let (all, mut commit) = (puts(3), committer(3, 1));
    assert!(commit.can_propose_commit_ts());
    commit.propose_commit_ts(Tso(110));
    assert_eq!(commit.prewrite(&all, &all).min_commit_ts, 110);
    commit.on_prewrite_result(3, false, prewrite_ok(0, 120));
    assert_eq!(committed(&commit.next()), Some((120, false)));
}

#[test]
fn split_during_1pc_falls_back_to_2pc() {
    let (all, mut commit) = (puts(3), committer(3, 1));
    let request = commit.prewrite(&all[..2], &all);
    assert!(!request.try_one_pc && !request.use_async_commit);
    // The 1PC attempt with all keys got no response. If it committed, the response to the primary's
    // commit carries its commit timestamp.
    commit.on_prewrite_result(2, true, prewrite_ok(0, 0));
    commit.on_prewrite_result(1, false, prewrite_ok(0, 0));
    assert!(matches!(commit.next(), CommitStep::CommitPrimary));
    let response = CommitResponse { commit_version: 111, ..CommitResponse::default() };
    assert_eq!(
        committed(&commit.on_primary_result(Tso(130), false, Ok(response))),
        Some((111, true))
    );
}

#[test]
fn few_keys_in_several_regions_use_async_commit() {
    let (all, mut commit) = (puts(3), committer(3, 2));
    let (first, second) = (commit.prewrite(&all[..2], &all), commit.prewrite(&all[2..], &all));
    assert!(first.use_async_commit && second.use_async_commit && !first.try_one_pc);
    assert_eq!(first.secondaries, vec![key(1), key(2)]);
    assert!(second.secondaries.is_empty() && second.primary_lock == key(0));
    commit.on_prewrite_result(2, false, prewrite_ok(140, 0));
    commit.on_prewrite_result(1, false, prewrite_ok(130, 0));
    assert_eq!(committed(&commit.next()), Some((140, true)), "the largest min_commit_ts");
}

#[test]
fn fallback_of_one_part_switches_all_to_2pc() {
    let (all, mut commit) = (puts(3), committer(3, 3));
    commit.on_prewrite_result(1, false, prewrite_ok(140, 0));
    commit.on_prewrite_result(1, false, prewrite_ok(0, 0));
    assert!(!commit.prewrite(&all[2..], &all).use_async_commit);
    commit.on_prewrite_result(1, false, prewrite_ok(0, 0));
    assert!(matches!(commit.next(), CommitStep::CommitPrimary));
}

#[test]
fn large_transaction_uses_2pc_and_retries_expired_commit_ts() {
    let mut commit = committer(ASYNC_KEYS + 1, 2);
    let all = puts(ASYNC_KEYS + 1);
    assert!(!commit.prewrite(&all, &all).use_async_commit);
    commit.on_prewrite_result(all.len(), false, prewrite_ok(0, 0));
    assert!(matches!(commit.next(), CommitStep::CommitPrimary));
    let expired =
        KeyError { commit_ts_expired: Some(CommitTsExpired::default()), ..KeyError::default() };
    let rejection = CommitResponse { error: Some(expired), ..CommitResponse::default() };
    assert!(matches!(
        commit.on_primary_result(Tso(120), true, Ok(rejection)),
        CommitStep::CommitPrimary
    ));
    let retry_step = commit.on_primary_result(Tso(130), false, Ok(CommitResponse::default()));
    assert_eq!(committed(&retry_step), Some((130, true)));
}

#[test]
fn locks_of_other_transactions_are_returned_without_failing_the_commit() {
    let mut commit = committer(1, 1);
    let locked = KeyError { locked: Some(LockInfo::default()), ..KeyError::default() };
    assert_eq!(commit.on_prewrite_result(1, false, refusal(locked)).len(), 1);
    assert!(!commit.has_failed());
    commit.on_prewrite_result(1, false, prewrite_ok(0, 120));
    assert_eq!(committed(&commit.next()), Some((120, false)));
}

#[test]
fn a_conflict_fails_at_once_unless_a_lost_request_may_have_committed() {
    for parts in [1, 2] {
        let mut commit = committer(2, parts);
        commit.on_prewrite_result(2, false, refusal(conflict()));
        assert!(matches!(failure(commit.next()), TxnError::Conflict { .. }));
        let mut commit = committer(2, parts);
        commit.on_prewrite_result(2, true, refusal(conflict()));
        assert!(matches!(commit.next(), CommitStep::DetermineOutcome));
        let final_step = commit.on_outcome(Ok(TxnOutcome::RolledBack));
        assert!(matches!(failure(final_step), TxnError::Conflict { .. }));
    }
}

#[test]
fn locks_are_tracked_before_and_after_a_failure() {
    for order in [[true, false], [false, true]] {
        let mut commit = committer(2, 2);
        for locks in order {
            commit.on_prewrite_result(
                1,
                false,
                if locks { prewrite_ok(120, 0) } else { refusal(conflict()) },
            );
        }
        assert!(commit.has_locked());
    }
    let mut commit = committer(2, 1);
    commit.on_prewrite_result(2, false, refusal(conflict()));
    assert!(!commit.has_locked(), "a rejected prewrite must not count as holding locks");
}

#[test]
fn lost_2pc_prewrite_is_retryable() {
    let mut commit = committer(ASYNC_KEYS + 1, 2);
    commit.on_prewrite_result(1, true, Err(timeout()));
    assert!(failure(commit.next()).is_retryable());
}

#[test]
fn primary_status_decides_after_a_lost_commit() {
    let lost = || {
        let mut commit = committer(ASYNC_KEYS + 1, 2);
        commit.on_prewrite_result(ASYNC_KEYS + 1, false, prewrite_ok(0, 0));
        assert!(matches!(commit.next(), CommitStep::CommitPrimary));
        assert!(matches!(
            commit.on_primary_result(Tso(130), true, Err(timeout())),
            CommitStep::DetermineOutcome
        ));
        commit
    };
    let at = Tso(130);
    assert_eq!(committed(&lost().on_outcome(Ok(TxnOutcome::Committed(at)))), Some((130, true)));
    assert!(failure(lost().on_outcome(Ok(TxnOutcome::RolledBack))).is_retryable());
    let unknown = failure(lost().on_outcome(Err(timeout().into())));
    assert!(unknown.is_undetermined() && !unknown.is_retryable(), "{unknown}");
}

#[test]
fn unsent_commit_or_missing_lock_is_a_definite_failure_unless_a_response_was_lost() {
    let mut commit = committer(2, 1);
    commit.on_prewrite_result(2, false, prewrite_ok(0, 0));
    let unsent = commit.on_primary_result(Tso(130), false, Err(timeout()));
    assert!(!failure(unsent).is_undetermined());
    let missing =
        KeyError { txn_lock_not_found: Some(TxnLockNotFound::default()), ..KeyError::default() };
    let lock_missing = CommitResponse { error: Some(missing), ..CommitResponse::default() };
    let first = failure(commit.on_primary_result(Tso(130), false, Ok(lock_missing.clone())));
    assert!(matches!(first, TxnError::RolledBack { .. }));
    // A range deletion may have removed the record of a lost attempt.
    let retry = commit.on_primary_result(Tso(130), true, Ok(lock_missing));
    assert!(matches!(retry, CommitStep::DetermineOutcome));
    assert!(failure(commit.on_outcome(Ok(TxnOutcome::RolledBack))).is_retryable());
}

#[test]
fn a_history_gap_is_passed_only_while_no_lost_attempt_may_have_committed() {
    let (all, mut commit) = (puts(2), committer(2, 2));
    let refused = |gap_ts| PrewriteResponse { gap_ts, ..refusal(conflict()).expect("a response") };
    assert!(!commit.passes_gap(false, &refused(0)) && !commit.passes_gap(true, &refused(140)));
    assert!(commit.passes_gap(false, &refused(120)));
    commit.on_prewrite_result(1, true, prewrite_ok(130, 0));
    assert!(!commit.passes_gap(false, &refused(140)));
    assert_eq!(commit.prewrite(&all[1..], &all).known_gap_ts, 120);
    assert_eq!(commit.deciding_secondaries(&all), [key(1)]);
}

#[test]
fn older_of_two_deadlocked_commits_aborts() {
    let keys = ["x", "y"].map(|key| Mutation { key: key.into(), ..Mutation::default() });
    for (start, other, gives_up) in [(10, 20, true), (20, 10, false)] {
        let mut commit = Committer::new(Tso(start), &keys, 2, ASYNC_KEYS);
        commit.on_prewrite_result(1, false, Ok(PrewriteResponse::default()));
        let locks = [LockInfo { lock_version: other, ..LockInfo::default() }];
        commit.on_conflicting_locks(&locks);
        assert!(!commit.has_failed(), "aborted at the first conflict, which may be a stale lock");
        commit.on_conflicting_locks(&locks);
        assert_eq!(commit.has_failed(), gives_up);
    }
}

fn validating(keys: usize, parts: usize) -> Committer {
    let mut commit = committer(keys, parts);
    commit.require_validation();
    commit
}

#[test]
fn a_validated_commit_never_lets_a_store_or_a_reader_choose_its_timestamp() {
    let all = puts(2);
    let terms = |commit: &Committer, keys: usize| {
        let request = commit.prewrite(&all[..keys], &all);
        assert!(!request.use_async_commit);
        (request.try_one_pc, request.min_commit_ts, request.max_commit_ts)
    };
    let mut one_region = validating(2, 1);
    one_region.propose_commit_ts(Tso(120));
    assert_eq!(terms(&one_region, 2), (true, 120, 120));
    assert_eq!(terms(&one_region, 1), (false, 0, 0), "after a split");
    assert_eq!(terms(&validating(2, 2), 1), (false, 0, 0));
    let mut pessimistic = committer(2, 1).with_pessimistic_locks(key(0), [key(0)].into());
    pessimistic.require_validation();
    assert_eq!(terms(&pessimistic, 2), (false, 0, 0));
}

#[test]
fn a_failed_validation_does_not_hide_a_1pc_whose_response_was_lost_before_a_split() {
    let mut commit = validating(2, 1);
    for _part in 0..2 {
        commit.on_prewrite_result(1, true, prewrite_ok(0, 0));
    }
    assert!(matches!(commit.next(), CommitStep::CommitPrimary));
    let step = commit.abandon(TxnError::Conflict { key: key(0) });
    assert!(matches!(step, CommitStep::DetermineOutcome), "{step:?}");
    let step = commit.on_outcome(Ok(TxnOutcome::Committed(Tso(120))));
    assert_eq!(committed(&step), Some((120, true)));
}
