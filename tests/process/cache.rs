//! Clients keep working with a stale region cache, and while placement is down.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::Client;
use quorate_proto::StoreId;
use quorate_test_support::{Cluster, ClusterShape, eventually, key_prefixes};

use crate::RECOVERY_TIMEOUT;
use crate::load::prefixed_key;
use crate::membership::pause_balance;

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
