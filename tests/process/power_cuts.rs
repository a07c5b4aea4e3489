//! Power cuts that tear unsynced writes, and failed fsyncs of the MANIFEST, on real processes.

#![cfg(target_os = "linux")]

use std::collections::BTreeMap;

use quorate_test_support::power::RecordedDisk;
use quorate_test_support::{Cluster, ClusterShape, StuckDisk, TestProcess, eventually};

use crate::conditions::TIMEOUT;
use crate::{RECOVERY_TIMEOUT, all_prefixes, running_load, skip};

const CUTS: u64 = 3;

fn processes(cluster: &mut Cluster) -> impl Iterator<Item = &mut TestProcess> {
    cluster.placements.iter_mut().chain(&mut cluster.stores)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tearing_the_unsynced_writes_of_all_processes_loses_no_write() {
    let (home, mut disks) = (tempfile::tempdir().unwrap(), BTreeMap::new());
    let shape = ClusterShape::default().store_flag("--engine-wal-mib=1");
    let mut cluster = Cluster::start_with(shape, |process| {
        let root = home.path().join(&process.name);
        std::fs::create_dir(&root).unwrap();
        let disk = RecordedDisk::new(&root, home.path()).unwrap();
        disk.install(process);
        process.data = disk.root().join("data");
        process.replace_flag(&format!("--data={}", process.data.display()));
        disks.insert(process.name.clone(), disk);
    })
    .await;
    cluster.split_and_spread_leaders().await;
    let (load, client) = (running_load(&cluster).await, cluster.client().await);
    let large = |number: u64| (format!("large{number}"), number.to_le_bytes().repeat(10_000));
    for cut in 0..CUTS {
        // These fill more than one WAL file.
        for (key, value) in (cut * 10..(cut + 1) * 10).map(large) {
            client.put(key, value).await.unwrap();
        }
        disks.values().for_each(|disk| disk.hold_syncs().unwrap());
        eventually("a store has unsynced bytes in its WAL", TIMEOUT, || async {
            let stores = cluster.stores.iter().map(|store| disks[&store.name].model().unwrap());
            let files: Vec<_> = stores.flat_map(|model| model.unsynced().contents).collect();
            let has_wal = files.iter().any(|file| file.extension().is_some_and(|it| it == "log"));
            has_wal.then_some(()).ok_or(format!("{files:?}"))
        })
        .await;
        processes(&mut cluster).for_each(TestProcess::kill);
        for (number, disk) in (cut * 10..).zip(disks.values_mut()) {
            disk.cut_power(&disk.model().unwrap(), number).unwrap();
        }
        processes(&mut cluster).for_each(TestProcess::start);
        cluster.wait_healthy().await;
        load.wait_for_progress(&all_prefixes(), 5, RECOVERY_TIMEOUT).await;
    }
    load.stop().await.check(100);
    for (key, value) in (0..CUTS * 10).map(large) {
        assert_eq!(client.get(key).await.unwrap().unwrap(), value);
    }
    cluster.quorate(&["region", "check", "all"]).with_code(0);
}

/// RocksDB calls `fdatasync` for its records, and the engine `fsync` before it checksums them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_failed_sync_of_the_manifest_stops_the_process() {
    let mut cluster = Cluster::start(ClusterShape::small().store_flag("--engine-wal-mib=1")).await;
    let home = cluster.home().to_owned();
    let disk = match StuckDisk::install(&mut cluster.stores[0], &home) {
        Ok(disk) => disk,
        Err(error) => return skip(error),
    };
    let client = cluster.client().await;
    cluster.stores[0].kill();
    for call in ["fsync", "fdatasync"] {
        cluster.stores[0].start();
        cluster.wait_healthy().await;
        client.put(call, "kept").await.unwrap();
        disk.fail_next_manifest_sync(call).unwrap();
        // This starts a flush. It is not acknowledged if the store stops first.
        let client = client.clone();
        let write = tokio::spawn(async move { client.put("large", vec![7; 2 << 20]).await });
        cluster.stores[0].assert_exits_with_error(TIMEOUT, &["Input/output error"]);
        write.abort();
    }
    cluster.stores[0].start();
    cluster.wait_healthy().await;
    for key in ["fsync", "fdatasync"] {
        assert_eq!(client.get(key).await.unwrap().unwrap(), "kept");
    }
}
