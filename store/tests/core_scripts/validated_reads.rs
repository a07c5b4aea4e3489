//! Tests of one-phase commits whose reads the leader validates.

use bytes::Bytes;
use quorate_proto::limits::{MAX_KEY_BYTES, MAX_VALIDATED_READS};
use quorate_proto::wire::kvrpcpb::{PrewriteRequest, PrewriteResponse, ValidatedRead};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_store::core::execution::result::RequestFailure;
use quorate_store::core::execution::txn_scheduler::TxnStep;
use quorate_store::core::request::ClientRequest;

use super::blind_commits::{FRESH, Leader, puts};
use super::txn_scheduler::prewrite_response;
use super::world::child;

/// Returns a commit of `written` that has found `value` in `read`, and offers `start + 10`.
fn commit(
    start: u64,
    written: &'static str,
    read: &'static str,
    value: Option<&str>,
) -> PrewriteRequest {
    let hash = |value: &str| Bytes::copy_from_slice(blake3::hash(value.as_bytes()).as_bytes());
    PrewriteRequest {
        reads: vec![ValidatedRead {
            key: read.into(),
            value_hash: value.map(hash).unwrap_or_default(),
            commit_ts: 0,
        }],
        min_commit_ts: start + 10,
        max_commit_ts: start + 10,
        blind: false,
        ..puts(start, &[written], "1")
    }
}

fn conflicting_key(response: &PrewriteResponse) -> &[u8] {
    &response.errors[0].conflict.as_ref().unwrap().key
}

#[test]
fn an_overtaken_commit_is_validated_at_its_new_timestamp() {
    let mut leader = Leader::new();
    leader.alone(puts(29, &["b"], ""));
    leader.store.get("a", 90).unwrap();
    for stale in [None, Some("other")] {
        assert_eq!(conflicting_key(&leader.alone(commit(30, "a", "b", stale))), b"b");
    }
    assert_eq!(conflicting_key(&leader.alone(commit(30, "a", "c", Some("")))), b"c");
    assert_eq!(leader.alone(commit(31, "a", "b", Some(""))).one_pc_commit_ts, FRESH + 4);
    assert_eq!(leader.proposals, 2, "a conflict should write nothing");
}

#[test]
fn later_writers_of_a_validated_key_commit_above_it_and_do_not_fail_a_retry() {
    let mut leader = Leader::new();
    let first = leader.alone(commit(50, "a", "b", None));
    assert_eq!(first.one_pc_commit_ts, 60);
    let writer = PrewriteRequest { min_commit_ts: 59, ..puts(30, &["b"], "1") };
    assert_eq!(leader.alone(writer).one_pc_commit_ts, FRESH);
    assert_eq!(leader.alone(commit(50, "a", "b", None)), first);
}

#[test]
fn a_commit_in_flight_fails_the_readers_of_its_writes_but_shares_its_reads() {
    let mut leader = Leader::new();
    let mut first = leader.task(commit(30, "a", "b", None));
    let mut step = TxnStep::Continue;
    while !matches!(step, TxnStep::Propose(..)) {
        step = leader.step(&mut first, step);
    }
    assert_eq!(conflicting_key(&leader.alone(commit(31, "b", "a", None))), b"a");
    assert_eq!(leader.alone(commit(32, "c", "b", None)).one_pc_commit_ts, 42);
    assert_eq!(prewrite_response(leader.run(&mut first, step)).one_pc_commit_ts, 40);
}

#[test]
fn a_read_that_is_locked_or_in_another_region_leads_to_unpushable_locks() {
    for is_split in [false, true] {
        let mut leader = Leader::new();
        if is_split {
            leader.store.world.split(1, vec![child(2, "B")]);
        } else {
            leader.alone(PrewriteRequest {
                blind: false,
                try_one_pc: false,
                ..puts(29, &["A"], "")
            });
        }
        assert_eq!(leader.alone(commit(30, "a", "A", None)), PrewriteResponse::default());
        let lock = leader.alone(puts(31, &["a"], "")).errors.remove(0).locked.unwrap();
        assert_eq!((lock.lock_version, lock.min_commit_ts), (30, 0));
    }
}

#[test]
fn reads_that_would_be_ignored_or_exceed_a_limit_are_refused() {
    let changes: [fn(&mut PrewriteRequest); 6] = [
        |it| it.try_one_pc = false,
        |it| it.for_update_ts = 30,
        |it| it.blind = true,
        |it| (it.blind, it.max_commit_ts) = (true, 0),
        |it| it.reads = vec![it.reads[0].clone(); MAX_VALIDATED_READS + 1],
        |it| it.reads[0].key = vec![0; MAX_KEY_BYTES + 1].into(),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut request = commit(30, "a", "b", None);
        change(&mut request);
        let parsed = ClientRequest::parse(RequestCmd::Prewrite(request.into()));
        assert!(matches!(parsed, Some((_, Err(RequestFailure::Invalid(_))))), "{number}");
    }
}
