//! Tests of aligned one-phase commits, and of sequences of values.

use bytes::Bytes;
use quorate_proto::Tso;
use quorate_proto::alignment::{MAX_SEQUENCE_BYTES, MAX_SEQUENCE_VALUES};
use quorate_proto::wire::kvrpcpb::atomic_write::{Condition, Update};
use quorate_proto::wire::kvrpcpb::{
    AtomicMismatch, PrewriteRequest, PrewriteResponse, SequenceValue, ValidatedRead, ValueSequence,
};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_store::core::execution::result::RequestFailure;
use quorate_store::core::mvcc::{MvccReader, versions_of};
use quorate_store::core::request::ClientRequest;

use super::blind_commits::{FRESH, Leader, atomic, commit_timestamps, puts};

const ABSENT: Condition = Condition::Absent(true);

/// Returns a blind put of `a` that must commit at a multiple of 16.
fn put(start: u64) -> PrewriteRequest {
    PrewriteRequest { try_one_pc: false, aligned_one_pc: 4, ..puts(start, &["a"], "1") }
}

fn sequence(start: u64, values: &[Option<Bytes>], condition: Condition) -> PrewriteRequest {
    let values = values.iter().map(|value| SequenceValue { value: value.clone() }).collect();
    let request = atomic(start, Update::Sequence(ValueSequence { values }), condition);
    PrewriteRequest { try_one_pc: false, aligned_one_pc: 4, ..request }
}

fn validated(start: u64, commit_ts: u64) -> PrewriteRequest {
    let reads = vec![ValidatedRead { key: "b".into(), value_hash: Bytes::new(), commit_ts }];
    PrewriteRequest { reads, blind: false, max_commit_ts: 48, min_commit_ts: 48, ..put(start) }
}

#[test]
fn every_kind_of_commit_takes_an_aligned_offer_or_a_whole_block() {
    let optimistic = PrewriteRequest { blind: false, ..put(30) };
    let pessimistic = PrewriteRequest { for_update_ts: 30, ..optimistic.clone() };
    assert_eq!(Leader::new().alone(pessimistic).one_pc_commit_ts, 1_008);
    for kind in [put(30), optimistic, validated(30, 0)] {
        for (offer, read_at, expected) in
            [(48, 47, [48, FRESH]), (48, 48, [1_008, 1_016]), (47, 1, [1_008, 1_016])]
        {
            let mut leader = Leader::new();
            leader.store.get("a", read_at).unwrap();
            let max_commit_ts = kind.max_commit_ts.min(offer);
            let request = PrewriteRequest { min_commit_ts: offer, max_commit_ts, ..kind.clone() };
            let responses = [leader.alone(request), leader.alone(puts(31, &["c"], ""))];
            assert_eq!(commit_timestamps(&responses), expected, "{kind:?}");
        }
    }
}

#[test]
fn a_commit_that_was_pushed_beyond_its_block_falls_back_to_two_phases() {
    for kind in [put(30), validated(30, 0)] {
        let request = PrewriteRequest { blind: false, min_commit_ts: 1_009, ..kind };
        assert_eq!(Leader::new().alone(request), PrewriteResponse::default());
    }
}

#[test]
fn a_read_of_a_commit_timestamp_conflicts_with_a_rewrite_and_a_deletion() {
    let mut leader = Leader::new();
    leader.store.get("a", 90).unwrap();
    assert!(leader.alone(validated(30, 25)).errors[0].conflict.is_some());
    let [first, second] = [28, 29].map(|at| leader.alone(puts(at, &["b"], "")).one_pc_commit_ts);
    assert!(leader.alone(validated(30, first)).errors[0].conflict.is_some());
    assert!(leader.alone(validated(30, second)).one_pc_commit_ts > second);
}

#[test]
fn a_sequence_commits_each_value_once_within_a_mixed_batch() {
    let mut leader = Leader::new();
    let long = |byte| Some(Bytes::from(vec![byte; 2_000]));
    let values = [long(1), None, long(2)];
    let responses = leader.together([
        sequence(30, &values, ABSENT),
        sequence(30, &values, ABSENT),
        sequence(40, &values, ABSENT),
        puts(50, &["a"], "1"),
        put(51),
    ]);
    assert_eq!(commit_timestamps(&responses), [1_008, 1_008, 0, 1_041, 1_056]);
    let last = AtomicMismatch { value: long(2).unwrap(), commit_ts: 1_040 };
    assert_eq!(responses[2].mismatch, Some(last));
    assert_eq!(leader.alone(sequence(30, &values, ABSENT)), responses[0]);
    assert!(leader.alone(sequence(60, &values, Condition::CommitTs(1_041))).mismatch.is_some());
    assert_eq!(leader.proposals, 1);

    let view = MvccReader::new(&leader.store.world.engine, Tso::ZERO);
    let stored = versions_of(&view, b"a").unwrap().into_iter().skip(2);
    let stored = Vec::from_iter(stored.map(|it| (it.commit_ts.0, it.value)));
    assert_eq!(stored, [(1_040, long(2)), (1_024, None), (1_008, long(1))]);
}

#[test]
fn an_offer_must_follow_the_whole_preceding_sequence() {
    for (offer, expected) in [(80, [48, 80]), (64, [1_008, 1_040])] {
        let responses = Leader::new().together([
            PrewriteRequest { min_commit_ts: 48, ..sequence(30, &[None, None], ABSENT) },
            PrewriteRequest { min_commit_ts: offer, ..put(40) },
        ]);
        assert_eq!(commit_timestamps(&responses), expected);
    }
}

#[test]
fn a_batch_fits_into_one_request_for_timestamps() {
    let mut leader = Leader::new();
    let requests = (30..94).map(|start| PrewriteRequest { aligned_one_pc: 11, ..put(start) });
    let expected = Vec::from_iter((1..=64).map(|block| block << 11));
    assert_eq!(commit_timestamps(&leader.together(requests)), expected);
    assert_eq!(leader.proposals, 2);
}

#[test]
fn a_sequence_cannot_share_a_start_timestamp() {
    let mut leader = Leader::new();
    let pair = |start| sequence(start, &[None, None], ABSENT);
    let mut responses = leader.together([pair(30), pair(29), put(31)]);
    responses.push(leader.alone(pair(29)));
    assert!(responses[1..].iter().all(|it| it.errors[0].abort.contains("its own start_ts")));
}

#[test]
fn requests_beyond_a_limit_are_refused() {
    let large = Some(Bytes::from(vec![0; MAX_SEQUENCE_BYTES + 1]));
    for (request, reason) in [
        (PrewriteRequest { aligned_one_pc: 12, ..put(30) }, "at most 11"),
        (sequence(30, &[], ABSENT), "needs a value"),
        (sequence(30, &vec![None; MAX_SEQUENCE_VALUES + 1], ABSENT), "at most 63"),
        (sequence(30, &[large, None], ABSENT), "bytes"),
    ] {
        let (_, parsed) = ClientRequest::parse(RequestCmd::Prewrite(request.into())).unwrap();
        assert!(matches!(parsed, Err(RequestFailure::Invalid(it)) if it.contains(reason)));
    }
}
