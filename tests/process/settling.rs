//! `status --wait-settled` and `bench --balanced` wait for placement.

use quorate_test_support::{Cluster, ClusterShape};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_wait_until_placement_has_settled_or_say_why_not() {
    let mut cluster =
        Cluster::start(ClusterShape { placements: 1, ..ClusterShape::default() }).await;
    cluster.quorate(&["bench", "--prepare", "--regions", "6", "--balanced"]).with_code(0);
    let regions = cluster.covering_regions().await;
    for store in cluster.store_ids() {
        let led = regions[..6].iter().filter(|it| it.leader.is_some_and(|it| it.store == store));
        assert_eq!(led.count(), 2, "{regions:?}");
    }
    let status = cluster.quorate(&["status", "--wait-settled", "-o", "json"]).with_code(0).stdout;
    assert!(status.contains(r#""settled":true"#), "{status}");

    let reason = format!("{} does not respond", cluster.store_ids()[0]);
    cluster.stores[0].kill();
    quorate_test_support::until("the store is named", crate::RECOVERY_TIMEOUT, || {
        let output = cluster.quorate(&["status", "--wait-settled", "1"]);
        if output.code == 2 && output.stderr.contains(&reason) {
            Ok(())
        } else {
            Err(output.stderr)
        }
    });
}
