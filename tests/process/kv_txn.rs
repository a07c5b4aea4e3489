//! `quorate kv` on transactional keys, reads as of a past time, and range deletion.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use bytes::Bytes;
use quorate_client::Client;
use quorate_proto::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use quorate_test_support::{Cluster, ClusterShape, eventually, until};

use crate::RECOVERY_TIMEOUT;
use crate::interactive::{InteractiveCommand, script, sh};
use crate::kv::{kv, kv_json};
use crate::terminal::LINE_EDITOR_START;

/// Enough records for several pages of a scan.
const RECORDS: usize = 3_500;

/// Starts a cluster and imports transactional keys under `f/`. Also returns them as TSV.
async fn start() -> (Cluster, Client, String) {
    let cluster = Cluster::start(ClusterShape::small()).await;
    // No memcomparable key lies between the first two boundaries, so that region can hold no
    // transactional key.
    let boundaries = ["f/0300", "f/0300\0", "f/2000 and more", "f/3490"].map(Bytes::from);
    cluster.split(&cluster.placement().await, boundaries.into()).await;
    let records: String = (0..RECORDS).map(|n| format!("f/{n:04}\t\\xff{n:0200}\n")).collect();
    fs::write(cluster.home().join("in.tsv"), &records).unwrap();
    assert_eq!(kv_json(&cluster, "import in.tsv --txn --verify", 0)["verified"], RECORDS);
    let client = cluster.client().await;
    (cluster, client, records)
}

#[track_caller]
fn assert_kv_fails(cluster: &Cluster, line: &str, fragments: &[&str]) {
    let output = sh(cluster, &format!("$Q kv {line}"));
    assert_eq!(output.stdout, "", "{line}");
    output.assert_fails(1, fragments);
}

/// Starts an export that the kernel kills at a file size limit, after its first checkpoint.
fn interrupt_export(cluster: &Cluster, arguments: &str) {
    sh(cluster, &format!("ulimit -c 0; ulimit -f 40; exec $Q kv export {arguments}")).with_code(-1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactional_keys_are_read_and_written() {
    let (cluster, client, records) = start().await;
    scans_cross_regions_in_both_directions(&cluster, &records);
    raw_and_transactional_keys_are_separate(&cluster, &client).await;
    past_values_are_readable(&cluster, &client).await;
    a_resumed_export_keeps_its_snapshot(&cluster);
    imports_leave_no_locks(&cluster, &client).await;
    extreme_keys_are_scanned_and_deleted(&cluster).await;
}

fn scans_cross_regions_in_both_directions(cluster: &Cluster, records: &str) {
    let lines: Vec<_> = records.lines().collect();
    for (range, expected) in [
        ("", &lines[..]),
        ("--prefix f/20", &lines[2000..2100]),
        ("f/0290 f/0300", &lines[290..300]),
        (r"f/0300 'f/0300\x00'", &lines[300..301]),
        ("f/0300 f/0300", &[]),
    ] {
        let scan = |flag| kv(cluster, &format!("scan --txn --all {range} {flag}"), 0);
        assert!(scan("").lines().eq(expected.iter().copied()), "{range}");
        assert!(scan("--reverse").lines().rev().eq(expected.iter().copied()), "{range}");
    }
    assert_eq!(kv(cluster, "scan --txn --reverse --limit 1", 0).trim_end(), lines[RECORDS - 1]);
    assert_eq!(kv(cluster, "scan --raw-keys", 0), "");
    kv(cluster, "import in.tsv", 0);
    assert_eq!(kv(cluster, "checksum --txn", 0), kv(cluster, "checksum", 0));
}

async fn raw_and_transactional_keys_are_separate(cluster: &Cluster, client: &Client) {
    kv(cluster, "put --txn k txn", 0);
    let holder = client.begin().await.unwrap();
    assert_eq!(holder.get_for_update("k").await.unwrap().unwrap(), "txn");
    assert_kv_fails(
        cluster,
        "get k -o json",
        &["no value under k; it exists as a transactional key"],
    );
    holder.rollback().unwrap();
    kv(cluster, "put k raw", 0);
    assert_eq!(sh(cluster, r"printf 'get k --txn\nget k' | $Q kv shell").stdout, "txn\nraw\n");
    let region = client.locate("k").await.unwrap().region.id;
    let deleted = sh(cluster, "$Q kv delete --txn k -v").with_code(0);
    assert!(deleted.stderr.starts_with(&format!("region {region},")), "{deleted:?}");
    assert_kv_fails(cluster, "get --txn k", &["it exists as a raw key"]);
    kv(cluster, "delete k", 0);
    assert_eq!(sh(cluster, "$Q kv get k").stderr, "quorate: no value under k\n");
    for line in ["put k v --ttl 5", "delete k --operation x", "scan --read stale"] {
        assert_kv_fails(cluster, &format!("{line} --txn"), &["cannot be used with"]);
    }
    assert_kv_fails(cluster, "get k --at 5m", &["required", "--txn"]);
    assert_kv_fails(cluster, "get k --at 5m --read stale", &["cannot be used with"]);
}

async fn past_values_are_readable(cluster: &Cluster, client: &Client) {
    kv(cluster, "put --txn p old", 0);
    let old = client.key_versions("p", 1).await.unwrap()[0].committed;
    let (seconds, ms) = (old.physical_ms / 1_000, old.physical_ms % 1_000);
    let flag = if cfg!(target_os = "linux") { "-d @" } else { "-r " };
    let date = format!("TZ=XXX-2 date {flag}{seconds} '+%F %T.{ms:03}000000+02:00'");
    let time = sh(cluster, &date).with_code(0).stdout;
    while client.placement().timestamp().await.unwrap().physical_ms == old.physical_ms {}
    kv(cluster, "put --txn p new", 0);
    for at in [old.as_u64().to_string(), time] {
        assert_eq!(kv(cluster, &format!("get --txn p --at '{at}'"), 0), "old\n");
        assert_eq!(kv(cluster, &format!("scan --txn p q --at '{at}'"), 0), "p\told\n");
    }
    assert_eq!(kv(cluster, "get --txn p --at 0s", 0), "new\n");
    assert_kv_fails(
        cluster,
        &format!("get --txn p --at {}", old.as_u64() - 1),
        &["no value under p as of"],
    );
    assert_kv_fails(cluster, "get --txn p --at -30m", &["no value under p as of 30m ago"]);
    assert_kv_fails(cluster, "export late --txn --at 2999-01-01T00:00:00Z", &["is in the future"]);
    assert!(!cluster.home().join("late.partial").exists());
}

fn a_resumed_export_keeps_its_snapshot(cluster: &Cluster) {
    let before = kv(cluster, "checksum --txn", 0);
    for file in ["out.tsv", "out.csv", "out.jsonl"] {
        interrupt_export(cluster, &format!("{file} --txn"));
        kv(cluster, "put --txn f/3000 changed", 0);
        for other in ["", "--txn --at 1s"] {
            assert_kv_fails(
                cluster,
                &format!("export {file} --resume {other}"),
                &["cannot resume"],
            );
        }
        let at = &kv_json(cluster, &format!("export {file} --txn --resume"), 0)["snapshot"];
        assert_eq!(kv(cluster, &format!("checksum --txn --at {at}"), 0), before);
        assert_ne!(kv(cluster, "checksum --txn", 0), before);
        kv(cluster, &format!("import {file} --txn"), 0);
        assert_eq!(kv(cluster, "checksum --txn", 0), before, "{file}");
    }
}

async fn imports_leave_no_locks(cluster: &Cluster, client: &Client) {
    fs::write(cluster.home().join("bad.tsv"), "a\t1\nz\t1\nbad\na\t2\nz\t2\n").unwrap();
    kv(cluster, "import bad.tsv --txn --strict", 1);
    assert_kv_fails(cluster, "import bad.tsv --resume", &["cannot resume"]);
    assert_eq!(kv_json(cluster, "import bad.tsv --txn --resume", 2)["records"], 2);
    assert_eq!(client.txn_locks("", "", 10).await.unwrap(), []);

    // The import ends a batch when a key (`a`) repeats. That batch must commit although the input
    // stays open.
    let mut import = InteractiveCommand::piped(cluster, "$Q kv import - --txn");
    import.send("a\t3\nz\t3\na\t4\n");
    until("the first batch is committed", RECOVERY_TIMEOUT, || {
        let value = kv(cluster, "get --txn z", 0);
        (value == "3\n").then_some(()).ok_or(value)
    });
}

async fn extreme_keys_are_scanned_and_deleted(cluster: &Cluster) {
    let longest = r"\xff".repeat(MAX_KEY_BYTES);
    fs::write(cluster.home().join("large"), vec![b'v'; MAX_VALUE_BYTES]).unwrap();
    kv(cluster, &format!("put --txn '{longest}' --file large -v"), 0);
    let last = kv(cluster, "scan --txn --reverse --limit 1", 0);
    assert_eq!(last.len(), longest.len() + MAX_VALUE_BYTES + 2);

    let tikv = tikv_client::TransactionClient::new(cluster.placement_addresses()).await.unwrap();
    let mut txn = tikv.begin_optimistic().await.unwrap();
    txn.put(Vec::new(), "empty").await.unwrap();
    txn.commit().await.unwrap();
    // The empty key is the last of the 16 pairs of the first page.
    assert_eq!(kv(cluster, "scan --txn --reverse '' f/0014", 0).lines().count(), 16);
    kv(cluster, "delete-range --txn --all --yes", 0);
    assert_eq!(kv(cluster, "scan --txn", 0), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn range_deletion_needs_confirmation_and_keeps_history() {
    let (cluster, client, records) = start().await;
    let cluster = &cluster;
    kv(cluster, "import in.tsv", 0);
    let counts = || {
        ["checksum --raw-keys", "checksum --txn"]
            .map(|line| kv_json(cluster, line, 0)["keys"].take())
    };

    // The command does not wait for confirmation if stdin is a pipe, or if stderr is redirected so
    // that the prompt is invisible.
    let mut piped = InteractiveCommand::piped(cluster, "$Q kv delete-range --all");
    piped.expect("add --yes to delete all raw keys");
    assert_eq!(piped.wait_for_exit(), Some(1));
    let hidden = "sh -c '$Q kv delete-range --all 2>/dev/null'";
    assert_eq!(InteractiveCommand::on_terminal(cluster, hidden).wait_for_exit(), Some(1));
    sh(cluster, r"printf 'delete-range --all\ny\n' | $Q kv shell").assert_fails(1, &["--yes"]);
    for (answer, code) in [("\r", 1), ("no\r", 1), ("\x04", 1), ("Y\r", 0)] {
        let mut command =
            InteractiveCommand::on_terminal(cluster, "$Q kv delete-range f/0200 f/0400");
        command.expect("the raw keys from f/0200 up to f/0400 (200 keys)?");
        assert_eq!(command.send(answer).wait_for_exit(), Some(code));
    }
    assert_eq!(counts(), [RECORDS - 200, RECORDS]);

    let deleted = kv_json(cluster, "delete-range --txn f/0001 f/3499 --yes", 0);
    assert_eq!(deleted["deleted"], RECORDS - 2);
    assert_eq!(client.txn_locks("", "", 10).await.unwrap(), []);
    assert_eq!(counts(), [RECORDS - 200, 2]);
    kv(cluster, &format!("export --txn --at {} | $Q kv import - --txn", deleted["snapshot"]), 0);
    assert!(kv(cluster, "export --txn", 0) == records);
    kv(cluster, "delete-range --prefix f/ --yes", 0);

    let mut shell = InteractiveCommand::on_terminal(cluster, "$Q kv shell");
    shell.expect(LINE_EDITOR_START);
    shell.send("delete-range --txn --prefix \t").expect("--prefix f/");
    shell.send("\r").expect("[y/N]");
    shell.send("\x03").expect(LINE_EDITOR_START);
    shell.send("delete-range --txn --prefix f/1\r").expect("[y/N]");
    shell.send("yes\r").expect("deleted the transactional keys with the prefix f/1 (1000 keys)");
    assert_eq!(counts(), [0, RECORDS - 1_000]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_scan_holds_back_gc_and_older_times_are_rejected() {
    let (cluster, client, records) = start().await;
    interrupt_export(&cluster, "out.tsv --txn");
    // The scan blocks on the pipe in its third page.
    let mut command = script("sh", &cluster, "exec $Q kv scan --txn --all");
    let mut scan = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(scan.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut scanned: Vec<_> = lines.by_ref().take(1_100).collect();
    kv(&cluster, "delete-range --txn --prefix f/3 --yes", 0);
    let deleted = client.placement().timestamp().await.unwrap();
    sh(&cluster, "$Q settings set gc.retention_ms=1000").with_code(0);
    until("the scan holds back the GC safe point", RECOVERY_TIMEOUT, || {
        let status = cluster.quorate(&["status"]).stdout;
        status.contains("held back by \"kv snapshot").then_some(()).ok_or(status)
    });
    scanned.extend(lines);
    assert!(scan.wait().unwrap().success());
    assert!(scanned.iter().eq(records.lines()));

    eventually("the GC safe point passes the deletion", RECOVERY_TIMEOUT, || async {
        let safe_point = client.placement().safe_point().await.unwrap();
        (safe_point > deleted).then_some(()).ok_or(format!("{safe_point:?}"))
    })
    .await;
    for command in ["get f/0000", "scan", "checksum", "export"] {
        let line = format!("{command} --txn --at {}", deleted.as_u64());
        assert_kv_fails(&cluster, &line, &["behind the GC safe point", "gc.retention_ms"]);
    }
    assert_kv_fails(
        &cluster,
        "export out.tsv --txn --resume",
        &["behind the GC safe point", "start over"],
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_strips_a_prefix() {
    let (cluster, _, records) = start().await;
    kv(&cluster, "export --txn --prefix f/1 --strip-prefix f/ | $Q kv import - --txn", 0);
    let stripped = records.replace("f/", "");
    let copied = kv(&cluster, "export - '' f --txn", 0);
    assert!(copied.lines().eq(stripped.lines().filter(|line| line.starts_with('1'))));

    let arguments = "out.tsv --txn --prefix f/ --strip-prefix";
    interrupt_export(&cluster, &format!("{arguments} f/"));
    assert_kv_fails(&cluster, &format!("export {arguments} f --resume"), &["--strip-prefix f/"]);
    kv(&cluster, &format!("export {arguments} f/ --resume"), 0);
    assert!(fs::read_to_string(cluster.home().join("out.tsv")).unwrap() == stripped);

    for key in ["a", "old/", "old/old/a", "old0"] {
        kv(&cluster, &format!("put {key} v"), 0);
    }
    let output = sh(&cluster, "$Q kv export --strip-prefix old/");
    assert_eq!(output.stdout, "old/a\tv\n");
    output.assert_fails(2, &["left out the key old/"]);
    assert_kv_fails(&cluster, "export --strip-prefix 'old/*'", &["not a wildcard"]);
    assert_kv_fails(&cluster, "export --prefix a --strip-prefix old/", &["starts with old/"]);
}
