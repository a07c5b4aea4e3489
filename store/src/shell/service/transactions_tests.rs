//! Tests of transactional requests, on a store that applies proposals immediately.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::wire::errorpb;
use quorate_proto::wire::kvrpcpb::*;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{RegionId, StoreId, memcomparable};

use super::testing::{LEFT, RIGHT, TestStore, context};
use crate::config::StoreLimitsConfig;

fn txn_context(region: RegionId) -> Option<TxnContext> {
    let Context { region_id, region_epoch, peer, .. } = context(region).unwrap();
    Some(TxnContext { region_id, region_epoch, peer, ..Default::default() })
}

/// Makes a unary call and unwraps the response of the same kind.
macro_rules! call {
    ($store:expr, $kind:ident $request:expr) => {
        match $store.handler.call(RequestCmd::$kind(Box::new($request))).await {
            ResponseCmd::$kind(response) => *response,
            other => panic!("{other:?}"),
        }
    };
}

pub(super) fn put(key: &str, value: &str) -> Mutation {
    Mutation { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() }
}

pub(super) fn prewrite(start_version: u64, mutations: Vec<Mutation>) -> PrewriteRequest {
    let primary_lock = mutations[0].key.clone();
    let context = txn_context(LEFT);
    PrewriteRequest {
        context,
        mutations,
        primary_lock,
        start_version,
        lock_ttl: 3_000,
        ..Default::default()
    }
}

fn get(key: &str, version: u64) -> GetRequest {
    GetRequest {
        context: txn_context(LEFT),
        key: key.to_owned().into(),
        version,
        need_commit_ts: false,
    }
}

pub(super) fn commit(start_version: u64, commit_version: u64, keys: &[&str]) -> CommitRequest {
    let keys = keys.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect();
    CommitRequest { context: txn_context(LEFT), start_version, keys, commit_version }
}

#[tokio::test]
async fn two_phase_commit_blocks_concurrent_readers_and_writers() {
    let store = TestStore::new(StoreLimitsConfig::default());
    let locked = call!(store, Prewrite prewrite(10, vec![put("a", "1"), put("b", "2")]));
    assert_eq!(locked, PrewriteResponse::default());
    assert!(call!(store, Get get("a", 9)).not_found);
    let blocked = call!(store, Get get("a", 20)).error.unwrap().locked.unwrap();
    assert_eq!((blocked.lock_version, &blocked.primary_lock[..]), (10, &b"a"[..]));
    let other = call!(store, Prewrite prewrite(15, vec![put("b", "3")]));
    assert_eq!(other.errors[0].locked.as_ref().unwrap().lock_version, 10);

    assert_eq!(call!(store, Commit commit(10, 30, &["a", "b"])).commit_version, 30);
    assert_eq!(call!(store, Get get("a", 30)).value, "1");
    assert!(call!(store, Get get("a", 29)).not_found);
    let late = call!(store, Prewrite prewrite(15, vec![put("b", "3")]));
    assert_eq!(late.errors[0].conflict.as_ref().unwrap().conflict_commit_ts, 30);

    let scan = ScanRequest { context: txn_context(LEFT), version: 40, limit: 10, ..<_>::default() };
    let pairs = call!(store, Scan scan).pairs;
    let pairs: Vec<_> = pairs.iter().map(|pair| (&pair.key[..], &pair.value[..])).collect();
    assert_eq!(pairs, [(&b"a"[..], &b"1"[..]), (b"b", b"2")]);
    let keys = vec!["b".into(), "c".into()];
    let batch =
        BatchGetRequest { context: txn_context(LEFT), keys, version: 40, need_commit_ts: false };
    assert_eq!(call!(store, BatchGet batch).pairs.len(), 1);
}

#[tokio::test]
async fn one_phase_and_async_commit_get_fresh_timestamps() {
    let store = TestStore::new(StoreLimitsConfig::default());
    let one_phase = PrewriteRequest { try_one_pc: true, ..prewrite(10, vec![put("a", "1")]) };
    let done = call!(store, Prewrite one_phase.clone());
    assert!(done.one_pc_commit_ts >= 1 << 40 && done.min_commit_ts == 0, "{done:?}");
    assert_eq!(call!(store, Prewrite one_phase), done, "a retry gets the same response");
    assert_eq!(call!(store, Get get("a", done.one_pc_commit_ts)).value, "1");

    for (need_commit_ts, wanted) in [(false, 0), (true, done.one_pc_commit_ts)] {
        let request = GetRequest { need_commit_ts, ..get("a", done.one_pc_commit_ts) };
        assert_eq!(call!(store, Get request).commit_ts, wanted);
    }

    let secondaries = vec!["c".into()];
    let first = prewrite(20, vec![put("b", "2")]);
    let locked =
        call!(store, Prewrite PrewriteRequest { use_async_commit: true, secondaries, ..first });
    assert!(locked.min_commit_ts > done.one_pc_commit_ts, "{locked:?}");
    let request = CheckTxnStatusRequest {
        context: txn_context(LEFT),
        primary_key: "b".into(),
        lock_ts: 20,
        current_ts: u64::MAX,
        ..Default::default()
    };
    let status = call!(store, CheckTxnStatus request);
    assert!(status.lock_info.unwrap().use_async_commit, "an async commit lock is not rolled back");
}

#[tokio::test]
async fn expired_locks_are_resolved() {
    let store = TestStore::new(StoreLimitsConfig::default());
    call!(store, Prewrite prewrite(10, vec![put("a", "1"), put("b", "2"), put("c", "3")]));
    let scan = ScanLockRequest { context: txn_context(LEFT), max_version: 99, ..<_>::default() };
    assert_eq!(call!(store, ScanLock scan.clone()).locks.len(), 3);
    let request = CheckTxnStatusRequest {
        context: txn_context(LEFT),
        primary_key: "a".into(),
        lock_ts: 10,
        current_ts: 4_000 << 18,
        ..Default::default()
    };
    let status = call!(store, CheckTxnStatus request);
    assert_eq!((status.action(), status.lock_ttl), (Action::TtlExpireRollback, 0));
    // Resolve all of the transaction's locks in the region.
    let resolve =
        ResolveLockRequest { context: txn_context(LEFT), start_version: 10, ..<_>::default() };
    assert_eq!(call!(store, ResolveLock resolve), ResolveLockResponse::default());
    assert!(call!(store, ScanLock scan).locks.is_empty());
    let late = call!(store, Commit commit(10, 30, &["a"])).error.unwrap();
    assert!(late.txn_lock_not_found.is_some() && late.retryable.contains("TxnLockNotFound"));
}

/// Concurrent increments of one key either commit or get a conflict, and no update is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_increments_lose_no_update() {
    let store = Arc::new(TestStore::new(StoreLimitsConfig::default()));
    let clock = Arc::new(std::sync::atomic::AtomicU64::new(100));
    let add = |_| {
        let (store, clock) = (Arc::clone(&store), Arc::clone(&clock));
        tokio::spawn(async move {
            let now = || clock.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
            let mut added = 0;
            while added < 25 {
                let start = now();
                let seen = call!(store, Get get("c", start));
                if let Some(error) = seen.error {
                    assert!(error.locked.is_some(), "{error:?}");
                    tokio::task::yield_now().await;
                    continue;
                }
                let seen: u64 = std::str::from_utf8(&seen.value).unwrap().parse().unwrap_or(0);
                let request = prewrite(start, vec![put("c", &(seen + 1).to_string())]);
                if call!(store, Prewrite request).errors.is_empty() {
                    assert!(call!(store, Commit commit(start, now(), &["c"])).error.is_none());
                    added += 1;
                }
            }
        })
    };
    futures::future::try_join_all((0..4).map(add)).await.unwrap();
    assert_eq!(call!(store, Get get("c", u64::MAX)).value, "100");
}

#[tokio::test]
async fn a_pessimistic_lock_is_waited_for() {
    let store = TestStore::new(StoreLimitsConfig::default());
    let lock = |start_version| PessimisticLockRequest {
        context: txn_context(LEFT),
        mutations: vec![Mutation { op: Op::PessimisticLock.into(), ..put("a", "") }],
        primary_lock: "a".into(),
        start_version,
        lock_ttl: 3_000,
        for_update_ts: start_version,
        ..Default::default()
    };
    assert!(call!(store, PessimisticLock lock(10)).errors.is_empty());
    let release = async {
        tokio::time::sleep(Duration::from_millis(20)).await;
        let keys = vec!["a".into()];
        let context = txn_context(LEFT);
        let request =
            PessimisticRollbackRequest { context, start_version: 10, for_update_ts: 10, keys };
        call!(store, PessimisticRollback request)
    };
    let second = async { call!(store, PessimisticLock lock(11)) };
    let (second, _) = tokio::join!(second, release);
    assert!(second.errors.is_empty(), "{second:?}");
    let busy = PessimisticLockRequest { wait_timeout: -1, ..lock(12) };
    let busy = call!(store, PessimisticLock busy);
    assert_eq!(busy.errors[0].locked.as_ref().unwrap().lock_version, 11);
}

#[tokio::test]
async fn region_errors_have_memcomparable_boundaries() {
    let store = TestStore::new(StoreLimitsConfig::default());
    let refused = call!(store, Get get("x", 5)).region_error.unwrap();
    let errorpb::KeyNotInRegion { start_key, end_key, .. } = refused.key_not_in_region.unwrap();
    assert_eq!((&start_key[..], &end_key[..]), (&b""[..], &memcomparable::up(b"m")[..]));
    let context = TxnContext { region_epoch: None, ..txn_context(RIGHT).unwrap() };
    let old = GetRequest { context: Some(context), ..get("x", 5) };
    let refused = call!(store, Get old).region_error.unwrap();
    let current = &refused.epoch_not_match.unwrap().current_regions[0];
    assert_eq!(current.start_key, memcomparable::up(b"m"));

    store.follow(LEFT, StoreId(2));
    let refused = call!(store, Prewrite prewrite(10, vec![put("a", "1")])).region_error.unwrap();
    assert_eq!(refused.not_leader.unwrap().leader.unwrap().store_id, 2);
}

#[tokio::test]
async fn delete_range_removes_all_versions() {
    let store = TestStore::new(StoreLimitsConfig::default());
    for key in ["a", "b"] {
        let request = PrewriteRequest { try_one_pc: true, ..prewrite(10, vec![put(key, "1")]) };
        assert!(call!(store, Prewrite request).errors.is_empty());
    }
    let (start_key, end_key) = ("a".into(), "b".into());
    let context = txn_context(LEFT);
    let request = DeleteRangeRequest { context, start_key, end_key, notify_only: false };
    assert_eq!(call!(store, DeleteRange request), DeleteRangeResponse::default());
    assert!(call!(store, Get get("a", u64::MAX)).not_found);
    assert_eq!(call!(store, Get get("b", u64::MAX)).value, "1");
}

#[tokio::test]
async fn a_read_behind_a_commit_in_flight_records_a_lock_wait() {
    let store = TestStore::new(StoreLimitsConfig::default());
    // A leader may propose an empty command as a barrier before its first transactional write.
    // Write once first, so that the proposal that `hold` delays is the commit, not the barrier.
    call!(store, Prewrite prewrite(5, vec![put("b", "2")]));
    store.raft.hold();
    let request = PrewriteRequest { try_one_pc: true, ..prewrite(10, vec![put("a", "1")]) };
    let write = async { call!(store, Prewrite request) };
    let read = async {
        while store.raft.count() == 0 {
            tokio::task::yield_now().await;
        }
        let mut read = Box::pin(async { call!(store, Get get("a", u64::MAX)) });
        assert!(futures::FutureExt::now_or_never(&mut read).is_none());
        store.raft.finish(store.raft.take_held().remove(0));
        read.await
    };
    assert_eq!(tokio::join!(write, read).1.value, "1");
    let mut page = quorate_server::metrics::Exposition::default();
    store.metrics.write(&mut page);
    assert!(page.finish().contains("quorate_store_lock_wait_seconds_count 1\n"));
}
