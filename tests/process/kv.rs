//! `quorate kv` in scripts: compare-and-swap, counters, TTLs, operation ids (idempotency keys),
//! watches, import and export.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use quorate_test_support::{Cluster, ClusterShape};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::interactive::{InteractiveCommand, sh};

#[track_caller]
pub(crate) fn kv(cluster: &Cluster, line: &str, code: i32) -> String {
    sh(cluster, &format!("$Q kv {line}")).with_code(code).stdout
}

/// Runs `quorate kv` with JSON output, checks its exit code, and parses the output.
#[track_caller]
pub(crate) fn kv_json(cluster: &Cluster, line: &str, code: i32) -> Value {
    serde_json::from_str(&kv(cluster, &format!("{line} -o json"), code)).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_and_exit_codes_are_stable_for_scripts() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    sh(&cluster, "$Q region split f/0300").with_code(0);
    import_resumes(&cluster);
    killed_export_resumes_without_loss(&cluster).await;
    writes_report_their_results(&cluster);
    watch_resumes_from_its_revision(&cluster);
}

fn import_resumes(cluster: &Cluster) {
    let file = cluster.home().join("in.csv");
    fs::write(&file, "key,value\ni/a,1\nbad\ni/b,2\n").unwrap();
    kv(cluster, "import in.csv --strict", 1);
    kv(cluster, "put i/a newer", 0);
    assert_eq!(kv_json(cluster, "import in.csv --resume", 2)["records"], 1);
    assert_eq!(kv(cluster, "export --prefix i/", 0), "i/a\tnewer\ni/b\t2\n");
    sh(cluster, "$Q kv import in.csv --resume --strict")
        .assert_fails(1, &["nothing to resume", "line 3"]);
    fs::write(&file, "key,value\ni/c,3\n").unwrap();
    sh(cluster, "$Q kv import in.csv --resume").assert_fails(1, &["cannot resume", "start over"]);
    sh(cluster, "$Q kv import - --resume").assert_fails(1, &["give a file"]);
    sh(cluster, "$Q kv export in.csv").assert_fails(1, &["exists", "--force"]);
    fs::set_permissions(&file, Permissions::from_mode(0o400)).unwrap();
    kv(cluster, "export in.csv --prefix i/a --force", 0);
    assert_eq!(
        fs::read_to_string(&file).unwrap(),
        kv(cluster, "export --prefix i/a --format csv", 0)
    );
    assert_eq!(
        file.metadata().unwrap().permissions().mode() & 0o777,
        0o400,
        "the mode is unchanged"
    );
}

async fn killed_export_resumes_without_loss(cluster: &Cluster) {
    let client = cluster.client().await;
    let pair = |(at, byte): (usize, u8)| (format!("f/{at:04}").into(), vec![byte; 60].into());
    let pairs: Vec<_> = (0..=255).cycle().take(600).enumerate().map(pair).collect();
    client.batch_put(pairs.clone()).await.unwrap();
    for format in ["tsv", "csv", "jsonl"] {
        let file = format!("out.{format}");
        // The kernel kills the export during the write that exceeds this file size.
        let export = format!("$Q kv export {file} --prefix f/");
        sh(cluster, &format!("ulimit -c 0; ulimit -f 20; exec {export}"));
        assert!(!cluster.home().join(&file).exists());
        sh(cluster, &format!("{export}0 --resume")).assert_fails(1, &["cannot resume"]);
        let resumed = sh(cluster, &format!("{export} --resume")).with_code(0);
        assert!(resumed.stderr.contains("resuming after"), "{resumed:?}");
        assert!(resumed.stdout.starts_with("exported 600 records"), "{resumed:?}");
        kv(cluster, &format!("export --prefix f/ --format {format} | cmp - {file}"), 0);
        client.delete_range("f/", "f0").await.unwrap();
        kv(cluster, &format!("import - < {file}"), 0);
        assert_eq!(client.scan("f/", "f0", 1_000).await.unwrap(), pairs);
    }
    let sum = kv_json(cluster, "checksum --prefix f/", 0);
    assert_eq!((&sum["keys"], &sum["bytes"]), (&json!(600), &json!(600 * 66)));
    kv(cluster, &format!("put f/0000 {}", "x".repeat(60)), 0);
    assert_ne!(kv_json(cluster, "checksum f/ f0", 0)["hash"], sum["hash"]);
}

fn writes_report_their_results(cluster: &Cluster) {
    for (line, code, printed) in [
        ("cas c 1 --expect ''", 4, ""),
        (r"cas c '\xff' --absent --escapes", 0, ""),
        ("cas c 2 --absent --escapes", 4, "\\xff\n"),
        (r"cas c 2 --expect '\xff' --escapes --operation swap", 0, ""),
        ("incr c", 0, "3\n"),
        (r"cas c 2 --expect '\xff' --escapes --operation swap", 0, ""),
        ("incr c -5 --operation add", 0, "-2\n"),
        ("incr c -5 --operation add", 0, "-2\n"),
        ("delete c --operation drop", 0, ""),
        ("ttl c", 1, ""),
        ("put c first --operation set", 0, ""),
        ("put c second", 0, ""),
        ("put c first --operation set", 0, ""),
        ("delete c --operation drop", 0, ""),
        ("incr c", 1, ""),
        ("get c", 0, "second\n"),
        ("ttl c", 0, "forever\n"),
        ("operation set", 0, "committed\n"),
        ("operation add --key c", 0, "committed\n"),
        ("operation never", 2, "unknown\n"),
    ] {
        assert_eq!(kv(cluster, line, code), printed, "{line}");
    }
    let mismatch = json!({"key": "c", "swapped": false, "found": "second"});
    assert_eq!(kv_json(cluster, "cas c 1 --absent", 4), mismatch);
    for (line, hours) in [("put c 1 --ttl 2h", 2), ("cas c 2 --expect 1 --ttl 18000", 5)] {
        kv(cluster, line, 0);
        let seconds: u64 = kv(cluster, "ttl c", 0).trim().parse().unwrap();
        assert_eq!((seconds + 1_800) / 3_600, hours);
    }
    for (line, message) in [
        ("cas c 1", "--absent"),
        ("cas c 1 --absent --expect 2", "cannot be used with"),
        ("put c 1 --ttl 0", "above 0"),
        ("put c 1 --ttl 500ms", "whole seconds"),
        ("checksum b a", "smaller key first"),
        ("watch --revision nonsense", "invalid value"),
    ] {
        sh(cluster, &format!("$Q kv {line}")).assert_fails(1, &[message]);
    }
}

fn watch_resumes_from_its_revision(cluster: &Cluster) {
    let [mut prefix, mut key, mut range] =
        ["--prefix w/", "w/a --limit 1", "w/ w/aa -o json"].map(|keys| {
            let watch = InteractiveCommand::piped(cluster, &format!("$Q kv watch {keys}"));
            assert!(watch.expect("\n").starts_with("watching from revision "));
            watch
        });
    for line in ["put x 0", "put w/ab 1", r"put w/a '\x1b' --escapes"] {
        kv(cluster, line, 0);
    }
    assert_eq!(prefix.expect("put\tw/a\t\\x1b\n"), "put\tw/ab\t1\n");
    assert_eq!(
        (key.expect("to resume"), key.wait_for_exit()),
        ("put\tw/a\t\\x1b\n".to_owned(), Some(0))
    );
    let event: Value = serde_json::from_str(&range.expect("\n")).unwrap();
    let fields = json!([event["event"], event["encoding"], event["key"], event["value"]]);
    assert_eq!(fields, json!(["put", "base64", "dy9h", "Gw=="]));
    range.signal(Signal::KILL);
    kv(cluster, "put x 1", 0);
    prefix.signal(Signal::INT).expect("--revision ");
    assert_eq!(prefix.wait_for_exit(), Some(0));

    kv(cluster, "delete w/a", 0);
    for revision in [&prefix.expect("\n"), event["revision"].as_str().unwrap()] {
        let watch =
            InteractiveCommand::piped(cluster, &format!("$Q kv watch --revision {revision}"));
        watch.expect("\n");
        assert_eq!(watch.expect("\n"), "delete\tw/a");
    }
}
