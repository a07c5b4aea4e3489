//! The SDK's removal of open ranges of transactional keys.

use futures::TryStreamExt as _;
use quorate_client::{AtomicWrite, Client};
use quorate_test_support::{Cluster, ClusterShape};

async fn keys(client: &Client) -> Vec<bytes::Bytes> {
    client.begin().await.unwrap().range(..).keys().try_collect().await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn wide_ranges_are_destroyed_without_etcds_keys() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    for key in ["0", "A", "B", "__etcd/k/a", "a", "b", "c"] {
        drop(client.write_atomic(AtomicWrite::put(key, "v")).await.unwrap());
    }
    client.destroy_txn_range("B", "b").await.unwrap();
    assert_eq!(keys(&client).await, ["0", "A", "__etcd/k/a", "b", "c"]);
    client.destroy_txn_before("A").await.unwrap();
    client.destroy_txn_from("c").await.unwrap();
    assert_eq!(keys(&client).await, ["A", "__etcd/k/a", "b"]);
    client.destroy_txn_all().await.unwrap();
    assert_eq!(keys(&client).await, ["__etcd/k/a"]);
}
