//! A client for the tests of leases, epochs and imports, which repeats unavailable requests.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use quorate_etcd::core::layout;
use quorate_etcd::pb::{self, kv_client::KvClient, lease_client::LeaseClient};
use quorate_etcd::pb::{watch_client::WatchClient, watch_request::RequestUnion};
use quorate_proto::memcomparable;
use quorate_test_support::{Cluster, ClusterShape, TestProcess, eventually};
use tonic::{Code, Response, Status, Streaming, transport::Channel};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);
/// A TTL that outlasts any test.
pub(crate) const LONG_TTL: i64 = 3_600;

#[derive(Clone)]
pub(crate) struct Session(Channel);

/// Starts one store and one gateway.
pub(crate) async fn start() -> (Cluster, TestProcess, Session) {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let gateway = cluster.start_gateway(1, &[]);
    let session = Session::new(&gateway);
    (cluster, gateway, session)
}

/// Starts a new region at each of these keys of etcd's API.
pub(crate) async fn split_at(cluster: &Cluster, keys: &[&str]) {
    let bound = |key: &&str| memcomparable::encode(&layout::data_key(key.as_bytes())).into();
    cluster.split(&cluster.placement().await, keys.iter().map(bound).collect()).await;
}

/// Waits until the index of all leases has this many entries.
pub(crate) async fn await_index_entries(cluster: &Cluster, count: u64) {
    let client = cluster.client().await;
    eventually("only the attached keys have entries", TIMEOUT, || async {
        let now = crate::retried("timestamp", TIMEOUT, || client.placement().timestamp()).await;
        let entries = client.snapshot(now).count(layout::indexes()).await;
        (entries.as_ref().ok() == Some(&count)).then_some(()).ok_or(format!("{entries:?}"))
    })
    .await;
}

/// Repeats a call while the gateway is unavailable or unreachable.
pub(crate) async fn call<T>(
    request: impl AsyncFn() -> Result<Response<T>, Status>,
) -> Result<T, Status> {
    eventually("the gateway responds", TIMEOUT, || async {
        match request().await {
            Err(it) if matches!(it.code(), Code::Unavailable | Code::Unknown | Code::Cancelled) => {
                Err(it.to_string())
            }
            result => Ok(result.map(Response::into_inner)),
        }
    })
    .await
}

pub(crate) fn put_request(key: &str, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: "v".into(), lease, ..Default::default() }
}

fn all_keys(revision: i64) -> pb::RangeRequest {
    pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..Default::default() }
}

impl Session {
    pub(crate) fn new(gateway: &TestProcess) -> Self {
        Self(super::channel(gateway))
    }

    pub(crate) fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.0.clone()).max_decoding_message_size(usize::MAX)
    }

    pub(crate) fn leases(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.0.clone())
    }

    /// Returns the put's revision.
    pub(crate) async fn put(&self, key: &str, lease: i64) -> i64 {
        let response = call(async || self.kv().put(put_request(key, lease)).await).await;
        response.unwrap().header.unwrap().revision
    }

    /// Grants a lease for a few seconds, and attaches `key`.
    pub(crate) async fn put_with_short_lease(&self, key: &str, lease: i64) {
        // On a slow machine, the lease may expire before it has its key.
        loop {
            self.grant(lease, 3).await;
            if self.kv().put(put_request(key, lease)).await.is_ok() {
                break;
            }
        }
    }

    /// Puts `hundreds` times 100 keys that start with `prefix`.
    pub(crate) async fn fill(&self, prefix: &str, hundreds: usize, lease: i64) {
        for batch in 0..hundreds {
            let puts = (0..100).map(|at| put_request(&format!("{prefix}{batch}/{at}"), lease));
            let success = puts.map(pb::request_op::Request::RequestPut);
            let success = success.map(|put| pb::RequestOp { request: Some(put) }).collect();
            let request = pb::TxnRequest { success, ..Default::default() };
            call(async || self.kv().txn(request.clone()).await).await.unwrap();
        }
    }

    pub(crate) async fn list_at(&self, revision: i64) -> Result<pb::RangeResponse, Status> {
        call(async || self.kv().range(all_keys(revision)).await).await
    }

    pub(crate) async fn list(&self) -> Vec<pb::KeyValue> {
        self.list_at(0).await.unwrap().kvs
    }

    pub(crate) async fn grant(&self, id: i64, ttl: i64) {
        let request = pb::LeaseGrantRequest { id, ttl };
        if let Err(status) = call(async || self.leases().lease_grant(request).await).await {
            assert_eq!(status.message(), "etcdserver: lease already exists");
        }
    }

    pub(crate) async fn revoke(&self, id: i64) {
        let request = pb::LeaseRevokeRequest { id };
        if let Err(status) = call(async || self.leases().lease_revoke(request).await).await {
            assert_eq!(status.code(), Code::NotFound, "{status}");
        }
    }

    pub(crate) async fn lease(&self, id: i64) -> pb::LeaseTimeToLiveResponse {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        call(async || self.leases().lease_time_to_live(request).await).await.unwrap()
    }

    pub(crate) async fn await_end(&self, lease: i64) {
        eventually("the lease expires", TIMEOUT, || async {
            let found = self.lease(lease).await;
            (found.ttl == -1).then_some(()).ok_or(format!("{found:?}"))
        })
        .await;
    }

    pub(crate) async fn keep_alive(&self, ids: &[i64]) -> Vec<pb::LeaseKeepAliveResponse> {
        let responses = call(async || {
            let requests = Vec::from_iter(ids.iter().map(|&id| pb::LeaseKeepAliveRequest { id }));
            let responses = self.leases().lease_keep_alive(stream::iter(requests)).await?;
            responses.into_inner().try_collect().await.map(Response::new)
        });
        responses.await.unwrap()
    }

    /// Returns the revision that a read reports.
    pub(crate) async fn revision(&self) -> i64 {
        let request = pb::RangeRequest { key: "absent".into(), ..Default::default() };
        call(async || self.kv().range(request.clone()).await)
            .await
            .unwrap()
            .header
            .unwrap()
            .revision
    }

    /// Watches all keys, and consumes the response that confirms it.
    pub(crate) async fn watch(&self, start_revision: i64) -> Streaming<pb::WatchResponse> {
        self.watch_keys("\0", "\0", start_revision).await
    }

    /// Like [`Self::watch`], for a range.
    pub(crate) async fn watch_keys(
        &self,
        key: &'static str,
        range_end: &'static str,
        start_revision: i64,
    ) -> Streaming<pb::WatchResponse> {
        let (key, range_end) = (key.into(), range_end.into());
        let create =
            pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        self.watch_with(create).await
    }

    /// Like [`Self::watch`], with any options.
    pub(crate) async fn watch_with(
        &self,
        create: pb::WatchCreateRequest,
    ) -> Streaming<pb::WatchResponse> {
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let opened = call(async || {
            let requests = stream::iter([request.clone()]).chain(stream::pending());
            let mut client = WatchClient::new(self.0.clone()).max_decoding_message_size(usize::MAX);
            let mut responses = client.watch(requests).await?;
            assert!(responses.get_mut().message().await?.unwrap().created);
            Ok(responses)
        });
        opened.await.unwrap()
    }

    pub(crate) async fn wait_for_refusal(&self, text: &str) {
        eventually("the gateway refuses service", TIMEOUT, || async {
            match self.kv().range(all_keys(0)).await {
                Err(status) if status.message().contains(text) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }

    /// Checks that a client which has seen `revision` must list again, and finds higher revisions.
    pub(crate) async fn assert_compacted(&self, revision: i64) {
        assert!(self.list_at(revision).await.unwrap_err().message().contains("compacted"));
        let response = next(&mut self.watch(revision + 1).await).await.unwrap();
        assert!(response.canceled && response.compact_revision > revision, "{response:?}");
        let listed = self.list_at(0).await.unwrap();
        let now = listed.header.unwrap().revision;
        assert!(revision < now && now < 10_i64.pow(14));
        for kv in listed.kvs {
            assert!([1, kv.create_revision, kv.mod_revision, now].is_sorted(), "{kv:?}");
        }
    }
}

/// Returns the keys of the events in the next response.
pub(crate) async fn next_keys(watch: &mut Streaming<pb::WatchResponse>) -> Vec<Bytes> {
    let response = next(watch).await.unwrap();
    assert!(!response.canceled, "{response:?}");
    response.events.into_iter().map(|event| event.kv.unwrap().key).collect()
}

pub(crate) async fn next(
    watch: &mut Streaming<pb::WatchResponse>,
) -> Result<pb::WatchResponse, Status> {
    tokio::time::timeout(TIMEOUT, watch.next()).await.unwrap().unwrap()
}
