//! Log entries of earlier releases have the same effect when this release applies them.
//!
//! `scripts/archive-killed.sh` writes the archives. It kills `placement-3` and `store-3` early, makes
//! changes of many kinds, and then kills the other processes. On opening, the two lagging processes
//! apply the entries that the others have applied with the earlier release.

use quorate_engine::{Cf, Reader as _, RocksEngine, RocksOptions};
use quorate_proto::limits::KNOWN_VERSION;
use quorate_test_support::{UpCluster, until};

use super::{assert_consistent, assert_numbered_keys, stdout_of, unpack};
use crate::RECOVERY_TIMEOUT;
use crate::rules::json;
use crate::security::{dialer, https};

#[test]
fn replicas_of_version_18_agree_after_a_replay() {
    let up = open_lagging("23376213");
    assert_replicas_agree(&up);
    check_data(&up);
    upgrade(&up);
    check_data(&up);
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
    let up = UpCluster::new();
    unpack(&archive, &up.data);
    up.up(&[]).with_code(0);
    up
}

/// Raises the cluster version and restarts the cluster, and compares the replicas after each.
fn upgrade(up: &UpCluster) {
    until("all processes have responded, and the version is raised", RECOVERY_TIMEOUT, || {
        let output = up.run(&["settings", "set", &format!("cluster_version={KNOWN_VERSION}")]);
        if output.code == 0 { Ok(()) } else { Err(output.stderr) }
    });
    assert_replicas_agree(up);
    up.down().with_code(0);
    up.up(&[]).with_code(0);
    assert_replicas_agree(up);
}

/// Asserts that the three replicas of placement and of each region have the same checksum, and that
/// none of them got its state from a snapshot since its process started.
fn assert_replicas_agree(up: &UpCluster) {
    let rows = assert_consistent(up, &[]);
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

/// Checks what the script has written.
fn check_data(up: &UpCluster) {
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

    assert_eq!(stdout_of(up, "kv get --txn account"), "before\n");
    for keys in ["--prefix range/", "--prefix cart/ --txn", r"--prefix r\x00\x00\x02"] {
        assert_eq!(stdout_of(up, &format!("kv scan {keys} -o plain")), "");
    }
    assert_eq!(column(up, "keyspace", "name"), ["DEFAULT", "kept"]);
    assert_eq!(column(up, "password", "name"), ["shop"]);
    assert_eq!(column(up, "quota", "prefix"), ["shop/"]);
}

/// Returns one column of a command's `list`.
#[track_caller]
fn column(up: &UpCluster, command: &str, name: &str) -> Vec<String> {
    let rows = json(up, &[command, "list"]);
    let cells = rows.as_array().unwrap().iter().map(|row| row[name].as_str().unwrap_or_default());
    cells.map(str::to_owned).collect()
}
