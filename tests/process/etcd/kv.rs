//! The KV service, through two gateways and across regions.

use std::cell::Cell;

use bytes::Bytes;
use futures::future::join_all;
use quorate_etcd::core::layout::{MAX_KEY_BYTES, data_key};
use quorate_etcd::pb::{
    self, compare::TargetUnion, kv_client::KvClient, lease_client::LeaseClient,
    request_op::Request, response_op::Response,
};
use quorate_proto::memcomparable;
use quorate_test_support::{Cluster, ClusterShape, TestProcess, eventually};
use tonic::{Code, Status, transport::Channel};

use super::channel;
use crate::RECOVERY_TIMEOUT;

struct Gateways {
    channels: [Channel; 2],
    _processes: [TestProcess; 2],
    cluster: Cluster,
}

impl Gateways {
    async fn start() -> Self {
        let cluster = Cluster::start(ClusterShape::small()).await;
        let processes = [1, 2].map(|number| cluster.start_gateway(number, &["--memory-mib=256"]));
        Self { channels: processes.each_ref().map(channel), _processes: processes, cluster }
    }

    /// Returns a client of the first or the second gateway, by the parity of `turn`.
    fn kv(&self, turn: usize) -> KvClient<Channel> {
        KvClient::new(self.channels[turn % 2].clone())
    }

    async fn split(&self, keys: &[&str]) {
        let keys = keys
            .iter()
            .map(|key| memcomparable::encode(&data_key(key.as_bytes())).into())
            .collect();
        self.cluster.split(self.cluster.client().await.placement(), keys).await;
    }

    async fn put(&self, turn: usize, request: pb::PutRequest) -> i64 {
        self.kv(turn).put(request).await.unwrap().into_inner().header.unwrap().revision
    }

    async fn range(&self, turn: usize, request: pb::RangeRequest) -> pb::RangeResponse {
        self.kv(turn).range(request).await.unwrap().into_inner()
    }

    async fn txn(
        &self,
        turn: usize,
        compare: Vec<pb::Compare>,
        then: Vec<Request>,
    ) -> pb::TxnResponse {
        let success = then.into_iter().map(|it| pb::RequestOp { request: Some(it) }).collect();
        let request = pb::TxnRequest { compare, success, failure: Vec::new() };
        self.kv(turn).txn(request).await.unwrap().into_inner()
    }
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

fn range(key: impl Into<Bytes>, end: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() }
}

fn modified_at(key: &'static str, end: &'static str, revision: i64) -> Vec<pb::Compare> {
    vec![pb::Compare {
        key: key.into(),
        range_end: end.into(),
        target: pb::compare::CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        result: pb::compare::CompareResult::Equal.into(),
    }]
}

#[track_caller]
fn assert_fails<T>(result: Result<T, Status>, code: Code, text: &str) {
    let status = result.map(drop).unwrap_err();
    assert!(status.code() == code && status.message().contains(text), "{status:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contended_writes_are_ordered_and_none_starves() {
    let etcd = Gateways::start().await;
    etcd.put(0, put("hot", "")).await;
    let is_over = Cell::new(false);
    let writer = async |turn| {
        let mut writes = Vec::new();
        while writes.len() < 3 || !is_over.get() {
            let request = pb::PutRequest { prev_kv: true, ..put("hot", "") };
            let response = etcd.kv(turn).put(request).await.unwrap().into_inner();
            writes.push((response.header.unwrap().revision, response.prev_kv.unwrap()));
        }
        writes
    };
    let slow_writer = async {
        etcd.split(&["i", "slot/4"]).await;
        let puts = [put("other", ""), pb::PutRequest { prev_kv: true, ..put("hot", "") }];
        let mut txn = etcd.txn(0, Vec::new(), puts.map(Request::RequestPut).into()).await;
        is_over.set(true);
        let Some(Response::ResponsePut(hot)) = txn.responses.remove(1).response else { panic!() };
        (txn.header.unwrap().revision, hot.prev_kv.unwrap())
    };
    let (writes, slow_write) = tokio::join!(join_all((0..16).map(writer)), slow_writer);
    let mut writes = Vec::from_iter(writes.into_iter().flatten().chain([slow_write]));
    writes.sort_by_key(|(revision, _)| *revision);
    let mut expected = writes[0].1.clone();
    for (revision, previous) in writes {
        assert!(revision > previous.mod_revision);
        assert_eq!(previous, expected);
        (expected.mod_revision, expected.version) = (revision, expected.version + 1);
    }
    assert_eq!(etcd.range(1, range("hot", "")).await.kvs, [expected.clone()]);

    let swap = |turn| {
        let then = vec![Request::RequestPut(put("hot", "mine"))];
        etcd.txn(turn, modified_at("hot", "", expected.mod_revision), then)
    };
    assert_eq!(join_all((0..16).map(swap)).await.iter().filter(|it| it.succeeded).count(), 1);
    // Under snapshot isolation, several would find the range empty.
    let claim = |turn| {
        let then = vec![Request::RequestPut(put(format!("slot/{turn}"), ""))];
        etcd.txn(turn, modified_at("slot/", "slot0", 0), then)
    };
    assert_eq!(join_all((0..8).map(claim)).await.iter().filter(|it| it.succeeded).count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_concurrent_put_survives_the_revocation_of_its_lease() {
    let etcd = Gateways::start().await;
    etcd.split(&["4"]).await;
    let mut leases = LeaseClient::new(etcd.channels[0].clone());
    leases.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 3_600 }).await.unwrap();
    let leased = |key: String| pb::PutRequest { lease: 7, ..put(key, "") };
    etcd.put(0, leased("detached".into())).await;
    etcd.put(1, put("detached", "")).await;
    let writer = async |turn| {
        for step in 0.. {
            // Every second put rewrites a key that already has the lease.
            let result = etcd.kv(turn).put(leased(format!("{turn}/{}", step / 2))).await;
            if result.is_err() {
                return assert_fails(result, Code::NotFound, "lease not found");
            }
        }
    };
    let revoke = async {
        etcd.put(0, leased("last".into())).await;
        leases.lease_revoke(pb::LeaseRevokeRequest { id: 7 }).await.unwrap();
    };
    tokio::join!(join_all((0..8).map(writer)), revoke);
    let left = etcd.range(1, range("\0", "\0")).await.kvs;
    assert_eq!(Vec::from_iter(left.into_iter().map(|pair| pair.key)), ["detached"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_ranges_are_paged_deleted_at_one_revision_and_bounded() {
    let etcd = Gateways::start().await;
    let keys = Vec::from_iter((0..2_000).map(|number| format!("k{number:04}")));
    for chunk in keys.chunks(128) {
        let puts = chunk.iter().map(|key| Request::RequestPut(put(key.clone(), "")));
        etcd.txn(0, Vec::new(), puts.collect()).await;
    }
    etcd.split(&["k0300", "k1234"]).await;
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    let deletion = etcd.kv(1).delete_range(delete).await.unwrap().into_inner();
    assert_eq!(deletion.deleted, 2_000);
    let revision = deletion.header.unwrap().revision;
    assert_eq!(etcd.range(0, pb::RangeRequest { revision, ..range("k", "l") }).await.count, 0);
    for descends in [false, true] {
        let (revision, sort_order) = (revision - 1, 2 * i32::from(descends));
        let mut request = pb::RangeRequest { revision, sort_order, limit: 150, ..range("k", "\0") };
        let mut left = keys.clone();
        left.sort_by(|a, b| if descends { b.cmp(a) } else { a.cmp(b) });
        while !left.is_empty() {
            let page = etcd.range(left.len() / 150, request.clone()).await;
            assert_eq!((page.count, page.more), (left.len() as i64, left.len() > 150));
            assert!(page.kvs.iter().map(|it| it.key.clone()).eq(left.drain(..left.len().min(150))));
            let last = page.kvs.last().unwrap().key.clone();
            match descends {
                true => request.range_end = last,
                false => request.key = [&last[..], b"\0"].concat().into(),
            }
        }
    }

    let value = Bytes::from(vec![1; (1536 << 10) - MAX_KEY_BYTES - 64]);
    for byte in 1..=20 {
        etcd.put(0, put(vec![byte; MAX_KEY_BYTES], value.clone())).await;
    }
    let mut unlimited = etcd.kv(0).max_decoding_message_size(usize::MAX);
    assert_eq!(unlimited.range(range("\0", "\0")).await.unwrap().into_inner().kvs.len(), 20);
    // A transaction on one key may multiply its value beyond the budget.
    let (key, operation) = (vec![1; MAX_KEY_BYTES], |it| pb::RequestOp { request: Some(it) });
    let success = vec![operation(Request::RequestRange(range(key.clone(), ""))); 30];
    let failure = vec![operation(Request::RequestPut(put(key, "")))];
    let copies = pb::TxnRequest { compare: Vec::new(), success, failure };
    let copies = unlimited.txn(copies).await.unwrap().into_inner().responses;
    let has_value = |it: &pb::ResponseOp| matches!(&it.response, Some(Response::ResponseRange(it)) if it.kvs[0].value == value);
    assert!(copies.len() == 30 && copies.iter().all(has_value));
    let newest = pb::RangeRequest { sort_target: 3, sort_order: 2, limit: 1, ..range("\0", "\0") };
    let newest = etcd.range(1, newest).await;
    assert!(newest.count == 20 && newest.kvs[0].key[0] == 20 && newest.kvs[0].value == value);
    assert_eq!(etcd.range(0, range(vec![1; 20_000], "")).await.count, 0);
    assert_fails(etcd.kv(0).put(put(vec![1; 20_000], "")).await, Code::InvalidArgument, "limit");
    assert_fails(
        etcd.kv(0).put(put("a", vec![1; 1536 << 10])).await,
        Code::InvalidArgument,
        "large",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_ends_at_a_compaction_or_the_safe_point() {
    let etcd = Gateways::start().await;
    let read = async |key: &'static str, revision| {
        let response = etcd.kv(1).range(pb::RangeRequest { revision, ..range(key, "") }).await;
        response.map(|it| Vec::from_iter(it.into_inner().kvs.into_iter().map(|pair| pair.value)))
    };
    let compact = async |revision| {
        etcd.kv(0).compact(pb::CompactionRequest { revision, physical: true }).await
    };
    let first = etcd.put(0, put("changed", "1")).await;
    let second = etcd.put(0, put("kept", "2")).await;
    etcd.put(1, put("changed", "3")).await;
    assert!(read("changed", 1).await.unwrap().is_empty());
    assert_eq!(read("changed", first).await.unwrap(), ["1"]);
    assert_fails(read("changed", i64::MAX).await, Code::OutOfRange, "future");
    assert_fails(compact(i64::MAX).await, Code::OutOfRange, "future");

    compact(second).await.unwrap();
    assert_fails(read("changed", second - 1).await, Code::OutOfRange, "compacted");
    assert_fails(compact(second).await, Code::OutOfRange, "compacted");
    assert_eq!(read("changed", second).await.unwrap(), ["1"]);

    etcd.cluster.quorate(&["settings", "set", "gc.retention_ms=1000"]).with_code(0);
    // With this retention, even a read of the newest revision can be too slow.
    eventually("only the unchanged key is readable", 2 * RECOVERY_TIMEOUT, || async {
        match (read("changed", second).await, read("kept", second).await) {
            (Err(status), Ok(kept)) if status.message().contains("compacted") && kept == ["2"] => {
                Ok(())
            }
            results => Err(format!("{results:?}")),
        }
    })
    .await;
}
