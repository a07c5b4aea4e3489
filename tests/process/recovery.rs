//! Unsafe recovery (`quorate recover`) from permanently lost stores and placement members.

use std::fs;
use std::time::Duration;

use futures::StreamExt;
use quorate_client::placement::RecoveryLink;
use quorate_client::{Client, Dialer, WatchEvent};
use quorate_proto::StoreId;
use quorate_test_support::{
    Cluster, ClusterShape, CommandOutput, TestProcess, WallClock, eventually, until,
};
use serde_json::Value;

use crate::{retried, run_cli};

const TIMEOUT: Duration = Duration::from_secs(90);

/// Repeats a command until it exits with `code` and prints `message`.
#[track_caller]
pub(crate) fn await_output(
    cluster: &Cluster,
    line: &str,
    code: i32,
    message: &str,
) -> CommandOutput {
    until(line, TIMEOUT, || {
        let output = run_cli(cluster, line);
        let has_message = output.stdout.contains(message) || output.stderr.contains(message);
        if output.code == code && has_message { Ok(output) } else { Err(format!("{output:?}")) }
    })
}

/// Makes a plan and runs the printed apply command. Replans if a surviving replica changed in
/// between.
pub(crate) fn recover(cluster: &Cluster, lost: &str) -> (Vec<Value>, String) {
    until("a plan is carried out", TIMEOUT, || {
        let plan = await_output(
            cluster,
            &format!("recover plan -o json --lost {lost}"),
            0,
            "recover apply",
        );
        let apply = plan.stderr.rsplit_once("quorate ").unwrap().1.trim();
        let applied = run_cli(cluster, &format!("{apply} --timeout 60"));
        if applied.stderr.contains("the plan was made") {
            return Err(applied.stderr);
        }
        applied.with_code(0);
        Ok((serde_json::from_str(&plan.stdout).unwrap(), apply.to_owned()))
    })
}

async fn read(client: &Client, key: &'static str) -> Option<String> {
    let value = retried(key, TIMEOUT, || client.get(key)).await;
    value.map(|value| String::from_utf8(value.into()).unwrap())
}

async fn write(client: &Client, key: &'static str, value: &'static str) {
    retried(key, TIMEOUT, || client.put(key, value)).await;
}

/// Swaps the value of a transactional key.
async fn swap(client: &Client, value: &'static str) -> Option<bytes::Bytes> {
    let swap = client.transaction(|txn| async move {
        let before = txn.get("account").await?;
        txn.put("account", value).map(|()| before)
    });
    swap.await.unwrap()
}

fn kill_store(cluster: &mut Cluster, id: StoreId) -> TestProcess {
    let index = cluster.store_ids().iter().position(|store| *store == id).unwrap();
    let mut process = cluster.stores.remove(index);
    process.kill();
    process
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_from_one_of_three_stores_fences_the_others() {
    let mut cluster = Cluster::start(ClusterShape { placements: 1, ..Default::default() }).await;
    cluster.split(&cluster.placement().await, vec!["m".into()]).await;
    let (client, ids) = (cluster.client().await, cluster.store_ids());
    let lost = format!("{},{}", ids[1], ids[2]);
    await_output(&cluster, "recover plan", 0, "nothing to recover");
    run_cli(&cluster, &format!("recover plan --lost {lost}")).assert_fails(1, &["is alive"]);
    run_cli(&cluster, "recover plan --lost s999").assert_fails(1, &["no store s999"]);

    // From now on, every acknowledged write is in the survivor's log.
    fs::remove_dir_all(&kill_store(&mut cluster, ids[2]).data).unwrap();
    write(&client, "z", "last").await;
    write(&client, "a", "first").await;
    swap(&client, "100").await;
    cluster.stores[1].kill();
    run_cli(&cluster, "recover plan").assert_fails(3, &["no response from", "--lost"]);
    await_output(
        &cluster,
        &format!("recover plan early.plan --lost {lost}"),
        0,
        "3 ranges without",
    );

    // The store was only temporarily down.
    cluster.stores[1].start();
    write(&client, "a", "second").await;
    run_cli(&cluster, "recover apply early.plan").assert_fails(1, &["is alive"]);
    let revision = client.watch("w".."x").await.unwrap().revision();
    write(&client, "a", "third").await;
    let mut fenced = kill_store(&mut cluster, ids[1]);
    await_output(&cluster, "recover apply early.plan", 1, "the plan was made");
    run_cli(&cluster, "settings set store.suspect_ms=3000").with_code(0);
    await_output(&cluster, "status", 3, "quorate recover plan");
    run_cli(&cluster, "settings set store.suspect_ms=20000").with_code(0);

    let mut bytes = fs::read(cluster.home().join("early.plan")).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(cluster.home().join("early.plan"), bytes).unwrap();
    run_cli(&cluster, "recover apply early.plan").assert_fails(1, &["damaged"]);
    run_cli(&cluster, "recover apply store-1.log").assert_fails(1, &["not a plan"]);
    run_cli(&cluster, &format!("recover plan store-1.log --lost {lost}"))
        .assert_fails(1, &["not a plan"]);

    let (ranges, apply) = recover(&cluster, &lost);
    assert!(ranges.iter().all(|range| range["survivor"] == ids[0].to_string()), "{ranges:?}");
    assert_eq!(read(&client, "a").await.unwrap(), "third");
    assert_eq!(read(&client, "z").await.unwrap(), "last");
    assert_eq!(swap(&client, "90").await.unwrap(), "100");
    let mut watcher = client.resume_watch(&revision);
    let event = tokio::time::timeout(TIMEOUT, watcher.next()).await.unwrap();
    assert!(matches!(event, Some(Ok(WatchEvent::Missed { .. }))), "{event:?}");

    // Neither a crash nor reapplying the plan undoes later writes.
    write(&client, "a", "fourth").await;
    cluster.stores[0].kill();
    cluster.stores[0].start();
    await_output(&cluster, &apply, 0, "3 ranges recovered");
    assert_eq!(
        await_output(&cluster, "events", 0, "recovery-done")
            .stdout
            .matches("recovery-done")
            .count(),
        1
    );
    run_cli(&cluster, &format!("store remove {} --cancel", ids[1]))
        .assert_fails(1, &["already removed"]);

    // The survivor rejects the fenced (declared lost) store while placement is down, and later
    // placement does too.
    cluster.placements[0].kill();
    fenced.start();
    until("the surviving store rejects the fenced store", TIMEOUT, || {
        let log = fenced.log_text();
        log.contains(&format!("n{} was removed from this cluster", ids[1].0))
            .then_some(())
            .ok_or(log)
    });
    cluster.placements[0].start();
    fenced.assert_exits_with_error(TIMEOUT, &["was removed"]);

    fs::remove_dir_all(&fenced.data).unwrap();
    cluster.join_store(&[]);
    cluster.join_store(&[]);
    cluster.wait_healthy().await;
    assert!(cluster.covering_regions().await.iter().all(|it| it.region.voters() == (3, 3)));
    cluster.stores[0].kill();
    assert_eq!(read(&client, "a").await.unwrap(), "fourth");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranges_without_survivors_need_accept_empty() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    run_cli(&cluster, "settings set schedule.paused=balance-region,hot-region").with_code(0);
    let placement = cluster.placement().await;
    cluster.split(&placement, vec!["g".into(), "p".into()]).await;
    let client = cluster.client().await;
    for key in ["a", "h", "z"] {
        write(&client, key, "before").await;
    }
    let (first, second) = (cluster.store_ids()[0], cluster.join_store(&[]));
    let before = cluster.covering_regions().await;
    await_output(
        &cluster,
        &format!("region move-replica {} {first} {second}", before[1].region.id),
        0,
        "",
    );
    until("the first store has removed its replica", TIMEOUT, || {
        let log = cluster.stores[0].log_text();
        log.contains("removed a replica").then_some(()).ok_or(log)
    });
    kill_store(&mut cluster, second);

    await_output(&cluster, &format!("recover plan --lost {second}"), 0, "ALL KEYS");
    for flags in ["", " --accept-empty r1"] {
        let refused = run_cli(&cluster, &format!("recover apply recovery.plan{flags}"));
        refused.assert_fails(1, &["any data of [g, p):", "--accept-empty"]);
    }
    let (ranges, _) = recover(&cluster, &second.to_string());
    assert_eq!(ranges.len(), 1, "{ranges:?}");
    assert_eq!(read(&client, "h").await, None);
    write(&client, "h", "after").await;
    let after = cluster.covering_regions().await;
    for (index, key) in [(0, "a"), (2, "z")] {
        assert_eq!(after[index], before[index], "regions with a quorum are unchanged");
        assert_eq!(read(&client, key).await.unwrap(), "before");
    }
}

/// Rebuilds placement at the first member's address and starts it. Returns the former members.
pub(crate) fn rebuild(cluster: &mut Cluster, name: &str, flags: &str) -> Vec<TestProcess> {
    let TestProcess { address, status_address, .. } = &cluster.placements[0];
    let line = format!("recover placement --data {name} --advertise {address} {flags}");
    await_output(cluster, &line, 0, "Nothing has changed");
    assert!(!cluster.home().join(name).exists());
    run_cli(cluster, &format!("{line} --apply")).with_code(0);
    run_cli(cluster, &format!("{line} --apply")).assert_fails(1, &["is not empty"]);
    let addresses = (address.clone(), status_address.clone());
    let mut member = TestProcess::at(cluster.home(), "placement", name, addresses, Vec::new());
    member.start();
    member.wait_ready(TIMEOUT);
    std::mem::replace(&mut cluster.placements, vec![member])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn placement_is_rebuilt_from_a_directory_and_then_from_one_store() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    let (before, ids) = (cluster.wait_healthy().await, cluster.store_ids());
    let client = cluster.client().await;
    swap(&client, "100").await;
    // From now on, the third member has every acknowledged entry until it is stopped.
    cluster.placements[1].kill();
    await_output(&cluster, "settings set store.down_ms=7654321", 0, "");
    cluster.placements[0].kill();
    let (store, address) =
        (cluster.stores[0].address.clone(), cluster.placements[0].address.clone());
    let line = format!("recover placement --data new --advertise {address}");
    await_output(&cluster, "status --timeout 1", 3, "quorate recover placement");
    await_output(&cluster, &format!("{line} --stores {store}"), 1, "is alive");
    run_cli(&cluster, &format!("{line} --from nowhere")).assert_fails(1, &["holds no placement"]);
    cluster.placements[2].kill();

    let mut former = rebuild(&mut cluster, "second", "--from placement-3");
    assert_eq!(cluster.wait_healthy().await.cluster_id, before.cluster_id);
    await_output(&cluster, "settings list", 0, "7654321");
    assert_eq!(swap(&client, "90").await.unwrap(), "100");
    former[2].start();
    former[2].assert_exits_with_error(TIMEOUT, &["was rebuilt"]);

    // Issue timestamps an hour ahead, without writing with them.
    fs::remove_dir_all(&kill_store(&mut cluster, ids[2]).data).unwrap();
    write(&client, "a", "kept").await;
    cluster.split(&cluster.placement().await, vec!["m".into()]).await;
    assert_eq!(read(&cluster.client().await, "a").await.unwrap(), "kept");
    let highest = cluster.covering_regions().await.iter().map(|it| it.region.id).max().unwrap();
    if cfg!(target_os = "linux") {
        let clock = WallClock::new(cluster.home()).unwrap();
        clock.set_ahead(Duration::from_secs(3_600)).unwrap();
        clock.install(&mut cluster.placements[0]);
    }
    cluster.placements[0].kill();
    cluster.placements[0].start();
    let last = cluster.placement().await.timestamp().await.unwrap();
    let link = RecoveryLink::new(&Dialer::default(), &store, Default::default()).unwrap();
    eventually("the store has received placement's time", TIMEOUT, || async {
        let time_ms = link.survey().await?.time_ms;
        (time_ms >= last.physical_ms).then_some(()).ok_or(time_ms.to_string())
    })
    .await;

    // Only one store remains, and it restarts too.
    cluster.placements[0].kill();
    kill_store(&mut cluster, ids[1]);
    cluster.stores[0].kill();
    cluster.stores[0].start();
    let lost = format!("{},{}", ids[1], ids[2]);
    await_output(&cluster, &format!("{line} --stores {store}"), 3, "--lost");
    let mut former = rebuild(&mut cluster, "third", &format!("--stores {store} --lost {lost}"));
    cluster.placements[0].kill();
    former[0].start();
    until("the store refuses the former group", TIMEOUT, || {
        let log = cluster.stores[0].log_text();
        log.contains("its former group responded").then_some(()).ok_or(log)
    });
    former[0].kill();
    cluster.placements[0].start();

    recover(&cluster, &lost);
    let placement = cluster.placement().await;
    let after = placement.status().await.unwrap();
    assert_eq!(
        (after.cluster_id, after.cluster_version, after.replicas),
        (before.cluster_id, before.cluster_version, 3)
    );
    assert!(placement.timestamp().await.unwrap() > last);
    assert!(cluster.covering_regions().await.iter().all(|it| it.region.id > highest));
    let client = cluster.client().await;
    assert_eq!(read(&client, "a").await.unwrap(), "kept");
    assert_eq!(swap(&client, "80").await.unwrap(), "90");
    await_output(&cluster, "events", 0, "from the stores alone");
    let mut new_member =
        TestProcess::new(cluster.home(), "placement", 4, vec![format!("--join={address}")]);
    new_member.start();
    await_output(&cluster, "member list placement", 0, "Pairing");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_versions_outlast_the_retention_setting_that_a_rebuild_loses() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    await_output(&cluster, "settings set gc.retention_ms=604800000", 0, "");
    swap(&cluster.client().await, "100").await;
    let store = cluster.stores[0].address.clone();
    let link = RecoveryLink::new(&Dialer::default(), &store, Default::default()).unwrap();
    let safe_point = eventually("the store has a safe point", TIMEOUT, || async {
        let safe_point = link.survey().await?.safe_point;
        (safe_point > 0).then_some(safe_point).ok_or(String::new())
    })
    .await;
    cluster.placements[0].kill();
    rebuild(&mut cluster, "new", &format!("--stores {store}"));
    assert_eq!(swap(&cluster.client().await, "90").await.unwrap(), "100");

    let confirm = "settings reset placement.rules";
    await_output(&cluster, "status", 0, confirm);
    run_cli(&cluster, confirm).with_code(0);
    assert!(!run_cli(&cluster, "status").stdout.contains(confirm));

    let placement = cluster.placement().await;
    let gc = placement.status().await.unwrap().collection.unwrap();
    assert_eq!(gc.held_by, "placement-rebuilt");
    assert_eq!(gc.txn_safe_point_ms, quorate_proto::Tso(safe_point).physical_ms());
    run_cli(&cluster, "gc-hold remove placement-rebuilt").with_code(0);
    eventually("GC continues", TIMEOUT, || async {
        let now = placement.status().await.map_err(|it| it.to_string())?.collection.unwrap();
        (now.txn_safe_point_ms > gc.txn_safe_point_ms).then_some(()).ok_or(format!("{now:?}"))
    })
    .await;
}
