//! Clients keep working with a stale region cache, and while placement is down.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt as _;
use quorate_client::{Client, ClientOptions, WatchEvent};
use quorate_proto::StoreId;
use quorate_proto::wire::placement::ChangeReplicaRequest;
use quorate_test_support::{Cluster, ClusterShape, eventually, key_prefixes};

use crate::load::prefixed_key;
use crate::membership::{
    change_replicas, change_settings, pause_balance, region_of, wait_for_voters_on,
};
use crate::{RECOVERY_TIMEOUT, retried};

/// Writes and reads `count` keys under every prefix.
async fn write_and_read(client: &Client, count: usize, tag: &str) {
    for number in 0..count {
        for letter in key_prefixes() {
            let (key, value) =
                (prefixed_key(letter, number), Bytes::from(format!("{tag}{number}")));
            client.put(key.clone(), value.clone()).await.unwrap_or_else(|e| panic!("{tag}: {e}"));
            let found = client.get(key).await.unwrap_or_else(|e| panic!("{tag}: {e}"));
            assert_eq!(found, Some(value), "{tag}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_cache_works_after_splits_moves_and_without_placement() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    pause_balance(&cluster.placement().await).await;
    // This client caches the single initial region.
    let stale_client = cluster.client().await;
    write_and_read(&stale_client, 1, "one region").await;
    cluster.split_and_spread_leaders().await;
    write_and_read(&stale_client, 2, "after the splits").await;

    // Transfer every leader without the client's knowledge.
    let placement = cluster.placement().await;
    let (ids, before) = (cluster.store_ids(), cluster.leaders().await);
    let next = |store: &StoreId| {
        let at = ids.iter().position(|id| id == store).unwrap();
        ids[(at + 1) % ids.len()]
    };
    eventually("every leader has moved", RECOVERY_TIMEOUT, || async {
        let mut waiting = Vec::new();
        for (letter, store) in &before {
            let info = placement.get_region(Bytes::copy_from_slice(&[*letter])).await;
            let info = info.map_err(|error| error.to_string())?;
            if info.leader.is_none_or(|leader| leader.store == *store) {
                // Rejected while another operator is running; the next poll retries.
                let _ = placement.transfer_leader(info.region.id, next(store)).await;
                waiting.push(char::from(*letter));
            }
        }
        if waiting.is_empty() {
            Ok(())
        } else {
            Err(format!("the leaders of {waiting:?} have not moved"))
        }
    })
    .await;
    write_and_read(&stale_client, 2, "after the moves").await;

    // Pause placement. Requests with cached routes must not time out.
    for node in &cluster.placements {
        node.pause();
    }
    let started_at = Instant::now();
    write_and_read(&stale_client, 5, "placement paused").await;
    println!("120 operations while placement was paused: {:?}", started_at.elapsed());
    for node in &cluster.placements {
        node.resume();
    }
    // Keep placement down for longer than its lease.
    for node in &mut cluster.placements {
        node.kill();
    }
    let outage_start = Instant::now();
    while outage_start.elapsed() < Duration::from_secs(2) {
        write_and_read(&stale_client, 1, "placement killed").await;
    }
    let options = ["--timeout", "1"];
    cluster
        .quorate(&[&["kv", "get", "a"], &options[..]].concat())
        .assert_fails(3, &["placement", "unreachable"]);
    for node in &mut cluster.placements {
        node.start();
    }
    cluster.wait_healthy().await;
    write_and_read(&stale_client, 1, "placement is back").await;
    write_and_read(&cluster.client().await, 1, "a new client").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_provide_the_routes_that_changed_before_placement_stopped() {
    let shape = ClusterShape { placements: 1, stores: 1, ..ClusterShape::default() };
    let mut cluster = Cluster::start(shape).await;
    let placement = cluster.placement().await;
    pause_balance(&placement).await;
    change_settings(&placement, &[("lifecycle.stable_ms", "500")]).await;
    cluster.split(&placement, ["c", "m", "t"].map(Bytes::from).to_vec()).await;
    let options = ClientOptions { address_ttl: Duration::ZERO, ..ClientOptions::default() };
    let client = Client::connect(&cluster.placement_addresses(), options).await.unwrap();
    let keys = ["a", "d", "n", "q", "u"];
    for key in keys {
        client.put(key, "raw").await.unwrap();
    }
    cluster.quorate(&["kv", "put", "--txn", "v", "committed"]).with_code(0);
    let at = placement.timestamp().await.unwrap();
    // This client knows the first store, and has no route below its key.
    let reverse_client = cluster.client().await;
    reverse_client.get("u").await.unwrap();

    // A merge, a split, and a move of the only replica to a store that the clients do not know.
    let source = region_of(&placement, b'a').await.id;
    cluster.quorate(&["region", "merge", &source.to_string()]).with_code(0);
    cluster.split(&placement, vec!["p".into()]).await;
    let (old, new) = (cluster.store_ids()[0], cluster.join_store(&[]));
    let request = ChangeReplicaRequest {
        region_id: region_of(&placement, b'u').await.id.0,
        add_store_id: new.0,
        remove_store_id: old.0,
        analytics: false,
    };
    change_replicas(&placement, request).await;
    wait_for_voters_on(&placement, b'u', &[new]).await;
    cluster.quorate(&["kv", "get", "--txn", "v"]).with_code(0);
    cluster.placements[0].kill();

    assert_eq!(client.snapshot(at).get("v").await.unwrap().unwrap(), "committed");
    cluster.stores[0].kill();
    cluster.stores[0].start();
    retried("the store serves again", RECOVERY_TIMEOUT, || client.get("q")).await;
    for key in keys {
        assert_eq!(client.get(key).await.unwrap().unwrap(), "raw", "{key}");
        client.put(key, "new").await.unwrap();
    }
    assert_eq!(reverse_client.reverse_scan("", "", 10).await.unwrap().len(), keys.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_follows_an_election_while_placement_is_paused() {
    let mut cluster =
        Cluster::start(ClusterShape { placements: 1, ..ClusterShape::default() }).await;
    pause_balance(&cluster.placement().await).await;
    // The client connects only to the leader's store.
    let client = cluster.client().await;
    let mut watcher = client.watch("a".."b").await.unwrap();
    let leader = client.locate("a").await.unwrap().leader.store;
    let index = cluster.store_ids().iter().position(|id| *id == leader).unwrap();
    cluster.placements[0].pause();
    cluster.stores[index].kill();

    retried("another store leads", RECOVERY_TIMEOUT, || client.get("a")).await;
    client.put("a", "1").await.unwrap();
    let event = watcher.next().await.unwrap().unwrap();
    assert_eq!(event, WatchEvent::Put { key: "a".into(), value: "1".into() });
}
