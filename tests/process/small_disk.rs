//! Stores get replicas in proportion to their part of a disk.

#![cfg(target_os = "linux")]

use quorate_test_support::{Cluster, ClusterShape, copy_dir};

use crate::balance::await_replicas;
use crate::disk::Disk;
use crate::run_cli;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: scripts/test.sh --ci"]
async fn stores_that_share_a_disk_share_its_replicas() {
    let dir = tempfile::tempdir().unwrap();
    let disks = (0..4).map(|number| Disk::mount(&dir.path().join(number.to_string())));
    let disks: Vec<Disk> = match disks.collect() {
        Ok(disks) => disks,
        Err(error) => return crate::skip(format!("cannot mount a tmpfs without root: {error}")),
    };
    let shape = ClusterShape { placements: 1, stores: 5, ..ClusterShape::default() };
    let mut cluster = Cluster::start(shape.store_flag("--engine-memtable-mib=4")).await;
    let ids = cluster.store_ids();
    for (number, store) in cluster.stores.iter_mut().enumerate() {
        let data = disks[number.min(3)].path.join(number.to_string());
        store.kill();
        copy_dir(&store.data, &data);
        store.replace_flag(&format!("--data={}", data.display()));
        store.start();
    }
    cluster.wait_healthy().await;
    run_cli(&cluster, "region split b c d e f g h").with_code(0);
    await_replicas(&cluster, [(ids[0], 6), (ids[1], 6), (ids[2], 6), (ids[3], 3), (ids[4], 3)])
        .await;
}
