//! What must not use up a small disk, and what its reserve is for.

use std::fs::{self, File};

use quorate_engine::{inodes, space};
use quorate_test_support::{Cluster, ClusterShape, copy_dir, eventually, until};
use tempfile::TempDir;

use super::{Disk, key, put, value};
use crate::conditions::{TIMEOUT, await_condition, await_condition_end, metric};
use crate::retried;

/// Starts a cluster whose first store is on a small disk. Returns `None` without root.
async fn start(shape: ClusterShape) -> Option<(TempDir, Disk, Cluster)> {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::mount(&dir.path().join("disk"))
        .map_err(|error| crate::skip(format!("cannot mount a tmpfs without root: {error}")))
        .ok()?;
    let mut cluster = Cluster::start(ClusterShape { placements: 1, ..shape }).await;
    let store = &mut cluster.stores[0];
    store.kill();
    copy_dir(&store.data, &disk.path.join("store"));
    store.replace_flag(&format!("--data={}", disk.path.join("store").display()));
    store.start();
    cluster.wait_healthy().await;
    Some((dir, disk, cluster))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_region_keeps_no_long_log_for_a_dead_store() {
    const OVERWRITES: u64 = 48;
    let mut cluster =
        Cluster::start(ClusterShape { placements: 1, ..ClusterShape::default() }).await;
    let client = cluster.client().await;
    cluster.quorate(&["region", "split", "z"]).with_code(0);
    put(&client, key(0), "first").await;
    cluster.stores[2].kill();
    for number in 0..OVERWRITES {
        put(&client, key(0), value(number as usize)).await;
    }
    for store in &cluster.stores[..2] {
        until("the log is truncated", TIMEOUT, || {
            let entries = metric(store, "quorate_raft_log_truncated_entries_total");
            (entries > OVERWRITES / 2).then_some(()).ok_or(format!("{entries} entries"))
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: scripts/test.sh --ci"]
async fn a_full_store_takes_the_snapshots_that_a_majority_needs() {
    let shape = ClusterShape::default().store_flag("--raft-max-log-entries=64");
    let Some((_dir, disk, mut cluster)) = start(shape).await else { return };
    let client = cluster.client().await;
    let scenario = async {
        await_condition(&cluster, &cluster.stores[0], "disk-full").await;
        for number in 0..200 {
            put(&client, key(number), "missed").await;
        }
        cluster.quorate(&["region", "split", "fill/00100"]).with_code(0);
        eventually("all regions sleep, and the store is behind", TIMEOUT, || async {
            let status = cluster.quorate(&["status", "-o", "plain"]).stdout;
            let awake: u64 =
                cluster.stores.iter().map(|it| metric(it, "quorate_raft_groups_awake")).sum();
            let is_behind =
                status.contains("has fallen behind") && !status.contains("does not respond");
            (is_behind && awake == 0).then_some(()).ok_or(format!("{awake} awake; {status}"))
        })
        .await;

        cluster.stores[1].kill();
        for number in [0, 198] {
            retried("a key is deleted", TIMEOUT, || client.delete(key(number))).await;
            let found = retried("a key is read", TIMEOUT, || client.get(key(number + 1))).await;
            assert_eq!(found.unwrap(), "missed");
        }
        assert!(metric(&cluster.stores[0], "quorate_raft_snapshots_installed_total") > 0);
    };
    disk.keep_full_during(scenario).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: scripts/test.sh --ci"]
async fn a_failed_start_keeps_no_space() {
    let Some((_dir, disk, mut cluster)) = start(ClusterShape::small()).await else { return };
    let client = cluster.client().await;
    // Recovery flushes the raw values, and then has no room for the transactional ones.
    for number in 0..12 {
        put(&client, key(number), value(number)).await;
        let txn = client.begin().await.unwrap();
        txn.put(format!("txn/{number}"), value(number)).unwrap();
        txn.commit().await.unwrap();
    }
    let store = &mut cluster.stores[0];
    store.kill();
    disk.set_free_mib(5);
    for _ in 0..5 {
        store.start();
        store.assert_exits_with_error(TIMEOUT, &["no space left"]);
        assert!(space(&disk.path).unwrap().available > 4 << 20);
    }
    disk.free();
    store.start();
    assert!(retried("a key is read", TIMEOUT, || client.get(key(11))).await == Some(value(11)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: scripts/test.sh --ci"]
async fn a_disk_without_free_inodes_is_full() {
    let Some((_dir, disk, cluster)) = start(ClusterShape::small()).await else { return };
    let (client, files) = (cluster.client().await, disk.path.join("files"));
    fs::create_dir(&files).unwrap();
    for number in 100..inodes(&disk.path).unwrap().available {
        File::create(files.join(number.to_string())).unwrap();
    }
    let status = await_condition(&cluster, &cluster.stores[0], "disk-full").await;
    assert!(status.contains("inodes free"), "{status}");
    assert!(client.put("a", "1").await.unwrap_err().to_string().contains("disk full"));
    fs::remove_dir_all(files).unwrap();
    await_condition_end(&cluster, &cluster.stores[0], "disk-full").await;
    put(&client, "a", "1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: scripts/test.sh --ci"]
async fn a_disputed_replica_on_a_full_disk_catches_up_from_the_log() {
    // With the default memtable, a flush frees enough preallocated space to end the condition.
    let shape = ClusterShape::default().store_flag("--engine-memtable-mib=4");
    let Some((_dir, disk, mut cluster)) = start(shape).await else { return };
    let (right, client) = (cluster.store_ids()[0], cluster.client().await);
    // Without a dispute, the snapshots that free this space would be accepted in both regions.
    cluster.quorate(&["region", "split", "fill/00016"]).with_code(0);
    for number in 0..32 {
        put(&client, key(number), value(number)).await;
    }
    cluster.stores[0].data = disk.path.join("store");
    let region = crate::disputes::dispute(&mut cluster);
    let scenario = async {
        await_condition(&cluster, &cluster.stores[0], "disk-full").await;
        // A new leader sends one append before it pauses the replica, so more than that is missed.
        for number in 0..32 {
            put(&client, key(number), value(number + 1)).await;
        }
        cluster.quorate(&["kv", "delete-range", "--prefix", "fill/", "--yes"]).with_code(0);
        eventually("the undisputed region has freed its space", 2 * TIMEOUT, || async {
            let count = metric(&cluster.stores[0], "quorate_raft_snapshots_installed_total");
            (count > 0).then_some(()).ok_or(format!("{count} snapshots"))
        })
        .await;
    };
    disk.keep_full_during(scenario).await;
    disk.free();
    crate::consistency::expect(&cluster, "--key b", 2, "unresolved");
    let repair = format!("region repair {region} --from {right} --yes");
    let save = format!("--save {}/saved", cluster.home().display());
    crate::run_cli(&cluster, &format!("{repair} {save}")).with_code(0);
    assert_eq!(crate::run_cli(&cluster, "kv get b").stdout, "right\n");
}
