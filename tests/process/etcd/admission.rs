//! Which connections a gateway completes, refuses and sends away.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener};

use quorate_etcd::core::limits::{Limits, MIN_MEMORY_MIB};
use quorate_test_support::{Cluster, ClusterShape, TestProcess, until};

use super::serving::{GOAWAY, Http, SETTINGS, WINDOW_UPDATE};
use super::session::{Session, TIMEOUT, put_request, start};

/// Connects as a gRPC library does, which sends no call before it has the server's settings.
pub(super) fn handshake(gateway: &TestProcess) -> Http {
    let mut http = Http::to(gateway);
    http.0.get_mut().write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
    http.send_frames(SETTINGS, 0, [0], b"");
    http
}

/// Checks that the gateway has sent nothing by the time that it has served a later connection.
fn assert_silent(gateway: &TestProcess) {
    let mut waiting = handshake(gateway);
    assert_eq!(gateway.page("/livez").unwrap().status, 200);
    waiting.0.get_ref().set_nonblocking(true).unwrap();
    assert_eq!(waiting.0.read(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
    waiting.0.get_ref().shutdown(Shutdown::Both).unwrap();
}

#[test]
fn a_gateway_without_a_cluster_completes_no_grpc_connection() {
    let (home, silent) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let flags = vec![format!("--placement={}", silent.local_addr().unwrap())];
    let mut gateway = TestProcess::gateway(home.path(), 1, flags);
    gateway.start();
    until("/livez", TIMEOUT, || gateway.page("/livez").map_err(|it| it.to_string()));
    assert_silent(&gateway);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_wait_for_the_start_and_then_for_no_window() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    cluster.placements[0].pause();
    let flags = vec![format!("--placement={}", cluster.placements[0].address)];
    let mut gateway = TestProcess::gateway(cluster.home(), 1, flags);
    gateway.start();
    until("/livez", TIMEOUT, || gateway.page("/livez").map_err(|it| it.to_string()));
    // tonic does not wait for the server's settings.
    let (mut kv, mut request) = (Session::new(&gateway).kv(), put_request("a", 0));
    request.value = vec![1; 1 << 20].into();
    let grpc = tokio::spawn(async move { kv.put(request).await });
    let (mut json, body) = (Http::to(&gateway), r#"{"key":"YQ=="}"#);
    json.send("/v3/kv/put", body.len(), body).unwrap();
    assert_eq!(gateway.page("/health").unwrap().status, 503);
    cluster.placements[0].resume();
    assert_eq!(json.response().0, 200);
    tokio::time::timeout(TIMEOUT, grpc).await.unwrap().unwrap().unwrap();

    let mut http = handshake(&gateway);
    let number = |bytes: &[u8]| u32::from_be_bytes(bytes.try_into().unwrap());
    let settings = http.await_frame(SETTINGS);
    let [calls, window] =
        [3, 4].map(|id| number(&settings.chunks(6).find(|it| it[1] == id).unwrap()[2..]));
    assert_eq!((calls, window), (1_024, 256 << 10));
    assert_eq!(65_535 + number(&http.await_frame(WINDOW_UPDATE)), 4 << 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cut_off_gateway_sends_grpc_clients_away_until_it_can_serve_again() {
    let (cluster, gateway, _) = start().await;
    let (mut established, mut json) = (handshake(&gateway), Http::to(&gateway));
    established.await_frame(SETTINGS);
    assert_eq!(json.post("/v3/kv/put", r#"{"key":"YQ=="}"#).0, 200);

    cluster.placements[0].pause();
    established.await_frame(GOAWAY);
    assert_silent(&gateway);
    assert_eq!(gateway.page("/health").unwrap().status, 503);
    let (_, renewal) = json.post("/v3/lease/keepalive", r#"{"ID":1}"#);
    assert_eq!(renewal["error"]["message"], "etcdserver: no leader");

    let mut waiting = handshake(&gateway);
    cluster.placements[0].resume();
    waiting.await_frame(SETTINGS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_beyond_the_limit_get_an_error_and_established_watches_continue() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let gateway = cluster.start_gateway(1, &[&format!("--memory-mib={MIN_MEMORY_MIB}")]);
    let (mut watch, mut writer) = (Http::to(&gateway), Http::to(&gateway));
    let create = r#"{"create_request":{"key":"YQ=="}}"#;
    assert_eq!(watch.post("/v3/watch", create).0, 200);
    assert_eq!(writer.post("/v3/kv/range", r#"{"key":"YQ=="}"#).0, 200);
    let idle = (0..Limits::for_memory_mib(MIN_MEMORY_MIB).connections).map(|_| {
        let mut http = Http::to(&gateway);
        http.post("/v3/nothing", "");
        http
    });
    let _idle = Vec::from_iter(idle);

    let (status, refusal) = Http::to(&gateway).post("/v3/watch", create);
    assert!(status == 503 && refusal.to_string().contains("512 connections"), "{refusal}");
    assert_eq!(gateway.page("/livez").unwrap().status, 200);
    until("the warning", TIMEOUT, || {
        let log = gateway.log_text();
        log.contains("limit reached (the etcd gateway's memory_mib").then_some(()).ok_or(log)
    });
    assert_eq!(writer.post("/v3/kv/put", r#"{"key":"YQ=="}"#).0, 200);
    assert_eq!(watch.chunk().unwrap()["result"]["events"][0]["kv"]["key"], "YQ==");
}
