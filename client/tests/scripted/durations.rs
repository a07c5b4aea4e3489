//! `Duration::MAX` means "no limit" in every option, and overflows nothing.

use std::time::Duration;

use quorate_client::placement::RecoveryLink;
use quorate_client::{ClientOptions, Dialer, PlacementOptions, ReadFrom};

use crate::cluster::{CLUSTER, MockCluster};

const MAX: Duration = Duration::MAX;

async fn use_every_duration() {
    let cluster = MockCluster::new(&["m"]);
    let options = ClientOptions {
        deadline: MAX,
        read_attempt: MAX,
        connect_timeout: MAX,
        keepalive: MAX,
        address_ttl: MAX,
        ..ClientOptions::default()
    };
    for client in [cluster.client_with(options).await, cluster.client().await.with_deadline(MAX)] {
        client.put("a", "1").await.unwrap();
        // A stale route is corrected through placement.
        cluster.set_leader(1, Some(2));
        for from in [ReadFrom::Leader, ReadFrom::Stale(MAX)] {
            assert_eq!(client.with_consistency(from).scan("a", "z", 1).await.unwrap().len(), 1);
        }
        client.transaction(|txn| async move { txn.put("t", "1") }).await.unwrap();
        client.placement().get_region("a").await.unwrap();
    }
    let options = PlacementOptions { deadline: MAX, connect_timeout: MAX, keepalive: MAX };
    let link = RecoveryLink::new(&Dialer::default(), &cluster.endpoints()[0], options).unwrap();
    assert_eq!(link.placement_cluster_id().await, Some(CLUSTER));
}

#[tokio::test]
async fn the_longest_durations_do_not_panic() {
    // After a panic in a background task, an operation without a deadline would never end.
    tokio::time::timeout(Duration::from_secs(60), use_every_duration()).await.unwrap();
}
