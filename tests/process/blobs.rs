//! Large values on a single store: damage costs only their keys, and background work skips them.

use quorate_test_support::{Cluster, ClusterShape, TestProcess, until};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

use crate::conditions::{TIMEOUT, await_event, metric};
use crate::retried;

const KEYS: u64 = 128;
const VALUE_BYTES: u64 = 64 << 10;

fn value(number: u64) -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES as usize];
    SmallRng::seed_from_u64(number).fill_bytes(&mut value);
    value
}

fn restart(store: &mut TestProcess, while_stopped: impl FnOnce()) {
    store.terminate();
    assert!(store.wait_for_exit(TIMEOUT).success());
    while_stopped();
    store.start();
    store.wait_ready(TIMEOUT);
}

/// Starts a store that has small values between large ones, which are in one blob file.
async fn start() -> Cluster {
    let shape = ClusterShape { placements: 1, stores: 1, ..ClusterShape::default() };
    let shape =
        shape.store_flag("--engine-block-cache-mib=4").store_flag("--engine-memtable-mib=64");
    let mut cluster = Cluster::start(shape).await;
    let pairs = |it| [(format!("k{it:03}/large"), value(it)), (format!("k{it:03}/small"), vec![1])];
    let pairs = (0..KEYS).flat_map(pairs).map(|(key, value)| (key.into(), value.into()));
    cluster.client().await.batch_put(pairs.collect()).await.unwrap();
    // A start flushes the replayed WAL.
    restart(&mut cluster.stores[0], || ());
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_blob_file_costs_only_its_keys_until_it_is_put_back() {
    let mut cluster = start().await;
    let dir = cluster.stores[0].data.clone();
    let mut files = std::fs::read_dir(dir.join("db")).unwrap().map(|entry| entry.unwrap().path());
    let file = files.find(|path| path.extension().is_some_and(|it| it == "blob")).unwrap();
    restart(&mut cluster.stores[0], || std::fs::rename(&file, dir.join("aside")).unwrap());
    let client = cluster.client().await;
    for number in 0..KEYS {
        let read = retried("a read", TIMEOUT, || client.get(format!("k{number:03}/small"))).await;
        assert_eq!(read.unwrap(), vec![1]);
    }
    await_event(&cluster, "damage-found", &[".blob", "no other voter"]).await;
    client.delete_range("k000", "k010").await.unwrap();

    std::fs::rename(dir.join("aside"), &file).unwrap();
    await_event(&cluster, "data-damaged-ended", &[]).await;
    for number in 0..KEYS {
        let read = client.get(format!("k{number:03}/large")).await.unwrap();
        assert!(read == (number >= 10).then(|| value(number).into()), "key {number}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn expiring_keys_do_not_reread_large_values() {
    if !cfg!(target_os = "linux") {
        return crate::skip("this system has no /proc");
    }
    let cluster = start().await;
    let store = &cluster.stores[0];
    let bytes_read = || {
        let text = std::fs::read_to_string(format!("/proc/{}/io", store.pid().unwrap())).unwrap();
        let all: u64 = text.split_whitespace().nth(1).unwrap().parse().unwrap();
        all.saturating_sub(metric(store, "quorate_scrub_bytes_total"))
    };
    // The cheapest round counts, because the store also measures the region once after its start.
    let rounds = (1..=3).map(|round| {
        let before = bytes_read();
        cluster.quorate(&["kv", "put", "k050/lock", "x", "--ttl", "1"]).with_code(0);
        until("the key is removed", TIMEOUT, || {
            let expired = metric(store, "quorate_store_expired_keys_total");
            (expired == round).then_some(()).ok_or(format!("{expired} keys"))
        });
        bytes_read().saturating_sub(before)
    });
    let bytes = rounds.min().unwrap();
    assert!(bytes < KEYS * VALUE_BYTES / 4, "{bytes} bytes were read");
}
