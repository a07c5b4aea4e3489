//! Tests of regions that have lost their quorum: the client retries once, then fails quickly.

use std::time::Duration;

use quorate_client::{Client, ClientOptions, Error, ReadFrom};
use quorate_proto::{StoreId, wire::errorpb};
use quorate_test_support::Proxy;

use crate::cluster::{Fault, MockCluster};
use crate::{NEVER, completed};

/// Returns the error of a store that cannot reach the stores in `silent`.
fn no_quorum_fault(silent: &[u64]) -> Fault {
    let message = "r1 has lost its quorum: start s2 and s3 again".to_owned();
    let reason = message.clone();
    Fault::Refuse(errorpb::Error {
        message,
        server_is_busy: Some(errorpb::ServerIsBusy { reason, backoff_ms: 1_000 }),
        no_quorum: Some(errorpb::NoQuorum { region_id: 1, silent_store_ids: silent.to_vec() }),
        ..errorpb::Error::default()
    })
}

async fn client_without_deadline(cluster: &MockCluster) -> Client {
    cluster.client_with(ClientOptions { deadline: NEVER, ..ClientOptions::default() }).await
}

#[tokio::test]
async fn lost_quorum_fails_after_one_retry() {
    let cluster = MockCluster::new(&[]);
    let client = client_without_deadline(&cluster).await;
    client.put("k", "1").await.unwrap();
    let lookups = cluster.state().region_lookups;
    cluster.inject(1, (0..8).map(|_| no_quorum_fault(&[2, 3])));
    let error = completed(client.put("k", "2")).await.unwrap_err();
    assert!(matches!(error, Error::NoQuorum { .. }) && error.is_retryable(), "{error}");
    assert!(!error.is_undetermined(), "the write must be reported as not applied");
    assert!(error.to_string().contains("start s2 and s3 again"), "{error}");
    assert!(cluster.state().region_lookups > lookups, "the client must look up the leader again");
    assert_eq!(cluster.state().faults[&StoreId(1)].len(), 6, "exactly two attempts");
}

#[tokio::test]
async fn write_avoids_a_store_reported_as_unreachable() {
    // Placement still names s2 as the leader, but s2 never responds, so a write sent there would
    // have an unknown outcome.
    let cluster = MockCluster::new(&[]);
    let proxy = Proxy::start(cluster.stores[&StoreId(2)].address.to_string());
    cluster.state().addresses.insert(StoreId(2), proxy.address());
    proxy.freeze();
    let client = client_without_deadline(&cluster).await;
    client.put("k", "1").await.unwrap();
    cluster.state().regions[0].leader = Some(StoreId(2));
    cluster.inject(1, (0..8).map(|_| no_quorum_fault(&[2, 3])));
    cluster.inject(2, [Fault::NoResponse]);
    let error = completed(client.put("k", "2")).await.unwrap_err();
    assert!(matches!(error, Error::NoQuorum { .. }), "{error}");
    assert_eq!(cluster.state().faults[&StoreId(2)].len(), 1);
}

#[tokio::test]
async fn client_fails_over_from_a_partitioned_store() {
    let cluster = MockCluster::new(&[]);
    let client = cluster.client().await;
    client.put("k", "1").await.unwrap();
    // s1 is partitioned, but placement can reach s2, the new leader.
    cluster.state().regions[0].leader = Some(StoreId(2));
    cluster.inject(1, (0..8).map(|_| no_quorum_fault(&[2, 3])));
    client.put("k", "2").await.unwrap();
    assert_eq!(client.locate("k").await.unwrap().leader.store, StoreId(2));
}

#[tokio::test]
async fn stale_reads_work_without_a_quorum() {
    let cluster = MockCluster::new(&[]);
    let client = cluster.client().await;
    client.put("k", "1").await.unwrap();
    for store in [2, 3] {
        cluster.state().staleness_ms.insert(StoreId(store), 60_000);
    }
    // One replica is too stale and one has lost its quorum. In any order, the third serves the
    // read.
    cluster.state().staleness_ms.remove(&StoreId(3));
    cluster.inject(1, (0..64).map(|_| no_quorum_fault(&[2])));
    for _ in 0..8 {
        let stale = client.with_consistency(ReadFrom::Stale(Duration::from_secs(5)));
        assert_eq!(stale.get("k").await.unwrap().as_deref(), Some(&b"1"[..]));
    }
}
