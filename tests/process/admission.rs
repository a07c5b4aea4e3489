//! A follower whose compactions fall behind slows bulk writers down, and no request fails.

#![cfg(target_os = "linux")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_test_support::{Cluster, ClusterShape, StuckDisk, eventually};

use crate::conditions::{TIMEOUT, metric};

const OWN_PRESSURE: &str = "quorate_store_write_pressure_percent";
const PEER_PRESSURE: &str = "quorate_store_peer_write_pressure_percent";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_with_compaction_debt_throttles_its_leader() {
    let mut cluster = Cluster::start(ClusterShape { stores: 3, ..ClusterShape::small() }).await;
    let home = cluster.home().to_owned();
    let disk = match StuckDisk::install(&mut cluster.stores[2], &home) {
        Ok(disk) => disk,
        Err(error) => return crate::skip(error),
    };
    cluster.stores[2].kill();
    cluster.stores[2].replace_flag("--engine-memtable-mib=2");
    cluster.stores[2].start();
    cluster.wait_healthy().await;
    let (client, placement) = (cluster.client().await, cluster.placement().await);
    let (ids, (leaders, follower)) = (cluster.store_ids(), cluster.stores.split_at(2));
    disk.set_compactions_stuck(true).unwrap();

    // The writers overwrite their keys, so that the region does not split.
    let stop = Arc::new(AtomicBool::new(false));
    let writers = [0, 1, 2, 3, 4, 5, 6, 7].map(|number| {
        let (client, stop) = (client.clone(), Arc::clone(&stop));
        tokio::spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                client.put(format!("bulk/{number}"), vec![number; 64 << 10]).await.unwrap();
            }
        })
    });
    eventually("a leader delays writes for its follower", TIMEOUT, || async {
        let info = placement.get_region("bulk/").await.map_err(|error| error.to_string())?;
        if info.leader.is_some_and(|leader| leader.store == ids[2]) {
            // Rejected while another operator is running; the next poll retries.
            let _ = placement.transfer_leader(info.region.id, ids[0]).await;
        }
        let is_throttling = leaders.iter().any(|leader| {
            metric(leader, "quorate_store_writes_delayed_total") > 0
                && metric(leader, PEER_PRESSURE) > 0
                && metric(leader, OWN_PRESSURE) == 0
        });
        let pressure = metric(&follower[0], OWN_PRESSURE);
        (is_throttling && pressure > 0).then_some(()).ok_or(format!("pressure {pressure}"))
    })
    .await;

    client.put("small", "raw").await.unwrap();
    assert_eq!(client.get("small").await.unwrap().unwrap(), "raw");
    let transaction = client.begin().await.unwrap();
    transaction.put("small", "transactional").unwrap();
    transaction.commit().await.unwrap();

    stop.store(true, Ordering::Relaxed);
    disk.set_compactions_stuck(false).unwrap();
    for writer in writers {
        writer.await.unwrap();
    }
    eventually("the pressure ends", TIMEOUT, || async {
        let pressures = Vec::from_iter(leaders.iter().map(|leader| metric(leader, PEER_PRESSURE)));
        (pressures == [0, 0]).then_some(()).ok_or(format!("{pressures:?}"))
    })
    .await;
}
