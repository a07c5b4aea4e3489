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
