//! The gateway's port: JSON, status pages, limits and shutdown.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use futures::{future::try_join_all, stream};
use quorate_etcd::core::limits::{Limits, MAX_MESSAGE_BYTES, MAX_REQUEST_BYTES, MIN_MEMORY_MIB};
use quorate_etcd::pb::{
    self, kv_client::KvClient, lease_client::LeaseClient, watch_client::WatchClient,
};
use quorate_test_support::{Cluster, ClusterShape, TestProcess, until};
use serde_json::{Value, json};
use tonic::{Code, codec::CompressionEncoding};

use super::channel;
use super::session::{next, start};

const TIMEOUT: Duration = Duration::from_secs(60);

// HTTP/2's frame types, and a flag.
pub(super) const GOAWAY: u8 = 7;
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const WINDOW_UPDATE: u8 = 8;
pub(super) const END_HEADERS: u8 = 4;

/// A connection that shows the chunks of HTTP/1.1, or the frames of HTTP/2.
pub(super) struct Http(pub(super) BufReader<TcpStream>);

impl Http {
    pub(super) fn to(gateway: &TestProcess) -> Self {
        let socket = TcpStream::connect(&gateway.address).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self(BufReader::new(socket))
    }

    pub(super) fn send(&mut self, path: &str, length: usize, body: &str) -> std::io::Result<()> {
        let text =
            format!("POST {path} HTTP/1.1\r\nHost: a\r\nContent-Length: {length}\r\n\r\n{body}");
        self.0.get_mut().write_all(text.as_bytes())
    }

    /// Returns the status, and the body or its first chunk.
    pub(super) fn post(&mut self, path: &str, body: &str) -> (u16, Value) {
        self.send(path, body.len(), body).unwrap();
        self.response()
    }

    pub(super) fn response(&mut self) -> (u16, Value) {
        let head: Vec<_> =
            (&mut self.0).lines().map(Result::unwrap).take_while(|it| !it.is_empty()).collect();
        let body = match head.iter().find_map(|line| line.strip_prefix("Content-Length: ")) {
            Some(length) => serde_json::from_str(&self.read(length.parse().unwrap())).unwrap(),
            None => self.chunk().unwrap(),
        };
        (head[0][9..12].parse().unwrap(), body)
    }

    pub(super) fn chunk(&mut self) -> Option<Value> {
        let length = (&mut self.0).lines().next().unwrap().unwrap();
        let chunk = self.read(u64::from_str_radix(&length, 16).unwrap() + 2);
        (length != "0")
            .then(|| serde_json::from_str(chunk.strip_suffix("\n\r\n").unwrap()).unwrap())
    }

    pub(super) fn send_frames(
        &mut self,
        kind: u8,
        flags: u8,
        streams: impl IntoIterator<Item = u32>,
        payload: &[u8],
    ) {
        let head = [0, 0, payload.len() as u8, kind, flags];
        let frame = |stream: u32| [&head[..], &stream.to_be_bytes(), payload].concat();
        self.0
            .get_mut()
            .write_all(&streams.into_iter().flat_map(frame).collect::<Vec<_>>())
            .unwrap();
    }

    /// Returns the payload of the next frame of this kind.
    pub(super) fn await_frame(&mut self, kind: u8) -> Vec<u8> {
        loop {
            let mut head = [0; 9];
            self.0.read_exact(&mut head).unwrap();
            let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
            self.0.read_exact(&mut payload).unwrap();
            if head[3] == kind {
                return payload;
            }
        }
    }

    fn read(&mut self, length: u64) -> String {
        std::io::read_to_string((&mut self.0).take(length)).unwrap()
    }
}

pub(super) fn await_use(gateway: &TestProcess, resource: &str, is_wanted: impl Fn(usize) -> bool) {
    let name = format!("quorate_etcd_used{{resource=\"{resource}\"}} ");
    until(&name, TIMEOUT, || {
        let page = gateway.page("/metrics").map_err(|error| error.to_string())?.body;
        let used = page.lines().find_map(|line| line.strip_prefix(&name)).unwrap();
        if is_wanted(used.parse().unwrap()) { Ok(()) } else { Err(used.to_owned()) }
    });
}

#[test]
fn a_gateway_without_a_cluster_is_live_and_holds_calls_until_it_stops() {
    let home = tempfile::tempdir().unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let flags = vec![format!("--placement={}", silent.local_addr().unwrap())];
    let mut gateway = TestProcess::gateway(home.path(), 1, flags);
    gateway.start();
    let version =
        until("/version", TIMEOUT, || gateway.page("/version").map_err(|it| it.to_string()));
    assert!(version.body.contains(r#""etcdcluster":"3.7.0""#));
    for (path, status) in [("/livez", 200), ("/health", 503), ("/ready?local=1", 503), ("/v2", 404)]
    {
        assert_eq!(gateway.page(path).unwrap().status, status, "{path}");
    }
    let (mut range, mut watch) = (Http::to(&gateway), Http::to(&gateway));
    range.send("/v3/kv/range", 2, "{}").unwrap();
    watch.send("/v3/watch", 2, "{}").unwrap();

    // These requests have the kind of authority that etcdctl 3.4 sends.
    let get = b"\x82\x86\x04\x06/livez\x01\x0ahttp://a:1";
    let mut http = Http::to(&gateway);
    http.0.get_mut().write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
    http.send_frames(SETTINGS, 0, [0], b"");
    // A connection survives any number of requests whose data arrives after their response.
    let streams = || (1..3_000).step_by(2);
    http.send_frames(HEADERS, END_HEADERS, streams(), get);
    streams().for_each(|_| assert_eq!(http.await_frame(RST_STREAM), [0; 4], "not NO_ERROR"));
    http.send_frames(DATA, 0, streams(), b"late");
    http.send_frames(HEADERS, END_HEADERS, [3_001], get);
    assert_eq!(http.await_frame(DATA), b"ok\n");

    drop(http);
    gateway.terminate();
    assert_eq!(range.response().1["code"], 14);
    assert_eq!(watch.response().1["error"]["code"], 14);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_clients_are_served_until_their_gateway_stops() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let [gateway, mut other] = [1, 2].map(|number| cluster.start_gateway(number, &[]));
    let mut watch = Http::to(&other);
    let (_, created) = watch.post("/v3/watch", r#"{"create_request":{"key":"YQ=="}}"#);
    assert_eq!(created["result"]["created"], true);

    let mut http = Http::to(&gateway);
    assert_eq!(http.post("/v3/lease/grant", r#"{"TTL":"600","ID":7}"#).1["ID"], "7");
    let (_, put) = http.post("/v3beta/kv/put", r#"{"key":"YQ==","value":null,"lease":7}"#);
    let at = put["header"]["revision"].as_str().unwrap();
    let kv = json!({ "key": "YQ==", "create_revision": at, "mod_revision": at, "version": "1", "lease": "7" });
    assert_eq!(watch.chunk().unwrap()["result"]["events"], json!([{ "kv": kv }]));
    let range = r#"{"key":"AA\n==","rangeEnd":"AA==","sort_order":"DESCEND","sort_target":3}"#;
    assert_eq!(http.post("/v3/kv/range", range).1["kvs"], json!([kv]));
    assert_eq!(http.post("/v3/lease/keepalive", r#"{"ID":7}{"ID":8}"#).1["result"]["TTL"], "600");
    assert_eq!(http.chunk().unwrap()["result"]["ID"], "8");
    assert_eq!(http.chunk(), None);

    for (path, body, status, code, text) in [
        ("kv/range", "", 400, 3, "etcdserver: key is not provided"),
        ("kv/range", "{", 400, 3, "unexpected EOF"),
        ("kv/range", r#"{"key":"YQ==","sort_order":9}"#, 400, 3, "invalid sort option"),
        ("kv/txn", r#"{"compare":[{"result":9}]}"#, 400, 3, "undefined result"),
        ("kv/lease/revoke", r#"{"ID":8}"#, 404, 5, "etcdserver: requested lease not found"),
        ("auth/authenticate", "{}", 400, 9, "etcdserver: authentication is not enabled"),
        ("maintenance/snapshot", "{}", 501, 12, "does not implement /v3/maintenance/snapshot"),
        ("nothing", "{}", 404, 5, "Not Found"),
    ] {
        let (found, error) = http.post(&format!("/v3/{path}"), body);
        assert_eq!((found, &error["code"]), (status, &json!(code)), "{path}: {error}");
        assert!(error["message"].as_str().unwrap().contains(text), "{error}");
    }

    other.terminate();
    assert_eq!(watch.chunk().unwrap()["error"]["message"], "etcdserver: server stopped");
    assert!(other.wait_for_exit(TIMEOUT).success());

    let metrics = gateway.page("/metrics").unwrap().body;
    let labels = r#"grpc_method="Range",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#;
    for sample in [
        "etcd_server_has_leader 1".to_owned(),
        format!(r#"grpc_server_handled_total{{grpc_code="OK",{labels} 1"#),
        format!(r#"grpc_server_handled_total{{grpc_code="InvalidArgument",{labels}"#),
        format!("grpc_server_handling_seconds_count{{{labels}"),
    ] {
        assert!(metrics.contains(&sample), "{sample} in {metrics}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_beyond_a_limit_are_refused_and_their_memory_returns() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let gateway = cluster.start_gateway(1, &[&format!("--memory-mib={MIN_MEMORY_MIB}")]);
    let limits = Limits::for_memory_mib(MIN_MEMORY_MIB);
    let mut kv = KvClient::new(channel(&gateway)).send_compressed(CompressionEncoding::Gzip);
    let put = |kib: usize| pb::PutRequest {
        key: "a".into(),
        value: vec![1; kib << 10].into(),
        ..Default::default()
    };
    assert_eq!(kv.put(put(1_536)).await.unwrap_err().message(), "etcdserver: request is too large");
    assert_eq!(kv.put(put(2_048)).await.unwrap_err().code(), Code::ResourceExhausted);

    // Incomplete requests delay large requests, but not small ones.
    let start = format!("{{\"value\":\"{}", "A".repeat(3 << 20));
    let mut uploads = [Http::to(&gateway), Http::to(&gateway)];
    uploads.iter_mut().for_each(|http| http.send("/v3/kv/put", 4 << 20, &start).unwrap());
    await_use(&gateway, "upload_bytes", |used| used >= 8 << 20);
    kv = KvClient::new(channel(&gateway));
    kv.put(put(1)).await.unwrap();
    let mut same = kv.clone();
    let delayed = tokio::spawn(async move { same.put(put(1_500)).await });
    await_use(&gateway, "queue_bytes", |used| (250 << 10..=260 << 10).contains(&used));
    kv.put(put(1)).await.unwrap();
    assert!(!delayed.is_finished());
    drop(uploads);
    delayed.await.unwrap().unwrap();
    await_use(&gateway, "upload_bytes", |used| used == 0);
    await_use(&gateway, "request_bytes", |used| used == 0);
    // The largest write and the largest read fit, even in base64.
    let value = |bytes: usize| "AAAA".repeat((bytes - 64) / 3);
    let compare = json!({ "key": "YQ==", "target": "VALUE", "value": value(MAX_MESSAGE_BYTES) });
    for (path, body) in [
        ("/v3/kv/put", json!({ "key": "YQ==", "value": value(MAX_REQUEST_BYTES) })),
        ("/v3/kv/txn", json!({ "compare": [compare] })),
    ] {
        let (status, response) = Http::to(&gateway).post(path, &body.to_string());
        assert_eq!(status, 200, "{response}");
    }
    kv.put(put(1_500)).await.unwrap();

    // The unsent page of a response stays charged while its client does not read it.
    let ranges =
        json!({ "success": vec![json!({ "request_range": { "key": "YQ==" } }); 8] }).to_string();
    let mut unread = Http::to(&gateway);
    unread.send("/v3/kv/txn", ranges.len(), &ranges).unwrap();
    await_use(&gateway, "response_bytes", |used| used > 2 << 20);
    drop(unread);
    await_use(&gateway, "response_bytes", |used| used == 0);

    // No connection exceeds its share of the streams.
    let leases = Vec::from_iter((0..16).map(|_| LeaseClient::new(channel(&gateway))));
    let open = |at: usize| {
        let mut leases = leases[at % 16].clone();
        async move { leases.lease_keep_alive(stream::pending()).await }
    };
    let streams = try_join_all((1..limits.streams).map(open)).await.unwrap();
    let mut last = Http::to(&gateway);
    assert_eq!(last.post("/v3/watch", r#"{"create_request":{"key":"Yg=="}}"#).0, 200);
    let mut watches = WatchClient::new(channel(&gateway));
    assert_eq!(watches.watch(stream::empty()).await.unwrap_err().code(), Code::ResourceExhausted);
    kv.put(put(1)).await.unwrap();
    drop(last);
    await_use(&gateway, "streams", |used| used == streams.len());
    watches.watch(stream::empty()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_wait_on_a_stream_are_charged_and_limited() {
    let (cluster, gateway, session) = start().await;
    session.put("a", 0).await;
    let create = pb::WatchCreateRequest { key: vec![1; 4_096].into(), ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let requests = |count| vec![pb::WatchRequest { request_union: request_union.clone() }; count];
    let mut watches = WatchClient::new(channel(&gateway));
    // Open both streams first: a gateway that is cut off takes no new calls, but continues these.
    let (few, rest) = futures::channel::mpsc::unbounded::<pb::WatchRequest>();
    let mut modest = watches.watch(rest).await.unwrap().into_inner();
    let (more, rest) = futures::channel::mpsc::unbounded();
    let mut flood = watches.watch(rest).await.unwrap().into_inner();

    // No watcher is created without a timestamp.
    cluster.placements[0].pause();
    requests(200).into_iter().for_each(|it| few.unbounded_send(it).unwrap());
    drop(few);
    await_use(&gateway, "backlog_bytes", |used| used >= 2 * 200 * 4_096);
    let send = |count| requests(count).into_iter().for_each(|it| _ = more.unbounded_send(it));
    send(1_000);
    await_use(&gateway, "backlog_bytes", |used| used >= 8 << 20);
    send(4_000);
    await_use(&gateway, "backlog_bytes", |used| used < 2 << 20);
    cluster.placements[0].resume();

    for _ in 0..200 {
        assert!(next(&mut modest).await.unwrap().created);
    }
    let refusal = loop {
        if let Err(status) = next(&mut flood).await {
            break status;
        }
    };
    assert_eq!(refusal.message(), "etcdserver: too many requests");
    await_use(&gateway, "backlog_bytes", |used| used == 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bursts_beyond_the_memory_are_slowed_down() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let gateway = cluster.start_gateway(1, &[&format!("--memory-mib={MIN_MEMORY_MIB}")]);
    let connection = channel(&gateway);
    // These outnumber the calls that a new connection may start, and must not block the bursts.
    let open = |_| {
        let mut leases = LeaseClient::new(connection.clone());
        async move { leases.lease_keep_alive(stream::pending()).await }
    };
    let streams = tokio::time::timeout(TIMEOUT, try_join_all((0..1_500).map(open)));
    let _streams = streams.await.unwrap().unwrap();

    let plain = KvClient::new(connection);
    let gzip = plain.clone().send_compressed(CompressionEncoding::Gzip);
    for (kv, count, bytes) in
        [(&plain, 2_000, 20_000), (&plain, 30, 1_000_000), (&gzip, 20, 1_000_000)]
    {
        let put = pb::PutRequest { value: vec![1; bytes].into(), ..Default::default() };
        let calls = (0..count).map(|at| {
            let request = pb::PutRequest { key: format!("{bytes}/{at}").into(), ..put.clone() };
            let mut kv = kv.clone();
            async move { kv.put(request).await }
        });
        tokio::time::timeout(TIMEOUT, try_join_all(calls)).await.unwrap().unwrap();
    }
    // Each of these connections begins with wide windows, which together exceed the queue.
    let clients = [(); 6].map(|()| KvClient::new(channel(&gateway)));
    let put = pb::PutRequest { value: vec![1; 100_000].into(), ..Default::default() };
    let calls = (0..600).map(|at: usize| {
        let request = pb::PutRequest { key: at.to_string().into(), ..put.clone() };
        let mut kv = clients[at % clients.len()].clone();
        async move { kv.put(request).await }
    });
    tokio::time::timeout(TIMEOUT, try_join_all(calls)).await.unwrap().unwrap();
    for resource in ["queue_bytes", "upload_bytes", "request_bytes"] {
        await_use(&gateway, resource, |used| used == 0);
    }
}
