//! Tests of the wire format of transactional requests, and of the response details that TiKV's
//! clients rely on.

use bytes::Bytes;
use quorate_proto::wire::kvrpcpb::{self, Op, TxnContext};
use quorate_proto::{KeyRange, Tso, memcomparable};
use quorate_store::core::mvcc::wire::*;
use quorate_store::core::mvcc::*;

use crate::pessimistic::request;
use crate::world::{Txn, World, key, ts};

fn lock_info(start: u64) -> LockInfo {
    let world = World::default();
    world.prewrite(&Txn::put(start, "k", "v")).unwrap();
    LockInfo { key: key("k"), lock: Box::new(world.lock("k").unwrap()) }
}

/// The Rust client checks only the pairs for errors, and would read a failed scan as an empty
/// range.
#[test]
fn an_error_of_a_whole_scan_is_in_its_first_pair_too() {
    let too_old = MvccError::TooOld { ts: ts(1), safe_point: ts(2) };
    let response = scan_response(Err(too_old.clone()));
    assert!(response.error.unwrap().abort.contains("is too old"));
    assert!(response.pairs[0].error.as_ref().unwrap().abort.contains("is too old"));
    assert_eq!(batch_get_response(Err(too_old), false).pairs.len(), 1);
}

#[test]
fn a_locked_key_is_a_pair_with_its_lock() {
    let found = FoundValue { value: key("v"), commit_ts: ts(1) };
    let rows = vec![(key("a"), Ok(found)), (key("k"), Err(lock_info(10)))];
    let response = scan_response(Ok(rows));
    assert_eq!((&response.pairs[0].value, &response.pairs[0].error), (&key("v"), &None));
    let locked = response.pairs[1].error.clone().unwrap().locked.unwrap();
    assert_eq!((locked.key, locked.lock_version), (key("k"), ts(10).0));
    assert_eq!(response.error, None);
}

/// The Go client would drop such a key if only its pair had the lock.
#[test]
fn a_scan_repeats_a_lock_in_its_response_only_if_the_value_may_be_empty() {
    let put = |value| MutationKind::Put(key(value));
    for (committed, locked, may_be_empty) in [
        (None, put(""), true),
        (Some("v"), put(""), true),
        (Some(""), put("v"), true),
        (Some(""), MutationKind::Delete, true),
        (None, put("v"), false),
        (Some("v"), MutationKind::Delete, false),
    ] {
        let world = World::default();
        world.write(1, "a", "", 2);
        if let Some(value) = committed {
            world.write(3, "k", value, 4);
        }
        world.prewrite(&Txn::put(10, "b", "v").and("k", locked).and_put("z", "v")).unwrap();
        for (reverse, key_only) in [(false, false), (false, true), (true, false), (true, true)] {
            let request = kvrpcpb::ScanRequest { limit: 9, reverse, key_only, ..<_>::default() };
            let read = |max_bytes| {
                let scan = parse_scan(&request, &KeyRange::default(), max_bytes);
                read_scan(&world.view(), &ReadAt::new(ts(20)), &scan).unwrap()
            };
            let response = read(usize::MAX).unwrap();
            let locks = Vec::from_iter(response.pairs.iter().filter_map(|it| it.error.as_deref()));
            assert_eq!((response.pairs.len(), locks.len()), (4, 3));
            assert_eq!(response.error.as_ref(), may_be_empty.then_some(locks[1]), "{committed:?}");
            assert_eq!(read(prost::Message::encoded_len(&response) - 1), None);
        }
    }
}

/// On an unrequested `one_pc_commit_ts`, the Go client exits its process and the Rust client
/// panics.
#[test]
fn one_pc_commit_ts_is_set_only_if_requested() {
    let world = World::default();
    let txn = Txn::put(10, "k", "v");
    let response = |txn: &Txn| {
        let response = prewrite_response(world.prewrite_at(txn, 20));
        (response.one_pc_commit_ts, response.min_commit_ts)
    };
    assert_eq!(response(&txn.clone().one_phase()), (ts(20).0, 0));
    assert_eq!(response(&txn.clone().async_commit()), (0, ts(20).0));
    assert_eq!(response(&txn), (0, 0));
    assert_eq!(
        prewrite_response(Ok(PrewriteOutcome::Locked(vec![lock_info(1), lock_info(2)])))
            .errors
            .len(),
        2
    );
}

/// The Rust client panics if a status has a TTL without a lock, or a lock without a TTL.
#[test]
fn the_status_has_a_lock_iff_it_has_a_ttl() {
    let mut lock = lock_info(10);
    lock.lock.ttl_ms = 0;
    let alive =
        check_txn_status_response(Ok(TxnStatus::Alive { lock, min_commit_ts_pushed: true }));
    assert!(alive.lock_ttl > 0 && alive.lock_info.unwrap().lock_ttl > 0);
    for final_status in [
        TxnStatus::Committed(ts(1)),
        TxnStatus::RolledBack,
        TxnStatus::TtlExpired,
        TxnStatus::LockNotExistRolledBack,
    ] {
        let response = check_txn_status_response(Ok(final_status));
        assert_eq!((response.lock_ttl, response.lock_info), (0, None));
    }
}

/// JuiceFS matches this text.
#[test]
fn lost_lock_error_has_the_text_that_clients_match() {
    let lost = MvccError::TxnLockNotFound { start_ts: ts(1), key: key("k") };
    let error = commit_response(Err(lost)).error.unwrap();
    assert!(error.retryable.contains("TxnLockNotFound"), "{}", error.retryable);
    assert_eq!(error.txn_lock_not_found.unwrap().key, key("k"));
}

#[test]
fn lock_response_fills_only_the_requested_fields() {
    let locked = || Ok(vec![LockedKey::default(), LockedKey::default()]);
    let lengths = |return_mode, force| {
        let request = PessimisticLock { return_mode, force, ..request(10, "a b", 10) };
        let response = pessimistic_lock_response(&request, locked());
        (response.values.len(), response.not_founds.len(), response.results.len())
    };
    assert_eq!(lengths(ReturnMode::Values, false), (2, 2, 0));
    assert_eq!(lengths(ReturnMode::Existence, false), (0, 2, 0));
    assert_eq!(lengths(ReturnMode::Nothing, false), (0, 0, 0));
    assert_eq!(lengths(ReturnMode::Nothing, true), (0, 0, 2));
}

#[test]
fn cleanup_returns_the_commit_version() {
    assert_eq!(cleanup_response(Ok(CleanupOutcome::Committed(ts(5)))).commit_version, ts(5).0);
    let unknown = cleanup_response(Ok(CleanupOutcome::Unknown(lock_info(10))));
    assert!(unknown.error.unwrap().locked.is_some(), "expected a lock error, which clients retry");
}

fn prewrite_request() -> kvrpcpb::PrewriteRequest {
    let mutation =
        kvrpcpb::Mutation { op: Op::Put.into(), key: key("k"), value: key("v"), assertion: 0 };
    kvrpcpb::PrewriteRequest {
        mutations: vec![mutation.clone(), kvrpcpb::Mutation { op: Op::Insert.into(), ..mutation }],
        primary_lock: key("k"),
        start_version: ts(10).0,
        lock_ttl: 3000,
        ..Default::default()
    }
}

#[test]
fn prewrite_is_parsed_with_its_per_key_fields() {
    let request = kvrpcpb::PrewriteRequest {
        for_update_ts: ts(20).0,
        pessimistic_actions: vec![1],
        for_update_ts_constraints: vec![kvrpcpb::prewrite_request::ForUpdateTsConstraint {
            index: 1,
            expected_for_update_ts: 7,
        }],
        use_async_commit: true,
        secondaries: vec![key("l")],
        context: Some(TxnContext { is_retry_request: true, ..Default::default() }),
        ..prewrite_request()
    };
    let parsed = parse_prewrite(request.clone()).unwrap();
    let actions: Vec<_> = parsed.mutations.iter().map(|mutation| mutation.pessimistic).collect();
    assert_eq!(actions, [PessimisticAction::Locked, PessimisticAction::Skip]);
    assert_eq!(parsed.mutations[1].expected_for_update_ts, Some(Tso(7)));
    assert_eq!((parsed.for_update_ts, parsed.is_retry), (Some(ts(20)), true));
    let secondaries = vec![key("l")];
    assert_eq!(parsed.mode, CommitMode::Async { secondaries, max_commit_ts: Tso::ZERO });
    let one_phase =
        parse_prewrite(kvrpcpb::PrewriteRequest { try_one_pc: true, ..request }).unwrap();
    assert_eq!(one_phase.mode, CommitMode::OnePhase { max_commit_ts: Tso::ZERO });
    assert_eq!(parse_prewrite(prewrite_request()).unwrap().for_update_ts, None);
}

#[test]
fn invalid_prewrites_get_an_error_message() {
    let error_with = |change: &dyn Fn(&mut kvrpcpb::PrewriteRequest)| {
        let mut request = prewrite_request();
        change(&mut request);
        parse_prewrite(request).unwrap_err().to_string()
    };
    assert!(error_with(&|request| request.start_version = 0).contains("invalid start_ts"));
    assert!(error_with(&|request| request.mutations[0].op = 99).contains("op 99 is not supported"));
    assert!(
        error_with(&|request| request.mutations[0].key = vec![0; 99_999].into())
            .contains("over the limit")
    );
    assert!(
        error_with(&|request| request.mutations[0].value = vec![0; 9_999_999].into())
            .contains("over the limit")
    );
    let constraint =
        kvrpcpb::prewrite_request::ForUpdateTsConstraint { index: 9, expected_for_update_ts: 1 };
    assert!(
        error_with(&|request| request.for_update_ts_constraints.push(constraint))
            .contains("invalid mutation index")
    );
}

#[test]
fn a_scan_is_clipped_to_its_region() {
    let scan = |start: &'static str, end: &'static str, reverse, region: KeyRange| {
        let request = kvrpcpb::ScanRequest {
            start_key: Bytes::from_static(start.as_bytes()),
            end_key: Bytes::from_static(end.as_bytes()),
            reverse,
            ..Default::default()
        };
        parse_scan(&request, &region, 9).range
    };
    let encoded = |text: &str| Bytes::from(memcomparable::encode(text.as_bytes()));
    let region = || KeyRange::new(encoded("c"), encoded("m"));
    assert_eq!(scan("a", "", false, region()), region());
    assert_eq!(scan("d", "f", false, region()), KeyRange::new(encoded("d"), encoded("f")));
    // In reverse, the start is the upper end.
    assert_eq!(scan("f", "d", true, region()), KeyRange::new(encoded("d"), encoded("f")));
    assert_eq!(scan("", "", true, region()), region());
    assert_eq!(scan("", "", false, KeyRange::default()).end, Bytes::new());
    for empty_range in [
        scan("x", "y", false, region()),
        scan("a", "b", false, KeyRange::new(&b"\0\x01"[..], &b"\0\x02"[..])),
    ] {
        assert!(empty_range.start == empty_range.end && !empty_range.end.is_empty());
    }
}

#[test]
fn unknown_enum_values_and_unsupported_features_are_refused() {
    type Change = fn(&mut kvrpcpb::PrewriteRequest);
    let changes: [(&str, Change); 6] = [
        ("op 9 is", |it| it.mutations[0].op = 9),
        ("shared locks", |it| it.mutations[0].op = 7),
        ("assertion 3 is", |it| it.mutations[0].assertion = 3),
        ("assertion_level 3 is", |it| it.assertion_level = 3),
        ("pessimistic_actions 3 is", |it| it.pessimistic_actions = vec![3, 1]),
        ("file-based", |it| it.txn_file_chunks = vec![1]),
    ];
    for (wanted, change) in changes {
        let mut request = prewrite_request();
        change(&mut request);
        let error = parse_prewrite(request).unwrap_err().to_string();
        assert!(error.contains(wanted), "{error}");
    }
    for (wanted, op, assertion, wake_up_mode) in [
        ("shared locks", 8, 0, 0),
        ("op 9 is", 9, 0, 0),
        ("assertion 3 is", 5, 3, 0),
        ("wake_up_mode 2 is", 5, 0, 2),
    ] {
        let request = kvrpcpb::PessimisticLockRequest {
            mutations: vec![kvrpcpb::Mutation { op, assertion, ..Default::default() }],
            start_version: 10,
            wake_up_mode,
            ..Default::default()
        };
        let error = parse_pessimistic_lock(request).unwrap_err().to_string();
        assert!(error.contains(wanted), "{error}");
    }
}

/// The hashes are those of Google's C++ implementation of FarmHash.
#[test]
fn a_deadlock_has_the_fingerprint_of_the_clients_own_key() {
    for (own, hash) in [
        ("b".to_owned(), 11_795_596_070_477_164_822),
        ("k".repeat(20), 17_452_612_572_622_848_841),
        ("k".repeat(128), 9_448_072_423_741_090_698),
    ] {
        let (start_ts, lock_ts) = (ts(1), ts(2));
        let chain = vec![WaitFor { waiter: lock_ts, holder: start_ts, key: key(&own) }];
        let error =
            key_error(MvccError::Deadlock { start_ts, lock_ts, key: key("a"), wait_chain: chain });
        let deadlock = error.deadlock.unwrap();
        assert_eq!((deadlock.deadlock_key_hash, deadlock.wait_chain[0].key_hash), (hash, hash));
    }
}
