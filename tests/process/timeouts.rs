//! Commands keep to a given `--timeout`, and a retry does not wait for the attempt before it.

use std::time::Duration;

use quorate_client::bulk::{BulkRecord, Ingestion};
use quorate_test_support::{Cluster, ClusterShape, until};

use crate::{retried, run_cli};

const TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_jobs_give_up_on_a_hung_store_after_the_given_timeout() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    run_cli(&cluster, "keyspace create shop --timeout 60").with_code(0);
    std::fs::write(cluster.home().join("pairs.tsv"), "a\t1\n").unwrap();
    cluster.stores[0].pause();
    run_cli(&cluster, "backup create repo --timeout 4").assert_fails(3, &["not done within 4s"]);
    run_cli(&cluster, "keyspace remove shop --yes --timeout 4")
        .assert_fails(2, &["not done within 4s"]);
    let import = run_cli(&cluster, "kv import pairs.tsv --txn --timeout 4");
    assert!([2, 3].contains(&import.code) && import.stderr.contains("within 4s"), "{import:?}");
    cluster.stores[0].resume();
    run_cli(&cluster, "keyspace remove shop --yes --timeout 60").with_code(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_and_a_merge_outlast_the_default_timeout_of_a_request() {
    let cluster = &Cluster::start(ClusterShape::small()).await;
    let placement = cluster.placement().await;
    cluster.split(&placement, vec!["m".into(), "n".into()]).await;
    let source = placement.get_region("m").await.unwrap().region.id;
    cluster.stores[0].pause();
    let [merge, put] = std::thread::scope(|scope| {
        let lines = [format!("region merge {source}"), "kv put --txn k 1".to_owned()];
        let waiting = lines.map(|line| scope.spawn(move || run_cli(cluster, &line)));
        run_cli(cluster, "kv get k --timeout 12").with_code(3);
        cluster.stores[0].resume();
        waiting.map(|command| command.join().unwrap())
    });
    put.with_code(0);
    // The merge is done, rolled back or refused, depending on when placement misses the store.
    assert!([0, 1].contains(&merge.code), "{merge:?}");
}

/// Polls a read-only command until it prints `message` and exits with `code`, which it can do only
/// once the other members have noticed the hung one.
#[track_caller]
fn run_until(cluster: &Cluster, line: &str, message: &str, code: i32) {
    until(line, TIMEOUT, || {
        let output = run_cli(cluster, line);
        let has_message = output.stdout.contains(message) || output.stderr.contains(message);
        if has_message && output.code == code { Ok(()) } else { Err(format!("{output:?}")) }
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hung_member_does_not_use_up_a_short_timeout() {
    let cluster = Cluster::start(ClusterShape { placements: 3, ..ClusterShape::small() }).await;
    cluster.placements[2].pause();
    run_until(&cluster, "status -o table --timeout 1", "DEGRADED", 2);
    run_until(&cluster, "may-stop placement/1 -o json --timeout 1", "may_stop", 2);
    // The leader waits for the hung member's checksum.
    run_until(&cluster, "region check placement --timeout 1", "within 1s", 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_upload_replaces_the_one_that_the_store_still_has_open() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    let records = |number: u64, bytes| {
        let (key, value) = (format!("k{number:09}").into(), vec![7; bytes].into());
        vec![BulkRecord { key, value, expires_ms: None }]
    };
    let mut first = retried("an upload starts", TIMEOUT, || async {
        let mut first = Ingestion::raw(&client);
        for number in 0..8 {
            first.add(records(number, 1)).await?;
        }
        quorate_client::Result::<_>::Ok(first)
    })
    .await;
    // The first upload never stalls, so the store has no other reason to end it.
    let keep_open = async {
        let mut number = 8;
        while first.add(records(number, 1)).await.is_ok() {
            number += 1;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        std::future::pending::<()>().await;
    };
    let repeat = retried("the upload is repeated", TIMEOUT, || async {
        let mut second = Ingestion::raw(&client);
        second.add(records(0, 2)).await?;
        second.finish().await
    });
    tokio::select! {
        () = keep_open => {}
        () = repeat => {}
    }
    let pairs = retried("a scan", TIMEOUT, || client.scan("k", "l", 9)).await;
    assert_eq!(pairs.iter().map(|(_, value)| value.len()).collect::<Vec<_>>(), [2]);
}
