//! Splits under load lose no write, and fail no request.

use std::cell::Cell;

use bytes::Bytes;
use quorate_proto::wire::placement::SplitRegionRequest;
use quorate_test_support::{Cluster, ClusterShape, key_prefixes};

use crate::load::{LoadOptions, TestLoad, prefixed_key};
use crate::{RECOVERY_TIMEOUT, all_prefixes, clients};

/// Number of splits per key prefix.
const ROUNDS: usize = 9;
/// Number of workload keys between two split points.
const KEYS_PER_SPLIT: usize = 6;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_splits_under_load() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    // The test counts regions, so only its own splits may create any.
    cluster.quorate(&["settings", "set", "hot.split_load=0"]).with_code(0);
    let all = all_prefixes();
    // Start with a single region, so that the splits between key prefixes also happen under load.
    let load = TestLoad::start(&clients(&cluster).await, LoadOptions::default());
    load.wait_for_progress(&all, 5, RECOVERY_TIMEOUT).await;
    let placement = cluster.placement().await;
    let started_at = load.elapsed();
    let mut splits = key_prefixes().skip(1).count();
    cluster.split_and_spread_leaders().await;
    for round in 0..ROUNDS {
        // Split among the most recent keys, where the next writes go too.
        load.wait_for_progress(&all, KEYS_PER_SPLIT, RECOVERY_TIMEOUT).await;
        let mut keys: Vec<Bytes> = key_prefixes()
            .map(|letter| prefixed_key(letter, (round + 1) * KEYS_PER_SPLIT))
            .collect();
        // Do one of the splits through the CLI.
        let cli_key = keys.pop().unwrap();
        splits += keys.len() + 1;
        cluster.split(&placement, keys).await;
        let cli_key = String::from_utf8(cli_key.to_vec()).unwrap();
        cluster.quorate(&["region", "split", &cli_key]).with_code(0);
    }
    let took = load.elapsed() - started_at;
    load.wait_for_progress(&all, 20, RECOVERY_TIMEOUT).await;
    load.stop().await.check(1_000);
    println!("{splits} splits in {took:?}");
    assert!(splits >= 100);
    // The split-off regions, plus the first region and the empty last one (the sentinel).
    assert_eq!(cluster.covering_regions().await.len(), splits + 2);
    cluster.wait_healthy().await;
}

/// TiKV's Rust client retries a failed region lookup ten times without a pause, and then gives up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tikv_client_reads_on_both_sides_of_a_split_in_progress() {
    let cluster = Cluster::start(ClusterShape::default()).await;
    let placement = cluster.placement().await;
    let client = &tikv_client::RawClient::new(cluster.placement_addresses()).await.unwrap();
    for round in 0..40 {
        let [left, right] = ["a", "b"].map(|side| format!("key{round:02}{side}"));
        client.batch_put([(left.clone(), "v"), (right.clone(), "v")]).await.unwrap();
        let is_split = &Cell::new(false);
        let split = async {
            let request = SplitRegionRequest { keys: vec![right.clone().into()], region_id: 0 };
            placement.split_region(request).await.unwrap();
            is_split.set(true);
        };
        let read = |key: String| async move {
            while !is_split.get() {
                assert_eq!(client.get(key.clone()).await.unwrap().unwrap(), b"v");
            }
        };
        tokio::join!(split, read(left), read(right.clone()));
    }
}
