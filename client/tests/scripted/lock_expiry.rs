//! How long the locks of a commit last without a heartbeat.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::virtual_cluster::VirtualCluster;

#[tokio::test(start_paused = true)]
async fn a_larger_commit_may_stall_for_longer_before_a_writer_rolls_it_back() {
    for (mib, ttl) in [(0, 3.0), (6, 9.0), (24, 20.0)] {
        let cluster = VirtualCluster::new(1);
        let client = cluster.client().with_deadline(Duration::from_secs(60));
        let txn = cluster.client().begin().await.unwrap();
        for key in ["a", "b", "z"] {
            txn.put(key, "1").unwrap();
        }
        for number in 0..mib {
            txn.put(format!("z{number}"), vec![0_u8; 1 << 20]).unwrap();
        }
        let (start, mut commit) = (Instant::now(), Box::pin(txn.commit()));
        while !cluster.state().mvcc.locked_keys().iter().any(|key| *key == "a") {
            assert!(futures::poll!(&mut commit).is_pending());
            sleep(Duration::from_millis(1)).await;
        }
        // The commit sends no heartbeats while it is not polled.
        client.transaction(|txn| async move { txn.put("a", "2") }).await.unwrap();
        let waited = start.elapsed().as_secs_f64();
        assert!((ttl - 0.5..ttl + 1.5).contains(&waited), "{mib} MiB: {waited} s");
        commit.await.unwrap_err();
    }
}
