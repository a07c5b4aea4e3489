//! kill -9 of stores and placement members under load: no acknowledged write is lost, and the
//! history is linearizable.

use std::time::Duration;

use quorate_test_support::{Cluster, ClusterShape};

use crate::load::{LoadOptions, TestLoad};
use crate::{RECOVERY_TIMEOUT, all_prefixes, clients, led_by, running_load};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_each_store_and_the_placement_leader_loses_no_write() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    cluster.split_and_spread_leaders().await;
    let all = all_prefixes();
    let load = running_load(&cluster).await;
    let ids = cluster.store_ids();
    let mut outages = Vec::new();
    for (number, id) in ids.iter().enumerate() {
        let led = led_by(&cluster, *id).await;
        let from = load.elapsed();
        cluster.stores[number].kill();
        load.wait_for_progress(&all, 20, RECOVERY_TIMEOUT).await;
        outages.push((format!("{id}"), led, from, load.elapsed()));
        cluster.stores[number].start();
        cluster.wait_healthy().await;
        load.wait_for_progress(&all, 10, RECOVERY_TIMEOUT).await;
    }
    let leader = cluster.placement_leader().await;
    let from = load.elapsed();
    cluster.placements[leader].kill();
    load.wait_for_progress(&all, 20, RECOVERY_TIMEOUT).await;
    outages.push((
        format!("the placement leader, {}", leader + 1),
        all.clone(),
        from,
        load.elapsed(),
    ));
    cluster.placements[leader].start();
    cluster.wait_healthy().await;
    load.wait_for_progress(&all, 10, RECOVERY_TIMEOUT).await;
    let load_report = load.stop().await;
    for (victim, led, from, to) in outages {
        let gap = load_report.longest_gap(&led, from, to);
        println!("kill -9 of {victim} with {} regions: longest gap {gap:?}", led.len());
    }
    load_report.check(1_000);
    cluster.covering_regions().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_all_processes_at_once_loses_no_write() {
    let mut cluster = Cluster::start(ClusterShape::default().store_flag("--raft-workers=3")).await;
    cluster.split_and_spread_leaders().await;
    let all = all_prefixes();
    let load = TestLoad::start(&clients(&cluster).await, LoadOptions::default());
    load.wait_for_progress(&all, 30, RECOVERY_TIMEOUT).await;
    for node in cluster.stores.iter_mut().chain(&mut cluster.placements) {
        node.kill();
    }
    for node in cluster.stores.iter_mut().chain(&mut cluster.placements) {
        node.start();
    }
    cluster.wait_healthy().await;
    load.wait_for_progress(&all, 20, Duration::from_secs(40)).await;
    load.stop().await.check(500);
    // One region for each of the 12 key prefixes, and the empty last region (the sentinel).
    assert_eq!(cluster.covering_regions().await.len(), 13);
}
