//! The previous release, at its newest cluster version, upgrades online and can be rolled back until
//! the version is raised. Its commands work against the new servers.

use std::time::Duration;

use quorate_proto::version::KNOWN_VERSION;
use quorate_test_support::{Cluster, ClusterShape, TestProcess, eventually, program, until};
use quorate_tests::etcd::{Activity, GrpcLoad, split_or_merge};

use super::{
    TIMEOUT, assert_downgrade_refused, assert_older_joins_refused, older_position, older_program,
    raise_version, restart, run_older, run_older_line, start_older_gateway,
};
use crate::etcd::layout_1::mark_as_layout_1;
use crate::load::{LoadOptions, TestLoad};
use crate::released::assert_consistent;
use crate::{all_prefixes, clients, run_cli};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an older program: scripts/upgrade.sh"]
async fn an_upgrade_under_load_can_be_rolled_back_until_the_version_is_raised() {
    let older = older_program();
    let mut cluster = Cluster::start_program(ClusterShape::default(), &older).await;
    let version = cluster.wait_healthy().await.cluster_version;
    assert!(version < KNOWN_VERSION, "the older binary already supports cluster version {version}");
    cluster.split_and_spread_leaders().await;
    let options = LoadOptions { pause: Duration::from_millis(20), ..LoadOptions::default() };
    let load = TestLoad::start(&clients(&cluster).await, options);
    let prefixes = all_prefixes();
    load.wait_for_progress(&prefixes, 20, TIMEOUT).await;

    // Restart machine by machine, so that old and new stores meet old and new placement members.
    for (round, next) in [program(), older, program()].iter().enumerate() {
        for machine in 0..3 {
            restart(&mut cluster.stores[machine], next);
            cluster.wait_healthy().await;
            load.wait_for_progress(&prefixes, 20, TIMEOUT).await;
            restart(&mut cluster.placements[machine], next);
            cluster.wait_healthy().await;
            // The release that has just started writes placement's next records.
            cluster.make_placement_leader(machine).await;
            load.wait_for_progress(&prefixes, 20, TIMEOUT).await;
            if round == 0 && machine == 1 {
                assert_raise_refused(&cluster);
            }
            // A store of one release proposes a split, and stores of the other release apply it.
            let key = vec![prefixes[3 * round + machine], b'~'];
            cluster.split(&cluster.placement().await, vec![key.into()]).await;
            // Members of both releases must store the same bytes for the same log entries.
            crate::consistency::expect(&cluster, "placement", 0, "consistent");
        }
        assert_eq!(cluster.wait_healthy().await.cluster_version, version);
    }
    raise_version(KNOWN_VERSION, |arguments| cluster.quorate(arguments));
    let lower = ["settings", "set", &format!("cluster_version={version}")];
    cluster.quorate(&lower).assert_fails(1, &["cannot be lowered"]);

    assert_older_joins_refused(&cluster, KNOWN_VERSION);
    load.wait_for_progress(&prefixes, 100, TIMEOUT).await;
    assert_downgrade_refused(&mut cluster);
    let status = cluster.wait_healthy().await;
    assert_eq!((status.stores.len(), status.members.len()), (3, 3));
    load.wait_for_progress(&prefixes, 20, TIMEOUT).await;
    load.stop().await.check(1_000);
    cluster.covering_regions().await;
    assert_consistent(|arguments| cluster.quorate(arguments));
}

/// Asserts that a raise is refused while the third machine runs the older program.
fn assert_raise_refused(cluster: &Cluster) {
    let store = format!("{} runs an older program", cluster.store_ids()[2]);
    until("an upgraded leader names the processes that run the older binary", TIMEOUT, || {
        cluster.quorate(&["placement", "transfer-leader", "1"]);
        let output = run_cli(cluster, &format!("settings set cluster_version={KNOWN_VERSION}"));
        assert_ne!(output.code, 0, "cluster_version was raised while older binaries run");
        let named = [&store, "placement-3 runs an older"].map(|it| output.stderr.contains(it));
        if named == [true; 2] { Ok(()) } else { Err(output.stderr) }
    });
    let config = run_cli(cluster, "config get stores").with_code(0);
    assert!(config.stdout.contains("log.level"), "{config:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an older program: scripts/upgrade.sh"]
async fn the_older_commands_work_against_the_new_servers() {
    let shape = ClusterShape { placements: 1, ..ClusterShape::default() };
    let mut cluster = Cluster::start_program(shape, &older_program()).await;
    let revision = older_position(&cluster, "followed");
    let position = older_position(&cluster, "--txn followed");
    for process in cluster.stores.iter_mut().chain(&mut cluster.placements) {
        restart(process, &program());
        process.wait_ready(TIMEOUT);
    }
    cluster.wait_healthy().await;

    // Both releases resume from the positions that the older one has saved.
    run_older_line(&cluster, "kv put followed raw");
    run_older_line(&cluster, "kv put --txn followed txn");
    for (line, expected) in [
        (format!("kv watch --limit 1 --revision {revision}"), "put\tfollowed\traw\n"),
        (format!("kv watch --limit 1 --txn followed --after {position}"), "put\tfollowed\ttxn\n"),
    ] {
        for output in [run_older_line(&cluster, &line), run_cli(&cluster, &line).with_code(0)] {
            assert!(output.stdout.starts_with(expected), "{output:?}");
        }
    }

    for step in ["before", "raised"] {
        if step == "raised" {
            raise_version(KNOWN_VERSION, |arguments| run_older(&cluster, arguments));
        }
        use_data_with_older_commands(&cluster, step);
        administer_with_older_commands(&cluster, step);
    }
}

/// Reads, writes, backs up and restores keys under `prefix`.
fn use_data_with_older_commands(cluster: &Cluster, prefix: &str) {
    let stdout_of = |line: String| run_older_line(cluster, &line).stdout;
    let pairs = String::from_iter((0..300).map(|n| format!("{prefix}/key/{n:03}\tvalue {n}\n")));
    std::fs::write(cluster.home().join("pairs.tsv"), &pairs).unwrap();
    stdout_of(format!("region split {prefix}/key/150"));
    for kind in ["", " --txn"] {
        stdout_of(format!("kv import pairs.tsv --verify{kind}"));
        assert_eq!(stdout_of(format!("kv scan --prefix {prefix}/key/ --limit 999{kind}")), pairs);
    }
    let checksum = format!("kv checksum --prefix {prefix}/key/");
    assert!(stdout_of(checksum).contains("\t300\t"));
    for _ in 0..2 {
        let increment = format!("kv incr {prefix}/visits --ttl 1h --operation {prefix}");
        assert_eq!(stdout_of(increment), "1\n");
    }
    stdout_of(format!("kv cas {prefix}/lock ada --absent"));
    run_older(cluster, &["kv", "cas", &format!("{prefix}/lock"), "bob", "--absent"]).with_code(4);

    stdout_of(format!("backup create {prefix}"));
    stdout_of(format!("backup restore {prefix} latest --into-prefix copy-{prefix}/"));
    for kind in ["", " --txn"] {
        assert_eq!(
            stdout_of(format!("kv get copy-{prefix}/{prefix}/key/299{kind}")),
            "value 299\n"
        );
        stdout_of(format!("kv delete-range --prefix {prefix}/key/ --yes{kind}"));
        assert_eq!(stdout_of(format!("kv scan --prefix {prefix}/key/{kind}")), "");
    }

    // These workloads use the older SDK, and fail if one of their operations does.
    let bench = format!("bench --prefix {prefix}/bench --keys 50 --load --clients 4 --ops 200");
    for flags in ["--watchers 2", "--target transactions"] {
        stdout_of(format!("{bench} --warm-up 0 {flags}"));
    }
}

fn administer_with_older_commands(cluster: &Cluster, name: &str) {
    let store = cluster.store_ids()[0];
    for line in [
        "status --wait-settled=60".to_owned(),
        format!("may-stop {store} --wait 60"),
        format!("keyspace create {name}"),
        format!("quota set {name}/ --size 1GB"),
        "settings set merge.at_once=7".to_owned(),
        "scheduler pause hot-region".to_owned(),
        "config set stores log.level=info".to_owned(),
        format!("region show --key {name}"),
        "txn locks".to_owned(),
        "events".to_owned(),
    ] {
        run_older_line(cluster, &line);
    }
    for list in ["store", "region", "member", "operator", "node", "role", "gc-hold", "reservation"]
    {
        run_older_line(cluster, &format!("{list} list"));
    }
    for list in ["keyspace", "quota"] {
        assert!(run_older_line(cluster, &format!("{list} list")).stdout.contains(name));
    }
    assert_consistent(|arguments| run_older(cluster, arguments));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an older program: scripts/upgrade.sh"]
async fn etcd_clients_see_a_correct_history_through_a_rolling_upgrade() {
    let mut cluster = Cluster::start_program(ClusterShape::default(), &older_program()).await;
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
    raise_version(KNOWN_VERSION, |arguments| cluster.quorate(arguments));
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
async fn older_gateways_keep_serving_while_a_new_one_upgrades_layout_1() {
    let cluster = Cluster::start_program(ClusterShape::small(), &older_program()).await;
    let mut gateways = [1, 2].map(|number| start_older_gateway(&cluster, number));
    gateways.iter_mut().for_each(|gateway| gateway.wait_ready(TIMEOUT));
    gateways.iter_mut().for_each(TestProcess::kill);
    mark_as_layout_1(&cluster.client().await).await;
    gateways.iter_mut().for_each(TestProcess::start);
    let load = GrpcLoad::start(gateways.iter().map(|gateway| &gateway.address));
    load.wait_for_each_gateway().await;

    restart(&mut gateways[0], &program());
    gateways[0].wait_ready(TIMEOUT);
    load.wait_for_each_gateway().await;
    load.wait_for(&Activity::ALL).await;
    load.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an older program: scripts/upgrade.sh"]
async fn a_store_of_the_older_release_is_removed_once_it_has_no_saved_replicas() {
    let shape = ClusterShape { placements: 1, ..Default::default() };
    let mut cluster = Cluster::start_program(shape, &older_program()).await;
    restart(&mut cluster.placements[0], &program());
    cluster.wait_healthy().await;
    crate::disputes::remove_store_with_a_copy(&mut cluster).await;
}
