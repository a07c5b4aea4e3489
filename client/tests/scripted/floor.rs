//! Tests of clusters that serve below the floor.

use quorate_client::{Client, ClientOptions, ErrorCategory, prefix};
use quorate_proto::version::{FLOOR_RELEASE, FLOOR_VERSION};

use crate::cluster::MockCluster;
use crate::{NEVER, completed};

/// Returns a cluster of 0.1.8 at `version`, and a client that would retry for ever.
async fn cluster_at(version: u32) -> (MockCluster, Client) {
    let cluster = MockCluster::new(&["m"]);
    cluster.state().unannounced_version = Some(version);
    let options = ClientOptions { deadline: NEVER, ..ClientOptions::default() };
    let client = cluster.client_with(options).await;
    (cluster, client)
}

#[tokio::test]
async fn data_requests_are_refused_until_the_version_is_raised() {
    let (cluster, client) = cluster_at(FLOOR_VERSION - 1).await;
    let put = completed(client.put("k", "v")).await.unwrap_err();
    assert_eq!(put.category(), ErrorCategory::VersionTooLow, "{put}");
    let commit = client.transaction(|txn| async move { txn.put("k", "v") });
    let refusals = [
        put.to_string(),
        completed(client.reverse_scan("a", "z", 1)).await.unwrap_err().to_string(),
        completed(client.watch(prefix("k"))).await.unwrap_err().to_string(),
        completed(commit).await.unwrap_err().to_string(),
    ];
    let advice = format!("`quorate settings set cluster_version={FLOOR_VERSION}`");
    for refusal in refusals {
        assert!(refusal.contains(&advice), "{refusal}");
    }
    assert_eq!(cluster.state().requests, 0, "no store gets a request");
    client.placement().status().await.unwrap();
    client.placement().settings().await.unwrap();

    cluster.state().unannounced_version = Some(FLOOR_VERSION);
    client.put("k", "v").await.unwrap();
    let calls = cluster.state().settings_calls;
    client.transaction(|txn| async move { txn.put("k", "v") }).await.unwrap();
    assert_eq!(cluster.state().settings_calls, calls, "the result is remembered");
}

#[tokio::test]
async fn an_announced_version_needs_no_call() {
    let cluster = MockCluster::new(&[]);
    cluster.client().await.put("k", "v").await.unwrap();
    assert_eq!(cluster.state().settings_calls, 0);
}

#[tokio::test]
async fn a_client_that_may_not_read_the_version_checks_the_stores_releases() {
    let (cluster, client) = cluster_at(FLOOR_VERSION - 1).await;
    cluster.state().denies_settings = true;
    cluster.state().store_release = "0.1.7+1a2b3c4".to_owned();
    let error = completed(client.put("k", "v")).await.unwrap_err();
    assert!(error.to_string().contains("s1 runs 0.1.7"), "{error}");
    assert_eq!(cluster.state().requests, 0);

    cluster.state().store_release = format!("{FLOOR_RELEASE}+1a2b3c4");
    client.put("k", "v").await.unwrap();
}

#[tokio::test]
async fn a_dead_store_of_an_old_release_does_not_matter_after_the_automatic_raise() {
    let (cluster, client) = cluster_at(FLOOR_VERSION - 1).await;
    cluster.state().denies_settings = true;
    cluster.state().store_release = "0.1.0".to_owned();
    cluster.state().unannounced_version = None;
    client.put("k", "v").await.unwrap();
}
