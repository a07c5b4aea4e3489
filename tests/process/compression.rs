//! Stores compress the log entries that they send, and their replicas stay equal.

use quorate_test_support::{Cluster, ClusterShape};

use crate::conditions::metric;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_writes_are_replicated_compressed() {
    let cluster = Cluster::start(ClusterShape { stores: 3, ..ClusterShape::small() }).await;
    let value = r#"{"state":"shipped"}"#.repeat(100_000);
    cluster.client().await.put("orders", value).await.unwrap();
    let saved = |store| metric(store, "quorate_raft_compression_saved_bytes_total");
    assert!(cluster.stores.iter().any(|store| saved(store) > 1_500_000));
    cluster.quorate(&["region", "check", "all"]).with_code(0);
}
