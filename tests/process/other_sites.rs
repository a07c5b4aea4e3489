//! Requests as a browser sends them for the page of another site, and as proxies and monitors do.

use std::io::{self, Write as _};

use quorate_test_support::{Cluster, ClusterShape, http, until};
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::codegen::http::Request;

use crate::RECOVERY_TIMEOUT;
use crate::etcd::channel_to;

/// The key `a` with the value `b`.
const PAIR: &str = r#"{"key":"YQ==","value":"Yg=="}"#;

/// Sends a request with these header lines, and returns the whole response.
fn request(address: &str, line: &str, headers: &[&str], body: &str) -> io::Result<String> {
    let mut stream = http::connect(address, RECOVERY_TIMEOUT)?;
    let headers = headers.join("\r\n");
    let length = body.len();
    let text = format!("{line} HTTP/1.0\r\n{headers}\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(text.as_bytes())?;
    io::read_to_string(stream)
}

fn status(address: &str, line: &str, headers: &[&str], body: &str) -> u16 {
    http::read_status(request(address, line, headers, body).unwrap().as_bytes()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_sites_page_can_neither_write_nor_see_keys() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    gateway_refuses_only_foreign_origins(&cluster);
    grpc_ports_refuse_foreign_origins(&cluster).await;
    pages_with_keys_need_a_known_host(&cluster);

    let member = &mut cluster.placements[0];
    member.kill();
    member.replace_flag("--http-hosts=other.example,proxy.example");
    member.start();
    member.wait_ready(RECOVERY_TIMEOUT);
    let overview = |host| status(&member.status_address, "GET /console/api/overview", &[host], "");
    assert_eq!(["Host: proxy.example:8080", "Host: rebound.example"].map(overview), [200, 403]);
    crate::run_cli(&cluster, "placement --data never --http-hosts https://proxy.example")
        .assert_fails(1, &["http_hosts", "not a host name"]);
}

fn gateway_refuses_only_foreign_origins(cluster: &Cluster) {
    let gateway = cluster.start_gateway(1, &[]);
    let address = &gateway.address;
    let read = || request(address, "POST /v3/kv/range", &["Host: a"], r#"{"key":"YQ=="}"#);
    until("the gateway serves", RECOVERY_TIMEOUT, || {
        let response = read().map_err(|error| error.to_string())?;
        response.contains("revision").then_some(()).ok_or(response)
    });
    for headers in [
        ["Host: 127.0.0.1", "Origin: https://other.example"],
        ["Host: 127.0.0.1", "Origin: null"],
        ["Host: rebound.example", "Origin: http://rebound.example"],
    ] {
        for line in ["POST /v3/kv/put", "POST /v3beta/kv/put", "GET /metrics"] {
            assert_eq!(status(address, line, &headers, PAIR), 403, "{line} {headers:?}");
        }
    }
    assert!(!read().unwrap().contains("Yg=="));
    assert_eq!(status(address, "POST /v3/kv/put", &["Host: any.example"], PAIR), 200);
    assert!(read().unwrap().contains("Yg=="));
}

/// With TLS, a browser can post to these ports. A form's content type needs no preflight.
async fn grpc_ports_refuse_foreign_origins(cluster: &Cluster) {
    for process in cluster.placements.iter().chain(&cluster.stores) {
        let mut channel = channel_to(&process.address);
        let empty_message = Body::new("\0\0\0\0\0".to_owned());
        let request = Request::post("/grpc.health.v1.Health/Check")
            .header("content-type", "text/plain")
            .header("origin", "https://other.example");
        std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
        let response = channel.call(request.body(empty_message).unwrap()).await.unwrap();
        assert_eq!(response.status(), 404, "{}", process.name);
    }
}

fn pages_with_keys_need_a_known_host(cluster: &Cluster) {
    let console = &cluster.placements[0].status_address;
    let store = &cluster.stores[0].status_address;
    let from_other_site = ["Host: localhost", "Sec-Fetch-Site: cross-site"];
    for (address, line) in [(console, "GET /console/api/locks"), (store, "GET /health?regions=1")] {
        assert_eq!(status(address, line, &["Host: rebound.example"], ""), 403, "{line}");
        assert_eq!(status(address, line, &from_other_site, ""), 403, "{line}");
        assert_eq!(status(address, line, &["Host: localhost:9"], ""), 200, "{line}");
        for line in ["GET /metrics", "GET /health", "GET /live", "GET /ready?local=1"] {
            assert_eq!(status(address, line, &["Host: monitored.example"], ""), 200, "{line}");
        }
    }
    assert_eq!(status(console, "GET /console/", &from_other_site, ""), 200, "a link");
    let refusal = request(console, "GET /console/", &["Host: proxy.example"], "").unwrap();
    assert!(refusal.contains("--http-hosts"), "{refusal}");
}
