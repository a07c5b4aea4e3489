//! A store that is slow or keeps failing loses its leaders, and gets them back after its recovery.

#![cfg(target_os = "linux")]

use std::time::Duration;

use quorate_proto::StoreId;
use quorate_test_support::{Cluster, ClusterShape, StuckDisk, eventually};

use crate::conditions::{TIMEOUT, await_event, metric};
use crate::led_by;

/// The length of an injected freeze.
const FREEZE: Duration = Duration::from_millis(700);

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

    // The cluster is idle throughout, so only the store's disk probe can detect the slow disk.
    disk.set_slow(true).unwrap();
    let slow = format!("{id} has a slow disk");
    await_event(cluster, "store-slow", &[&slow]).await;
    await_leading(cluster, id, false).await;
    let status = cluster.quorate(&["status", "-o", "plain"]);
    assert!(status.code != 0 && status.stdout.contains(&slow), "{}", status.stdout);
    let sample = format!("quorate_placement_slow_store{{store=\"{id}\"}}");
    assert_eq!(metric(&cluster.placements[0], &sample), 1);

    disk.set_slow(false).unwrap();
    await_event(cluster, "store-slow-ended", &[&format!("{id} no longer counts as slow")]).await;
    await_leading(cluster, id, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_leave_a_store_that_keeps_freezing_and_return() {
    let mut cluster = Cluster::start(ClusterShape { placements: 1, ..Default::default() }).await;
    cluster.quorate(&["settings", "set", "slow_store.recovery_ms=1h"]).with_code(0);
    cluster.split_and_spread_leaders().await;
    let (cluster, id) = (&cluster, cluster.store_ids()[0]);
    eventually("the status names the store", TIMEOUT, || async move {
        cluster.stores[0].pause();
        tokio::time::sleep(FREEZE).await;
        cluster.stores[0].resume();
        let status = cluster.quorate(&["status", "-o", "plain"]).stdout;
        if status.contains(&format!("{id} keeps failing")) { Ok(()) } else { Err(status) }
    })
    .await;
    await_event(cluster, "store-failing", &[&format!("{id} keeps failing")]).await;
    await_leading(cluster, id, false).await;
    let sample = format!("quorate_placement_failing_store{{store=\"{id}\"}}");
    assert_eq!(metric(&cluster.placements[0], &sample), 1);

    cluster.quorate(&["settings", "set", "slow_store.recovery_ms=1s"]).with_code(0);
    await_event(cluster, "store-failing-ended", &[&id.to_string()]).await;
    await_leading(cluster, id, true).await;
}

async fn await_leading(cluster: &Cluster, id: StoreId, leads: bool) {
    eventually(&format!("{id} leads regions: {leads}"), TIMEOUT, || async move {
        let led = led_by(cluster, id).await;
        if led.is_empty() != leads { Ok(()) } else { Err(format!("{led:?}")) }
    })
    .await;
}
