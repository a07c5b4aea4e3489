//! Transactional keys and transactions in `kv shell`.

use quorate_test_support::{Cluster, ClusterShape, CommandOutput};

use crate::interactive::{InteractiveCommand, sh};
use crate::kv::kv;
use crate::terminal::LINE_EDITOR_START;

/// Runs a script whose lines are separated by semicolons.
fn script(cluster: &Cluster, flags: &str, lines: &str) -> CommandOutput {
    std::fs::write(cluster.home().join("script"), lines.replace("; ", "\n")).unwrap();
    sh(cluster, &format!("$Q kv shell {flags} <script"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_shell_runs_transactions() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    sh(&cluster, "$Q region split --txn m").with_code(0);
    let lines = "put a raw; use txn; put a 10; get a --txn; use raw; get a; \
                 begin; incr a -3; cas z/1 3 --absent; scan; ls; commit; get a; \
                 begin; delete a; rollback";
    let printed = script(&cluster, "", lines).with_code(0).stdout;
    assert_eq!(printed, "10\nraw\n7\na\t7\nz/1\t3\na\nz/\nraw\n");

    for (flags, lines, code, words) in [
        ("", "begin; put a 0", 1, "ends without `commit`"),
        ("", "begin; put a 0; cas z/1 0 --absent; commit", 4, "rolled back"),
        ("--keep-going", "begin; put a 0; typo; put b 0; commit", 1, "not committed"),
        ("--keep-going --txn", "BEGIN work; put a 0; commit", 1, "line 2: skipped"),
        ("", "begin; delete-range --all --yes", 1, "`rollback` first"),
        ("", "begin; get a --at 1s", 1, "omit --at"),
        ("", "commit", 1, "no transaction is open"),
        ("", r#"put j {"name":"Ines"}"#, 1, "single quotes"),
        ("", "SET a 1 EX 10", 1, "--ttl"),
        ("--keep-going --txn", "MULTI; put a 0; EXEC", 1, "line 2: skipped"),
        ("--txn", "incr a --ttl 5", 1, "`use raw`"),
        ("", "put r 1; use txn; get r", 1, "`use raw`"),
        ("--txn", "put a 0 --ttl 5", 1, "`use raw`"),
    ] {
        script(&cluster, flags, lines).assert_fails(code, &[words]);
    }
    assert_eq!(kv(&cluster, "scan --txn", 0), "a\t7\nz/1\t3\n");

    // On a terminal a failed read leaves the transaction open. A change to a key that it read ends it.
    let mut shell = InteractiveCommand::on_terminal(&cluster, "$Q kv shell");
    shell.expect(LINE_EDITOR_START);
    shell.send("begin\r").expect("txn*");
    for (line, printed) in [("incr z/1 4000\r", "4003"), ("get b\r", "no value under b")] {
        shell.send(line).expect(printed);
        shell.expect(LINE_EDITOR_START);
    }
    kv(&cluster, "put b 1 --txn", 0);
    shell.send("commit\r").expect("not committed: b was changed");
    shell.expect(LINE_EDITOR_START);
    shell.send("BEGIN;\r").expect("txn*");
    for (line, printed) in [("incr z/1 5000\r", "5003"), ("incr a x\r", "has failed")] {
        shell.send(line).expect(printed);
        shell.expect(LINE_EDITOR_START);
    }
    shell.send("commit\r").expect("not committed");
    assert_eq!(kv(&cluster, "get z/1 --txn", 0), "3\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pasted_transaction_commits_whole_or_not_at_all() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let mut shell = InteractiveCommand::on_terminal(&cluster, "$Q kv shell --txn");
    let paste = |middle: &str| {
        format!(
            "\x1b[200~begin\nincr ada -3000\n{middle}\nincr bob 3000\ncommit\nincr sum 40\x1b[201~\r"
        )
    };
    kv(&cluster, "put sum 7000 --txn", 0);
    shell.expect(LINE_EDITOR_START);
    shell.send(&paste("get absent")).expect("7040");
    shell.expect(LINE_EDITOR_START);
    let transferred = "ada\t-3000\nbob\t3000\nsum\t7040\n";
    assert_eq!(kv(&cluster, "scan --txn", 0), transferred);

    shell.send(&paste("get ada --at 1s")).expect("not run: the last 3 lines");
    shell.expect(LINE_EDITOR_START);
    shell.send("commit\r").expect("not committed");
    shell.expect(LINE_EDITOR_START);
    // Some terminals do not mark a paste.
    shell.send("begin\rincr ada -3000\rget ada --at 1s\rcommit\r").expect("not committed");
    shell.expect(LINE_EDITOR_START);
    shell.send("put ada 0;\r").expect("a part of the last word");
    assert_eq!(kv(&cluster, "scan --txn", 0), transferred);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_that_could_be_misread_come_with_a_note() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let output = script(&cluster, "", r"put a 1\x0a2; get a -o table").with_code(0);
    assert!(output.stdout == "1\\x0a2\n" && output.stderr.contains("--raw"), "{output:?}");
    let counted = script(&cluster, "", "incr n --ttl 1h; incr n --ttl 9h; ttl n").with_code(0);
    let numbers: Vec<u64> = counted.stdout.lines().map(|line| line.parse().unwrap()).collect();
    assert!(
        matches!(numbers[..], [1, 2, 3_000..=3_601]) && counted.stderr.is_empty(),
        "{counted:?}"
    );
}
