//! Tests of large values on a slow link, where a transfer outlasts the attempt timeout and the
//! keepalive.

use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Client, ClientOptions};
use quorate_proto::StoreId;
use quorate_test_support::Proxy;

use crate::cluster::MockCluster;

/// Transferring `large_value()` takes five seconds at this rate.
const BYTES_PER_SEC: u64 = 400_000;

fn large_value() -> Bytes {
    Bytes::from(vec![7; 2_000_000])
}

async fn client_on_slow_link(cluster: &MockCluster) -> Client {
    let store = cluster.stores[&StoreId(1)].address.to_string();
    let proxy = Proxy::start(store);
    proxy.limit_rate(BYTES_PER_SEC);
    proxy.buffer_without_bound();
    cluster.state().addresses.insert(StoreId(1), proxy.address());
    let (deadline, keepalive) = (Duration::from_secs(30), Duration::from_secs(1));
    cluster.client_with(ClientOptions { deadline, keepalive, ..ClientOptions::default() }).await
}

#[tokio::test]
async fn a_slow_download_is_not_retried() {
    let cluster = MockCluster::new(&[]);
    cluster.state().data.insert(Bytes::from("k"), large_value());
    let client = client_on_slow_link(&cluster).await;
    assert!(client.get("k").await.unwrap() == Some(large_value()));
    assert_eq!(cluster.state().requests, 1);
}

#[tokio::test]
async fn a_slow_upload_keeps_its_connection() {
    let cluster = MockCluster::new(&[]);
    let client = client_on_slow_link(&cluster).await;
    client.put("k", large_value()).await.unwrap();
    assert_eq!(cluster.state().applied, 1);
}

#[tokio::test]
async fn a_transaction_commits_a_large_value() {
    let cluster = MockCluster::new(&[]);
    let transaction = client_on_slow_link(&cluster).await.begin().await.unwrap();
    transaction.put("k", large_value()).unwrap();
    transaction.commit().await.unwrap();
}
