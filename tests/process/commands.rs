//! CLI commands on a cluster started by `quorate up`.

use parking_lot::Mutex;
use quorate_test_support::{UpCluster, run};

use crate::up::{is_alive, kill_9};

/// Serializes these tests: `quorate up` finds free ports before binding them, so two runs would
/// race.
static SERIAL: Mutex<()> = Mutex::new(());

/// Returns the cluster's topology from `cluster.toml`, without process ids.
fn description(cluster: &UpCluster) -> [Vec<String>; 4] {
    ["role", "number", "address", "status_address"].map(|key| cluster.manifest_values(key))
}

#[test]
fn up_creates_a_cluster_and_restarts_it() {
    let _guard = SERIAL.lock();
    let cluster = UpCluster::new();
    let up = cluster.up(&[]).with_code(0);
    for words in ["placement-1..3", "store-1..3", "2 regions, 3/3 replicas", "kv put hello world"] {
        assert!(up.stdout.contains(words), "{words:?} is not in {}", up.stdout);
    }
    assert_eq!(cluster.pids().len(), 6);

    // No address is needed: the last cluster is remembered.
    let put = cluster.run(&["kv", "put", "hello", "world"]).with_code(0);
    assert_eq!((put.stdout.as_str(), put.stderr.as_str()), ("", ""));
    assert_eq!(cluster.run(&["kv", "get", "hello"]).with_code(0).stdout, "world\n");
    let bytes = cluster.run(&["kv", "put", r"b\x00c", r"\xff", "--escapes"]).with_code(0);
    assert_eq!(bytes.stdout, "");
    let shown = cluster.run(&["kv", "get", r"b\x00c", "-o", "table"]).with_code(0);
    assert_eq!(shown.stdout, "\\xff\n");
    let scan = cluster.run(&["kv", "scan"]).with_code(0);
    assert_eq!(scan.stdout, "b\\x00c\t\\xff\nhello\tworld\n");
    let reverse = cluster.run(&["kv", "scan", "--reverse", "--limit", "1"]).with_code(0);
    assert_eq!(reverse.stdout, "hello\tworld\n");
    cluster.run(&["kv", "delete", r"b\x00c"]).with_code(0);
    cluster.run(&["kv", "get", r"b\x00c"]).assert_fails(1, &[r"no value under b\x00c"]);
    cluster.run(&["kv", "delete", r"b\x00c"]).with_code(0);

    let status = cluster.run(&["status"]).with_code(0).stdout;
    assert!(status.contains("HEALTHY · survives 1 store failure · 2 regions"), "{status}");
    let stores = cluster.run(&["store", "list", "-o", "json"]).with_code(0).stdout;
    assert_eq!(
        serde_json::from_str::<serde_json::Value>(&stores).unwrap().as_array().unwrap().len(),
        3
    );
    let split = cluster.run(&["region", "split", "m", "t"]).with_code(0);
    assert!(!split.stdout.is_empty());
    let regions = cluster.run(&["region", "list"]).with_code(0).stdout;
    assert_eq!(regions.lines().count(), 4, "{regions}");
    let shown = cluster.run(&["region", "show", "--key", "n"]).with_code(0).stdout;
    assert!(shown.contains('m') && shown.contains('t'), "{shown}");

    let before = (description(&cluster), cluster.pids());
    let second = cluster.up(&[]).with_code(0);
    assert!(second.stderr.contains("already running: 6 processes"), "{}", second.stderr);
    assert_eq!((description(&cluster), cluster.pids()), before);

    let down = cluster.down().with_code(0).stdout;
    assert!(down.contains("stopped 6 processes") && down.contains("data kept"), "{down}");
    assert!(cluster.down().with_code(0).stdout.contains("not running"));
    cluster
        .run(&["kv", "get", "hello", "--timeout", "1"])
        .assert_fails(3, &["placement", "unreachable"]);

    cluster.up(&[]).with_code(0);
    assert_eq!(description(&cluster), before.0, "the addresses are the same");
    assert_eq!(cluster.run(&["kv", "get", "hello"]).with_code(0).stdout, "world\n");
    let regions = cluster.run(&["region", "list"]).with_code(0).stdout;
    assert_eq!(regions.lines().count(), 4, "{regions}");
    cluster.up(&["--stores", "4"]).assert_fails(1, &["has 3 store processes, not 4", "--data"]);
    cluster.down().with_code(0);
}

#[test]
fn an_added_store_is_recorded_and_a_rolling_restart_covers_it() {
    let _guard = SERIAL.lock();
    let cluster = UpCluster::new();
    cluster.up(&["--placements", "1"]).with_code(0);
    cluster.run(&["kv", "put", "hello", "world"]).with_code(0);
    let added = cluster.run(&["store", "add"]).with_code(0).stdout;
    assert!(added.starts_with("store-4 joined as s"), "{added}");
    assert_eq!(cluster.pids().len(), 5);
    let stores = cluster.run(&["store", "list"]).with_code(0).stdout;
    assert_eq!(stores.lines().count(), 4, "{stores}");

    let before = cluster.pids();
    let restarted = cluster.run(&["rolling-restart", "--wait", "80"]).with_code(0);
    assert!(restarted.stdout.starts_with("restarted 5 processes"), "{}", restarted.stdout);
    for name in ["1 of 5: store-1", "4 of 5: store-4", "5 of 5: placement-1"] {
        assert!(restarted.stderr.contains(name), "{}", restarted.stderr);
    }
    let after = cluster.pids();
    assert!(after.len() == 5 && after.iter().all(|pid| !before.contains(pid)), "{after:?}");
    assert_eq!(cluster.run(&["kv", "get", "hello"]).with_code(0).stdout, "world\n");

    // With one store down, a restart could lose a quorum.
    kill_9(&[after[1]]);
    let refused = cluster.run(&["rolling-restart", "--only", "stores", "--wait", "4"]);
    refused.assert_fails(2, &["before restarting store-1: store-1 is not running", "could cost"]);
    let left = cluster.pids().into_iter().filter(|pid| is_alive(*pid)).count();
    assert_eq!(left, 4, "no other process was stopped");

    cluster.down().with_code(0);
    cluster.up(&[]).with_code(0);
    let stores = cluster.run(&["store", "list"]).with_code(0).stdout;
    assert_eq!(stores.lines().count(), 4, "the fourth store is remembered: {stores}");
    assert_eq!(cluster.run(&["kv", "get", "hello"]).with_code(0).stdout, "world\n");

    // A removed store is neither restarted nor started by `up`.
    cluster.run(&["store", "remove", "s2", "--watch"]).with_code(0);
    let restarted = cluster.run(&["rolling-restart", "--wait", "80"]).with_code(0);
    assert!(restarted.stdout.starts_with("restarted 4 processes"), "{}", restarted.stdout);
    assert!(restarted.stderr.contains("store-2 has left"), "{}", restarted.stderr);
    cluster.down().with_code(0);
    cluster.up(&[]).with_code(0);
    assert_eq!(cluster.pids().len(), 4);
    assert_eq!(cluster.run(&["kv", "get", "hello"]).with_code(0).stdout, "world\n");
    cluster.down().with_code(0);
}

#[test]
fn missing_cluster_and_bad_arguments_give_clear_errors() {
    let home = tempfile::tempdir().unwrap();
    run(home.path(), &["store", "add"]).assert_fails(3, &["no cluster is known", "quorate up"]);
    run(home.path(), &["rolling-restart"]).assert_fails(3, &["no cluster is known"]);
    run(home.path(), &["member", "promote", "r7"]).assert_fails(1, &["r7/s4", "placement/4"]);
    run(home.path(), &["settings", "set", "replicas"]).assert_fails(1, &["NAME=VALUE"]);
}
