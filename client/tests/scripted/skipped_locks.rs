//! Transactions that continue after a lock request has failed or was dropped.

use std::time::Duration;

use quorate_client::{Client, TxnError};
use tokio::time::sleep;

use crate::{cancellation::drop_at, virtual_cluster::VirtualCluster};

/// Checks that `key` stays locked for a whole deadline, which is several times the TTL of a lock.
async fn assert_stays_locked(client: &Client, key: &'static str) {
    let result = client.begin().await.unwrap().get_for_update(key).await;
    assert!(matches!(result, Err(TxnError::Blocked { .. })), "{key}: {result:?}");
}

#[tokio::test(start_paused = true)]
async fn a_skipped_key_affects_neither_later_locks_nor_the_commit() {
    // The last limit lets the call run until it is blocked.
    for (seed, limit) in (0..4).flat_map(|seed| [1, 2, 3, usize::MAX].map(|limit| (seed, limit))) {
        let client = VirtualCluster::new(seed).client();
        let (holder, worker) = (client.begin().await.unwrap(), client.begin().await.unwrap());
        holder.get_for_update("a").await.unwrap();
        let result = drop_at(limit, worker.get_for_update("a")).await;
        assert!(matches!(result, None | Some(Err(TxnError::Blocked { .. }))), "{result:?}");
        // The first granted lock may still advance the start.
        client.write_blind(&[("z".into(), Some("new".into()))]).await.unwrap();
        assert_eq!(worker.get_for_update("z").await.unwrap().unwrap(), "new");
        assert_stays_locked(&client, "z").await;
        holder.put("a", "done").unwrap();
        holder.commit().await.unwrap();
        worker.put("z", "done").unwrap();
        worker.commit().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_taken_after_its_call_was_dropped_can_be_used_or_ignored() {
    for (locked, written) in [(&["z", "a"][..], "a"), (&["z"], "z"), (&[], "a"), (&[], "z")] {
        let cluster = VirtualCluster::new(0);
        let client = cluster.client();
        let txn = client.begin().await.unwrap();
        // With a cached route, the first poll sends the request.
        txn.get("a").await.unwrap();
        assert!(drop_at(1, txn.get_for_update("a")).await.is_none());
        crate::until(|| cluster.state().mvcc.locked_keys() == ["a"]).await;
        for key in locked {
            txn.get_for_update(*key).await.unwrap();
        }
        for key in locked {
            assert_stays_locked(&client, key).await;
        }
        txn.put(written, "1").unwrap();
        txn.commit().await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.state().mvcc.locked_keys(), [""; 0]);
    }
}
