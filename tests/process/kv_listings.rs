//! `kv scan` and `kv ls`: limits, keys without values, prefixes and their sizes.

use std::fmt::Write as _;

use quorate_test_support::{Cluster, ClusterShape};
use serde_json::json;

use crate::interactive::sh;
use crate::kv::{kv, kv_json};
use crate::kv_output::terminal_lines;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listings_cover_both_kinds_of_keys_across_regions() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let long = "l".repeat(7_000);
    let mut file = format!("few\t1\nuser/\t\n{long}/a\t1\n{long}/b\t1\n\\xff\\xff/a\t1\n");
    (0..100).for_each(|number| writeln!(file, "few/{number:03}\tx").unwrap());
    (0..1_500).for_each(|number| writeln!(file, "user/{number:04}/name\tAda").unwrap());
    std::fs::write(cluster.home().join("in.tsv"), file).unwrap();
    for kind in ["", "--txn"] {
        sh(&cluster, &format!("$Q region split {kind} user/0500 user/1000")).with_code(0);
        kv(&cluster, &format!("import in.tsv {kind}"), 0);
        only_a_terminal_gets_a_first_page(&cluster, kind);
        ls_lists_and_counts_prefixes(&cluster, kind, &long);
        kv(&cluster, &format!("delete-range --all --yes {kind}"), 0);
    }
    sh(&cluster, "$Q region split --keyspace 999 a").assert_fails(1, &["no keyspace"]);
    sh(&cluster, "$Q region split --keyspace 1 a").assert_fails(1, &["no keyspace"]);
    sh(&cluster, "$Q keyspace create shop && $Q region split --keyspace 1 a").with_code(0);
}

fn only_a_terminal_gets_a_first_page(cluster: &Cluster, kind: &str) {
    for (command, rows_in_pipe, rows_on_terminal) in [
        ("scan --prefix user/", 1_501, 100),
        ("scan --prefix user/ --reverse --keys-only", 1_501, 100),
        ("scan --prefix few/ --timeout 1m", 100, 100),
        ("scan --prefix few/ --reverse", 100, 100),
        ("scan --prefix user/ --all --keys-only", 1_501, 1_501),
        ("ls user/", 1_501, 100),
        ("ls few/", 100, 100),
    ] {
        let piped = sh(cluster, &format!("$Q kv {command} {kind}")).with_code(0);
        assert_eq!(piped.stdout.lines().count(), rows_in_pipe, "{command} {kind}");
        assert!(!piped.stderr.contains("use --all"), "{}", piped.stderr);
        let lines = terminal_lines(cluster, &format!("kv {command} {kind} -o plain"));
        let rows = lines.iter().filter(|line| !line.starts_with("note: ")).count();
        assert_eq!(rows, rows_on_terminal, "{command} {kind}");
        let has_note = lines.iter().any(|line| line.contains("use --all"));
        assert_eq!(has_note, rows_on_terminal < rows_in_pipe, "{command} {kind}");
    }
    let limited = sh(cluster, &format!("$Q kv scan {kind} --prefix user/ --limit 7")).with_code(0);
    assert_eq!((limited.stdout.lines().count(), limited.stderr.as_str()), (7, ""));
    let last = format!("scan {kind} --prefix user/ --keys-only --reverse --limit 1");
    assert_eq!(kv(cluster, &last, 0), "user/1499/name\n");
    assert_eq!(kv_json(cluster, &last, 0), json!([{"key": "user/1499/name"}]));
}

fn ls_lists_and_counts_prefixes(cluster: &Cluster, kind: &str, long: &str) {
    let ls = |flags: &str| kv(cluster, &format!("ls {kind} {flags}"), 0);
    assert_eq!(ls(""), format!("few\nfew/\n{long}/\nuser/\n\\xff\\xff/\n"));
    assert_eq!(
        ls("--sizes"),
        format!(
            "few\t1\t4\nfew/\t100\t800\n{long}/\t2\t14006\nuser/\t1501\t25505\n\\xff\\xff/\t1\t5\n"
        )
    );
    assert_eq!(ls("user/0007/"), "user/0007/name\n");
    assert_eq!(ls("f --delimiter w/"), "few\nfew/\n");
    assert_eq!(ls(r"--delimiter '\xff' '\xff'"), "\\xff\\xff\n");
    assert_eq!(ls("nothing -o json"), "[]\n");
    let all = kv_json(cluster, &format!("ls {kind} user/ --sizes"), 0);
    assert_eq!(all.as_array().unwrap().len(), 1_501);
    assert_eq!(all[0], json!({"name": "user/", "is_prefix": false, "keys": 1, "bytes": 5}));
    assert_eq!(all[9], json!({"name": "user/0008/", "is_prefix": true, "keys": 1, "bytes": 17}));
}
