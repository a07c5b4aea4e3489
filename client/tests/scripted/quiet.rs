//! Tests of a client without requests: what it sends, and how it notices what it has missed.

use std::time::Duration;

use quorate_client::{Client, ClientOptions};
use quorate_proto::StoreId;
use quorate_test_support::Proxy;
use tokio::time::{sleep, timeout};

use crate::{
    cluster::{MockCluster, free_address},
    completed, until,
};

/// A client that has used placement and s1, each through a proxy.
struct QuietClient {
    cluster: MockCluster,
    client: Client,
    placement: Proxy,
    store: Proxy,
}

impl QuietClient {
    /// Returns once the client has made its last call, which placement holds.
    async fn start() -> Self {
        let cluster = MockCluster::new(&[]);
        let placement = Proxy::start(cluster.endpoints().remove(0));
        let store = Proxy::start(cluster.stores[&StoreId(1)].address.to_string());
        cluster.state().members = vec![placement.address()];
        cluster.state().addresses.insert(StoreId(1), store.address());
        let client = Client::connect(&[placement.address()], ClientOptions::default()).await;
        let client = client.unwrap();
        client.put("k", "0").await.unwrap();
        client.placement().timestamp().await.unwrap();
        until(|| cluster.state().held_member_calls > 0).await;
        Self { cluster, client, placement, store }
    }

    fn bytes(&self) -> [usize; 2] {
        [&self.placement, &self.store].map(Proxy::forwarded_bytes)
    }
}

#[tokio::test]
async fn a_quiet_client_sends_nothing_but_a_rare_probe() {
    let quiet = QuietClient::start().await;
    let before = quiet.bytes();
    tokio::time::pause();
    sleep(Duration::from_secs(30)).await;
    assert_eq!(quiet.bytes(), before);
    // Unlike real servers, the mocks send no pings.
    sleep(Duration::from_secs(120)).await;
    let after = quiet.bytes();
    assert!(after[0] > before[0] && after[1] > before[1], "{before:?}, then {after:?}");
}

#[tokio::test]
async fn a_quiet_client_learns_of_a_new_member() {
    let QuietClient { cluster, client, .. } = QuietClient::start().await;
    let address = free_address();
    cluster.state().members.push(address.clone());
    until(|| client.placement().known_members().contains(&address)).await;
}

#[tokio::test]
async fn a_silent_server_makes_the_client_probe_its_idle_connections() {
    let QuietClient { cluster: _cluster, client, placement, store } = QuietClient::start().await;
    let before = store.forwarded_bytes();
    placement.freeze();
    tokio::spawn(async move { client.placement().timestamp().await });
    let probed = until(|| store.forwarded_bytes() > before);
    // An idle connection is probed after a minute in any case.
    timeout(Duration::from_secs(30), probed).await.expect("the store was not probed");
}

#[tokio::test]
async fn a_write_that_cannot_be_retried_avoids_a_store_that_fell_silent_meanwhile() {
    let QuietClient { cluster, client, store, .. } = QuietClient::start().await;
    // The store counts as recently heard for this long.
    sleep(ClientOptions::default().keepalive).await;
    store.freeze();
    cluster.set_leader(1, Some(2));
    completed(client.without_operation_ids().put("k", "1")).await.unwrap();
    assert_eq!(cluster.state().applied, 2);
}
