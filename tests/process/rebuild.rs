//! Damaged SST files cost only the affected replicas, which are rebuilt in place.

use std::path::Path;

use bytes::Bytes;
use quorate_tests::process::{Cluster, ClusterShape, TestProcess, until};
use rand::rngs::SmallRng;
use rand::{RngCore as _, SeedableRng as _};

use crate::conditions::{PATIENCE, event, metric};

const KEYS_PER_REGION: usize = 600;

fn pairs() -> Vec<(Bytes, Bytes)> {
    let mut rng = SmallRng::seed_from_u64(1);
    let keys =
        ["a", "b"].map(|prefix| (0..KEYS_PER_REGION).map(move |n| format!("{prefix}{n:04}")));
    let pair = |key: String| {
        let mut value = vec![0; 1_000];
        rng.fill_bytes(&mut value);
        (key.into(), value.into())
    };
    keys.into_iter().flatten().map(pair).collect()
}

/// Starts a cluster with default settings and two regions of data.
async fn filled(stores: usize) -> Cluster {
    let shape = ClusterShape { placements: 1, stores, ..ClusterShape::default() };
    let cluster = Cluster::start(shape).await;
    cluster.quorate(&["scheduler", "pause", "balance-leader"]).with_code(0);
    cluster.client().await.batch_put(pairs()).await.unwrap();
    cluster.quorate(&["region", "split", "b"]).with_code(0);
    cluster
}

fn stop(store: &mut TestProcess) {
    store.terminate();
    assert!(store.ended(PATIENCE).success());
}

/// Flips one bit in the stored value of that pair, in every SST file of user data that has it.
fn flip_bit(folder: &Path, pair: usize) -> usize {
    let value = &pairs()[pair].1[100..132];
    let find = |bytes: &[u8], part: &[u8]| bytes.windows(part.len()).position(|it| it == part);
    let mut flipped = 0;
    for entry in std::fs::read_dir(folder.join("db")).unwrap() {
        let path = entry.unwrap().path();
        let Ok(mut bytes) = std::fs::read(&path) else { continue };
        let is_sst = path.extension().is_some_and(|it| it == "sst");
        let is_data = is_sst && find(&bytes, b"namedata").is_some();
        if let Some(at) = find(&bytes, value).filter(|_| is_data) {
            bytes[at] ^= 1;
            std::fs::write(&path, bytes).unwrap();
            flipped += 1;
        }
    }
    flipped
}

/// Restarts a store with a damaged block around that pair.
fn damage(store: &mut TestProcess, pair: usize) {
    stop(store);
    // A start flushes what it has replayed to SST files.
    until("the pair is in an SST file", PATIENCE, || {
        store.start();
        store.ready(PATIENCE);
        stop(store);
        (flip_bit(&store.data, pair) > 0).then_some(()).ok_or("not yet".to_owned())
    });
    store.start();
    store.ready(PATIENCE);
}

/// Moves the leaders of both regions to a store and reads every pair.
async fn read_all_from(cluster: &Cluster, store: usize) {
    let id = cluster.store_ids()[store].to_string();
    for key in ["a", "b"] {
        until("the store leads", PATIENCE, || {
            let shown = cluster.quorate(&["region", "show", "--key", key, "-o", "json"]).stdout;
            let region: serde_json::Value = serde_json::from_str(&shown).map_err(|_| &shown)?;
            if region["leader"] == id {
                return Ok(());
            }
            let name = region["region"].as_str().unwrap();
            Err(cluster.quorate(&["region", "transfer-leader", name, &id]).stderr)
        });
    }
    let client = cluster.client().await;
    for (key, value) in pairs() {
        assert!(client.get(key.clone()).await.unwrap() == Some(value), "{key:?} is wrong");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_of_three_stores_with_damaged_blocks_rebuild_their_replicas() {
    let mut cluster = filled(3).await;
    damage(&mut cluster.stores[0], KEYS_PER_REGION / 2);
    damage(&mut cluster.stores[1], KEYS_PER_REGION * 3 / 2);
    let pids: Vec<_> = cluster.stores.iter().map(TestProcess::pid).collect();

    // No client reads the damaged blocks: the scrub or a compaction finds them.
    for id in &cluster.store_ids()[..2] {
        event(&cluster, "damage-found", &[&format!("{id} "), ".sst"]).await;
        event(&cluster, "data-damaged-ended", &[&format!("{id} ")]).await;
    }
    until("the scrub has run", PATIENCE, || {
        let bytes = metric(&cluster.stores[0], "quorate_scrub_bytes_total");
        (bytes > 0).then_some(()).ok_or("no bytes verified".to_owned())
    });
    cluster.healthy().await;
    for store in 0..2 {
        read_all_from(&cluster, store).await;
        assert_eq!(metric(&cluster.stores[store], "quorate_raft_snapshots_received_total"), 1);
    }
    assert_eq!(pids, cluster.stores.iter().map(TestProcess::pid).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_reads_a_damaged_block_hands_over_and_no_read_fails() {
    let mut cluster = filled(3).await;
    damage(&mut cluster.stores[0], KEYS_PER_REGION / 2);
    read_all_from(&cluster, 0).await;
    event(&cluster, "data-damaged-ended", &[]).await;
    read_all_from(&cluster, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_replica_reports_its_damage_and_serves_the_other_keys() {
    let mut cluster = filled(1).await;
    damage(&mut cluster.stores[0], KEYS_PER_REGION / 2);
    let damaged = format!("a{:04}", KEYS_PER_REGION / 2);
    let read = cluster.quorate(&["kv", "get", &damaged, "--timeout", "3"]);
    assert!(read.code > 1 && read.stdout.is_empty(), "{read:?}");
    event(&cluster, "data-damaged", &["no other voter"]).await;
    let (key, value) = pairs().remove(0);
    assert!(cluster.client().await.get(key).await.unwrap() == Some(value));
    assert_ne!(cluster.quorate(&["status"]).code, 0);
}
