//! A command whose write may have been applied exits with 2, so that a script does not repeat it.

use quorate_test_support::{Cluster, ClusterShape, until};
use rustix::process::Signal;

use crate::RECOVERY_TIMEOUT;
use crate::interactive::{InteractiveCommand, sh};

/// Commands that write the key `PREFIX/lost`.
const WRITES: [&str; 12] = [
    "$Q kv put PREFIX/lost 1",
    "$Q kv incr PREFIX/lost",
    "$Q kv cas PREFIX/lost 1 --absent",
    "$Q kv put --txn PREFIX/lost 1",
    "$Q kv incr --txn PREFIX/lost",
    "$Q kv cas --txn PREFIX/lost 1 --absent",
    "echo put PREFIX/lost 1 | $Q txn run",
    r"printf 'PREFIX/lost\t1\n' | $Q kv import -",
    r"printf 'PREFIX/lost\t1\n' | $Q kv import - --txn",
    "echo incr PREFIX/lost | $Q kv shell",
    r"printf 'get absent\nincr PREFIX/lost\n' | $Q kv shell --keep-going",
    "$Q backup restore repo latest --into-prefix PREFIX",
];

fn is_written(cluster: &Cluster, prefix: &str) -> bool {
    let scan = format!("$Q kv scan --prefix {prefix} --timeout 60");
    sh(cluster, &format!("{scan} --raw-keys && {scan} --txn")).with_code(0).stdout.contains("/lost")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_whose_response_is_lost_exits_with_2() {
    let mut proxy = None;
    let cluster = &Cluster::start_with(ClusterShape::small(), |process| {
        if process.name.starts_with("store") {
            proxy = Some(process.advertise_proxy());
        }
    })
    .await;
    let proxy = proxy.unwrap();
    sh(cluster, "$Q kv put /lost 1 --timeout 60 && $Q backup create repo").with_code(0);
    proxy.lose_responses_to(b"/lost");

    let check = |number: usize, line: &str| {
        // On a busy machine, the command may time out before it sends its write.
        let mut round = 0;
        let applied = until(line, 3 * RECOVERY_TIMEOUT, || {
            round += 1;
            let prefix = format!("{number}.{round}.");
            let output = sh(cluster, &format!("{} --timeout 3", line.replace("PREFIX", &prefix)));
            if is_written(cluster, &prefix) { Ok(output) } else { Err(format!("{output:?}")) }
        });
        applied.with_code(2);
    };
    // Each command waits for its whole timeout, so several run at once.
    for group in Vec::from_iter(WRITES.into_iter().enumerate()).chunks(4) {
        std::thread::scope(|scope| {
            for &(number, line) in group {
                scope.spawn(move || check(number, line));
            }
        });
    }

    let mut shell = InteractiveCommand::piped(cluster, "$Q kv shell --timeout 600");
    shell.send("incr signal/lost\n");
    until("the shell's write is applied", RECOVERY_TIMEOUT, || {
        is_written(cluster, "signal").then_some(()).ok_or_else(String::new)
    });
    assert_eq!(shell.signal(Signal::TERM).wait_for_exit(), Some(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_whose_result_cannot_be_printed_exits_with_2() {
    if !std::path::Path::new("/dev/full").exists() {
        return crate::skip("this system has no /dev/full");
    }
    let cluster = &Cluster::start(ClusterShape::small()).await;
    let run = |line: &str| sh(cluster, &format!("{line} --timeout 60 > /dev/full"));
    for change in [
        "$Q kv incr n",
        "$Q kv incr --txn n",
        "$Q kv cas k 1 --absent -o json",
        "$Q kv delete-range --prefix k --yes",
        r"printf 'k\t1\n' | $Q kv import -",
        "echo put k 1 | $Q txn run -o json",
        "$Q settings set gc.retention_ms=2h",
        "$Q config set stores split.concurrent=3",
        "$Q keyspace create shop",
        "$Q region split m",
        "$Q backup create repo",
    ] {
        run(change).assert_fails(2, &["committed", "cannot write to stdout"]);
    }
    for read in ["$Q kv get n", "$Q settings list", "$Q config get stores", "$Q keyspace list"] {
        run(read).assert_fails(1, &["cannot write to stdout"]);
    }
}
