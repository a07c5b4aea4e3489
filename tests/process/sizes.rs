//! The sizes that `quorate status` reports, through overwrites, restarts, deletions and GC.

use std::time::Duration;

use quorate_test_support::{Cluster, ClusterShape, until};
use serde_json::Value;

/// The minute by which sizes may lag, and as much again for GC on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

fn status(cluster: &Cluster) -> Result<Value, String> {
    let output = cluster.quorate(&["status", "-o", "json"]);
    serde_json::from_str(&output.stdout).map_err(|_| output.stderr)
}

/// Waits until the totals are within a factor of 1.5 of these, and returns the status.
fn await_total(cluster: &Cluster, bytes: u64, keys: u64) -> Value {
    until(&format!("{bytes} bytes and {keys} keys are reported"), TIMEOUT, || {
        let status = status(cluster)?;
        let is_close = |field: &str, stored: u64| {
            status[field].as_u64().is_some_and(|it| 2 * it.max(stored) <= 3 * it.min(stored))
        };
        match is_close("data_bytes", bytes) && is_close("data_keys", keys) {
            true => Ok(status),
            false => Err(format!("{} bytes, {} keys", status["data_bytes"], status["data_keys"])),
        }
    })
}

/// Imports these keys of `customers/`, with values that compress well.
fn import(cluster: &Cluster, keys: std::ops::Range<usize>, value_bytes: usize, flags: &[&str]) {
    let (path, value) = (cluster.home().join("records.tsv"), "v".repeat(value_bytes));
    let lines: Vec<_> = keys.map(|number| format!("customers/{number:05}\t{value}\n")).collect();
    std::fs::write(&path, lines.concat()).unwrap();
    cluster.quorate(&[&["kv", "import", path.to_str().unwrap()], flags].concat()).with_code(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn totals_follow_overwrites_restarts_and_deletions() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    (0..4).for_each(|_| import(&cluster, 0..3_000, 500, &[]));
    await_total(&cluster, 1_550_000, 3_000);

    cluster.stores.iter_mut().for_each(|store| store.kill());
    cluster.stores.iter_mut().for_each(|store| store.start());
    cluster.wait_healthy().await;
    cluster.quorate(&["region", "split", "a", "b", "customers/01000"]).with_code(0);
    import(&cluster, 0..2_500, 2_000, &["--txn"]);
    await_total(&cluster, 6_700_000, 5_500);

    cluster.quorate(&["kv", "delete-range", "--prefix", "customers/", "--yes"]).with_code(0);
    cluster.quorate(&["kv", "delete-range", "--txn", "--prefix", "c", "--yes"]).with_code(0);
    cluster.quorate(&["settings", "set", "gc.retention_ms=5s"]).with_code(0);
    await_total(&cluster, 0, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_names_the_key_of_a_region_that_cannot_split_and_stays_healthy() {
    let shape = ClusterShape::small().store_flag("--split-region-bytes=1MiB");
    let cluster = Cluster::start(shape).await;
    import(&cluster, 0..20, 10, &["--txn"]);
    (0..12).for_each(|_| import(&cluster, 7..8, 200_000, &["--txn"]));
    let has_warning = |is_wanted: bool| {
        let status = status(&cluster)?;
        let is_settled = status["health"] == "HEALTHY" && status["unsplittable_regions"] == 1;
        if is_settled == is_wanted { Ok(status) } else { Err(status.to_string()) }
    };
    let warning = until("the warning appears", TIMEOUT, || has_warning(true));
    let warning = warning["size_warnings"][0].as_str().unwrap();
    assert!(warning.contains(r#"txn "customers/00007""#), "{warning}");
    let shown = cluster.quorate(&["status", "-o", "plain"]).with_code(0).stdout;
    assert!(shown.contains("cannot split"), "{shown}");

    assert!(warning.contains("gc.retention_ms"), "{warning}");
    cluster.quorate(&["settings", "set", "gc.retention_ms=5s"]).with_code(0);
    let status = until("the warning ends", TIMEOUT, || has_warning(false));
    assert_eq!(status["size_warnings"], serde_json::json!([]));
}
