//! Watches through failures, slow consumers, compaction and GC. All streams are half-closed.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{future::join_all, stream};
use quorate_etcd::pb::{self, WatchCreateRequest as Create, event::EventType, request_op::Request};
use quorate_etcd::pb::{health_check_response::ServingStatus, health_client::HealthClient};
use quorate_etcd::pb::{watch_client::WatchClient, watch_request::RequestUnion};
use quorate_test_support::{Cluster, ClusterShape, TestProcess, eventually};
use tonic::{Code, Streaming};

use super::session::{Session, TIMEOUT, call, next, put_request, start};

type Watch = Streaming<pb::WatchResponse>;

fn keys(key: &str, end: &str, start_revision: i64) -> Create {
    let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
    Create { key, range_end, start_revision, prev_kv: true, ..Create::default() }
}

fn create(request: Create) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }
}

async fn open(gateway: &TestProcess, requests: Vec<pb::WatchRequest>) -> Watch {
    let client = || WatchClient::new(super::channel(gateway));
    call(async || client().watch(stream::iter(requests.clone())).await).await.unwrap()
}

async fn watch(gateway: &TestProcess, request: Create) -> Watch {
    let mut watch = open(gateway, vec![create(request)]).await;
    assert!(next(&mut watch).await.unwrap().created);
    watch
}

/// Returns the events of each watcher that precede the response to a progress request.
async fn replay(gateway: &TestProcess, watchers: Vec<Create>) -> Vec<Vec<pb::Event>> {
    let mut events = vec![Vec::new(); watchers.len()];
    let request_union = Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    let requests = watchers.into_iter().map(create).chain([pb::WatchRequest { request_union }]);
    let mut watch = open(gateway, requests.collect()).await;
    loop {
        let response = next(&mut watch).await.unwrap();
        assert!(!response.canceled, "{response:?}");
        let Ok(id) = usize::try_from(response.watch_id) else { return events };
        events[id].extend(response.events);
    }
}

fn kv(event: &pb::Event) -> &pb::KeyValue {
    event.kv.as_ref().unwrap()
}

/// Reads up to the events of `revision`, and drops any later ones.
async fn read_until(watch: &mut Watch, revision: i64) -> Vec<pb::Event> {
    let mut events = Vec::new();
    while events.last().is_none_or(|event| kv(event).mod_revision < revision) {
        let response = next(watch).await.unwrap();
        assert!(!response.canceled, "{response:?}");
        events.extend(response.events);
    }
    events.retain(|event| kv(event).mod_revision <= revision);
    events
}

/// Applies events to an empty map. Their previous values reveal a missing or repeated one.
fn apply(events: &[pb::Event]) -> Vec<pb::KeyValue> {
    assert!(events.is_sorted_by_key(|event| kv(event).mod_revision));
    let mut state = BTreeMap::new();
    for event in events {
        let previous = match event.r#type() {
            EventType::Put => state.insert(&kv(event).key, kv(event)),
            EventType::Delete => state.remove(&kv(event).key),
        };
        assert!(previous == event.prev_kv.as_ref(), "at revision {}", kv(event).mod_revision);
    }
    state.into_values().cloned().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_miss_nothing_through_splits_and_kills() {
    let mut cluster = Cluster::start(ClusterShape { placements: 1, ..Default::default() }).await;
    let (mut doomed, survivor) = (cluster.start_gateway(1, &[]), cluster.start_gateway(2, &[]));
    let (session, placement) = (Session::new(&survivor), cluster.placement().await);
    let mut steady = watch(&survivor, keys("", "\0", 0)).await;
    let mut moved = watch(&doomed, keys("", "\0", 1)).await;
    let write = || {
        join_all(["a", "b", "c", "d"].map(async |key| {
            for _ in 0..15 {
                session.put(key, 0).await;
            }
        }))
    };
    let splits = ["__etcd/k/b", "__etcd/k/d"].map(Bytes::from);
    tokio::join!(write(), cluster.split(&placement, splits.into()));
    let middle = session.put("middle", 0).await;
    let mut fresh = watch(&doomed, keys("middle", "", 0)).await;
    let later = read_until(&mut fresh, session.put("middle", 0).await).await;
    assert!(kv(&later[0]).mod_revision > middle);
    let mut events = read_until(&mut moved, middle).await;

    let regions = placement.scan_regions(Bytes::new(), Bytes::new(), 100).await.unwrap_or_default();
    let leader = regions.last().and_then(|region| region.leader).map(|peer| peer.store);
    let leader = cluster.store_ids().iter().position(|id| Some(*id) == leader).unwrap_or(0);
    tokio::join!(write(), async {
        session.put("e", 0).await;
        doomed.kill();
        cluster.stores[leader].kill();
    });
    let mut moved = watch(&survivor, keys("", "\0", middle + 1)).await;
    let end = session.put("end", 0).await;
    events.extend(read_until(&mut moved, end).await);
    assert_eq!(apply(&events), session.list_at(end).await.unwrap().kvs);
    assert_eq!(events, read_until(&mut steady, end).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_and_late_watchers_catch_up_from_the_stores() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let gateway = cluster.start_gateway(1, &["--memory-mib=256"]);
    let session = Session::new(&gateway);
    session.fill("k/", 1, 0).await;
    let delete = |key: &'static str| {
        Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key: key.into(),
            ..Default::default()
        })
    };
    let writes = [delete("k/0/3"), Request::RequestPut(put_request("k/0/2", 0)), delete("k/0/1")];
    let success = writes.map(|write| pb::RequestOp { request: Some(write) }).into();
    let txn = pb::TxnRequest { success, ..Default::default() };
    call(async || session.kv().txn(txn.clone()).await).await.unwrap();

    // These events exceed the ring of 16 MiB and the connection's buffers.
    let mut slow = watch(&gateway, keys("", "\0", 1)).await;
    let mut prompt = watch(&gateway, keys("", "\0", 1)).await;
    let large = pb::PutRequest { value: vec![7; 1 << 19].into(), ..put_request("large", 0) };
    let (mut events, mut end) = (Vec::new(), 0);
    for _ in 0..32 {
        let put = call(async || session.kv().put(large.clone()).await).await;
        end = put.unwrap().header.unwrap().revision;
        events.extend(read_until(&mut prompt, end).await);
    }
    assert!(apply(&events) == session.list_at(end).await.unwrap().kvs);
    assert!(events == read_until(&mut slow, end).await);

    let replayed = replay(&gateway, vec![keys("k/0/1", "k/0/3\0", 1)]).await.remove(0);
    let txn = replayed.iter().skip_while(|event| event.r#type() == EventType::Put).take(3);
    assert!(txn.map(|event| &kv(event).key[..]).eq([b"k/0/3", b"k/0/2", b"k/0/1"]));
    let crowd = Vec::from_iter((0..1_000).map(|at| keys(&format!("k/0/{}", at % 100), "", 1)));
    for (watcher, replayed) in crowd.iter().zip(replay(&gateway, crowd.clone()).await) {
        let replayed = replayed.iter().filter(|event| kv(event).mod_revision <= end);
        assert!(replayed.eq(events.iter().filter(|event| kv(event).key == watcher.key)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_from_before_a_compaction_or_gc_is_cancelled() {
    let (cluster, mut gateway, session) = start().await;
    let revision = session.put("a", 0).await;
    let compact = pb::CompactionRequest { revision, physical: false };
    if let Err(repeated) = call(async || session.kv().compact(compact).await).await {
        assert_eq!(repeated.code(), Code::OutOfRange);
    }
    let refused = next(&mut watch(&gateway, keys("a", "", revision - 1)).await).await.unwrap();
    assert_eq!((refused.canceled, refused.compact_revision), (true, revision));
    read_until(&mut watch(&gateway, keys("a", "", revision)).await, revision).await;
    session.put("b", 0).await;
    gateway.kill();

    let client = cluster.client().await;
    let at = client.placement().timestamp().await.unwrap();
    cluster.quorate(&["settings", "set", "gc.retention_ms=1000"]).with_code(0);
    eventually("the safe point advances", TIMEOUT, || async {
        let read = client.snapshot(at).get("__etcd/k/a").await;
        read.err().and_then(|error| error.safe_point()).ok_or_else(String::new)
    })
    .await;
    cluster.quorate(&["settings", "set", "gc.retention_ms=3600000"]).with_code(0);
    let gateway = cluster.start_gateway(2, &[]);
    let refused = next(&mut watch(&gateway, keys("a", "z", revision + 1)).await).await.unwrap();
    assert!(refused.canceled && refused.compact_revision > revision + 1, "{refused:?}");
    // A key that has not changed needs no history.
    let accepted = vec![keys("a", "z", refused.compact_revision), keys("a", "", revision + 1)];
    assert_eq!(replay(&gateway, accepted).await, [[], []]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "waits for the cut-off time of 4 s"]
async fn a_cut_off_gateway_ends_only_the_streams_that_require_a_leader() {
    let (cluster, gateway, session) = start().await;
    let mut lenient = watch(&gateway, keys("a", "", 0)).await;
    let strict = call(async || {
        let mut request = tonic::Request::new(stream::pending());
        request.metadata_mut().insert("hasleader", "true".parse().unwrap());
        WatchClient::new(super::channel(&gateway)).watch(request).await
    });
    let mut strict = strict.await.unwrap();
    let mut health = HealthClient::new(super::channel(&gateway));
    let mut changes = health.watch(pb::HealthCheckRequest::default()).await.unwrap().into_inner();
    let mut await_health = async |wanted| {
        let found = async { while changes.message().await.unwrap().unwrap().status() != wanted {} };
        tokio::time::timeout(TIMEOUT, found).await.unwrap();
    };
    cluster.stores[0].pause();
    assert_eq!(next(&mut strict).await.unwrap_err().message(), "etcdserver: no leader");
    await_health(ServingStatus::NotServing).await;
    let checked = health.check(pb::HealthCheckRequest::default()).await.unwrap();
    assert_eq!(checked.get_ref().status(), ServingStatus::NotServing);
    cluster.stores[0].resume();
    await_health(ServingStatus::Serving).await;
    read_until(&mut lenient, session.put("a", 0).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_misses_nothing_through_merges() {
    let (cluster, gateway, session) = start().await;
    let placement = cluster.placement().await;
    cluster.split(&placement, ["__etcd/k/b", "__etcd/k/c"].map(Bytes::from).into()).await;
    let regions = cluster.covering_regions().await;
    let mut steady = watch(&gateway, keys("", "\0", 0)).await;
    let mut end = 0;
    for source in [&regions[0], &regions[2]] {
        crate::merges::merge(&cluster, source.region.id, regions[1].region.id, &[]);
        for key in ["a", "b", "c"] {
            end = session.put(key, 0).await;
        }
    }
    assert_eq!(apply(&read_until(&mut steady, end).await), session.list_at(end).await.unwrap().kvs);
}
