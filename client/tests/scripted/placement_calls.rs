//! Tests of the placement client: leader discovery and failover.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use quorate_client::{Error, PlacementClient, PlacementOptions};
use quorate_proto::{RegionId, StoreId, wire::placement as wire};

use crate::{NEVER, completed};
use crate::{
    cluster::{CLUSTER, MockCluster, Server, Shared, free_address},
    placement,
};

async fn connect(cluster: &MockCluster) -> PlacementClient {
    PlacementClient::connect(&cluster.endpoints(), PlacementOptions::default()).await.unwrap()
}

fn short_deadline(deadline_ms: u64) -> PlacementOptions {
    PlacementOptions { deadline: Duration::from_millis(deadline_ms), ..PlacementOptions::default() }
}

#[tokio::test]
async fn queries_return_cluster_metadata() {
    let cluster = MockCluster::with_members(&["g", "p"], 1);
    let placement = connect(&cluster).await;
    assert_eq!(placement.cluster_id(), CLUSTER);
    let found = placement.get_region("h").await.unwrap();
    assert_eq!((found.region.id, found.leader().unwrap().store), (RegionId(2), StoreId(2)));
    let by_id = placement.get_region_by_id(RegionId(3)).await.unwrap().unwrap();
    assert_eq!(by_id.region.range.start, "p");
    assert_eq!(placement.get_region_by_id(RegionId(99)).await.unwrap(), None);
    let ids = |found: Vec<quorate_client::RegionInfo>| -> Vec<u64> {
        found.iter().map(|info| info.region.id.0).collect()
    };
    assert_eq!(ids(placement.scan_regions("", "", 0).await.unwrap()), [1, 2, 3]);
    assert_eq!(ids(placement.scan_regions("h", "", 0).await.unwrap()), [2, 3]);
    assert_eq!(ids(placement.scan_regions("", "h", 0).await.unwrap()), [1, 2]);
    assert_eq!(ids(placement.scan_regions("", "", 1).await.unwrap()), [1]);
    assert_eq!(placement.get_all_stores().await.unwrap().len(), 3);
    assert_eq!(placement.get_store(StoreId(2)).await.unwrap().id, 2);
    let error = placement.get_store(StoreId(9)).await.unwrap_err();
    assert!(matches!(error, Error::Refused { .. }), "{error}");
    assert_eq!(placement.members().await.unwrap().members.len(), 1);
    assert_eq!(placement.status().await.unwrap().regions, 3);
    let request = wire::SplitRegionRequest { keys: vec!["k".into()], region_id: 0 };
    assert_eq!(placement.split_region(request).await.unwrap().len(), 4);
    let ids = placement.ask_split(wire::AskSplitRequest::default()).await.unwrap();
    assert_eq!(ids.ids[0].region_id, 900);
    let error = placement.transfer_leader(RegionId(1), StoreId(9)).await.unwrap_err();
    assert!(error.to_string().contains("choose one of"), "{error}");
}

#[tokio::test]
async fn a_store_joins_and_reports() {
    let cluster = MockCluster::new(&[]);
    let placement = connect(&cluster).await;
    let joined = placement.join(wire::JoinRequest::default()).await.unwrap();
    assert_eq!((joined.cluster_id, joined.store_id), (CLUSTER, 4));
    let duplicate = wire::JoinRequest { store_id: 2, ..Default::default() };
    let error = placement.join(duplicate).await.unwrap_err();
    assert!(error.to_string().contains("s2 is in use"), "{error}");
    let (reports, outgoing) = tokio::sync::mpsc::channel(4);
    let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
    let mut orders = placement.heartbeat(outgoing).await.unwrap();
    for sequence in 1..=3 {
        let report = wire::StoreReport { sequence, ..Default::default() };
        reports.send(report).await.unwrap();
        assert_eq!(orders.message().await.unwrap().unwrap().sequence, sequence);
    }
}

#[tokio::test]
async fn leader_is_found_by_hint_and_by_discovery() {
    let mut cluster = MockCluster::with_members(&[], 3);
    // Only a follower's address is configured. The others are discovered.
    cluster.state().leader_index = 2;
    let one = &cluster.endpoints()[..1];
    let options = PlacementOptions { deadline: NEVER, connect_timeout: NEVER, keepalive: NEVER };
    let placement = PlacementClient::connect(one, options).await.unwrap();
    assert_eq!(placement.leader_address().unwrap(), cluster.endpoints()[2]);
    assert_eq!(placement.endpoints().len(), 3);
    // After a transfer, the old leader returns a hint.
    assert_eq!(placement.transfer_placement_leader(2).await.unwrap(), 2);
    placement.status().await.unwrap();
    assert_eq!(placement.leader_address().unwrap(), cluster.endpoints()[1]);
    // After a kill, there is no hint.
    cluster.members[1].kill();
    cluster.state().leader_index = 0;
    completed(placement.status()).await.unwrap();
    assert_eq!(placement.leader_address().unwrap(), cluster.endpoints()[0]);
}

#[tokio::test]
async fn a_stream_finds_the_new_leader_at_the_second_attempt() {
    let cluster = MockCluster::with_members(&[], 3);
    let placement = connect(&cluster).await;
    // Discovery in the background must not find the new leader first.
    cluster.state().hides_members = true;
    cluster.state().leader_index = 1;
    let open = || placement.heartbeat(tokio_stream::pending());
    let error = open().await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    open().await.unwrap();
}

#[tokio::test]
async fn timestamps_increase_across_callers_and_leaders() {
    let mut cluster = MockCluster::with_members(&[], 3);
    let placement = connect(&cluster).await;
    let mut last = placement.timestamp().await.unwrap();
    for round in 0..6 {
        let batch = join_all((0..100).map(|_| placement.timestamp())).await;
        let mut batch: Vec<_> = batch.into_iter().map(Result::unwrap).collect();
        batch.sort_unstable();
        batch.dedup();
        assert_eq!(batch.len(), 100, "timestamps are unique");
        assert!(batch[0] > last && batch[0].as_u64() > last.as_u64());
        last = batch[99];
        match round {
            1 => cluster.state().leader_index = 1,
            3 => {
                cluster.members[1].kill();
                cluster.state().leader_index = 2;
            }
            _ => {}
        }
    }
}

#[tokio::test]
async fn a_member_of_another_cluster_is_refused() {
    let cluster = MockCluster::new(&[]);
    let other = Shared::default();
    other.lock().unwrap().cluster_id = 5;
    let other_member = Server::start(|l| placement::serve(0, Arc::clone(&other), l));
    other.lock().unwrap().members = vec![other_member.address.to_string()];
    let mut endpoints = cluster.endpoints();
    endpoints.push(other_member.address.to_string());
    // The client does not wait for a member that responds much later than the first.
    let error = completed(async {
        loop {
            if let Err(error) = PlacementClient::connect(&endpoints, Default::default()).await {
                break error;
            }
        }
    })
    .await;
    assert!(matches!(error, Error::WrongCluster { .. }), "{error}");

    // A client that knows its cluster id ignores members of other clusters.
    let known = PlacementClient::connect_to(CLUSTER, &endpoints, Default::default()).await.unwrap();
    assert_eq!(known.cluster_id(), CLUSTER);
    known.timestamp().await.unwrap();
    let error =
        PlacementClient::connect_to(CLUSTER, &endpoints[endpoints.len() - 1..], Default::default());
    let error = error.await.err().unwrap();
    assert!(matches!(error, Error::WrongCluster { expected: CLUSTER, .. }), "{error}");
}

#[tokio::test]
async fn another_cluster_at_a_members_address_is_ignored() {
    let (real, other) = (Shared::default(), Shared::default());
    let servers =
        [&real, &other].map(|state| Server::start(|l| placement::serve(0, Arc::clone(state), l)));
    let endpoints = servers.each_ref().map(|server| server.address.to_string());
    for (state, cluster_id, members) in
        [(&real, CLUSTER, &endpoints[..]), (&other, 5, &endpoints[1..])]
    {
        let mut state = state.lock().unwrap();
        (state.cluster_id, state.members) = (cluster_id, members.to_vec());
    }
    // The client does not wait for a member that responds much later than the first.
    let client = completed(async {
        loop {
            let client = PlacementClient::connect(&endpoints, Default::default()).await;
            if let Some(client) = client.ok().filter(|it| it.cluster_id() == CLUSTER) {
                break client;
            }
        }
    });
    assert_eq!(client.await.leader_address().as_ref(), Some(&endpoints[0]));
}

#[tokio::test]
async fn unreachable_and_invalid_addresses_give_clear_errors() {
    let address = free_address();
    let error = PlacementClient::connect(std::slice::from_ref(&address), short_deadline(200))
        .await
        .err()
        .unwrap();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
    assert!(error.to_string().contains(&address), "{error}");
    for bad in ["", "no port", "127.0.0.1"] {
        let error =
            PlacementClient::connect(&[bad.to_owned()], short_deadline(200)).await.err().unwrap();
        assert!(matches!(error, Error::InvalidArgument(_)), "{bad}: {error}");
    }
    let error = PlacementClient::connect(&[], short_deadline(200)).await.err().unwrap();
    assert!(error.to_string().contains("HOST:PORT"), "{error}");
}

#[tokio::test]
async fn a_cluster_that_is_starting_is_waited_for() {
    let address = free_address();
    let connecting = tokio::spawn({
        let address = address.clone();
        async move { PlacementClient::connect(&[address], Default::default()).await }
    });
    tokio::time::sleep(Duration::from_millis(100)).await;
    let state = Shared::default();
    state.lock().unwrap().members = vec![address.clone()];
    state.lock().unwrap().cluster_id = CLUSTER;
    let _server = Server::start_on(&address, |l| placement::serve(0, Arc::clone(&state), l));
    assert_eq!(connecting.await.unwrap().unwrap().cluster_id(), CLUSTER);
}

#[tokio::test]
async fn an_attempt_that_ends_at_the_deadline_does_not_hide_placements_response() {
    let cluster = MockCluster::with_members(&[], 1);
    cluster.state().stale_regions = Some(Vec::new());
    let placement =
        PlacementClient::connect(&cluster.endpoints(), short_deadline(5_000)).await.unwrap();
    let (result, ()) = tokio::join!(placement.get_region("key"), async {
        crate::until(|| cluster.state().region_lookups >= 2).await;
        cluster.state().delays_lookups = true;
    });
    let error = result.unwrap_err().to_string();
    assert!(error.contains("placement has no region for the key"), "{error}");
}
