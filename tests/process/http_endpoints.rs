//! The HTTP endpoints of every process: `/health`, `/ready`, `/metrics` and PD's paths.

use std::collections::BTreeSet;

use quorate_test_support::{Cluster, ClusterShape, eventually, run, until};
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::codegen::{Body as _, Service as _};
use tonic::transport::Endpoint;

use crate::RECOVERY_TIMEOUT;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_process_serves_health_readiness_and_metrics() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    client.put("a", "b").await.unwrap();
    assert_eq!(client.get("a").await.unwrap().as_deref(), Some(&b"b"[..]));

    let placement = cluster.placements[0].health().unwrap();
    assert_eq!((&placement["id"], &placement["role"]), (&1.into(), &"leader".into()));
    for number in ["term", "committed", "applied", "regions", "cluster_id"] {
        assert!(placement[number].as_u64().is_some_and(|number| number > 0), "{placement}");
    }
    let store = cluster.stores[0].health().unwrap();
    assert_eq!((&store["role"], &store["state"]), (&"store".into(), &"serving".into()));
    assert_eq!((&store["regions"], &store["leaders"]), (&2.into(), &2.into()));
    assert_eq!(store["cluster_id"], placement["cluster_id"]);
    let regions = cluster.stores[0].page("/health?regions=1").unwrap();
    let regions: serde_json::Value = serde_json::from_str(&regions.body).unwrap();
    for region in regions["region_list"].as_array().unwrap() {
        assert_eq!(region["is_leader"], true);
        for number in ["id", "term", "commit_index", "applied_index", "version"] {
            assert!(region[number].as_u64().is_some_and(|number| number > 0), "{region}");
        }
    }

    for node in cluster.placements.iter().chain(&cluster.stores) {
        assert_eq!(node.page("/ready?local=1").unwrap().status, 200, "{}", node.name);
        assert_eq!(node.page("/nowhere").unwrap().status, 404, "{}", node.name);
        let page = node.page("/metrics").unwrap();
        assert_eq!(page.status, 200);
        let samples = page.body.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
        let mut count = 0;
        for sample in samples {
            let (name, value) = sample.rsplit_once(' ').unwrap_or_else(|| panic!("{sample}"));
            assert!(value.parse::<f64>().is_ok(), "{}: {sample}", node.name);
            assert!(name.starts_with("quorate_") || name.starts_with("process_"), "{sample}");
            count += 1;
        }
        assert!(count > 10, "{} shows {count} samples", node.name);
    }
    // Counters are exported at zero before their first event, so that alerts see the increase.
    let page = cluster.stores[0].page("/metrics").unwrap().body;
    let zero_counter = r#"quorate_store_requests_total{kind="raw_delete",outcome="ok"} 0"#;
    assert!(page.lines().any(|line| line == zero_counter), "{page}");
    eventually("each event is counted once, under its kind", RECOVERY_TIMEOUT, || async {
        let page = cluster.placements[0].page("/metrics").map_err(|error| error.to_string())?;
        let has_sample = |sample: &str| page.body.lines().any(|line| line == sample);
        let joined = has_sample(r#"quorate_placement_events_total{kind="store-joined"} 1"#);
        let partition = has_sample(r#"quorate_placement_events_total{kind="partition-found"} 0"#);
        let memory =
            !cfg!(target_os = "linux") || page.body.contains("\nprocess_resident_memory_bytes ");
        if joined && partition && memory { Ok(()) } else { Err(page.body) }
    })
    .await;
    let metrics = cluster.stores[0].page("/metrics").unwrap().body;
    let leaders = metrics.lines().find(|line| line.starts_with("quorate_store_leaders"));
    assert_eq!(leaders, Some("quorate_store_leaders 2"));
    // A quota's metrics exist only while it does.
    cluster.quorate(&["quota", "set", "shop/", "--size", "1GiB"]).with_code(0);
    alerts_are_about_metrics_that_exist(&cluster);
}

/// Checks that every metric in the shipped alert rules is exported by some process.
fn alerts_are_about_metrics_that_exist(cluster: &Cluster) {
    let gateway = cluster.start_gateway(1, &[]);
    let nodes = cluster.placements.iter().chain(&cluster.stores).chain([&gateway]);
    let pages: String = nodes.map(|node| node.page("/metrics").unwrap().body).collect();
    let names: BTreeSet<&str> =
        pages.lines().filter_map(|line| line.split(['{', ' ']).next()).collect();
    let rules = include_str!("../../docs/prometheus-rules.yml");
    let mut checked = 0;
    let part_of_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    // The backup tests check the metrics of `backup stream`.
    for word in
        rules.split(|c: char| !part_of_name(c)).filter(|it| !it.starts_with("quorate_backup_"))
    {
        // A process knows its memory and descriptors only on Linux.
        if word.starts_with("quorate_")
            || (cfg!(target_os = "linux") && word.starts_with("process_"))
        {
            assert!(names.contains(word), "no process has the metric {word}");
            checked += 1;
        }
    }
    assert!(checked >= 10, "only {checked} metrics found in the rules");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_store_is_disconnected_and_leads_nothing() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    // PD's paths are on the gRPC port.
    cluster.placements[0].status_address = cluster.placements[0].address.clone();
    let await_store = |cluster: &Cluster, state: &str, leaders: u64| {
        until(state, RECOVERY_TIMEOUT, || {
            let parsed = |text: String| serde_json::from_str::<Value>(&text).map_err(|_| text);
            let listed = parsed(cluster.quorate(&["store", "list", "-o", "json"]).stdout)?;
            let page = cluster.placements[0].page("/pd/api/v1/stores");
            let page = parsed(page.map_err(|error| error.to_string())?.body)?;
            let (store, status) = (&page["stores"][0]["store"], &page["stores"][0]["status"]);
            let shown = json!([store["state_name"], status["leader_count"], listed[0]["leaders"]]);
            (shown == json!([state, leaders, leaders])).then_some(()).ok_or(shown.to_string())
        });
    };
    await_store(&cluster, "Up", 2);
    cluster.stores[0].kill();
    await_store(&cluster, "Disconnected", 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_to_the_wrong_port_fails() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    for node in cluster.placements.iter().chain(&cluster.stores) {
        let endpoint = Endpoint::from_shared(format!("http://{}", node.address)).unwrap();
        let mut channel = endpoint.connect().await.unwrap();
        let call = Request::post("/no.Such/Method").header("content-type", "application/grpc");
        for (request, expected) in
            [(Request::get("/health"), (404, None)), (call, (200, Some("12")))]
        {
            std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
            let response = channel.call(request.body(Body::empty()).unwrap()).await.unwrap();
            let code = response.headers().get("grpc-status").map(|it| it.to_str().unwrap());
            assert_eq!((response.status().as_u16(), code), expected, "{}", node.name);
        }
    }
    let gateway = cluster.start_gateway(1, &[]);
    for (address, expected) in [(&gateway.address, 200), (&cluster.stores[0].address, 404)] {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        let mut channel = endpoint.connect().await.unwrap();
        std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
        let request = Request::head("/livez").body(Body::empty()).unwrap();
        let response = channel.call(request).await.unwrap();
        assert_eq!(response.status().as_u16(), expected);
        let mut body = std::pin::pin!(response.into_body());
        let frame = std::future::poll_fn(|context| body.as_mut().poll_frame(context)).await;
        let data = frame.map(|frame| frame.unwrap().into_data().unwrap());
        assert_eq!(data.unwrap_or_default(), "", "{address}");
    }
    for address in [&gateway.address, &cluster.placements[0].status_address] {
        crate::run_cli(&cluster, &format!("status --timeout 2 --placement {address}"))
            .assert_fails(3, &["use the node's first port"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_attempt_that_the_deadline_ends_does_not_hide_the_earlier_error() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    // The first connection is closed, and the later ones get no response.
    tokio::spawn(async move {
        drop(listener.accept().await.unwrap());
        std::future::pending::<()>().await;
    });
    let home = tempfile::tempdir().unwrap();
    let output = run(home.path(), &["status", "--timeout", "1", "--placement", &address]);
    assert!(!output.stderr.contains("no response in time"), "{}", output.stderr);
    output.assert_fails(3, &[&format!("unreachable: {address}: ")]);
}
