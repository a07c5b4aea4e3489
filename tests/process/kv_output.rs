//! What a program reads from a command's output: the stored bytes, all rows, and exact timestamps.

use std::io::Read as _;
use std::process::Stdio;

use bytes::Bytes;
use quorate_client::Client;
use quorate_test_support::{Cluster, ClusterShape};
use serde_json::{Value, json};

use crate::interactive::{InteractiveCommand, script, sh};
use crate::kv::{kv, kv_json};

const RECORD: &str = "{\"path\": \"C:\\\\temp\",\n\t\"size\": \"27\\\"\"}";
/// More rows than a listing holds in memory at once.
const ROWS: usize = 1_100;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipe_gets_the_stored_data() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    client.put("v/text", RECORD).await.unwrap();
    client.put("v/bytes", &b"\xff\x1b\r"[..]).await.unwrap();
    only_a_terminal_gets_escapes(&cluster);
    json_has_the_records_of_an_export(&cluster);
    json_has_no_number_that_parsers_round(&cluster, &client).await;
    all_versions_are_listed(&cluster, &client).await;
    all_locks_are_listed(&cluster, &client).await;
    an_interrupted_listing_does_not_look_complete(&mut cluster, &client).await;
}

/// Runs a command on a terminal, and returns the lines of its stdout and stderr.
pub(crate) fn terminal_lines(cluster: &Cluster, line: &str) -> Vec<String> {
    let line = format!("sh -c '$Q {line}; echo exit code $?'");
    let command = InteractiveCommand::on_terminal(cluster, &line);
    command.expect("exit code 0").lines().map(str::to_owned).collect()
}

#[track_caller]
fn json_of(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&sh(cluster, &format!("{line} -o json")).with_code(0).stdout).unwrap()
}

fn only_a_terminal_gets_escapes(cluster: &Cluster) {
    for line in ["$Q kv get v/text", "$Q kv get v/text -o plain", "echo get v/text | $Q kv shell"] {
        let output = sh(cluster, line).with_code(0);
        assert_eq!(output.stdout, format!("{RECORD}\n"), "{line}");
        assert_eq!(output.stderr, "", "{line}");
    }
    assert_eq!(kv(cluster, "get v/bytes | od -An -tx1", 0), " ff 1b 0d 0a\n");
    assert_eq!(kv(cluster, "get v/bytes --raw | od -An -tx1", 0), " ff 1b 0d\n");
    assert_eq!(kv(cluster, "get v/bytes -o table", 0), "\\xff\\x1b\\x0d\n");
    for line in ["kv get v/bytes", "kv get v/bytes -o plain"] {
        let lines = terminal_lines(cluster, line);
        assert!(lines[0] == r"\xff\x1b\x0d" && lines[1].contains("--raw"), "{lines:?}");
    }
    assert_eq!(kv(cluster, "scan --prefix v/", 0).lines().count(), 2);
}

fn json_has_the_records_of_an_export(cluster: &Cluster) {
    let bytes = json!({"key": "di9ieXRlcw==", "value": "/xsN", "encoding": "base64"});
    let text = json!({"key": "v/text", "value": RECORD});
    let both = json!([bytes, text]);
    let exported = kv(cluster, "export --prefix v/ --format jsonl | tee v.jsonl", 0);
    let exported = exported.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    assert_eq!(exported.collect::<Value>(), both);
    assert_eq!(kv_json(cluster, "scan --prefix v/", 0), both);
    assert_eq!(kv_json(cluster, "get v/bytes", 0), bytes);
    assert_eq!(kv_json(cluster, "get v/text", 0), text);
    assert_eq!(kv_json(cluster, "import v.jsonl --dry-run", 0)["first"], both);

    kv(cluster, "import v.jsonl --txn", 0);
    let run = json_of(cluster, r"printf 'get v/bytes\nget v/text\nget v/none\n' | $Q txn run");
    assert_eq!(run["values"], json!([bytes, text, {"key": "v/none", "value": null}]));
    let version = &json_of(cluster, "$Q txn show v/bytes")[0];
    assert_eq!([&version["value"], &version["encoding"]], ["/xsN", "base64"]);
    assert_eq!(json_of(cluster, "$Q txn show v/text")[0]["value"], RECORD);

    for (line, field, key) in [
        (r"incr 'n\xff'", "/key", "bv8="),
        (r"ttl 'n\xff'", "/key", "bv8="),
        ("scan --prefix n --keys-only", "/0/key", "bv8="),
        ("ls n", "/0/name", "bv8="),
        (r"delete-range n 'n\xff\xff' --yes", "/start", "bg=="),
    ] {
        let document = kv_json(cluster, line, 0);
        assert_eq!(document.pointer(field), Some(&json!(key)), "{line}");
        assert_eq!(document.get(0).unwrap_or(&document)["encoding"], "base64", "{line}");
    }
}

async fn json_has_no_number_that_parsers_round(cluster: &Cluster, client: &Client) {
    let check = |line: &str| {
        let document = json_of(cluster, &format!("$Q {line}"));
        assert!(!has_large_number(&document), "{line}: {document}");
    };
    let region = client.locate("v/text").await.unwrap().region.id;
    for line in [
        "status",
        "top",
        "events",
        "store list",
        "member list",
        "region list",
        &format!("region explain {region}"),
        "operator list --ended",
        "scheduler list",
        "settings list",
        "config show store",
        "config show placement",
        "keyspace list",
        "backup create repo",
        "backup list repo",
        "backup verify repo",
        "backup restore repo latest --into-prefix old/",
        "gc-hold list",
        "kv checksum --txn",
        "kv export txn.tsv --txn",
        "kv delete-range --txn --prefix old/ --yes",
    ] {
        check(line);
    }
    let holder = client.begin().await.unwrap();
    holder.get_for_update("v/text").await.unwrap();
    for line in ["txn locks", "txn show v/text", "txn resolve v/text --force"] {
        check(line);
    }
}

/// Returns whether a document has a number that a parser of doubles may round.
fn has_large_number(value: &Value) -> bool {
    match value {
        Value::Number(number) => number.as_f64().unwrap().abs() >= 2_f64.powi(53),
        Value::Array(items) => items.iter().any(has_large_number),
        Value::Object(fields) => fields.values().any(has_large_number),
        Value::Null | Value::Bool(_) | Value::String(_) => false,
    }
}

async fn all_versions_are_listed(cluster: &Cluster, client: &Client) {
    // The two oldest values but one fill a page.
    let value = |number: usize| match number {
        1 | 2 => "x".repeat(2 << 20),
        _ => number.to_string(),
    };
    for number in 0..25 {
        let transaction = client.begin().await.unwrap();
        transaction.put("price", value(number)).unwrap();
        transaction.commit().await.unwrap();
    }
    let versions = json_of(cluster, "$Q txn show price");
    let committed = versions.as_array().unwrap().iter().filter(|it| it["state"] == "committed");
    assert!(committed.map(|it| it["value"].as_str().unwrap()).eq((0..25).rev().map(value)));
    let at = versions[7]["timestamp"].as_str().unwrap();
    assert_eq!(kv(cluster, &format!("get price --txn --at {at}"), 0), "17\n");
    let lines = terminal_lines(cluster, "txn show price");
    assert!(lines.len() == 22 && lines[21].contains("stopped after 20 rows"), "{lines:?}");
}

async fn all_locks_are_listed(cluster: &Cluster, client: &Client) {
    let keys: Vec<String> = (0..ROWS).map(|number| format!("lock/{number:04}")).collect();
    let holder = client.begin().await.unwrap();
    holder.batch_get_for_update(keys.clone()).await.unwrap();
    let locks = json_of(cluster, "$Q txn locks");
    let listed = locks.as_array().unwrap().iter().map(|it| it["key"].as_str().unwrap());
    assert_eq!(listed.collect::<Vec<_>>(), keys);
    for (flags, rows) in [("", ROWS), ("-o table", ROWS + 1), ("--limit 3", 3)] {
        let output = sh(cluster, &format!("$Q txn locks {flags}")).with_code(0);
        assert_eq!(output.stdout.lines().count(), rows, "{flags}");
        assert_eq!(output.stderr, "", "{flags}");
    }
    let lines = terminal_lines(cluster, "txn locks");
    assert!(lines.len() == 102 && lines[101].contains("stopped after 100 rows"), "{lines:?}");
    let closed = sh(cluster, "{ $Q txn locks -o json; echo exit code $? >&2; } | head -1");
    assert_eq!(closed.stderr, "exit code 0\n");
}

async fn an_interrupted_listing_does_not_look_complete(cluster: &mut Cluster, client: &Client) {
    // The first page exceeds a pipe's buffer, so the scan waits for its reader before the second.
    let pair = |number| (Bytes::from(format!("row/{number:04}")), Bytes::from("x".repeat(1_000)));
    client.batch_put((0..ROWS).map(pair).collect()).await.unwrap();
    let mut scan = script("sh", cluster, "$Q kv scan --prefix row/ -o json --timeout 5");
    let mut scan = scan.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut first = [0];
    scan.stdout.as_mut().unwrap().read_exact(&mut first).unwrap();
    cluster.stores[0].kill();
    let output = scan.wait_with_output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(3), "{stderr}");
    assert!(stderr.contains("the listing is incomplete"), "{stderr}");
    let document = [&first[..], &output.stdout[..]].concat();
    assert!(serde_json::from_slice::<Value>(&document).unwrap_err().is_eof());
}
