//! A store whose fsyncs are slow loses its leaders, and gets them back after it has recovered.

#![cfg(target_os = "linux")]

use quorate_test_support::{Cluster, ClusterShape, StuckDisk, eventually};

use crate::conditions::{TIMEOUT, await_event, metric};
use crate::led_by;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_leave_a_slow_store_and_return() {
    let mut cluster = Cluster::start(ClusterShape { placements: 1, ..Default::default() }).await;
    let home = cluster.home().to_owned();
    let disk = StuckDisk::install(&mut cluster.stores[0], &home).unwrap();
    cluster.stores[0].kill();
    cluster.stores[0].start();
    cluster.wait_healthy().await;
    cluster.quorate(&["settings", "set", "slow_store.recovery_ms=1s"]).with_code(0);
    cluster.split_and_spread_leaders().await;
    let (cluster, id) = (&cluster, cluster.store_ids()[0]);
    let await_leading = |leads: bool| async move {
        eventually(&format!("{id} leads regions: {leads}"), TIMEOUT, || async move {
            let led = led_by(cluster, id).await;
            if led.is_empty() != leads { Ok(()) } else { Err(format!("{led:?}")) }
        })
        .await;
    };

    // The cluster is idle throughout, so only the store's disk probe can detect the slow disk.
    disk.set_slow(true).unwrap();
    let slow = format!("{id} has a slow disk");
    await_event(cluster, "store-slow", &[&slow]).await;
    await_leading(false).await;
    let status = cluster.quorate(&["status", "-o", "plain"]);
    assert!(status.code != 0 && status.stdout.contains(&slow), "{}", status.stdout);
    let sample = format!("quorate_placement_slow_store{{store=\"{id}\"}}");
    assert_eq!(metric(&cluster.placements[0], &sample), 1);

    disk.set_slow(false).unwrap();
    await_event(cluster, "store-slow-ended", &[&format!("{id} no longer counts as slow")]).await;
    await_leading(true).await;
}
