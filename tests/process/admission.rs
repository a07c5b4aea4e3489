//! Busy disks and compactions that fall behind slow bulk writers down, and no request fails.

#![cfg(target_os = "linux")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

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

/// Starts three stores whose disks write 1 MB/s.
pub(crate) async fn throttled_cluster() -> std::io::Result<Cluster> {
    let mut cluster = Cluster::start(ClusterShape { stores: 3, ..ClusterShape::small() }).await;
    let home = cluster.home().to_owned();
    for store in &mut cluster.stores {
        StuckDisk::install(store, &home)?.throttle()?;
        store.kill();
        store.start();
    }
    cluster.wait_healthy().await;
    Ok(cluster)
}

fn total(cluster: &Cluster, name: &str) -> u64 {
    cluster.stores.iter().map(|store| metric(store, name)).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_is_logged_once_and_named_while_another_client_overtakes_it() {
    const WRITES: u64 = 200;
    let cluster = match throttled_cluster().await {
        Ok(cluster) => cluster,
        Err(error) => return crate::skip(error),
    };
    let (heavy, light) = (cluster.client().await.with_deadline(TIMEOUT), cluster.client().await);
    heavy.put("key", "first").await.unwrap();
    let proposals = total(&cluster, "quorate_raft_proposals_total");
    let burst = tokio::spawn(async move {
        futures::future::try_join_all((0..WRITES).map(|_| heavy.put("key", vec![7; 16 << 10])))
            .await
    });
    eventually("the status names the client", TIMEOUT, || async {
        let status = cluster.quorate(&["status"]).stdout;
        let is_named = status.contains("is saturated") && status.contains("100 % from 127.");
        is_named.then_some(()).ok_or(status)
    })
    .await;
    let pages = cluster.stores.iter().map(|store| store.page("/metrics").unwrap().body);
    assert!(String::from_iter(pages).contains("quorate_store_saturated{client=\"127."));
    light.put("key", "light").await.unwrap();

    burst.await.unwrap().unwrap();
    assert_eq!(light.get("key").await.unwrap().unwrap().len(), 16 << 10, "the burst ends last");
    let proposals = total(&cluster, "quorate_raft_proposals_total") - proposals;
    assert!(proposals < WRITES * 5 / 4, "{proposals} proposals");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_that_would_miss_their_deadline_are_not_logged() {
    let cluster = match throttled_cluster().await {
        Ok(cluster) => cluster,
        Err(error) => return crate::skip(error),
    };
    let client = cluster.client().await;
    client.put("key", "first").await.unwrap();
    let hurried = client.with_deadline(Duration::from_secs(3));
    let put = |number| hurried.put(format!("key{number}"), vec![7; 16 << 10]);
    let results = futures::future::join_all((0..300).map(put)).await;
    // This write follows all that were logged.
    client.put("key", "last").await.unwrap();
    let mut refused = 0;
    for (number, result) in results.iter().enumerate() {
        if result.as_ref().is_err_and(|error| !error.is_undetermined()) {
            assert_eq!(client.get(format!("key{number}")).await.unwrap(), None);
            refused += 1;
        }
    }
    assert!(refused > 0 && results.iter().any(Result::is_ok), "{results:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_takes_longer_than_the_hang_timeout_is_no_stall() {
    let cluster = match throttled_cluster().await {
        Ok(cluster) => cluster,
        Err(error) => return crate::skip(error),
    };
    cluster.client().await.with_deadline(TIMEOUT).put("key", vec![7; 7 << 20]).await.unwrap();
    let events = cluster.quorate(&["events"]).stdout;
    assert!(!events.is_empty() && !events.contains("stalled"), "{events}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_is_cancelled_in_the_queue_is_not_logged() {
    let mut cluster = Cluster::start(ClusterShape { stores: 3, ..ClusterShape::small() }).await;
    let (home, mut disks) = (cluster.home().to_owned(), Vec::new());
    for store in &mut cluster.stores {
        match StuckDisk::install(store, &home) {
            Ok(disk) => disks.push(disk),
            Err(error) => return crate::skip(error),
        }
        store.kill();
        store.start();
    }
    cluster.wait_healthy().await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    client.put("key", "first").await.unwrap();
    let put = |key: &'static str| {
        let client = client.clone();
        tokio::spawn(async move { client.put(key, vec![7; 1 << 20]).await })
    };
    let until = async |name: &str, least: u64| {
        eventually(name, TIMEOUT, || async {
            let found = total(&cluster, name);
            (found >= least).then_some(()).ok_or(found.to_string())
        })
        .await;
    };
    disks.iter().for_each(|disk| disk.set_stuck(true).unwrap());
    let proposals = total(&cluster, "quorate_raft_proposals_total");
    let running = put("key");
    until("quorate_raft_proposals_total", proposals + 1).await;
    let cancelled = put("key cancelled");
    until("quorate_store_writes_queued", 1).await;
    cancelled.abort();
    until("quorate_store_writes_rejected_total", 1).await;
    disks.iter().for_each(|disk| disk.set_stuck(false).unwrap());
    running.await.unwrap().unwrap();
    put("key").await.unwrap().unwrap();
    assert_eq!(client.get("key cancelled").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_that_take_seconds_to_write_leave_the_cluster_available() {
    let mut cluster = match throttled_cluster().await {
        Ok(cluster) => cluster,
        Err(error) => return crate::skip(error),
    };
    let prefixes = Vec::from_iter(cluster.split_and_spread_leaders().await.into_keys());
    // An election needs several fsyncs, so the burst must not begin in the middle of one.
    cluster.quorate(&["status", "--wait-settled"]).with_code(0);
    let (heavy, light) = (cluster.client().await.with_deadline(TIMEOUT), cluster.client().await);
    let mut writes = tokio::task::JoinSet::new();
    for &prefix in prefixes.iter().cycle().take(12) {
        let heavy = heavy.clone();
        writes.spawn(async move { heavy.put(vec![prefix], vec![7; 2_000_000]).await });
    }
    while writes.len() > 8 {
        let puts = prefixes.iter().map(|prefix| light.put(vec![*prefix, 0], "light"));
        futures::future::try_join_all(puts).await.unwrap();
        let status = cluster.quorate(&["status"]).stdout;
        assert!(!status.is_empty() && !status.contains("UNAVAILABLE"), "{status}");
        while let Some(result) = writes.try_join_next() {
            result.unwrap().unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_continues_for_as_long_as_any_batch_is_written() {
    let cluster = match throttled_cluster().await {
        Ok(cluster) => cluster,
        Err(error) => return crate::skip(error),
    };
    // All batches start at once, and the disks need more than 25 s for them.
    let (file, value) = (cluster.home().join("large.tsv"), "v".repeat(800_000));
    std::fs::write(&file, String::from_iter((0..16).map(|at| format!("{at}\t{value}\n")))).unwrap();
    cluster
        .quorate(&["kv", "import", file.to_str().unwrap(), "--retry=20", "--verify"])
        .with_code(0);
}
