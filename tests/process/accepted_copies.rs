//! After an older copy is accepted with `ACCEPT_STALE`, placement and clients follow the replicas
//! that are left, whatever happened since the copy.

use std::fs;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Client, ClientOptions, PlacementClient};
use quorate_proto::StoreId;
use quorate_proto::wire::placement::ChangeReplicaRequest;
use quorate_test_support::{Cluster, ClusterShape, TestProcess, copy_dir, eventually, until};

use crate::conditions::{TIMEOUT, await_event};
use crate::membership::{change_replicas, pause_balance, region_of, wait_for_voters_on};
use crate::merges::merge;
use crate::older_copies::copy;
use crate::retried;

/// Starts three stores and one placement member, and writes `kept` to all replicas.
async fn start() -> (Cluster, PlacementClient, Client) {
    let cluster = Cluster::start(ClusterShape { placements: 1, ..ClusterShape::default() }).await;
    let placement = cluster.placement().await;
    pause_balance(&placement).await;
    let options = ClientOptions { deadline: Duration::from_secs(2), ..ClientOptions::default() };
    let client = Client::connect(&cluster.placement_addresses(), options).await.unwrap();
    retried("a put", TIMEOUT, || client.put("kept", "1")).await;
    cluster.quorate(&["region", "check", "all"]).with_code(0);
    (cluster, placement, client)
}

/// Replaces the directory of a stopped process with `copy`, and starts the process on it.
fn accept(process: &mut TestProcess, copy: &Path) {
    fs::remove_dir_all(&process.data).unwrap();
    copy_dir(copy, &process.data);
    fs::write(process.data.join("ACCEPT_STALE"), "").unwrap();
    process.start();
}

/// Writes on both sides of the key `m`, which also caches their routes, and reads `kept`.
async fn assert_serves(client: &Client) {
    for key in ["a", "z"] {
        retried("a put", TIMEOUT, || client.put(key, "value")).await;
    }
    let kept = retried("a read", TIMEOUT, || client.get("kept")).await;
    assert_eq!(kept.as_deref(), Some(&b"1"[..]));
}

async fn split(placement: &PlacementClient, cluster: &Cluster, key: &'static str) {
    cluster.leaders().await;
    cluster.split(placement, vec![Bytes::from(key)]).await;
}

/// Transfers the leadership of the region of `z` until placement names `store` as its leader.
async fn lead_on(placement: &PlacementClient, store: StoreId) {
    eventually("the store leads", TIMEOUT, || async {
        let found = placement.get_region(Bytes::from("z")).await.map_err(|it| it.to_string())?;
        if found.leader.is_some_and(|leader| leader.store == store) {
            return Ok(());
        }
        Err(format!("{:?}", placement.transfer_leader(found.region.id, store).await))
    })
    .await;
}

fn await_status(cluster: &Cluster, level: &str) {
    until("the status is right", TIMEOUT, || {
        let line = cluster.quorate(&["status", "-o", "table"]).stdout;
        let is_right = line.starts_with(level) && !line.contains("older history");
        if is_right { Ok(()) } else { Err(line) }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_elections_leave_no_client_waiting_for_the_dead_leader() {
    let (mut cluster, placement, client) = start().await;
    let ids = cluster.store_ids();
    cluster.stores[2].kill();
    let copy = copy(&mut cluster.stores[1]);
    for store in [1, 0, 1, 0, 1, 0] {
        lead_on(&placement, ids[store]).await;
    }
    assert_serves(&client).await;
    cluster.stores[..2].iter_mut().for_each(TestProcess::kill);
    // The client now considers all stores down, and placement names the first as the leader.
    client.put("z", "lost").await.unwrap_err();

    accept(&mut cluster.stores[1], &copy);
    cluster.stores[2].start();
    assert_serves(&client).await;
    await_status(&cluster, "DEGRADED");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_split_is_undone_even_on_the_store_that_applied_it() {
    let (mut cluster, placement, client) = start().await;
    cluster.stores[2].kill();
    let copy = copy(&mut cluster.stores[1]);
    assert_serves(&client).await;
    split(&placement, &cluster, "m").await;
    assert_serves(&client).await;
    retried("a put", TIMEOUT, || client.put("b", "undone")).await;
    cluster.stores[..2].iter_mut().for_each(TestProcess::kill);

    accept(&mut cluster.stores[1], &copy);
    cluster.stores[2].start();
    await_event(&cluster, "history-forked", &["acknowledged writes may be lost"]).await;
    assert_serves(&cluster.client().await).await;
    assert_serves(&client).await;
    assert_eq!(region_of(&placement, b'a').await, region_of(&placement, b'z').await);

    cluster.placements[0].kill();
    cluster.placements[0].start();
    await_status(&cluster, "DEGRADED");
    cluster.stores[0].start();
    assert_serves(&client).await;
    await_status(&cluster, "HEALTHY");
    cluster.quorate(&["region", "check", "all"]).with_code(0);
    assert_eq!(retried("a read", TIMEOUT, || client.get("b")).await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_whose_removal_is_lost_is_kept_and_serves() {
    let (mut cluster, placement, client) = start().await;
    let (ids, fourth) = (cluster.store_ids(), cluster.join_store(&[]));
    cluster.quorate(&["settings", "set", "lifecycle.stable_ms=200"]).with_code(0);
    cluster.stores[2].kill();
    let copy = copy(&mut cluster.stores[1]);
    assert_serves(&client).await;
    let region_id = region_of(&placement, b'a').await.id.0;
    let (add_store_id, remove_store_id) = (fourth.0, ids[2].0);
    let request =
        ChangeReplicaRequest { region_id, add_store_id, remove_store_id, analytics: false };
    change_replicas(&placement, request).await;
    wait_for_voters_on(&placement, b'a', &[ids[0], ids[1], fourth]).await;
    let client = cluster.client().await;
    assert_serves(&client).await;
    [0, 1, 3].into_iter().for_each(|store| cluster.stores[store].kill());

    cluster.stores[2].start();
    eventually("the store has reported its removed replica", TIMEOUT, || async {
        let stores = placement.status().await.map_err(|error| error.to_string())?.stores;
        let mut running = stores.iter().filter(|store| store.state == "Up");
        let is_up = running.any(|it| it.store.as_ref().is_some_and(|it| it.id == ids[2].0));
        if is_up { Ok(()) } else { Err(format!("{stores:?}")) }
    })
    .await;
    accept(&mut cluster.stores[1], &copy);
    assert_serves(&client).await;
    wait_for_voters_on(&placement, b'a', &ids).await;
    await_status(&cluster, "DEGRADED");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_merge_is_caught_up_with_by_one_copy_and_undone_by_two() {
    let (mut cluster, placement, client) = start().await;
    split(&placement, &cluster, "m").await;
    assert_serves(&client).await;
    cluster.quorate(&["region", "check", "all"]).with_code(0);
    let copies = [1, 2].map(|store| copy(&mut cluster.stores[store]));
    cluster.wait_healthy().await;
    let (source, target) = (region_of(&placement, b'a').await, region_of(&placement, b'z').await);
    merge(&cluster, source.id, target.id, &[]);
    assert_serves(&client).await;
    cluster.quorate(&["region", "check", "all"]).with_code(0);
    cluster.stores[..2].iter_mut().for_each(TestProcess::kill);

    accept(&mut cluster.stores[1], &copies[0]);
    assert_serves(&client).await;
    until("the copy has rebuilt the target", TIMEOUT, || {
        let line = cluster.quorate(&["status", "-o", "table"]).stdout;
        let is_rebuilt = cluster.quorate(&["events"]).stdout.contains("log-diverged")
            && line.starts_with("DEGRADED")
            && !line.contains("rebuild");
        if is_rebuilt { Ok(()) } else { Err(line) }
    });

    cluster.stores[1..].iter_mut().for_each(TestProcess::kill);
    cluster.stores[1..].iter_mut().zip(&copies).for_each(|(store, copy)| accept(store, copy));
    assert_serves(&cluster.client().await).await;
    assert_serves(&client).await;
    assert_eq!(region_of(&placement, b'a').await.id, source.id);
    await_status(&cluster, "DEGRADED");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_placement_reuses_no_id_and_clients_follow_a_copy_of_everything() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    let (placement, client) = (cluster.placement().await, cluster.client().await);
    retried("a put", TIMEOUT, || client.put("kept", "1")).await;
    let copies = [copy(&mut cluster.placements[0]), copy(&mut cluster.stores[0])];
    cluster.wait_healthy().await;
    split(&placement, &cluster, "m").await;
    let lost_id = region_of(&placement, b'a').await.id;

    cluster.placements[0].kill();
    accept(&mut cluster.placements[0], &copies[0]);
    cluster.wait_healthy().await;
    split(&placement, &cluster, "t").await;
    assert!(region_of(&placement, b'n').await.id > lost_id);
    assert_serves(&client).await;

    for (process, copy) in
        [&mut cluster.placements[0], &mut cluster.stores[0]].into_iter().zip(&copies)
    {
        process.kill();
        accept(process, copy);
    }
    assert_serves(&client).await;
    eventually("the region outranks those that placement has forgotten", TIMEOUT, || async {
        let found = placement.get_region(Bytes::from("a")).await.map_err(|it| it.to_string())?;
        let epoch = found.region.epoch;
        (quorate_proto::generation::of(epoch.version) > 0).then_some(()).ok_or(format!("{epoch:?}"))
    })
    .await;
}
