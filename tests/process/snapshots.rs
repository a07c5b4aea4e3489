//! Tests that a slow Raft snapshot reports its progress and that placement waits for the new
//! replica, and that snapshots carry values of the maximum size.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::limits::MAX_VALUE_BYTES;
use quorate_proto::wire::placement as wire;
use quorate_proto::{Role, StoreId};
use quorate_test_support::{Cluster, ClusterShape, eventually};

use crate::membership::{change_replicas, pause_balance};

/// Time without progress after which a learner is marked stale. Shorter than the snapshot transfer.
const STALL_MS: u64 = 4_000;
/// The size of the snapshot, which is sent at 1 MiB/s.
const SNAPSHOT_MIB: u64 = 12;
/// Timeout of the transfer on a busy machine.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_takes_longer_than_the_stall_limit_is_seen_and_waited_for() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    cluster.quorate(&["config", "set", "stores", "snapshot.send_mib_per_sec=1"]).with_code(0);
    let placement = cluster.placement().await;
    pause_balance(&placement).await;
    let stall = vec![("lifecycle.stall_ms".to_owned(), STALL_MS.to_string())];
    placement.change_settings(stall).await.unwrap();
    let client = cluster.client().await;
    for n in 0..SNAPSHOT_MIB * 4 {
        let value = vec![n as u8; 256 << 10];
        client.put(format!("a{n:04}"), value).await.unwrap();
    }
    let initial_stores = cluster.store_ids();
    let fourth = cluster.join_store(&["--snapshot-send-mib-per-sec=1"]);
    let region = placement.get_region(Bytes::from_static(b"a")).await.unwrap().region;
    let follower = {
        let info = placement.get_region(Bytes::from_static(b"a")).await.unwrap();
        let leader = info.leader.map(|leader| leader.store);
        initial_stores.iter().copied().find(|store| Some(*store) != leader).unwrap()
    };
    let request = wire::ChangeReplicaRequest {
        region_id: region.id.0,
        add_store_id: fourth.0,
        remove_store_id: follower.0,
        analytics: false,
    };
    let id = change_replicas(&placement, request).await;

    let incoming_replica = |reported: &wire::ExplainRegionResponse| {
        let is_on_fourth_store = |replica: &&wire::ReplicaStatus| {
            replica.peer.as_ref().is_some_and(|peer| StoreId(peer.store_id) == fourth)
        };
        reported.replicas.iter().find(is_on_fourth_store).cloned()
    };
    let seen = eventually("part of the snapshot has arrived", TRANSFER_TIMEOUT, || async {
        let reported =
            placement.explain_region(region.id).await.map_err(|error| error.to_string())?;
        let replica = incoming_replica(&reported).ok_or("no replica yet")?;
        let (sent, all) = (replica.snapshot_sent_bytes, replica.snapshot_total_bytes);
        let seen = sent > 0 && sent < all && replica.pending;
        if seen { Ok(replica) } else { Err(format!("{replica:?}")) }
    })
    .await;
    assert!(seen.snapshot_total_bytes > (SNAPSHOT_MIB - 1) << 20, "{seen:?}");
    let listed = cluster.quorate(&["region", "snapshot-info", &region.id.0.to_string()]);
    assert!(listed.with_code(0).stdout.contains(&fourth.to_string()), "snapshot is not listed");

    let ended = eventually("the move has ended", TRANSFER_TIMEOUT, || async {
        let reported = placement.operators(id, true).await.map_err(|error| error.to_string())?;
        let operator = reported.first().cloned().ok_or("operator not found")?;
        if operator.ended.is_empty() { Err(format!("{operator:?}")) } else { Ok(operator) }
    })
    .await;
    assert_eq!(ended.ended, "done", "{ended:?}");
    let moved = placement.get_region(Bytes::from_static(b"a")).await.unwrap().region;
    assert!(moved.peer_on(fourth).is_some_and(|peer| peer.role == Role::Voter), "{moved:?}");

    let mut events = placement.events(wire::EventsRequest::default()).await.unwrap();
    let mut reported = Vec::new();
    while let Some(event) = events.message().await.unwrap() {
        reported.push((event.kind, event.text, event.at_ms));
    }
    let member = format!("{} {fourth} ", region.id);
    let at = |kind: &str| {
        let mut matching = reported
            .iter()
            .filter(|(event_kind, text, _)| event_kind == kind && text.starts_with(&member));
        matching.next().map(|(.., at_ms)| *at_ms)
    };
    assert_eq!(at("member-stale"), None, "{reported:#?}");
    let (joined, ready) = (at("member-joined").unwrap(), at("member-ready").unwrap());
    assert!(
        ready - joined > STALL_MS,
        "the snapshot finished too quickly to test the stall timeout: {reported:#?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_largest_values_arrive_by_snapshot() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    let largest: Bytes = (0..MAX_VALUE_BYTES).map(|n| (n % 251) as u8).collect();
    for key in ["a", "b"] {
        client.put(key, largest.clone()).await.unwrap();
    }
    let transaction = client.begin().await.unwrap();
    transaction.put("c", largest.clone()).unwrap();
    transaction.commit().await.unwrap();

    let (first, second) = (cluster.store_ids()[0], cluster.join_store(&[]));
    cluster.wait_healthy().await;
    cluster.quorate(&["store", "remove", &first.0.to_string()]).with_code(0);
    eventually("the other store has the only replica", TRANSFER_TIMEOUT, || async {
        let region = cluster.covering_regions().await.remove(0).region;
        let moved = region.peers.iter().all(|peer| peer.store == second);
        if moved { Ok(()) } else { Err(format!("{region:?}")) }
    })
    .await;
    for key in ["a", "b"] {
        assert!(client.get(key).await.unwrap().unwrap() == largest, "{key} has changed");
    }
    let read = client.begin().await.unwrap().get("c").await.unwrap();
    assert!(read.unwrap() == largest, "c has changed");
}
