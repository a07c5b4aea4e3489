//! The previous release upgrades from a cluster version below the floor. It runs an
//! [archive](crate::released) of an earlier release, and each test has its own, because their ports
//! are fixed.

use quorate_proto::version::FLOOR_VERSION;
use quorate_test_support::{ClusterShape, program, until};

use super::mixed::MixedCluster;
use super::{TIMEOUT, listed_version, older_program, raise_version, restart, run_older};
use crate::released::{assert_numbered_keys, unpack};
use crate::run_cli;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an older program: scripts/upgrade.sh"]
async fn a_raise_to_the_floor_allows_a_rolling_upgrade() {
    let mixed = start_archive("21a1103").await;
    let cluster = &mixed.cluster;
    // The package is installed before the restarts, so these are the new program's commands.
    let raise = format!("`quorate settings set cluster_version={FLOOR_VERSION}`");
    let may_stop = format!("may-stop {}", cluster.stores[0].address);
    let advises_raise = || {
        until("the cluster is healthy", TIMEOUT, || {
            let output = run_cli(cluster, "status");
            if output.code == 0 { Ok(output.stdout.contains(&raise)) } else { Err(output.stdout) }
        })
    };
    assert!(advises_raise());
    let refusal = run_cli(cluster, &may_stop).with_code(2).stdout;
    assert!(refusal.contains(&raise), "{refusal}");
    assert_eq!(listed_version(|arguments| cluster.quorate(arguments)), mixed.version);
    run_cli(cluster, "backup create repo").assert_fails(1, &[&raise]);
    raise_version(FLOOR_VERSION, |arguments| cluster.quorate(arguments));
    assert!(!advises_raise());
    run_cli(cluster, &format!("{may_stop} --wait 60")).with_code(0);
    roll(mixed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an older program: scripts/upgrade.sh"]
async fn a_waiting_store_returns_to_the_older_release_for_the_raise() {
    let mut mixed = start_archive("321d519").await;
    mixed.upgrade_store_too_early();
    restart(&mut mixed.cluster.stores[0], &older_program());
    mixed.await_healthy();
    assert_eq!(mixed.version_in_older(), mixed.version);
    raise_version(FLOOR_VERSION, |arguments| run_older(&mixed.cluster, arguments));
    roll(mixed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an older program: scripts/upgrade.sh"]
async fn a_waiting_store_starts_once_all_processes_are_upgraded() {
    let mut mixed = start_archive("617739b").await;
    mixed.upgrade_store_too_early();
    let cluster = &mut mixed.cluster;
    for process in cluster.stores[1..].iter_mut().chain(&mut cluster.placements) {
        restart(process, &program());
    }
    assert_whole(mixed).await;
}

/// Stores of the previous release support the floor, so they keep serving.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an older program: scripts/upgrade.sh"]
async fn an_upgraded_placement_raises_the_version_of_the_older_stores() {
    let mut mixed = start_archive("f1725df").await;
    restart(&mut mixed.cluster.placements[0], &program());
    mixed.await_healthy();
    assert_eq!(mixed.version_in_older(), FLOOR_VERSION);
    roll(mixed).await;
}

/// Starts the older program on an archive with one placement member and three stores.
async fn start_archive(commit: &str) -> MixedCluster {
    let shape = ClusterShape { placements: 1, ..ClusterShape::default() };
    let mut position = 0;
    MixedCluster::start(shape, |process| {
        let home = process.data.parent().unwrap();
        if position == 0 {
            unpack(commit, home);
        }
        let manifest = std::fs::read_to_string(home.join("cluster.toml")).unwrap();
        let mut addresses = manifest.lines().filter_map(|line| line.strip_prefix("address = "));
        let address = addresses.nth(position).unwrap().trim_matches('"');
        process.move_to((address.to_owned(), process.status_address.clone()));
        position += 1;
    })
    .await
}

/// Upgrades the stores and then placement, and writes after each restart.
async fn roll(mut mixed: MixedCluster) {
    for store in 0..mixed.cluster.stores.len() {
        restart(&mut mixed.cluster.stores[store], &program());
        mixed.await_healthy();
        mixed.write(&format!("store-{store}"));
    }
    restart(&mut mixed.cluster.placements[0], &program());
    mixed.cluster.placements[0].wait_ready(TIMEOUT);
    mixed.write("placement");
    assert_whole(mixed).await;
}

async fn assert_whole(mut mixed: MixedCluster) {
    mixed.assert_whole_at_floor().await;
    let scan = run_cli(&mixed.cluster, "kv scan --prefix key/ --limit 1000 -o plain");
    assert_numbered_keys(&scan.with_code(0).stdout);
}
