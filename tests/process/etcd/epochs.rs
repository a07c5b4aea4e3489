//! After a restore, a recovery or a fork, no client keeps a stale view. An outage needs no reset.

use quorate_etcd::pb;
use quorate_test_support::{Cluster, ClusterShape, TestProcess, until};
use serde_json::Value;

use super::serving::await_use;
use super::session::{LONG_TTL, Session, TIMEOUT, next, start};
use crate::backup::point_in_time::{Stream, caught_up};
use crate::{recovery, retried, run_cli};

const ADVICE: &str = "run `quorate etcd reset`";

fn reset(cluster: &Cluster) -> Value {
    reset_with(cluster, "")
}

fn reset_with(cluster: &Cluster, flags: &str) -> Value {
    let line = format!("etcd reset -o json --timeout 60 {flags}");
    let output = run_cli(cluster, line.trim_end()).with_code(0);
    serde_json::from_str(&output.stdout).unwrap()
}

async fn destroy(cluster: &Cluster, start: &'static str, end: &'static str) {
    cluster.client().await.with_deadline(TIMEOUT).destroy_txn_range(start, end).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_need_a_reset_which_compacts_all_that_clients_have_seen() {
    let repository = tempfile::tempdir().unwrap();
    let link =
        |it: &Cluster| std::os::unix::fs::symlink(&repository, it.home().join("repo")).unwrap();
    let (cluster, gateway, session) = start().await;
    link(&cluster);
    session.grant(1, LONG_TTL).await;
    for (key, lease) in [("a", 0), ("a", 0), ("lock", 1)] {
        session.put(key, lease).await;
    }
    let saved = session.list().await;
    let stream = Stream::start(&cluster, "stream repo --interval 200ms");
    stream.wait_for("builds on backup");
    session.put("logged", 1).await;
    let logged = session.list().await;
    caught_up(&cluster, &cluster.client().await).await;
    stream.stop();
    let seen = session.put("a", 0).await;
    assert_eq!(reset(&cluster)["reset"], false);

    let mut watch = session.watch(seen + 1).await;
    run_cli(&cluster, "backup restore repo latest").assert_fails(1, &["not empty"]);
    let listed = run_cli(&cluster, "backup list repo -o plain").with_code(0).stdout;
    let base = listed.split('\t').next().unwrap();
    run_cli(&cluster, &format!("backup restore repo {base} --overwrite")).with_code(0);
    next(&mut watch).await.unwrap_err();
    session.wait_for_refusal(ADVICE).await;
    let done = reset(&cluster);
    assert!(done["deleted_keys"] == 0 && done["leases"] == 1, "{done}");
    session.assert_compacted(seen).await;
    assert_eq!(session.list().await[..2], saved);
    let seen = session.put("lost", 0).await;
    drop((gateway, cluster));

    // A new cluster counts as empty although its gateway has founded an epoch.
    let (cluster, _gateway, session) = start().await;
    link(&cluster);
    run_cli(&cluster, "backup restore repo --at latest").with_code(0);
    session.wait_for_refusal(ADVICE).await;
    let (client, checkpoint) = (cluster.client().await, "\0quorate/unfinished-restore");
    retried("put", TIMEOUT, || client.put(checkpoint, "{}")).await;
    run_cli(&cluster, "etcd reset").assert_fails(1, &["restore into this cluster is unfinished"]);
    retried("delete", TIMEOUT, || client.delete(checkpoint)).await;
    assert_eq!(reset(&cluster)["keys"], 3);
    session.assert_compacted(seen).await;
    // The keys have their revisions, which order the contenders for a lock, and their lease.
    assert_eq!(session.list().await, logged);
    let lease = session.lease(1).await;
    assert!(lease.ttl > LONG_TTL / 2 && lease.keys == ["lock", "logged"], "{lease:?}");
    session.revoke(1).await;
    assert_eq!(session.list().await, saved[..1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recoveries_and_range_deletions_are_found_by_a_gateway_that_starts_later() {
    let mut cluster = Cluster::start(ClusterShape { placements: 1, ..Default::default() }).await;
    let mut gateway = cluster.start_gateway(1, &[]);
    let (session, ids) = (Session::new(&gateway), cluster.store_ids());
    // From now on, the first store has every acknowledged write.
    cluster.stores[2].kill();
    session.put("b", 0).await;
    let (seen, before) = (session.put("a", 0).await, session.list().await);
    gateway.kill();
    cluster.stores[1].kill();
    recovery::recover(&cluster, &format!("{},{}", ids[1], ids[2]));
    gateway.start();
    session.wait_for_refusal(ADVICE).await;
    reset(&cluster);
    session.assert_compacted(seen).await;
    assert_eq!(session.list().await, before);

    let seen = session.put("c", 0).await;
    gateway.kill();
    destroy(&cluster, "__etcd/k/b", "__etcd/k/c").await;
    assert_eq!(reset(&cluster)["keys"], 2);
    destroy(&cluster, "__etcd/", "__etcd0").await;
    gateway.start();
    session.assert_compacted(seen).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn racing_gateways_share_an_epoch_which_survives_an_outage_but_not_a_fork() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    let mut gateways = [1, 2].map(|number| {
        let placement = format!("--placement={}", cluster.placement_addresses()[0]);
        TestProcess::gateway(cluster.home(), number, vec![placement])
    });
    gateways.iter_mut().for_each(TestProcess::start);
    let sessions = gateways.each_ref().map(Session::new);
    let mut watch = sessions[1].watch(sessions[0].put("a", 0).await + 1).await;
    for change in [TestProcess::kill, TestProcess::start] {
        cluster.placements.iter_mut().chain(&mut cluster.stores).for_each(change);
        change(&mut gateways[0]);
    }
    let seen = sessions[0].put("b", 0).await;
    assert!(!next(&mut watch).await.unwrap().events.is_empty());
    assert_eq!(sessions[0].list().await, sessions[1].list().await);

    gateways[0].kill();
    gateways[1].pause();
    let placement = cluster.placement().await;
    retried("fork", TIMEOUT, || placement.fork_history()).await;
    gateways[0].start();
    sessions[0].wait_for_refusal(ADVICE).await;
    reset(&cluster);
    // This gateway has missed the whole reset, and must not break the new epoch.
    gateways[1].resume();
    while next(&mut watch).await.is_ok() {}
    for session in sessions.iter().rev() {
        session.assert_compacted(seen).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_intact_epoch_is_reset_only_by_force_or_to_pass_a_revision() {
    const HIGH: i64 = 80_000_000_000_000;
    let (cluster, gateway, session) = start().await;
    session.put("a", 0).await;
    let (before, above) = (session.list().await, format!("--above={HIGH}"));
    for flag in [&above, "--force"] {
        session.grant(1, LONG_TTL).await;
        let seen = session.put("lock", 1).await;
        let mut watch = session.watch(seen + 1).await;
        await_use(&gateway, "leases", |used| used == 1);
        let refusal = run_cli(&cluster, "etcd reset --revoke-leases").with_code(1);
        assert!(refusal.stderr.contains("--force"), "{}", refusal.stderr);
        assert_eq!(reset_with(&cluster, &format!("{flag} --revoke-leases"))["revoked_leases"], 1);
        next(&mut watch).await.unwrap_err();
        session.assert_compacted(seen.max(HIGH)).await;
        assert_eq!(session.list().await, before);
        await_use(&gateway, "leases", |used| used == 0);
        assert_eq!(reset_with(&cluster, &above)["reset"], false);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_an_overwriting_restore_a_revision_is_unchanged_or_compacted() {
    const HIGH: i64 = 80_000_000_000_000;
    let (cluster, mut gateway, session) = start().await;
    let saved = session.put("a", 0).await;
    run_cli(&cluster, "backup create repo").with_code(0);
    reset_with(&cluster, &format!("--above={HIGH}"));
    session.assert_compacted(saved).await;
    for lease in [2, 1] {
        session.grant(lease, LONG_TTL).await;
        session.put(&format!("lock/{lease}"), lease).await;
    }
    let (expected, undone) = (session.list().await, session.put("a", 0).await);
    // Only the stored epoch now knows which revisions clients have seen.
    gateway.kill();
    for _ in 0..2 {
        run_cli(&cluster, "backup restore repo latest --overwrite").with_code(0);
    }
    gateway.start();
    session.wait_for_refusal(ADVICE).await;
    reset(&cluster);
    assert_eq!(session.list().await, expected);
    session.assert_compacted(undone).await;
    let read = async |revision| {
        session
            .kv()
            .range(pb::RangeRequest { key: "a".into(), revision, ..Default::default() })
            .await
    };
    assert_eq!(read(saved).await.unwrap().into_inner().kvs, expected[..1]);
    assert!(read(undone).await.unwrap_err().message().contains("compacted"));
    // A watcher of that key continues only if the version that it knows is the restored one.
    for start in [undone, undone + 1] {
        let response = next(&mut session.watch_keys("a", "", start).await).await.unwrap();
        assert!(response.compact_revision > undone, "{response:?}");
    }
    let mut watch = session.watch_keys("a", "", saved + 1).await;
    let written = session.put("a", 0).await;
    let events = next(&mut watch).await.unwrap().events;
    assert_eq!(events[0].kv.as_ref().map(|it| (it.mod_revision, it.version)), Some((written, 2)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_direct_deletion_the_status_advises_a_reset() {
    let (cluster, _gateway, session) = start().await;
    session.put("a", 0).await;
    let client = cluster.client().await;
    client.write_blind(&[("__etcd/k/a".into(), None)]).await.unwrap();
    session.wait_for_refusal(ADVICE).await;
    until("the status advises a reset", TIMEOUT, || {
        let status = run_cli(&cluster, "status").stdout;
        status.contains(ADVICE).then_some(()).ok_or(status)
    });
    reset(&cluster);
    assert!(!run_cli(&cluster, "status").stdout.contains(ADVICE));
}
