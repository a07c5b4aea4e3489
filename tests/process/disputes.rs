//! The only right replica of a disputed region survives snapshots and removals.

use std::fs;

use quorate_engine::Cf;
use quorate_proto::{StoreId, store_state};
use quorate_test_support::{Cluster, ClusterShape, eventually, until};

use crate::conditions::{TIMEOUT, await_condition, await_condition_end, metric};
use crate::consistency::{expect, start_with_data, tamper};
use crate::recovery::{await_output, rebuild};
use crate::{retried, run_cli};

/// Makes the replicas differ in the key `b`, which is right on the first store. Returns its region.
pub(crate) fn dispute(cluster: &mut Cluster) -> String {
    tamper(&mut cluster.stores[0], Cf::Data, b"b", Some(b"right\0"));
    tamper(&mut cluster.stores[1], Cf::Data, b"b", Some(b"wrong\0"));
    expect(cluster, "--key b", 2, "unresolved")["region"].as_str().unwrap().to_owned()
}

/// Returns the number of saved replicas in the directory `saved` that have the right value.
fn right_copies(cluster: &Cluster) -> usize {
    let dirs = fs::read_dir(cluster.home().join("saved")).unwrap();
    let files = dirs.map(|dir| fs::read_to_string(dir.unwrap().path().join("raw.tsv")).unwrap());
    files.filter(|text| text.contains("b\tright\n")).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_was_down_during_the_check_saves_its_replica_while_placement_is_down() {
    let flags = ["--raft-max-log-entries=32", "--raft-truncate-entries=4"].map(str::to_owned);
    let shape = ClusterShape { placements: 1, store_flags: flags.into(), ..Default::default() };
    let mut cluster = start_with_data(shape).await;
    let (right, client) = (cluster.store_ids()[0], cluster.client().await);
    tamper(&mut cluster.stores[0], Cf::Data, b"b", Some(b"right\0"));
    cluster.stores[0].kill();
    tamper(&mut cluster.stores[1], Cf::Data, b"b", Some(b"wrong\0"));
    // Both regions outgrow their logs, and only the first is disputed.
    for key in ["c", "h"].repeat(200) {
        retried("a put", TIMEOUT, || client.put(key, "value")).await;
    }
    let (_, rows) = crate::consistency::check(&cluster, "--key b", 2);
    assert_eq!(rows[0]["verdict"], "unresolved");
    let region = rows[0]["region"].as_str().unwrap();
    cluster.placements[0].kill();
    cluster.stores[0].start();
    until("the store has caught up", TIMEOUT, || {
        let count = metric(&cluster.stores[0], "quorate_raft_snapshots_installed_total");
        (count >= 2).then_some(()).ok_or(format!("{count} snapshots"))
    });
    cluster.stores[0].kill();
    cluster.stores[0].start();
    cluster.placements[0].start();
    cluster.placements[0].wait_ready(TIMEOUT);
    let status = await_condition(&cluster, &cluster.stores[0], "replica-saved").await;
    assert!(status.contains(&format!("replicas of {region}: fetch it")), "{status}");

    expect(&cluster, "--key b", 2, "unresolved");
    let export = run_cli(&cluster, &format!("region export {region} --from {right}")).with_code(0);
    assert!(!export.stdout.contains("right") && export.stderr.contains("collect"), "{export:?}");
    let save = format!("--save {}/saved", cluster.home().display());
    let repair = format!("region repair {region} --from {right} --yes --timeout 50 {save}");
    let refused = run_cli(&cluster, &repair).with_code(1);
    assert!(refused.stderr.contains("was replaced by a copy"), "{refused:?}");
    assert_eq!(right_copies(&cluster), 1);
    run_cli(&cluster, &repair).with_code(0);
    await_condition_end(&cluster, &cluster.stores[0], "replica-saved").await;
    until("the status is HEALTHY", TIMEOUT, || {
        let status = run_cli(&cluster, "status");
        (status.code == 0).then_some(()).ok_or(status.stdout)
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_replica_can_be_collected() {
    let mut cluster = start_with_data(ClusterShape { placements: 1, ..Default::default() }).await;
    let region = dispute(&mut cluster);
    let right = cluster.store_ids()[0];
    let spare = cluster.join_store(&[]);
    cluster.wait_healthy().await;
    run_cli(&cluster, &format!("region move-replica {region} {right} {spare}")).with_code(0);
    await_condition(&cluster, &cluster.stores[0], "replica-saved").await;

    let unwritable = run_cli(&cluster, "region collect --save /dev/null/saved").with_code(1);
    assert!(unwritable.stderr.contains("--save"), "{unwritable:?}");
    let collect = format!("region collect -o plain --save {}/saved", cluster.home().display());
    let rows = run_cli(&cluster, &collect).with_code(0).stdout;
    assert!(rows.starts_with(&format!("{region}\t{right}\t")), "{rows}");
    assert_eq!(right_copies(&cluster), 1);
    await_condition_end(&cluster, &cluster.stores[0], "replica-saved").await;
    assert_eq!(run_cli(&cluster, &collect).with_code(0).stdout, "");
}

/// Moves a disputed replica from the first store to a new one, and waits for its copy.
async fn move_right_replica(cluster: &mut Cluster, region: &str) {
    let right = cluster.store_ids()[0];
    let spare = cluster.join_store(&[]);
    cluster.wait_healthy().await;
    run_cli(cluster, &format!("region move-replica {region} {right} {spare}")).with_code(0);
    await_condition(cluster, &cluster.stores[0], "replica-saved").await;
}

/// Waits until a store is in `state`, and what keeps it from leaving contains `reason`.
async fn await_store(cluster: &Cluster, store: StoreId, state: &str, reason: &str) {
    let placement = cluster.placement().await;
    eventually(&format!("{store} is {state}: {reason}"), TIMEOUT, || async {
        let stores = placement.status().await.map_err(|it| it.to_string())?.stores;
        let found = stores.iter().find(|it| it.store.as_ref().unwrap().id == store.0).unwrap();
        let is_expected = found.state == state && found.not_left_because.contains(reason);
        is_expected.then_some(()).ok_or(format!("{}: {}", found.state, found.not_left_because))
    })
    .await;
}

/// Removes the first store, which has a copy. It must outlast its own outage and a new leader.
pub(crate) async fn remove_store_with_a_copy(cluster: &mut Cluster) {
    let region = dispute(cluster);
    move_right_replica(cluster, &region).await;
    let right = cluster.store_ids()[0];
    run_cli(cluster, &format!("store remove {right}")).with_code(0);
    await_store(cluster, right, store_state::LEAVING, "region collect").await;

    run_cli(cluster, "settings set store.suspect_ms=3000").with_code(0);
    cluster.stores[0].kill();
    cluster.placements[0].kill();
    cluster.placements[0].start();
    await_store(cluster, right, store_state::LEAVING, "--dead").await;

    cluster.stores[0].start();
    await_store(cluster, right, store_state::LEAVING, "fetch").await;
    await_output(
        cluster,
        &format!("region collect --save {}/saved", cluster.home().display()),
        0,
        "",
    );
    assert_eq!(right_copies(cluster), 1);
    await_store(cluster, right, store_state::LEFT, "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_is_not_removed_until_its_copy_is_collected() {
    let mut cluster = start_with_data(ClusterShape { placements: 1, ..Default::default() }).await;
    remove_store_with_a_copy(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_is_saved_although_a_rebuilt_placement_has_forgotten_its_dispute() {
    let mut cluster = start_with_data(ClusterShape { placements: 1, ..Default::default() }).await;
    let region = dispute(&mut cluster);
    // Once placement has responded to a later report, the store relies on placement's list.
    cluster.stores[0].kill();
    cluster.stores[0].start();
    until("the store has placement's list", TIMEOUT, || {
        let log = cluster.stores[0].log_text();
        log.contains("placement recorded this store start").then_some(()).ok_or(log)
    });
    cluster.wait_healthy().await;
    cluster.placements[0].kill();
    let store = cluster.stores[0].address.clone();
    rebuild(&mut cluster, "new", &format!("--stores {store}"));
    await_output(&cluster, "settings set schedule.paused=balance-region", 0, "");
    move_right_replica(&mut cluster, &region).await;
    run_cli(&cluster, &format!("region collect --save {}/saved", cluster.home().display()))
        .with_code(0);
    assert_eq!(right_copies(&cluster), 1);
}
