//! Data written by earlier releases opens without loss, and without any command. Each archive in
//! `tests/released` is the `quorate up` directory of the commit in its name. An archive whose name
//! ends in `-backup` holds only a backup, and one that ends in `-killed` has
//! [lagging replicas](killed).

mod floor;
mod killed;
mod lost_placement;

use std::path::Path;
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use quorate_client::{Dialer, TlsFiles};
use quorate_etcd::pb::{AuthenticateRequest, PutRequest, RangeRequest};
use quorate_etcd::pb::{auth_client::AuthClient, kv_client::KvClient};
use quorate_proto::memcomparable::encode;
use quorate_proto::version::{FLOOR_VERSION, KNOWN_VERSION};
use quorate_test_support::{CommandOutput, TestProcess, UpCluster, until};
use serde_json::Value;
use tonic::{Code, Request};

use crate::RECOVERY_TIMEOUT;
use crate::etcd::channel_to;
use crate::rules::{await_replicas, json};
use crate::upgrade::{listed_version, raise_version};

/// Held while a test uses the ports of the oldest archive, which several tests open.
static OLDEST_PORTS: Mutex<()> = Mutex::new(());

/// Unpacks a release's data directory. Its processes listen on fixed ports from 21090, because
/// initial placement members cannot change their addresses.
pub(crate) fn unpack(commit: &str, into: &Path) {
    let archive =
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../released/{commit}.tar.gz"));
    std::fs::create_dir_all(into).unwrap();
    let tar = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(into).status();
    assert!(tar.unwrap().success());
}

/// Starts a process on the addresses of an unpacked archive's process `index`, of which the first is
/// its only placement member. `name` is the data directory.
fn start_process(up: &UpCluster, index: usize, name: &str) -> TestProcess {
    let addresses = up.manifest_values("address");
    let listen = (addresses[index].clone(), up.manifest_values("status_address").remove(index));
    let mut process = if index == 0 {
        TestProcess::at(&up.data, "placement", name, listen, Vec::new())
    } else {
        let flags = vec![format!("--placement={}", addresses[0])];
        TestProcess::at(&up.data, "store", name, listen, flags)
    };
    process.start();
    process
}

/// Runs a command whose arguments have no spaces, and returns its output. It must succeed.
#[track_caller]
fn stdout_of(up: &UpCluster, line: &str) -> String {
    up.run(&Vec::from_iter(line.split(' '))).with_code(0).stdout
}

/// Asserts that a scan has printed the 600 keys that every archive has.
#[track_caller]
pub(crate) fn assert_numbered_keys(pairs: &str) {
    let lines: Vec<String> = (0..600).map(|n| format!("key/{n:04}\tvalue {n}")).collect();
    assert_eq!(pairs.lines().collect::<Vec<_>>(), lines);
}

/// Checks placement and every region with the CLI `run`, and returns the rows. Repeats a check only
/// if it is incomplete, because a later one would find a divergent replica rebuilt.
pub(crate) fn assert_consistent(run: impl Fn(&[&str]) -> CommandOutput) -> Vec<Value> {
    until("all replicas have caught up", RECOVERY_TIMEOUT, || {
        let output = run(&["region", "check", "all", "-o", "json"]);
        let rows: Vec<Value> = serde_json::from_str(&output.stdout).map_err(|_| &output.stderr)?;
        for row in &rows {
            assert!(row["verdict"] != "divergent" && row["verdict"] != "unresolved", "{row}");
        }
        if output.code == 0 { Ok(rows) } else { Err(output.stdout) }
    })
}

/// Unpacks an archive and starts it, which must raise its cluster version to the floor.
fn start(archive: &str) -> UpCluster {
    let up = UpCluster::new();
    unpack(archive, &up.data);
    up.up(&[]).with_code(0);
    assert_eq!(listed_version(|arguments| up.run(arguments)), FLOOR_VERSION);
    up
}

/// Raises the cluster version to the newest one, and restarts the cluster.
fn raise_and_restart(up: &UpCluster) {
    raise_version(KNOWN_VERSION, |arguments| up.run(arguments));
    up.down().with_code(0);
    up.up(&[]).with_code(0);
}

/// Asserts that a watch from a position that a release has saved gets the put that followed it. The
/// regions keep that change for an hour after the archive was made. Later the watch must report
/// `missed`, and never skip the change silently.
#[track_caller]
fn assert_watch_resumes(up: &UpCluster, saved: &str, key: &str, value: &str) {
    let revision = std::fs::read_to_string(up.data.join(saved)).unwrap();
    let output = up.run(&["kv", "watch", "--revision", revision.trim(), "--limit", "1"]);
    let expected =
        [(0, format!("put\t{key}\t{value}\n")), (2, format!("missed\t{key}\t{key}\\x00\n"))];
    let event = (output.code, output.stdout);
    assert!(expected.contains(&event), "{event:?}: {}", output.stderr);
}

/// Starts a release's cluster and checks its data.
fn open(commit: &str) -> UpCluster {
    open_with_regions(commit, 5)
}

fn open_with_regions(commit: &str, region_count: usize) -> UpCluster {
    let up = start(commit);

    // The keys were written before and after splits and merges.
    let pairs = up
        .run(&["kv", "scan", "--prefix", "key/", "--limit", "1000", "-o", "plain"])
        .with_code(0)
        .stdout;
    assert_numbered_keys(&pairs);
    let regions = up.run(&["region", "list", "-o", "plain"]).with_code(0).stdout;
    assert_eq!(regions.lines().count(), region_count, "{regions}");
    let settings = up.run(&["settings", "list", "-o", "plain"]).with_code(0).stdout;
    assert!(settings.contains("\nmerge.min_age_ms\t7200000\t"), "{settings}");
    assert_consistent(|arguments| up.run(arguments));

    up
}

/// Checks the counter, the TTL and the transaction, in the cluster and in its restored backup.
fn check_cluster_and_restored_backup(up: &UpCluster) {
    let stdout_of = |arguments: &[&str]| up.run(arguments).with_code(0).stdout;
    assert_eq!(stdout_of(&["kv", "get", "visits"]), "42\n");
    let backups = up.data.join("backups");
    stdout_of(&["backup", "restore", backups.to_str().unwrap(), "latest", "--into-prefix", "old/"]);
    for prefix in ["", "old/"] {
        let key = |name: &str| format!("{prefix}{name}");
        assert_eq!(stdout_of(&["kv", "get", &key("key/0599")]), "value 599\n");
        // The TTL was 50 years.
        let left = stdout_of(&["kv", "ttl", &key("lease")]);
        assert!(left.trim().parse::<u64>().is_ok_and(|seconds| seconds > 0), "{left}");
        let versions = stdout_of(&["txn", "show", &key("txn0000000000003"), "-o", "plain"]);
        assert!(versions.ends_with("\tT\\x9d%\\xaa\\x94\\xd5!\\x05\n"), "{versions}");
    }
    // A repository keeps its format, so that new backups can share its chunks.
    let created = stdout_of(&["backup", "create", backups.to_str().unwrap(), "-o", "plain"]);
    let manifest = backups.join("backups").join(created.split('\t').next().unwrap());
    assert!(std::fs::read(manifest).unwrap().starts_with(b"{\"format\":1,"));
    stdout_of(&["backup", "verify", backups.to_str().unwrap()]);
}

/// The archive has a quota of each kind, and a repository with a base and a change log. Only that
/// log has the key `logged`.
#[test]
fn version_19_cluster_keeps_its_quotas_and_extends_its_repository() {
    let up = open_with_regions("7ef75302", 6);
    let stdout_of = |arguments: &[&str]| up.run(arguments).with_code(0).stdout;
    let checksum = || stdout_of(&["kv", "checksum", "--prefix", "key/"]);
    let computed_by_client = checksum();
    assert!(stdout_of(&["kv", "export", "--prefix", "lease"]).contains("\t\\expires="));
    check_upgrade(&up);
    assert_eq!(checksum(), computed_by_client);
    let quotas = json(&up, &["quota", "list"]);
    let counts = Vec::from_iter(quotas.as_array().unwrap().iter().map(|it| &it["counts"]));
    assert_eq!(counts, ["live", "used"]);

    let repository = up.data.join("backups").display().to_string();
    let restore = |prefix: &str| {
        stdout_of(&["backup", "restore", &repository, "latest", "--into-prefix", prefix]);
        assert_eq!(stdout_of(&["kv", "get", &format!("{prefix}logged")]), "raw\n");
        stdout_of(&["kv", "get", "--txn", &format!("{prefix}account")])
    };
    assert_eq!(restore("old/"), "before\n");
    stdout_of(&["backup", "create", &repository]);
    stdout_of(&["backup", "verify", &repository]);
    assert_eq!(restore("new/"), "after\n");
}

/// The archive has a rule for one voter of `patients/`, an exceeded quota for `full/`, and a quota of
/// 10 KB for `logs/`, which holds one value of 2 KB. The name `vault` has a password, and may write
/// etcd's keys under `/vault/`. There are no certificates, which would expire: `up` creates them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn version_18_cluster_keeps_its_rule_quotas_and_password() {
    let up = open_with_regions("23376213", 11);
    let run = |line: &str| up.run(&Vec::from_iter(line.split(' ')));
    let gateway = up.manifest_values("address").pop().unwrap();
    let dialer = Dialer::tls(TlsFiles::new(up.data.join("certs/ca.crt"))).unwrap();
    let check = async || {
        await_replicas(
            &up,
            &[(b"patients/1".into(), 1), (encode(b"patients/1"), 1), (b"q".into(), 3)],
        );
        assert_eq!(run("kv get --txn patients/1").stdout, "txn\n");

        run("kv put full/2 v").assert_fails(1, &["quota exceeded"]);

        let channel = dialer.dial(&gateway).await.unwrap();
        let log_in = async |password: &str| {
            let request = AuthenticateRequest { name: "vault".into(), password: password.into() };
            AuthClient::new(channel.clone()).authenticate(request).await
        };
        let token = log_in("test-only").await.unwrap().into_inner().token;
        for (key, expected) in [("/vault/1", None), ("/other", Some(Code::PermissionDenied))] {
            let mut request = Request::new(PutRequest { key: key.into(), ..PutRequest::default() });
            request.metadata_mut().insert("token", token.parse().unwrap());
            let result = KvClient::new(channel.clone()).put(request).await;
            assert_eq!(result.err().map(|status| status.code()), expected);
        }
        assert_eq!(log_in("wrong").await.unwrap_err().code(), Code::InvalidArgument);
    };
    check().await;
    // The raise to the floor converts the quotas, as an administrator's raise does.
    until("the quotas limit live data", RECOVERY_TIMEOUT, || {
        let quotas = json(&up, &["quota", "list"]);
        let counts = Vec::from_iter(quotas.as_array().unwrap().iter().map(|it| &it["counts"]));
        if counts == ["live", "live"] { Ok(()) } else { Err(quotas.to_string()) }
    });
    check_upgrade(&up);
    check().await;
}

/// The archive has two rules for one voter: one for `patients/`, and one for the transactional keys
/// under `sessions/`, with bounds that were encoded by hand.
#[test]
fn version_17_cluster_moves_no_data_until_its_rules_are_corrected() {
    let up = open_with_regions("19b8596d", 7);
    let run = |line: &str| up.run(&Vec::from_iter(line.split(' '))).with_code(0);
    let settled = || json(&up, &["status", "--wait-settled=60"]);
    // Any split, merge or move would raise an epoch.
    let assert_nothing_moved = || {
        let status = settled();
        let regions = json(&up, &["region", "list"]);
        let epochs = Vec::from_iter(regions.as_array().unwrap().iter().map(|it| &it["epoch"]));
        assert_eq!(epochs, ["1.2", "1.6", "9.6", "1.6", "5.6", "1.6", "1.1"]);
        assert_eq!(status["health"], "HEALTHY");
        let keys = r#"from "patients/" to "patients0""#;
        let warning = format!("the rule `1 voter {keys}` misses the transactional keys {keys}");
        assert_eq!(status["rule_warnings"], serde_json::json!([warning]));
        status["advice"].to_string()
    };
    assert_nothing_moved();

    let settings = json(&up, &["settings", "list"]);
    let mut settings = settings.as_array().unwrap().iter();
    let rules = settings.find(|it| it["setting"] == "placement.rules").unwrap()["value"].clone();
    let set_rules = |more: &str| {
        let setting = format!("placement.rules={}{more}", rules.as_str().unwrap());
        up.run(&["settings", "set", &setting]).with_code(0).stderr
    };
    let raise = format!("settings set cluster_version={KNOWN_VERSION}");
    up.run(&Vec::from_iter(raise.split(' '))).assert_fails(1, &["correct-rules", "`for raw`"]);
    assert!(set_rules("").contains("misses the transactional keys"));
    let ranges = run("settings correct-rules --dry-run -o plain").stdout;
    assert!(
        ranges.starts_with("from \"patients/\" to \"patients0\"\t") && ranges.lines().count() == 1
    );
    assert!(assert_nothing_moved().contains("run `quorate settings correct-rules`"));

    set_rules(r#"; 1 voter from "invoices/" to "invoices0""#);
    let replicas = |patients| {
        [
            (b"patients/1".to_vec(), 1),
            (encode(b"patients/1"), patients),
            (b"sessions/1".to_vec(), 3),
            (encode(b"sessions/1"), 1),
            (encode(b"invoices/1"), 1),
        ]
    };
    settled();
    await_replicas(&up, &replicas(3));
    assert_eq!(run("settings correct-rules -o plain").stdout, ranges);
    await_replicas(&up, &replicas(1));
    assert_eq!(settled()["rule_warnings"], serde_json::json!([]));
    check_upgrade(&up);
    await_replicas(&up, &replicas(1));
    assert_eq!(run("kv get --txn patients/1").stdout, "txn\n");
}

/// The archive has a fourth store with three learners: one for a rule, and two that were added on
/// request. Balancing is paused.
#[test]
fn version_16_cluster_keeps_its_data_and_its_learners_until_they_are_pruned() {
    let up = check_upgrade_with_feed("f6be2c8c");
    let learners = || stdout_of(&up, "region list -o plain").matches("(learner)").count();
    let status = || up.run(&["status", "-o", "plain"]).stdout;
    let advice = "2 learners of unknown purpose that no rule needs, run `quorate member prune`";
    assert!(status().contains(advice), "{}", status());
    assert_eq!(learners(), 3);
    up.run(&["member", "prune", "s999999"]).assert_fails(1, &["s999999 is not known"]);
    assert_eq!(stdout_of(&up, "member prune -o plain"), "2\n");
    until("only the rule's learner is left", RECOVERY_TIMEOUT, || match learners() {
        1 => Ok(()),
        _ => Err(stdout_of(&up, "member list")),
    });
    assert!(!status().contains("prune"), "{}", status());
}

/// The archive was made after `kill -9`. It also has a gateway, through which the key `config` was
/// written twice.
#[tokio::test]
async fn version_15_cluster_keeps_its_data_through_the_upgrade() {
    let up = check_upgrade_with_feed("b549c41e");
    let gateway = up.manifest_values("address").pop().unwrap();
    let request = RangeRequest { key: "config".into(), ..RangeRequest::default() };
    let found = KvClient::new(channel_to(&gateway)).range(request).await.unwrap().into_inner().kvs;
    assert_eq!((&found[0].value[..], found[0].version), (&b"before"[..], 2));
}

#[test]
fn version_14_cluster_keeps_its_data_through_the_upgrade() {
    check_upgrade_with_feed("1fae998");
}

#[test]
fn version_13_cluster_keeps_its_data_through_the_upgrade() {
    check_upgrade_with_feed("321d519");
}

#[test]
fn version_12_cluster_keeps_its_data_through_the_upgrade() {
    check_upgrade_with_feed("617739b");
}

/// The archive also has a transactional key, a value in a blob file, and a journal that has been
/// through a split and a merge.
fn check_upgrade_with_feed(commit: &str) -> UpCluster {
    let up = open(commit);
    check_upgrade(&up);
    up
}

/// Raises the cluster version and restarts the cluster, under a change feed.
fn check_upgrade(up: &UpCluster) {
    let check = || {
        assert_eq!(stdout_of(up, "kv get --txn account"), "before\n");
        assert_eq!(stdout_of(up, "kv get large --raw"), "v".repeat(100_000));
        assert_eq!(stdout_of(up, "kv get key/0599"), "value 599\n");
        assert!(stdout_of(up, "kv ttl lease").trim().parse::<u64>().unwrap() > 0);
    };
    check();
    // A feed that starts before the upgrade resumes after it.
    let watch_stderr =
        up.run(&["kv", "watch", "--txn", "account", "--limit", "0"]).with_code(0).stderr;
    let position = &watch_stderr[watch_stderr.rfind("--").unwrap()..];
    raise_and_restart(up);
    check();
    stdout_of(up, "kv put --txn account after");
    let commit =
        stdout_of(up, &format!("kv watch --txn account --previous --limit 1 {}", position.trim()));
    assert!(commit.starts_with("put\taccount\tafter\tbefore\n"), "{commit}");
}

/// This archive also has a transactional key, and an encrypted backup (format 3) with its key.
#[test]
fn version_11_cluster_has_a_change_feed_and_restores_its_backup() {
    let up = open("e8b9ba6");
    let run = |line: &str| up.run(&Vec::from_iter(line.split(' ')));
    let watch_stderr = run("kv watch --txn --limit 0").with_code(0).stderr;
    run("kv put --txn account after").with_code(0);
    let after = watch_stderr.split_whitespace().last().unwrap();
    let commit = run(&format!("kv watch --txn --previous --limit 1 --after {after}")).stdout;
    assert!(commit.starts_with("put\taccount\tafter\tbefore\n"), "{commit}");

    let [vault, key] = ["vault", "test-only.key"].map(|it| up.data.join(it).display().to_string());
    up.run(&["backup", "restore", &vault, "latest", "--key-file", &key, "--into-prefix", "old/"])
        .with_code(0);
    assert_eq!(run("kv get --txn old/account").stdout, "before\n");
    assert_eq!(run("kv get old/key/0599").stdout, "value 599\n");
}

/// In this archive `watched/a` and `watched/z` were watched, but `watched/m` between them was not.
/// `revisions` holds the positions at which the two watches ended.
#[test]
fn version_10_cluster_upgrades_with_disjoint_watched_keys() {
    let up = open("0219d16");
    let put = |key: &str, value| up.run(&["kv", "put", key, value]).with_code(0);
    let next = |revision: &str| up.run(&["kv", "watch", "--revision", revision, "--limit", "1"]);
    for name in ["a", "z"] {
        let key = format!("watched/{name}");
        put(&key, "after");
        assert_watch_resumes(&up, &format!("revisions/{name}"), &key, "after");
    }
    assert_eq!(up.run(&["kv", "get", "watched/m"]).with_code(0).stdout, "before\n");
    for key in ["watched/m", "watched/a", "watched/z"] {
        let watch_stderr = up.run(&["kv", "watch", key, "--limit", "0"]).with_code(0).stderr;
        put(key, "anew");
        let event = next(watch_stderr.split_whitespace().last().unwrap()).with_code(0).stdout;
        assert_eq!(event, format!("put\t{key}\tanew\n"));
    }
    check_cluster_and_restored_backup(&up);
}

/// The backup's raw keys are in a compressed chunk, and its transactional keys in an uncompressed
/// one.
#[test]
fn a_backup_of_format_2_is_restored() {
    let up = UpCluster::new();
    up.first_up(1, 3).with_code(0);
    unpack("8b91ee6-backup", &up.data);
    let stdout_of = |arguments: &[&str]| up.run(arguments).with_code(0).stdout;
    stdout_of(&["backup", "restore", up.data.join("backups").to_str().unwrap(), "latest"]);
    let pairs = stdout_of(&["kv", "scan", "--prefix", "key/", "--limit", "1000", "-o", "plain"]);
    assert_numbered_keys(&pairs);
    let left = stdout_of(&["kv", "ttl", "lease"]);
    assert!(left.trim().parse::<u64>().is_ok_and(|seconds| seconds > 0), "{left}");
    let versions = stdout_of(&["txn", "show", "key0000000000003", "-o", "plain"]);
    assert!(versions.contains("\t>\\xe8\\xdeH1"), "{versions}");
}

#[test]
fn a_cluster_of_version_9_keeps_expiries_and_transactions_and_so_does_its_backup() {
    check_cluster_and_restored_backup(&open("21a1103"));
}

#[test]
fn version_7_cluster_has_counters_and_ttls() {
    let up = open("09dba6d");
    up.run(&["kv", "put", "visits", "41"]).with_code(0);
    let increment = ["kv", "incr", "visits", "--operation", "first", "-o", "plain"];
    let assert_incremented_once = || assert_eq!(up.run(&increment).with_code(0).stdout, "42\n");
    assert_incremented_once();
    up.run(&["kv", "put", "session", "ada", "--ttl", "1day"]).with_code(0);
    raise_and_restart(&up);
    assert_incremented_once();
    let left = up.run(&["kv", "ttl", "session"]).with_code(0).stdout;
    assert!(left.trim().parse::<u64>().is_ok_and(|seconds| seconds > 0), "{left}");
    up.run(&["settings", "set", &format!("cluster_version={FLOOR_VERSION}")])
        .assert_fails(1, &["cannot be lowered"]);
}

#[test]
fn version_6_cluster_has_transactions() {
    let up = open("b60c4ca");
    up.run(&["bench", "--target", "transactions", "--keys", "50", "--load", "--prepare"])
        .with_code(0);
    raise_and_restart(&up);
    assert_eq!(up.run(&["kv", "get", "large", "--raw"]).with_code(0).stdout.len(), 2 << 20);
}

#[test]
fn version_5_cluster_takes_large_values() {
    let _ports = OLDEST_PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    let up = open("f1725df");
    // That release limited values to 1 MiB.
    let large = up.home().join("large");
    std::fs::write(&large, vec![b'v'; 2 << 20]).unwrap();
    stdout_of(&up, "kv put large --file large");
    raise_and_restart(&up);
    assert_eq!(up.run(&["kv", "get", "large", "--raw"]).with_code(0).stdout.len(), 2 << 20);
    assert_eq!(up.run(&["kv", "get", "key/0599"]).with_code(0).stdout, "value 599\n");
}
