//! A release below the floor upgrades by stopping all processes. If one of its processes meets a
//! new one, one of them refuses with advice, and no data is harmed.

use quorate_proto::version::{FLOOR_RELEASE, FLOOR_VERSION, KNOWN_VERSION};
use quorate_test_support::{Cluster, ClusterShape, TestProcess, program, until};

use super::mixed::{MixedCluster, await_log};
use super::{
    TIMEOUT, assert_downgrade_refused, assert_older_joins_refused, assert_start_refused,
    older_position, older_program, raise_version, restart, run_older_line, start_older_gateway,
    start_on, stop,
};
use crate::etcd::session::{LONG_TTL, Session, next_keys};
use crate::run_cli;

/// The first cluster version whose release has the present directory format, and watches.
const WATCHES: u32 = 8;
/// The first cluster version with the change feed.
const CHANGE_FEED: u32 = 12;
/// The first cluster version with etcd's API, and the only one with layout 1.
const ETCD: u32 = 15;

/// Stops all processes, and starts them on the program under test. The stores start first, so they
/// wait for placement.
fn upgrade_stopped(cluster: &mut Cluster) {
    cluster.stores.iter_mut().chain(&mut cluster.placements).for_each(stop);
    for process in cluster.stores.iter_mut().chain(&mut cluster.placements) {
        start_on(process, &program());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an older program: scripts/upgrade.sh"]
async fn keys_and_saved_positions_survive_and_the_older_program_is_refused_afterwards() {
    let mut mixed = MixedCluster::start(ClusterShape::default(), |_| {}).await;
    for line in ["status", "may-stop placement/1", "settings list", "region list", "kv get a"] {
        run_cli(&mixed.cluster, line).assert_fails(1, &[FLOOR_RELEASE, "stop all of them"]);
    }
    let mut watches = Vec::new();
    if mixed.version >= WATCHES {
        watches.push(format!("--revision {}", older_position(&mixed.cluster, "followed")));
        run_older_line(&mixed.cluster, "kv put followed older");
    }
    if mixed.version >= CHANGE_FEED {
        let position = older_position(&mixed.cluster, "--txn followed");
        watches.push(format!("--txn followed --after {position}"));
        run_older_line(&mixed.cluster, "kv put --txn followed older");
    }
    upgrade_stopped(&mut mixed.cluster);
    mixed.assert_whole_at_floor().await;

    run_cli(&mixed.cluster, "kv put followed newer").with_code(0);
    run_cli(&mixed.cluster, "kv put --txn followed newer").with_code(0);
    for watch in watches {
        let events = run_cli(&mixed.cluster, &format!("kv watch {watch} --limit 2")).with_code(0);
        let puts = Vec::from_iter(events.stdout.lines().filter(|line| line.starts_with("put")));
        assert_eq!(puts, ["put\tfollowed\tolder", "put\tfollowed\tnewer"], "{watch}");
    }

    assert_older_joins_refused(&mixed.cluster, FLOOR_VERSION);
    assert_downgrade_refused(&mut mixed.cluster);
    mixed.assert_whole_at_floor().await;
    raise_version(KNOWN_VERSION, |arguments| mixed.cluster.quorate(arguments));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an older program: scripts/upgrade.sh"]
async fn a_new_store_waits_beside_an_older_placement_and_records_no_version() {
    let mut mixed = MixedCluster::start(ClusterShape::default(), |_| {}).await;
    mixed.upgrade_store_too_early();
    if mixed.version >= WATCHES {
        restart(&mut mixed.cluster.stores[0], &older_program());
        mixed.await_healthy();
        mixed.write("returned");
    }
    upgrade_stopped(&mut mixed.cluster);
    mixed.assert_whole_at_floor().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an older program: scripts/upgrade.sh"]
async fn a_rolling_upgrade_is_refused_at_each_meeting_and_harms_no_data() {
    let mut mixed = MixedCluster::start(ClusterShape::default(), |_| {}).await;

    // To the older members, one new member is a partition.
    restart(&mut mixed.cluster.placements[0], &program());
    await_refusal(&mixed.cluster.placements[0]);
    mixed.write("minority");
    assert_eq!(mixed.version_in_older(), mixed.version);

    // A new majority raises the version, although all stores run the older program.
    restart(&mut mixed.cluster.placements[1], &program());
    until("placement serves at the floor", TIMEOUT, || {
        let output = run_cli(&mixed.cluster, "settings list -o plain");
        let row = format!("cluster_version\t{FLOOR_VERSION}\t");
        if output.stdout.contains(&row) { Ok(()) } else { Err(format!("{output:?}")) }
    });

    // A new store starts, and refuses the streams of the older ones.
    let stores = &mut mixed.cluster.stores;
    stop_if_running(&mut stores[0]);
    start_on(&mut stores[0], &program());
    await_refusal(&stores[0]);

    // Placement refuses an older store that restarts, which leaves its directory usable.
    stop_if_running(&mut stores[1]);
    stores[1].start();
    assert_start_refused(&mut stores[1], &["too old", "start the newer version"]);
    start_on(&mut stores[1], &program());

    for process in [&mut stores[2], &mut mixed.cluster.placements[2]] {
        stop_if_running(process);
        start_on(process, &program());
    }
    mixed.assert_whole_at_floor().await;
}

/// Waits until a new process has refused an older one, and has named the release to install.
#[track_caller]
fn await_refusal(process: &TestProcess) {
    let line = await_log(process, &format!("older than {FLOOR_RELEASE}"));
    assert!(line.contains("install"), "{line}");
}

/// Stops a process of the older program, which may have exited because of the raise.
fn stop_if_running(process: &mut TestProcess) {
    if !process.has_exited() {
        process.terminate();
    }
    process.wait_for_exit(TIMEOUT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an older program: scripts/upgrade.sh"]
async fn etcds_keys_leases_and_revisions_survive() {
    let mut mixed = MixedCluster::start(ClusterShape::small(), |_| {}).await;
    if mixed.version < ETCD {
        return println!("not applicable: the older program lacks etcd's API");
    }
    let mut gateway = start_older_gateway(&mixed.cluster, 1);
    let session = Session::new(&gateway);
    for lease in [1, 2, 3] {
        session.grant(lease, LONG_TTL).await;
    }
    for (key, lease) in [("plain", 0), ("lock/1", 1), ("moved", 1), ("lock/3", 3)] {
        session.put(key, lease).await;
    }
    run_older_line(&mixed.cluster, "backup create repo");
    let revision = session.put("new", 2).await;
    let before = session.list().await;

    stop(&mut gateway);
    upgrade_stopped(&mut mixed.cluster);
    start_on(&mut gateway, &program());
    mixed.assert_whole_at_floor().await;
    gateway.wait_ready(TIMEOUT);

    assert_eq!(session.list().await, before);
    let mut watch = session.watch(revision + 1).await;
    assert!(session.put("moved", 2).await > revision);
    assert_eq!(session.keep_alive(&[1]).await[0].ttl, LONG_TTL);
    session.revoke(1).await;
    assert_eq!([next_keys(&mut watch).await, next_keys(&mut watch).await], [["moved"], ["lock/1"]]);
    assert_eq!(session.lease(2).await.keys, ["moved", "new"]);
    if mixed.version > ETCD {
        return;
    }
    restart(&mut gateway, &older_program());
    session.wait_for_refusal("use a newer release").await;
    restart(&mut gateway, &program());

    // A backup of layout 1 lacks the order of the two contenders for the lock.
    run_cli(&mixed.cluster, "backup restore repo latest --overwrite").with_code(0);
    let reset = run_cli(&mixed.cluster, "etcd reset -o json --timeout 60").with_code(0);
    let reset: serde_json::Value = serde_json::from_str(&reset.stdout).unwrap();
    assert_eq!(reset["revoked_leases"], 2, "{reset}");
    assert_eq!(Vec::from_iter(session.list().await.into_iter().map(|it| it.key)), ["new", "plain"]);
}
