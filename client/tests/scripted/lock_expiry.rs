//! How long the locks of a commit last without a heartbeat.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use quorate_client::Secondary;
use quorate_proto::StoreId;
use tokio::time::{Instant, sleep};

use crate::virtual_cluster::VirtualCluster;

/// The MiB of a commit, and the seconds for which its locks last.
const TTLS: [(usize, f64); 3] = [(0, 3.0), (6, 9.0), (24, 20.0)];

fn large_pairs(mib: usize) -> impl Iterator<Item = (Bytes, Bytes)> {
    (0..mib).map(|number| (format!("z{number}").into(), vec![0; 1 << 20].into()))
}

/// Checks that the key `a` becomes writable about `seconds` after `start`.
async fn assert_locked_for(cluster: &VirtualCluster, start: Instant, seconds: f64) {
    let client = cluster.client().with_deadline(Duration::from_secs(60));
    client.transaction(|txn| async move { txn.put("a", "2") }).await.unwrap();
    let waited = start.elapsed().as_secs_f64();
    assert!((seconds - 0.5..seconds + 1.5).contains(&waited), "{waited} s instead of {seconds}");
}

#[tokio::test(start_paused = true)]
async fn a_larger_commit_may_stall_for_longer_before_a_writer_rolls_it_back() {
    for ((mib, ttl), heartbeats) in TTLS.into_iter().flat_map(|it| [(it, 0), (it, 4)]) {
        let cluster = VirtualCluster::new(1);
        cluster.state().response_delays.insert(StoreId(2), Duration::from_secs(6));
        let txn = cluster.client().with_deadline(Duration::from_secs(60)).begin().await.unwrap();
        for key in ["a", "b", "z"] {
            txn.put(key, "1").unwrap();
        }
        large_pairs(mib).try_for_each(|(key, value)| txn.put(key, value)).unwrap();
        let (start, mut commit) = (Instant::now(), Box::pin(txn.commit()));
        while start.elapsed() < Duration::from_millis(500 + 1_000 * heartbeats) {
            assert!(futures::poll!(&mut commit).is_pending());
            sleep(Duration::from_millis(1)).await;
        }
        // The commit sends no heartbeats while it is not polled.
        assert_locked_for(&cluster, start, heartbeats as f64 + ttl).await;
        commit.await.unwrap_err();
    }
}

#[tokio::test(start_paused = true)]
async fn the_locks_of_a_larger_prepared_transaction_last_longer() {
    for (mib, ttl) in TTLS {
        let (cluster, start) = (VirtualCluster::new(1), Instant::now());
        let mut txn = cluster.client().begin_prepared(&"b".into(), 1).await.unwrap().remove(0);
        let pairs = large_pairs(mib).chain([("a".into(), "1".into())]);
        let secondaries = pairs.map(|(key, value)| (key, Secondary::Put(value)));
        txn.prewrite(&BTreeMap::from_iter(secondaries)).await.unwrap();
        assert_locked_for(&cluster, start, ttl).await;
    }
}
