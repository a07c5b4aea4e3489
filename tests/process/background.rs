//! Stores throttle a backup in favour of foreground requests.

use std::time::Duration;

use quorate_test_support::{Cluster, ClusterShape, eventually};

use crate::RECOVERY_TIMEOUT;
use crate::conditions::metric;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_are_throttled_for_writers_unless_limits_are_lifted() {
    let cluster = Cluster::start(ClusterShape { stores: 1, ..ClusterShape::small() }).await;
    let client = cluster.client().await;
    let rows = (0..2_000).map(|n| (format!("k/{n:05}").into(), vec![7; 500].into()));
    client.batch_put(rows.collect()).await.unwrap();
    let writer = tokio::spawn(async move {
        let mut pace = tokio::time::interval(Duration::from_millis(1));
        loop {
            pace.tick().await;
            client.put("busy", "").await.unwrap();
        }
    });
    let pauses = || metric(&cluster.stores[0], "quorate_store_background_pauses_total");
    let create = |limit: &[&str]| {
        cluster.quorate(&[&["backup", "create", "repo"], limit].concat()).with_code(0);
    };
    create(&["--mib-per-sec", "0"]);
    assert_eq!(pauses(), 0);
    eventually("a backup pauses for the writer", RECOVERY_TIMEOUT, || async {
        create(&["--cpu-percent", "1"]);
        (pauses() > 0).then_some(()).ok_or("no pause".to_owned())
    })
    .await;
    assert!(!writer.is_finished());
    writer.abort();
    cluster
        .quorate(&["backup", "create", "repo", "--cpu-percent", "0"])
        .assert_fails(1, &["1..=100"]);
}
