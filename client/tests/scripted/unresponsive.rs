//! Tests of servers that hang behind an open connection, or whose address another server has taken.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use quorate_client::{ClientOptions, Error, PlacementClient, PlacementOptions};
use quorate_proto::{StoreId, wire::placement::JoinRequest};
use quorate_test_support::Proxy;
use tokio::net::TcpListener;

use crate::{
    cluster::{CLUSTER, MockCluster, Server, Shared},
    placement,
};

/// A generous upper bound on the test's duration.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns options whose timeouts outlast the test, so only the health check can detect a hang.
fn without_timeouts() -> ClientOptions {
    let long = Duration::from_secs(600);
    ClientOptions { deadline: long, keepalive: long, read_attempt: long, ..Default::default() }
}

#[tokio::test]
async fn queued_writes_fail_over_from_a_hung_store() {
    let cluster = MockCluster::new(&[]);
    let proxy = Proxy::start(cluster.stores[&StoreId(1)].address.to_string());
    cluster.state().addresses.insert(StoreId(1), proxy.address());
    let client =
        cluster.client_with(ClientOptions { max_in_flight: 1, ..without_timeouts() }).await;
    client.put("k", "0").await.unwrap();
    proxy.freeze();
    cluster.set_leader(1, Some(2));
    // The first write is in flight with an unknown outcome. The others are queued.
    let mut writes: FuturesUnordered<_> =
        (0..5).map(|number| client.put(format!("k{number}"), "1")).collect();
    let queued = async {
        for _ in 1..5 {
            writes.next().await.unwrap().unwrap();
        }
        client.put("later", "1").await.unwrap();
    };
    tokio::time::timeout(TIMEOUT, queued).await.expect("queued writes did not fail over");
    assert_eq!((writes.len(), cluster.state().applied), (1, 6));
    assert_eq!(client.locate("k").await.unwrap().leader.store, StoreId(2));
}

#[tokio::test]
async fn nothing_is_sent_before_a_successful_health_check() {
    let cluster = MockCluster::new(&[]);
    // The kernel accepts connections for a listener that never serves them.
    let hung = TcpListener::bind("127.0.0.1:0").await.unwrap();
    cluster.state().addresses.insert(StoreId(1), hung.local_addr().unwrap().to_string());
    let client = cluster.client_with(without_timeouts()).await;
    let write = tokio::spawn(async move { client.put("k", "1").await });
    // The other stores name the hung store as the leader until they elect a new one.
    tokio::time::sleep(Duration::from_millis(100)).await;
    cluster.set_leader(1, Some(3));
    tokio::time::timeout(TIMEOUT, write).await.expect("the write timed out").unwrap().unwrap();
    assert_eq!(cluster.state().applied, 1);
}

#[tokio::test]
async fn member_of_another_cluster_at_an_old_address_is_ignored() {
    let mut cluster = MockCluster::with_members(&[], 2);
    let other = MockCluster::new(&[]);
    other.state().cluster_id = CLUSTER + 1;
    let options = PlacementOptions { deadline: Duration::from_secs(2), ..Default::default() };
    let client = PlacementClient::connect(&cluster.endpoints(), options).await.unwrap();
    client.timestamp().await.unwrap();
    let addresses = cluster.endpoints();
    cluster.members.iter_mut().for_each(Server::kill);
    let serve = |at: usize, address: &str, state: &Shared| {
        let state = Arc::clone(state);
        Server::start_on(address, |listener| placement::serve(at, state, listener))
    };
    let _foreign_member = serve(0, &addresses[0], &other.state);
    // Only the other cluster's placement member is up. The client must report its own cluster as
    // unavailable instead of returning that member's rejection.
    let join = JoinRequest { store_id: 2, ..Default::default() };
    let error = client.join(join.clone()).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
    // The same holds if the member does not say in time which cluster it belongs to.
    other.state().hides_members = true;
    let error = client.join(join).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
    other.state().hides_members = false;
    cluster.state().leader_index = 1;
    let _member = serve(1, &addresses[1], &cluster.state);
    let stores = client.get_all_stores().await;
    assert_eq!(stores.unwrap().len(), 3, "wrong store count from the restarted member");
    assert_eq!(client.cluster_id(), CLUSTER);
}
