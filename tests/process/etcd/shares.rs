//! One client's streams and unread events leave room for other clients.

use futures::{future::join_all, stream};
use quorate_etcd::core::limits::{Limits, MIN_MEMORY_MIB};
use quorate_etcd::pb::{self, lease_client::LeaseClient};
use quorate_etcd::pb::{watch_client::WatchClient, watch_request::RequestUnion};
use quorate_test_support::{Cluster, ClusterShape, TestProcess};
use tonic::transport::Endpoint;

use super::channel;
use super::serving::Http;
use super::session::{Session, call, next, next_keys, put_request};

async fn start_smallest() -> (Cluster, TestProcess, Session) {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let gateway = cluster.start_gateway(1, &[&format!("--memory-mib={MIN_MEMORY_MIB}")]);
    let session = Session::new(&gateway);
    (cluster, gateway, session)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_connection_cannot_take_all_streams() {
    let (_cluster, gateway, other) = start_smallest().await;
    let (leases, limit) =
        (LeaseClient::new(channel(&gateway)), Limits::for_memory_mib(MIN_MEMORY_MIB).streams);
    let open = |_| async { leases.clone().lease_keep_alive(stream::pending()).await };
    let streams = join_all((0..limit).map(open)).await;
    assert_eq!(streams.iter().flatten().count(), 4_096);
    other.watch(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_leaks_watchers_leaves_room_for_others() {
    let (_cluster, gateway, other) = start_smallest().await;
    let create = pb::WatchCreateRequest { key: "leaked".into(), ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    // h2 closes a connection with more than one unread small frame per 512 bytes of its window.
    // All 22,000 responses may arrive before this test reads one.
    let endpoint = Endpoint::from_shared(format!("http://{}", gateway.address)).unwrap();
    let channel = endpoint.initial_connection_window_size(16 << 20).connect_lazy();
    let (watches, attempts) = (WatchClient::new(channel), 200);
    let leak = |_| async {
        let requests = stream::iter(vec![request.clone(); attempts]);
        let mut responses = watches.clone().watch(requests).await.unwrap().into_inner();
        let mut admitted = 0;
        for _ in 0..attempts {
            admitted += usize::from(!next(&mut responses).await.unwrap().canceled);
        }
        (responses, admitted)
    };
    let streams = join_all((0..110).map(leak)).await;
    assert_eq!(streams.iter().map(|(_, admitted)| admitted).sum::<usize>(), 16_384);

    let mut watch = other.watch(0).await;
    other.put("a", 0).await;
    assert_eq!(next_keys(&mut watch).await, ["a"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_watchers_do_not_hold_up_another_watcher_of_their_large_values() {
    let (_cluster, gateway, session) = start_smallest().await;
    let stall = |_| {
        let mut http = Http::to(&gateway);
        let create = r#"{"create_request":{"key":"YQ==","prev_kv":true}}"#;
        assert_eq!(http.post("/v3/watch", create).0, 200);
        http
    };
    let (_stalled, mut watch) = (Vec::from_iter((0..30).map(stall)), session.watch(0).await);
    let large = pb::PutRequest { value: vec![7; 1 << 20].into(), ..put_request("a", 0) };
    for _ in 0..6 {
        call(async || session.kv().put(large.clone()).await).await.unwrap();
        assert_eq!(
            next(&mut watch).await.unwrap().events[0].kv.as_ref().unwrap().value,
            large.value
        );
    }
    // The events have arrived without the memory of any stalled watcher.
    let metrics = gateway.page("/metrics").unwrap().body;
    assert!(metrics.contains("quorate_etcd_evicted_connections_total 0"), "{metrics}");
}
