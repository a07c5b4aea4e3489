//! Locks whose primary key is late, never arrives, or has been replaced, as TiKV's Rust client and
//! the SDK meet them. The transactions that own the locks are played request by request.

use quorate_client::Client;
use quorate_proto::tls::Dialer;
use quorate_proto::wire::kvrpcpb::*;
use quorate_test_support::{Cluster, ClusterShape, eventually};
use tikv_client::{CheckLevel, Error, Transaction, TransactionClient, TransactionOptions};

use super::RECOVERY_TIMEOUT;
use crate::fields::Replica;

const EXPIRED_MS: u64 = 1;
const LONG_MS: u64 = 3_600_000;

/// A transaction that began a minute ago, and the clients that meet its locks.
struct Scene {
    _cluster: Cluster,
    sdk: Client,
    rust: TransactionClient,
    leader: Replica,
    start: u64,
}

impl Scene {
    async fn new() -> Self {
        let cluster = Cluster::start(ClusterShape::small()).await;
        let sdk = cluster.client().await;
        // With this row, the response to an unlimited scan is streamed.
        sdk.transaction(|txn| async move { txn.put("large", vec![0; 1 << 20]) }).await.unwrap();
        let rust = TransactionClient::new(cluster.placement_addresses()).await.unwrap();
        let leader = Replica::find(&sdk, &Dialer::default(), true).await;
        let start = sdk.placement().timestamp().await.unwrap().as_u64() - (60_000 << 18);
        Self { _cluster: cluster, sdk, rust, leader, start }
    }

    async fn begin(&self) -> Transaction {
        let options = TransactionOptions::new_optimistic().drop_check(CheckLevel::None);
        self.rust.begin_with_options(options).await.unwrap()
    }

    async fn leave_pessimistic_lock(&mut self, key: &'static str, primary: &'static str) {
        let op = Op::PessimisticLock.into();
        let request = PessimisticLockRequest {
            context: Some(self.leader.txn.clone()),
            mutations: vec![Mutation { op, key: key.into(), ..Default::default() }],
            primary_lock: primary.into(),
            start_version: self.start,
            for_update_ts: self.start,
            lock_ttl: EXPIRED_MS,
            ..Default::default()
        };
        let response = self.leader.store.kv_pessimistic_lock(request).await.unwrap();
        assert_eq!(response.into_inner(), PessimisticLockResponse::default());
    }

    async fn prewrite(&mut self, key: &'static str, lock_ttl: u64) {
        let request = PrewriteRequest {
            context: Some(self.leader.txn.clone()),
            mutations: vec![Mutation { key: key.into(), value: "v".into(), ..Default::default() }],
            primary_lock: "primary".into(),
            start_version: self.start,
            for_update_ts: self.start,
            lock_ttl,
            ..Default::default()
        };
        let response = self.leader.store.kv_prewrite(request).await.unwrap();
        assert_eq!(response.into_inner(), PrewriteResponse::default());
    }

    async fn commit_primary(&mut self) {
        self.prewrite("primary", LONG_MS).await;
        let request = CommitRequest {
            context: Some(self.leader.txn.clone()),
            start_version: self.start,
            keys: vec!["primary".into()],
            commit_version: self.sdk.placement().timestamp().await.unwrap().as_u64(),
        };
        let response = self.leader.store.kv_commit(request).await.unwrap().into_inner();
        assert_ne!(response.commit_version, 0, "{response:?}");
    }

    async fn overwrite(&self, key: &str) {
        eventually("the Rust client writes a locked key", RECOVERY_TIMEOUT, || async {
            let mut txn = self.begin().await;
            txn.put(key.to_owned(), "other").await.unwrap();
            txn.commit().await.map_err(|error| error.to_string())
        })
        .await;
    }

    async fn assert_secondary_is_committed(&self) {
        let found = self.begin().await.get("secondary".to_owned()).await.unwrap();
        assert_eq!(found, Some(b"v".to_vec()), "a committed write is lost");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_waits_for_a_late_primary() {
    let mut scene = Scene::new().await;
    scene.prewrite("secondary", LONG_MS).await;
    let read = scene.begin().await.get("secondary".to_owned()).await;
    assert!(matches!(read, Err(Error::ResolveLockError(_))), "{read:?}");
    scene.commit_primary().await;
    scene.assert_secondary_is_committed().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_locks_without_a_primary_do_not_block_the_rust_client() {
    let mut scene = Scene::new().await;
    for request in ["get", "batch_get", "scan", "streamed scan", "lock", "prewrite"] {
        scene.start += 1;
        scene.prewrite("k", EXPIRED_MS).await;
        eventually(request, RECOVERY_TIMEOUT, || async {
            let (mut txn, key) = (scene.begin().await, "k".to_owned());
            let result = match request {
                "get" => txn.get(key).await.map(drop),
                "batch_get" => txn.batch_get([key]).await.map(drop),
                "scan" => txn.scan(key.."l".to_owned(), 10).await.map(drop),
                "streamed scan" => txn.scan(key.."m".to_owned(), u32::MAX).await.map(drop),
                "lock" => {
                    let mut txn = scene.rust.begin_pessimistic().await.unwrap();
                    let locked = txn.lock_keys([key]).await;
                    txn.rollback().await.and(locked)
                }
                _ => {
                    txn.delete(key).await.unwrap();
                    txn.commit().await.map(drop)
                }
            };
            result.map_err(|error| error.to_string())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_that_name_a_former_primary_do_not_cost_a_committed_write() {
    let mut scene = Scene::new().await;
    // The former primary is still locked, is released, or has become a secondary.
    for (key, former) in [("a", "a"), ("b", "released"), ("c", "secondary")] {
        scene.start = scene.sdk.placement().timestamp().await.unwrap().as_u64();
        scene.leave_pessimistic_lock(key, former).await;
        scene.leave_pessimistic_lock("for the SDK", former).await;
        scene.prewrite("secondary", LONG_MS).await;
        scene.commit_primary().await;
        scene.overwrite(key).await;
        scene.sdk.transaction(|txn| async move { txn.delete("for the SDK") }).await.unwrap();
        scene.assert_secondary_is_committed().await;
        scene.overwrite("secondary").await;
    }
}
