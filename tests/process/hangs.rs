//! Hung processes, whose connections stay open but do not respond. Other processes take over, and
//! clients fail over without waiting for a connection to break.

use std::time::Duration;

use quorate_client::{Client, ClientOptions, PlacementClient, PlacementOptions};
use quorate_proto::wire::kvrpcpb::RawPutResponse;
use quorate_test_support::tikv::{CachingClient, RawPutRequest, TikvConnection};
use quorate_test_support::{Cluster, ClusterShape, StuckDisk, eventually};

use crate::conditions::{TIMEOUT, await_condition, await_condition_end, await_event, metric};
use crate::handover::context_of;
use crate::load::{LoadOptions, TestLoad};
use crate::{RECOVERY_TIMEOUT, all_prefixes, led_by, retried};

/// A keepalive longer than the test, so that it never detects a dead connection.
const LONG_KEEPALIVE: Duration = Duration::from_secs(600);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_fail_over_from_a_hung_store() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    let home = cluster.home().to_owned();
    let disk = StuckDisk::install(&mut cluster.stores[1], &home);
    cluster.stores[1].kill();
    cluster.stores[1].start();
    cluster.wait_healthy().await;
    cluster.split_and_spread_leaders().await;
    let options = ClientOptions { keepalive: LONG_KEEPALIVE, ..ClientOptions::default() };
    let mut clients = Vec::new();
    for _ in 0..3 {
        let client = Client::connect(&cluster.placement_addresses(), options.clone()).await;
        clients.push(client.unwrap());
    }
    let all = all_prefixes();
    let load = TestLoad::start(&clients, LoadOptions::default());
    load.wait_for_progress(&all, 20, RECOVERY_TIMEOUT).await;
    let mut tikv = CachingClient::new(cluster.placement_addresses());
    let led = led_by(&cluster, cluster.store_ids()[0]).await;
    let key = [*led.first().expect("the first store should lead a region")];
    tikv.put(&key, b"before", RECOVERY_TIMEOUT).await;

    cluster.stores[0].pause();
    tikv.put(&key, b"after", RECOVERY_TIMEOUT).await;
    // Requests in flight fail at their deadline, and later ones go to other stores.
    load.wait_for_progress(&all, 20, RECOVERY_TIMEOUT).await;
    let started_at = load.elapsed();
    load.wait_for_progress(&all, 50, RECOVERY_TIMEOUT).await;
    println!("50 writes per key prefix in {:?} while one store hangs", load.elapsed() - started_at);
    cluster.stores[0].resume();
    cluster.wait_healthy().await;
    load.wait_for_progress(&all, 20, RECOVERY_TIMEOUT).await;
    match disk {
        Ok(disk) => a_disk_hangs_and_then_fails(&mut cluster, &disk, &load).await,
        Err(error) => crate::skip(format!("cannot inject disk faults: {error}")),
    }
    load.stop().await.check(500);
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_continue_while_every_disk_stalls() {
    // Longer than a lease and an election timeout together, and well below the timeout after which
    // a disk counts as stalled.
    const STALL: Duration = Duration::from_millis(1_500);
    let mut cluster = Cluster::start(ClusterShape { placements: 1, ..Default::default() }).await;
    let home = cluster.home().to_owned();
    let mut disks = Vec::new();
    for store in &mut cluster.stores {
        disks.push(StuckDisk::install(store, &home).unwrap());
        store.kill();
        store.start();
    }
    cluster.wait_healthy().await;
    let client = cluster.client().await;
    let read_during_stall = async {
        let started_at = std::time::Instant::now();
        while started_at.elapsed() < STALL {
            let value = client.get("k").await.map_err(|error| error.to_string())?;
            assert_eq!(value.as_deref(), Some(&b"before"[..]));
        }
        Ok::<(), String>(())
    };
    client.put("k", "before").await.unwrap();
    disks.iter().for_each(|disk| disk.set_stuck(true).unwrap());
    let mut put = std::pin::pin!(client.put("k", "after"));
    tokio::select! {
        result = &mut put => panic!("a put ended without an fsync: {result:?}"),
        result = read_during_stall => result.unwrap(),
    }
    disks.iter().for_each(|disk| disk.set_stuck(false).unwrap());
    put.await.unwrap();
    assert_eq!(client.get("k").await.unwrap().as_deref(), Some(&b"after"[..]));
}

/// Stalls and then fails the second store's disk, while its process stays responsive.
async fn a_disk_hangs_and_then_fails(cluster: &mut Cluster, disk: &StuckDisk, load: &TestLoad) {
    let (id, all) = (cluster.store_ids()[1], all_prefixes());
    let key = eventually("the store leads a region", TIMEOUT, || async {
        led_by(cluster, id).await.first().map(|letter| [*letter]).ok_or("no region".to_owned())
    })
    .await;
    let route = cluster.client().await.locate(key.to_vec()).await.unwrap();
    disk.set_stuck(true).unwrap();
    let status = await_condition(cluster, &cluster.stores[1], "disk-stalled").await;
    assert!(status.contains("survives no store failure"), "{status}");
    // Requests to the former leader get `NotLeader` instead of blocking.
    let context = Some(context_of(&route.region, *route.region.peer_on(id).unwrap()));
    let put = RawPutRequest { context, key: key.to_vec(), value: vec![1], cf: String::new() };
    let mut store = TikvConnection::connect(&cluster.stores[1].address).await.unwrap();
    let response = store.kv::<_, RawPutResponse>("RawPut", put).await.unwrap();
    assert!(
        response.region_error.as_ref().is_some_and(|it| it.not_leader.is_some()),
        "{response:?}"
    );
    load.wait_for_progress(&all, 20, TIMEOUT).await;
    disk.set_stuck(false).unwrap();
    await_condition_end(cluster, &cluster.stores[1], "disk-stalled").await;

    disk.set_failing(true).unwrap();
    cluster.stores[1].assert_exits_with_error(TIMEOUT, &["Input/output error", "check the disk"]);
    disk.set_failing(false).unwrap();
    // If the failure report did not reach placement in time, the restarted process sends it.
    cluster.stores[1].start();
    await_event(cluster, "disk-failed", &[&format!("{id} "), "Input/output error"]).await;
    cluster.wait_healthy().await;
    let leader = &cluster.placements[cluster.placement_leader().await];
    assert!(metric(leader, "quorate_placement_events_total{kind=\"disk-failed\"}") > 0);
    load.wait_for_progress(&all, 20, TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_and_stores_fail_over_from_a_hung_placement_member() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    let options = PlacementOptions { keepalive: LONG_KEEPALIVE, ..PlacementOptions::default() };
    let members = cluster.placement_addresses();
    let placement = PlacementClient::connect(&members, options).await.unwrap();
    let before = placement.timestamp().await.unwrap();
    let leader = cluster.placement_leader().await;
    cluster.placements[leader].pause();
    let after =
        retried("another member issues timestamps", RECOVERY_TIMEOUT, || placement.timestamp())
            .await;
    assert!(after > before, "{after:?} is not after {before:?}");
    // A split needs ids from placement, so this checks that stores report to the new leader.
    cluster.split(&placement, vec!["m".into()]).await;
    let put = cluster.quorate(&["kv", "put", "n", "written by a new client"]);
    put.with_code(0);
    let status = cluster.quorate(&["status", "-o", "json"]);
    assert!(status.stdout.contains("\"up\""), "{}{}", status.stdout, status.stderr);
    cluster.placements[leader].resume();
    cluster.wait_healthy().await;
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_and_stores_fail_over_from_a_placement_leader_with_a_stalled_disk() {
    let mut cluster = Cluster::start(ClusterShape { stores: 1, ..ClusterShape::default() }).await;
    let (member, home) = ((cluster.placement_leader().await + 1) % 3, cluster.home().to_owned());
    let disk = StuckDisk::install(&mut cluster.placements[member], &home).unwrap();
    cluster.placements[member].kill();
    cluster.placements[member].start();
    cluster.wait_healthy().await;
    let (placement, client) = (cluster.placement().await, cluster.client().await);
    cluster.make_placement_leader(member).await;
    // Both the client and the store need a timestamp from placement for this transaction.
    let commit = || async {
        let transaction = client.begin().await.map_err(|error| error.to_string())?;
        transaction.put("k", "v").unwrap();
        transaction.commit().await.map_err(|error| error.to_string())
    };
    let before = eventually("a transaction commits", RECOVERY_TIMEOUT, commit).await;

    disk.set_stuck(true).unwrap();
    eventually("another member leads", RECOVERY_TIMEOUT, || async {
        let leader = cluster.placement_leader().await;
        if leader == member { Err("the leader is unchanged".to_owned()) } else { Ok(()) }
    })
    .await;
    let after = eventually("transactions commit again", RECOVERY_TIMEOUT, commit).await;
    assert!(after > before, "{after:?} is not after {before:?}");
    cluster.split(&placement, vec!["m".into()]).await;
    cluster.quorate(&["kv", "put", "n", "written by a new client"]).with_code(0);
    await_condition(&cluster, &cluster.placements[member], "disk-stalled").await;
    disk.set_stuck(false).unwrap();
    cluster.wait_healthy().await;
    await_condition_end(&cluster, &cluster.placements[member], "disk-stalled").await;

    disk.set_failing(true).unwrap();
    let node = &mut cluster.placements[member];
    node.assert_exits_with_error(TIMEOUT, &["Input/output error", "check the disk"]);
    if node.data.join("FAILURE").exists() {
        println!("the failure report did not reach the leader in time");
        disk.set_failing(false).unwrap();
        node.start();
    }
    await_event(&cluster, "disk-failed", &[&cluster.placements[member].name, "Input/output error"])
        .await;
}
