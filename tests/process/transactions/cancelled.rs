//! A live client releases the locks of the transactions whose futures it drops.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use quorate_client::{Client, Isolation, Transaction};
use quorate_test_support::{Cluster, ClusterShape, eventually};

/// Drops `future` when it suspends for the `limit`-th time. Returns false if it ends earlier.
pub(super) async fn drop_at(limit: usize, future: impl Future<Output = ()>) -> bool {
    let (mut future, mut suspensions) = (pin!(future), 0);
    poll_fn(|cx| {
        suspensions += 1;
        match future.as_mut().poll(cx) {
            Poll::Pending if suspensions < limit => Poll::Pending,
            result => Poll::Ready(result.is_pending()),
        }
    })
    .await
}

/// Waits until no key is locked. A listing resolves no lock, so only their owner can release them.
async fn until_unlocked(client: &Client) {
    eventually("the locks are released", super::RECOVERY_TIMEOUT, async || {
        let locks = client.txn_locks("", "", 9).await.unwrap();
        if locks.is_empty() { Ok(()) } else { Err(format!("{locks:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_that_is_dropped_at_any_point_is_atomic_and_leaves_no_lock() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    cluster.split(&cluster.placement().await, vec![super::boundary(b"m")]).await;
    let (client, mut runs) = (cluster.client().await, 0);
    for isolation in [Isolation::Snapshot, Isolation::Serializable] {
        for (second, locks) in [("b", false), ("z", false), ("b", true), ("z", true)] {
            let client = client.with_isolation(isolation);
            for limit in 1.. {
                runs += 1;
                let keys = &[format!("a/{runs:04}"), format!("{second}/{runs:04}")];
                let body = |txn: Transaction| async move {
                    txn.get("limit").await?;
                    if locks {
                        txn.batch_get_for_update(keys.clone()).await?;
                    }
                    keys.iter().try_for_each(|key| txn.put(key.clone(), "1"))
                };
                if !drop_at(limit, async { client.transaction(body).await.unwrap() }).await {
                    break;
                }
            }
        }
    }
    until_unlocked(&client).await;
    let pairs = client.begin().await.unwrap().scan("", "", usize::MAX).await.unwrap();
    let mut written: Vec<_> = pairs.iter().map(|(key, _)| key.slice(2..)).collect();
    written.sort();
    assert!(written.chunk_by(PartialEq::eq).all(|run| run.len() == 2), "{pairs:?}");
}
