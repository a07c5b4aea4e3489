//! Tests of stale reads: replica selection, and fallback if a replica exceeds the staleness bound.

use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Client, Error, ReadFrom};
use quorate_proto::{Role, StoreId};

use crate::cluster::MockCluster;

const BOUND: Duration = Duration::from_secs(5);

async fn get(client: &Client, bound: Duration) -> Result<Option<Bytes>, Error> {
    client.with_consistency(ReadFrom::Stale(bound)).get("k").await
}

/// Returns the number of stale reads that each of the three stores has served.
fn served(cluster: &MockCluster) -> [usize; 3] {
    let state = cluster.state();
    [1, 2, 3].map(|store| state.stale_reads.get(&StoreId(store)).copied().unwrap_or(0))
}

#[tokio::test]
async fn stale_reads_spread_over_all_replicas_learners_included() {
    let cluster = MockCluster::new(&[]);
    cluster.state().regions[0].region.peers[2].role = Role::Learner;
    let client = cluster.client().await;
    client.put("k", "v").await.unwrap();
    for _ in 0..64 {
        let value = get(&client, BOUND).await.unwrap();
        assert_eq!(value, Some(Bytes::from("v")));
    }
    let served = served(&cluster);
    assert_eq!(served.iter().sum::<usize>(), 64);
    assert!(served.iter().all(|count| *count > 0), "{served:?}");
    assert!(cluster.state().replica_reads.is_empty(), "no read uses ReadIndex");
    let stale = client.with_consistency(ReadFrom::Stale(BOUND));
    assert_eq!(stale.scan("", "", 9).await.unwrap().len(), 1);
    let keys = vec![Bytes::from("k")];
    let values = stale.batch_get(keys).await.unwrap();
    assert_eq!(values[0].1, Some(Bytes::from("v")));
}

#[tokio::test]
async fn too_stale_replica_falls_back_to_the_leader() {
    let cluster = MockCluster::new(&[]);
    let client = cluster.client().await;
    client.put("k", "v").await.unwrap();
    for store in [2, 3] {
        cluster.state().staleness_ms.insert(StoreId(store), 60_000);
    }
    let before = cluster.state().requests;
    for _ in 0..32 {
        get(&client, BOUND).await.unwrap();
    }
    let requests = cluster.state().requests - before;
    assert!((32..=64).contains(&requests), "{requests} requests: two at most for each read");
    assert_eq!(served(&cluster)[1..], [0, 0]);
    // With a wider bound, the followers serve reads again.
    for _ in 0..32 {
        get(&client, Duration::from_secs(120)).await.unwrap();
    }
    assert!(served(&cluster)[1] + served(&cluster)[2] > 0);
}

#[tokio::test]
async fn stale_reads_work_without_a_leader() {
    let mut cluster = MockCluster::new(&[]);
    let client = cluster.client().await;
    client.put("k", "v").await.unwrap();
    cluster.kill(1);
    cluster.set_leader(1, None);
    cluster.state().staleness_ms.insert(StoreId(2), 60_000);
    for _ in 0..8 {
        let value = get(&client, BOUND).await.unwrap();
        assert_eq!(value, Some(Bytes::from("v")), "s3 is fresh enough");
    }
    // Once no replica is fresh enough, the read times out.
    cluster.state().staleness_ms.insert(StoreId(3), 60_000);
    let hurried = client.with_deadline(Duration::from_millis(600));
    let error = get(&hurried, BOUND).await.unwrap_err();
    assert!(matches!(error, Error::Timeout { .. }), "{error}");
    // A bound of zero is enforced too: only the leader could serve this read.
    assert!(get(&hurried, Duration::ZERO).await.is_err());
}
