//! A rolling upgrade under load, after which a downgrade is rejected. `scripts/upgrade.sh` builds
//! the older binary and runs this test; [`released`](crate::released) needs no older binary.

mod stored_features;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::limits::{KNOWN_VERSION, ROLES_AND_RESTORE_SINCE};
use quorate_proto::version::Feature;
use quorate_test_support::{
    Cluster, ClusterShape, TestProcess, eventually, isolated, program, run_to_exit, split_keys,
    until,
};
use quorate_tests::etcd::{Activity, GrpcLoad, split_or_merge};

use crate::etcd::session::{LONG_TTL, Session, next_keys};
use crate::load::{LoadOptions, TestLoad};
use crate::{all_prefixes, clients};

const TIMEOUT: Duration = Duration::from_secs(60);

fn restart(process: &mut TestProcess, program: &Path) {
    process.terminate();
    assert!(process.wait_for_exit(TIMEOUT).success(), "{}", process.log_text());
    process.program = program.to_owned();
    process.start();
}

fn older_program() -> PathBuf {
    std::env::var_os("QUORATE_OLDER_PROGRAM").expect("run scripts/upgrade.sh").into()
}

fn start_older_gateway(cluster: &Cluster, number: usize) -> TestProcess {
    let placement = format!("--placement={}", cluster.placement_addresses().join(","));
    let mut gateway = TestProcess::gateway(cluster.home(), number, vec![placement]);
    gateway.program = older_program();
    gateway.start();
    gateway
}

/// The oldest placement expects its client to repeat a split until the parts have leaders. This
/// release repeats a change only where placement deduplicates it, so the older CLI splits elsewhere.
async fn split(cluster: &Cluster, version: u32, keys: Vec<Bytes>) {
    if version >= Feature::Receipts.since() {
        cluster.split(&cluster.placement().await, keys).await;
        return;
    }
    let placement = format!("--placement={}", cluster.placement_addresses().join(","));
    let mut split = vec!["region", "split", &placement];
    split.extend(keys.iter().map(|key| str::from_utf8(key).unwrap()));
    let mut older = isolated(Command::new(older_program()), cluster.home());
    run_to_exit(older.args(&split), &split).with_code(0);
}

fn raise_version(cluster: &Cluster) {
    until("all processes have responded, and the version is raised", TIMEOUT, || {
        let output =
            crate::run_cli(cluster, &format!("settings set cluster_version={KNOWN_VERSION}"));
        if output.code == 0 { Ok(()) } else { Err(output.stderr) }
    });
}

/// Asserts that members of both releases have stored the same bytes for the same log entries.
#[track_caller]
fn check_placement(cluster: &Cluster, version: u32) {
    if version >= Feature::ConsistencyChecks.since() {
        crate::consistency::expect(cluster, "placement", 0, "consistent");
    }
}

fn assert_start_refused(process: &mut TestProcess, fragments: &[&str]) {
    process.assert_exits_with_error(TIMEOUT, fragments);
    println!("{}: {}", process.name, process.log_text().lines().last().unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an older program: scripts/upgrade.sh"]
async fn rolling_upgrade_works_under_load_and_downgrade_is_refused() {
    let older = older_program();
    let mut cluster = Cluster::start_program(ClusterShape::default(), &older).await;
    let version = cluster.wait_healthy().await.cluster_version;
    split(&cluster, version, split_keys()).await;
    cluster.split_and_spread_leaders().await;
    assert!(version < KNOWN_VERSION, "the older binary already supports cluster version {version}");
    let options = LoadOptions { pause: Duration::from_millis(20), ..LoadOptions::default() };
    let (load, prefixes) = (TestLoad::start(&clients(&cluster).await, options), all_prefixes());
    let raise = ["settings", "set", &format!("cluster_version={KNOWN_VERSION}")];
    load.wait_for_progress(&prefixes, 20, TIMEOUT).await;

    // Upgrade machine by machine, so that old and new stores meet old and new placement members.
    for machine in 0..3 {
        restart(&mut cluster.stores[machine], &program());
        cluster.wait_healthy().await;
        load.wait_for_progress(&prefixes, 20, TIMEOUT).await;
        restart(&mut cluster.placements[machine], &program());
        cluster.wait_healthy().await;
        load.wait_for_progress(&prefixes, 20, TIMEOUT).await;
        if machine == 1 {
            let store = format!("{} runs an older program", cluster.store_ids()[2]);
            until(
                "an upgraded leader names the processes that run the older binary",
                TIMEOUT,
                || {
                    cluster.quorate(&["placement", "transfer-leader", "1"]);
                    let output = cluster.quorate(&raise);
                    assert_ne!(
                        output.code, 0,
                        "cluster_version was raised while older binaries run"
                    );
                    let named =
                        [&store, "placement-3 runs an older"].map(|it| output.stderr.contains(it));
                    if named == [true; 2] { Ok(()) } else { Err(output.stderr) }
                },
            );
            let config_output = cluster.quorate(&["config", "get", "stores"]);
            assert!(config_output.stdout.contains("log.level"), "{config_output:?}");
            assert_eq!(
                config_output.stderr.contains("older version"),
                version < ROLES_AND_RESTORE_SINCE,
                "{config_output:?}"
            );
        }
        // A store of one release proposes a split, and stores of the other release apply it.
        let key = vec![prefixes[machine], b'~'];
        split(&cluster, version, vec![key.into()]).await;
        check_placement(&cluster, version);
    }
    // Binaries that know cluster version 8 have the current on-disk format, so a downgrade works
    // until the cluster version is raised.
    if version >= 8 {
        for next in [&older, &program()] {
            restart(&mut cluster.stores[0], next);
            restart(&mut cluster.placements[0], next);
            cluster.wait_healthy().await;
            load.wait_for_progress(&prefixes, 20, TIMEOUT).await;
            check_placement(&cluster, version);
        }
    }
    assert_eq!(cluster.wait_healthy().await.cluster_version, version);
    raise_version(&cluster);
    let increment = crate::run_cli(&cluster, "kv incr visits --operation first -o plain");
    assert_eq!(increment.with_code(0).stdout, "1\n");
    let lower = ["settings", "set", &format!("cluster_version={version}")];
    cluster.quorate(&lower).assert_fails(1, &["cannot be lowered"]);

    // Placement rejects an older binary that joins with an empty directory.
    let join = format!("--join={}", cluster.placement_addresses().join(","));
    for role in ["store", "placement"] {
        let mut late = TestProcess::new(cluster.home(), role, 4, vec![join.clone()]);
        late.program.clone_from(&older);
        late.start();
        assert_start_refused(&mut late, &["too old", &format!("cluster_version {KNOWN_VERSION}")]);
    }
    load.wait_for_progress(&prefixes, 100, TIMEOUT).await;
    // The older binary rejects a data directory written by the newer one, and leaves it usable.
    for process in [&mut cluster.stores[0], &mut cluster.placements[0]] {
        restart(process, &older);
        assert_start_refused(process, &["newer", "up to"]);
        process.program = program();
        process.start();
    }
    let status = cluster.wait_healthy().await;
    assert_eq!((status.stores.len(), status.members.len()), (3, 3));
    load.wait_for_progress(&prefixes, 20, TIMEOUT).await;
    load.stop().await.check(1_000);
    cluster.covering_regions().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an older program: scripts/upgrade.sh"]
async fn etcd_clients_see_a_correct_history_through_a_rolling_upgrade() {
    let mut cluster = Cluster::start_program(ClusterShape::default(), &older_program()).await;
    if cluster.wait_healthy().await.cluster_version <= Feature::AlignedCommits.since() {
        return println!("not applicable: the older binary does not use layout 2");
    }
    let placement = cluster.placement().await;
    let mut gateways = [1, 2, 3].map(|number| start_older_gateway(&cluster, number));
    gateways.iter_mut().for_each(|gateway| gateway.wait_ready(TIMEOUT));
    let load = GrpcLoad::start(gateways.iter().map(|gateway| &gateway.address));
    load.wait_for(&Activity::ALL).await;

    // A new gateway meets only old servers, and the last old gateway only new ones.
    restart(&mut gateways[0], &program());
    for machine in 0..3 {
        load.wait_for_each_gateway().await;
        eventually("a split", TIMEOUT, || split_or_merge(&placement, machine)).await;
        load.wait_for(&Activity::ALL).await;
        restart(&mut cluster.stores[machine], &program());
        restart(&mut cluster.placements[machine], &program());
        cluster.wait_healthy().await;
    }
    restart(&mut gateways[1], &program());
    raise_version(&cluster);
    load.wait_for_each_gateway().await;
    load.wait_for(&Activity::ALL).await;
    restart(&mut gateways[2], &program());
    load.wait_for_each_gateway().await;
    load.wait_for(&Activity::ALL).await;
    let coverage = load.finish().await;
    assert!(coverage["resumed watches"] > 0, "{coverage:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an older program: scripts/upgrade.sh"]
async fn etcds_keys_and_leases_move_to_layout_2_while_gateways_serve() {
    let older = older_program();
    let mut cluster = Cluster::start_program(ClusterShape::small(), &older).await;
    if cluster.wait_healthy().await.cluster_version != Feature::AlignedCommits.since() {
        return println!("not applicable: the older binary does not use layout 1");
    }
    let placement = format!("--placement={}", cluster.placement_addresses()[0]);
    let mut old = start_older_gateway(&cluster, 1);
    let first = Session::new(&old);
    first.grant(1, LONG_TTL).await;
    first.put("plain", 0).await;
    for key in ["lock/1", "moved"] {
        first.put(key, 1).await;
    }
    first.grant(3, LONG_TTL).await;
    first.put("lock/3", 3).await;
    let backup = ["backup", "create", "repo", &placement];
    run_to_exit(isolated(Command::new(&older), cluster.home()).args(backup), &backup).with_code(0);
    let new = cluster.start_gateway(2, &[]);
    let second = Session::new(&new);
    second.grant(2, LONG_TTL).await;
    let mut watch = second.watch(second.put("new", 2).await + 1).await;
    restart(&mut cluster.stores[0], &program());
    restart(&mut cluster.placements[0], &program());
    raise_version(&cluster);
    // The older gateway keeps serving for as long as it runs.
    second.grant(4, 5).await;
    first.await_end(4).await;
    assert_eq!(first.lease(2).await.keys, ["new"]);
    let before = first.list().await;

    restart(&mut old, &program());
    eventually("revisions become steady", TIMEOUT, || async {
        let (earlier, later) = (first.revision().await, second.revision().await);
        let log = old.log_text() + &new.log_text();
        (earlier == later && log.contains("layout 2")).then_some(()).ok_or(log)
    })
    .await;
    assert_eq!(second.list().await, before);
    first.put("moved", 2).await;
    assert_eq!(first.keep_alive(&[1]).await[0].ttl, LONG_TTL);
    first.revoke(1).await;
    assert_eq!([next_keys(&mut watch).await, next_keys(&mut watch).await], [["moved"], ["lock/1"]]);
    assert_eq!(second.lease(2).await.keys, ["moved", "new"]);
    restart(&mut old, &older);
    first.wait_for_refusal("use a newer release").await;

    // The older release's backup lacks the order of the two contenders for the lock.
    crate::run_cli(&cluster, "backup restore repo latest --overwrite").with_code(0);
    let reset = crate::run_cli(&cluster, "etcd reset -o json --timeout 60").with_code(0);
    let reset: serde_json::Value = serde_json::from_str(&reset.stdout).unwrap();
    assert_eq!(reset["revoked_leases"], 2, "{reset}");
    assert_eq!(Vec::from_iter(second.list().await.into_iter().map(|it| it.key)), ["new", "plain"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an older program: scripts/upgrade.sh"]
async fn a_store_of_the_older_release_is_removed_once_it_has_no_saved_replicas() {
    let shape = ClusterShape { placements: 1, ..Default::default() };
    let mut cluster = Cluster::start_program(shape, &older_program()).await;
    let version = cluster.wait_healthy().await.cluster_version;
    // The first release with this version is also the first to save replicas.
    if version < Feature::Quotas.since() {
        return;
    }
    restart(&mut cluster.placements[0], &program());
    cluster.wait_healthy().await;
    crate::disputes::remove_store_with_a_copy(&mut cluster).await;
}
