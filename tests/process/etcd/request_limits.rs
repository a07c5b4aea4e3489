//! Raised limits on requests, in a gateway and in an import.

use quorate_etcd::pb::{self, request_op::Request};
use quorate_test_support::{Cluster, ClusterShape};

use super::import::start_source;
use super::session::{Session, call, put_request, start};
use crate::run_cli;

fn put(key: &str, bytes: usize) -> pb::PutRequest {
    pb::PutRequest { value: vec![7; bytes].into(), ..put_request(key, 0) }
}

fn puts(count: usize, bytes: usize) -> pb::TxnRequest {
    let requests = (0..count).map(|at| Request::RequestPut(put(&format!("{at:05}"), bytes)));
    let success = requests.map(|it| pb::RequestOp { request: Some(it) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_settings_raise_the_limits_up_to_the_largest_value_of_the_stores() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let flags = ["--memory-mib=512", "--max-request-bytes=10485760", "--max-txn-ops=20000"];
    let gateway = cluster.start_gateway(1, &flags);
    let session = Session::new(&gateway);
    for (request, refusal) in [
        (puts(20_000, 1), None),
        (puts(3, 3 << 20), None),
        (puts(1, 7 << 20), None),
        (puts(20_001, 1), Some("too many operations")),
        (puts(2, 5 << 20), Some("request is too large")),
        (puts(1, 9 << 20), Some("the value has 9437184 bytes")),
    ] {
        match (call(async || session.kv().txn(request.clone()).await).await, refusal) {
            (Ok(response), None) => assert_eq!(response.responses.len(), request.success.len()),
            (Err(status), Some(text)) => assert!(status.message().contains(text), "{status}"),
            (result, _) => panic!("expected {refusal:?}, not {:?}", result.err()),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_refuses_an_unwritable_value_before_it_stops_the_gateways() {
    let (cluster, _gateway, target) = start().await;
    let [_placement, _store, gateway] =
        &start_source(cluster.home(), &["--max-request-bytes=3000000"]);
    let (source, large) = (Session::new(gateway), put("catalogue", 2_000_000));
    call(async || source.kv().put(large.clone()).await).await.unwrap();

    let (line, advice) =
        (format!("etcd import {} --idle 0s", gateway.address), "--max-request-bytes=2097152");
    run_cli(&cluster, &line).assert_fails(1, &["catalogue", advice]);
    run_cli(&cluster, "etcd reset").with_code(0);
    assert!(target.list().await.is_empty());

    run_cli(&cluster, &format!("{line} {advice}")).with_code(0);
    let raised = cluster.start_gateway(2, &[advice]);
    let session = Session::new(&raised);
    assert_eq!(session.list().await, source.list().await);
    call(async || session.kv().put(large.clone()).await).await.unwrap();
}
