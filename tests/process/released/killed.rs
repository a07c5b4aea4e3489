//! Log entries of earlier releases have the same effect when this release applies them.
//!
//! `scripts/archive-killed.sh` writes the archives. It kills `placement-3` and `store-3` early, makes
//! changes of many kinds, and then kills the other processes. On opening, the two lagging processes
//! apply the entries that the others have applied with the earlier release.

use quorate_engine::{Cf, Reader as _, RocksEngine, RocksOptions};
use quorate_etcd::pb::{LeaseTimeToLiveRequest, RangeRequest};
use quorate_etcd::pb::{kv_client::KvClient, lease_client::LeaseClient};
use quorate_test_support::{UpCluster, free_ports};

use super::{
    assert_consistent, assert_numbered_keys, assert_watch_resumes, raise_and_restart, start,
    stdout_of, unpack,
};
use crate::etcd::session::call;
use crate::rules::json;
use crate::security::{dialer, https};

#[test]
fn replicas_of_version_9_agree_after_a_replay() {
    check_replay("21a1103", check_data_of_version_9);
}

#[test]
fn replicas_of_version_12_agree_after_a_replay() {
    check_replay("617739b", |up| {
        check_data_of_version_12(up);
        // That release accepted this grant, although the keyspace was being removed.
        assert!(column(up, "role", "name").contains(&"stale".to_owned()));
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_of_version_18_agree_after_a_replay() {
    let up = check_replay("23376213", |up| {
        check_data_of_version_12(up);
        assert_eq!(column(up, "password", "name"), ["shop"]);
        assert_eq!(column(up, "quota", "prefix"), ["shop/"]);
    });
    check_etcds_keys(&up).await;
}

/// Compares the replicas and checks the data, before and after the cluster version is raised.
fn check_replay(commit: &str, check_data: impl Fn(&UpCluster)) -> UpCluster {
    let up = open_lagging(commit);
    assert_replicas_agree(&up);
    check_data(&up);
    raise_and_restart(&up);
    assert_replicas_agree(&up);
    check_data(&up);
    up
}

/// Starts a release's cluster, after asserting that only the third process of each role lags.
fn open_lagging(commit: &str) -> UpCluster {
    let archive = format!("{commit}-killed");
    // Opening an engine recovers its WAL, so this inspects a copy.
    let copy = tempfile::tempdir().unwrap();
    unpack(&archive, copy.path());
    for (role, key) in [("placement", "settings"), ("store", "late")] {
        let has_applied = [1, 2, 3].map(|number| {
            let data = copy.path().join(format!("{role}-{number}"));
            let engine = RocksEngine::open(&data, &RocksOptions::default()).unwrap();
            engine.get(Cf::Data, key.as_bytes()).unwrap().is_some()
        });
        assert_eq!(has_applied, [true, true, false], "{role}");
    }
    start(&archive)
}

/// Asserts that the three replicas of placement and of each region have the same checksum, and that
/// none of them got its state from a snapshot since its process started.
fn assert_replicas_agree(up: &UpCluster) {
    let rows = assert_consistent(|arguments| up.run(arguments));
    assert!(rows.iter().any(|row| row["region"] == "placement"), "{rows:?}");
    for row in &rows {
        assert_eq!(row["checked"].as_array().unwrap().len(), 3, "{row}");
    }
    let admin = dialer(&up.data.join("certs"), "admin");
    let status_addresses = up.manifest_values("status_address");
    for (number, address) in (1..=3).zip(&status_addresses[3..]) {
        // Only stores have a metric for this.
        let log = up.data.join(format!("logs/placement-{number}.log"));
        let log = std::fs::read_to_string(log).unwrap();
        assert!(!log.contains("installed a snapshot"), "{log}");
        let metrics = https(&admin, address, "/metrics");
        let name = "quorate_raft_snapshots_installed_total ";
        let installed = metrics.lines().find_map(|line| line.strip_prefix(name));
        assert_eq!(installed, Some("0"), "snapshots that store-{number} installed");
    }
}

/// Checks what the script writes with every release.
fn check_data_of_version_9(up: &UpCluster) {
    assert_numbered_keys(&stdout_of(up, "kv scan --prefix key/ --limit 1000 -o plain"));
    let watched = stdout_of(up, "kv scan --prefix watched/ -o plain");
    assert_eq!(watched, "watched/m\tbefore\nwatched/z\tafter\n");
    for (key, value) in [("late", "before\n"), ("lock", "bob\n"), ("visits", "42\n")] {
        assert_eq!(stdout_of(up, &format!("kv get {key}")), value);
    }
    assert_eq!(stdout_of(up, "kv scan --prefix deleted -o plain"), "");
    assert_eq!(stdout_of(up, "kv get large --raw"), "v".repeat(100_000));
    // The TTL was 50 years.
    assert!(stdout_of(up, "kv ttl lease").trim().parse::<u64>().unwrap() > 0);
    assert_eq!(stdout_of(up, "kv scan --txn --prefix key -o plain").lines().count(), 20);

    // The region from `key/0400` was merged, and its target was split afterwards.
    let mut starts = column(up, "region", "start");
    starts.retain(|start| start.starts_with("key/0"));
    assert_eq!(starts, ["key/0200", "key/0300", "key/0500"]);
    let settings = stdout_of(up, "settings list -o plain");
    assert!(settings.contains("\nmerge.min_age_ms\t7200000\t"), "{settings}");
    assert!(settings.contains(r#"3 voters from "rule/" to "rule0""#), "{settings}");
    let roles = stdout_of(up, "role list -o plain");
    assert!(roles.contains("shop\twrite\tshop/\n") && !roles.contains("news/"), "{roles}");
    assert_watch_resumes(up, "positions/watch", "followed", "watch");
}

/// Checks what the script writes from version 12 on.
fn check_data_of_version_12(up: &UpCluster) {
    check_data_of_version_9(up);
    assert_eq!(stdout_of(up, "kv get --txn account"), "before\n");
    for keys in ["--prefix range/", "--prefix cart/ --txn", r"--prefix r\x00\x00\x02"] {
        assert_eq!(stdout_of(up, &format!("kv scan {keys} -o plain")), "");
    }
    assert_eq!(column(up, "keyspace", "name"), ["DEFAULT", "kept"]);

    // GC passes the position a year after the archive was made.
    let position = std::fs::read_to_string(up.data.join("positions/feed")).unwrap();
    let watch = ["kv", "watch", "--txn", "followed", "--limit=1", "--after", position.trim()];
    let output = up.run(&watch);
    let is_too_old = output.code != 0 && output.stderr.contains("safe point");
    assert!(output.stdout.starts_with("put\tfollowed\tfeed\n") || is_too_old, "{output:?}");
}

/// Starts a gateway, and checks the keys and the lease that the script has written in layout 2.
async fn check_etcds_keys(up: &UpCluster) {
    let port = free_ports(0);
    up.up(&["--etcd", &format!("--etcd-port={port}")]).with_code(0);
    let admin = dialer(&up.data.join("certs"), "admin");
    let channel = admin.dial(&format!("127.0.0.1:{port}")).await.unwrap();

    let range = RangeRequest { key: "config".into(), ..RangeRequest::default() };
    let found = call(async || KvClient::new(channel.clone()).range(range.clone()).await);
    let found = found.await.unwrap().kvs;
    assert_eq!((&found[0].value[..], found[0].version), (&b"two"[..], 2));

    let request = LeaseTimeToLiveRequest { id: 7, keys: true };
    let lease = call(async || LeaseClient::new(channel.clone()).lease_time_to_live(request).await);
    assert_eq!(lease.await.unwrap().keys, ["leased"]);
}

/// Returns one column of a command's `list`.
#[track_caller]
fn column(up: &UpCluster, command: &str, name: &str) -> Vec<String> {
    let rows = json(up, &[command, "list"]);
    let cells = rows.as_array().unwrap().iter().map(|row| row[name].as_str().unwrap_or_default());
    cells.map(str::to_owned).collect()
}
