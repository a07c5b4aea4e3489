//! The three ways to start a gateway: `up --etcd`, `start --etcd-listen` and `etcd serve`.

use std::net::TcpListener;
use std::time::Duration;

use quorate_etcd::pb::{KeyValue, PutRequest, RangeRequest, kv_client::KvClient};
use quorate_test_support::{ClusterPermit, TestProcess, UpCluster, free_port, run};
use tonic::transport::Channel;

use super::{channel, channel_to};
use crate::nodes::node;
use crate::retried;

const TIMEOUT: Duration = Duration::from_secs(60);

async fn put(channel: &Channel) {
    let request = PutRequest { key: "hello".into(), value: "world".into(), ..Default::default() };
    retried("put", TIMEOUT, || async { KvClient::new(channel.clone()).put(request.clone()).await })
        .await;
}

async fn get(channel: &Channel) -> KeyValue {
    let request = RangeRequest { key: "hello".into(), ..Default::default() };
    let call = || async { KvClient::new(channel.clone()).range(request.clone()).await };
    retried("get", TIMEOUT, call).await.into_inner().kvs.remove(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_cluster_keeps_its_gateway_through_restarts() {
    let up = UpCluster::new();
    assert!(!up.first_up(1, 1).with_code(0).stdout.contains("etcd-1"));
    let port = free_port();
    let (address, flag) = (format!("127.0.0.1:{port}"), format!("--etcd-port={port}"));
    assert!(up.up(&["--etcd", &flag]).with_code(0).stdout.contains(&address));
    up.up(&["--etcd", "--etcd-port=1"]).assert_fails(1, &["etcd-1 is running at", &address]);
    let first = channel_to(&address);
    put(&first).await;
    let written = get(&first).await;
    assert_eq!(written.value, "world");

    // A copy of the directory does not own the gateway.
    let copy = up.home().join("copy");
    std::fs::create_dir(&copy).unwrap();
    std::fs::copy(up.data.join("cluster.toml"), copy.join("cluster.toml")).unwrap();
    assert!(up.run(&["down", "--data=copy"]).with_code(0).stdout.starts_with("not running"));

    assert!(up.run(&["rolling-restart"]).with_code(0).stdout.starts_with("restarted 3"));
    assert!(up.down().with_code(0).stdout.starts_with("stopped 3"));
    // This gateway finds the local cluster, and waits for it.
    let mut second = TestProcess::gateway(up.home(), 2, Vec::new());
    second.start();
    up.up(&[]).with_code(0);
    assert_eq!(get(&first).await, written);
    assert_eq!(get(&channel(&second)).await, written);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_serves_the_api_and_remembers_the_flag() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let address = format!("127.0.0.1:{}", free_port());
    let mut node = node(dir.path(), "a", &format!("--init --etcd-listen={address}"));
    node.replace_flag("--memory-mib=640");
    node.start();
    let channel = channel_to(&address);
    put(&channel).await;
    node.terminate();
    assert!(node.wait_for_exit(TIMEOUT).success(), "{}", node.log_text());
    node.set_arguments(vec!["start".into(), "--data=a".into()]);
    node.start();
    assert_eq!(get(&channel).await.value, "world");
}

#[test]
fn invalid_settings_are_refused_at_once() {
    let home = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = listener.local_addr().unwrap();
    let node = node(home.path(), "a", "").address.clone();
    for (line, reason) in [
        (format!("etcd serve --placement={taken} --listen={taken}"), "is taken"),
        (format!("etcd serve --placement={taken} --memory-mib=1"), "memory_mib is 1"),
        ("etcd serve --placement=db1:x".to_owned(), "placement \"db1:x\""),
        (format!("start --init --advertise={node} --etcd-listen={node}"), "--etcd-listen"),
        (format!("up --etcd --etcd-port={}", taken.port()), "--etcd-port"),
    ] {
        let output = run(home.path(), &Vec::from_iter(line.split(' '))).with_code(1);
        assert!(output.stderr.contains(reason), "{line}: {}", output.stderr);
    }
}
