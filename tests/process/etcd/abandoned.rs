//! Calls whose clients give up appear in the metrics of etcd's standard alerts.

use std::time::Duration;

use quorate_etcd::pb::{self, lock_client::LockClient};
use quorate_test_support::{TestProcess, until};
use tonic::Request;

use super::session::{LONG_TTL, TIMEOUT, call, put_request, start};

fn with_deadline<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(Duration::from_secs(2));
    request
}

/// Waits until the gateway has counted a call of `method` with this code. Returns its metrics.
fn await_count(gateway: &TestProcess, method: &str, code: &str) -> String {
    let sample = format!(r#"grpc_server_handled_total{{grpc_code="{code}",grpc_method="{method}""#);
    until(&sample, TIMEOUT, || {
        let page = gateway.page("/metrics").map_err(|error| error.to_string())?.body;
        if page.contains(&sample) { Ok(page) } else { Err(page) }
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hung_call_counts_as_failed_and_slow_but_a_waiting_lock_does_not() {
    let (cluster, gateway, session) = start().await;
    let locks = LockClient::new(super::channel(&gateway));
    let lock = |lease| pb::LockRequest { name: "door".into(), lease };
    session.grant(1, LONG_TTL).await;
    session.grant(2, LONG_TTL).await;
    call(async || locks.clone().lock(lock(1)).await).await.unwrap();
    locks.clone().lock(with_deadline(lock(2))).await.unwrap_err();
    let page = await_count(&gateway, "Lock", "Canceled");
    assert!(!page.contains(r#"grpc_server_handling_seconds_count{grpc_method="Lock""#), "{page}");

    cluster.stores[0].pause();
    session.kv().put(with_deadline(put_request("a", 0))).await.unwrap_err();
    let page = await_count(&gateway, "Put", "DeadlineExceeded");
    let value = |name: &str| {
        let start = format!(r#"grpc_server_handling_seconds_{name}{{grpc_method="Put""#);
        let line = page.lines().find(|line| line.starts_with(&start)).unwrap();
        line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()
    };
    assert!(value("count") == 1.0 && value("sum") > 0.25, "{page}");
}
