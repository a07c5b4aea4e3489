//! Tests of what the default isolation level checks, and of what that costs. The mock ignores
//! batches of ranges, like a store of 0.1.8.

use std::time::Duration;

use futures::future::try_join_all;
use quorate_client::{
    AtomicWrite, Client, ClientOptions, Error, Isolation, Timestamp, Transaction, TxnError,
    TxnResult,
};
use quorate_proto::StoreId;

use crate::{
    cluster::MockCluster,
    transactions::{wait_until_unlocked, write},
    virtual_cluster::VirtualCluster,
};

fn start() -> (MockCluster, Client) {
    let cluster = MockCluster::without_servers(&["g", "p"]);
    let client = cluster.virtual_client(ClientOptions::default());
    (cluster, client)
}

#[tokio::test(start_paused = true)]
async fn write_skew_needs_snapshot_isolation() {
    let (_cluster, client) = start();
    let snapshot = client.with_isolation(Isolation::Snapshot);
    for (client, is_allowed) in [(client, false), (snapshot, true)] {
        let first = client.begin().await.unwrap();
        let second = client.begin().await.unwrap();
        for (txn, read, written) in [(&first, "a", "q"), (&second, "q", "a")] {
            txn.get(read).await.unwrap();
            txn.put(written, txn.start().to_string()).unwrap();
        }
        first.commit().await.unwrap();
        assert_eq!(second.commit().await.is_ok(), is_allowed);
    }
}

#[tokio::test(start_paused = true)]
async fn keys_are_validated_with_one_request_for_each_region() {
    let (cluster, client) = start();
    let keys = Vec::from_iter((0..900).map(|n| format!("{}{n:03}", ["a", "h", "q"][n % 3])));
    write(&client, &["a000", "h001"], "old").await;
    for changed in [None, Some("h001"), Some("q899")] {
        wait_until_unlocked(&cluster).await;
        let txn = client.begin().await.unwrap();
        txn.batch_get(&keys).await.unwrap();
        txn.put("total", "1").unwrap();
        if let Some(changed) = changed {
            write(&client, &[changed], "new").await;
            assert!(
                matches!(txn.commit().await, Err(TxnError::Conflict { key }) if key == changed)
            );
        } else {
            let before = cluster.state().requests;
            txn.commit().await.unwrap();
            assert_eq!(cluster.state().requests - before, 3 + 1);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn every_range_is_validated_on_an_older_store() {
    let (_cluster, client) = start();
    for (inserted, is_conflict) in [("b", false), ("a1", true), ("c1", true), ("e1", true)] {
        let txn = client.begin().await.unwrap();
        for (start, end) in [("a", "b"), ("c", "d"), ("e", "f")] {
            txn.scan(start, end, 10).await.unwrap();
        }
        txn.put("total", "1").unwrap();
        write(&client, &[inserted], "new").await;
        let result = txn.commit().await;
        let conflicts = matches!(&result, Err(TxnError::Conflict { key }) if key == inserted);
        assert!(if is_conflict { conflicts } else { result.is_ok() }, "{inserted}: {result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_transfer_takes_the_same_requests_at_both_levels() {
    for accounts in [["a", "b"], ["a", "q"]] {
        let mut requests = Vec::new();
        for isolation in [Isolation::Snapshot, Isolation::Serializable] {
            let (cluster, client) = start();
            let transfer = |txn: Transaction| async move {
                try_join_all(accounts.map(|account| txn.get(account))).await?;
                accounts.into_iter().try_for_each(|account| txn.put(account, "1"))
            };
            client.with_isolation(isolation).transaction(transfer).await.unwrap();
            wait_until_unlocked(&cluster).await;
            let state = cluster.state();
            requests.push((state.requests, state.timestamp));
        }
        assert_eq!(requests[0], requests[1], "{accounts:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_validation_may_take_longer_than_the_deadline() {
    let cluster = VirtualCluster::new(0);
    let client = cluster.client();
    let txn = client.begin().await.unwrap();
    // These make 20 rounds of requests, of a second each.
    for number in 0..20 * ClientOptions::default().batch_concurrency {
        txn.scan(format!("a{number:03}"), format!("a{number:03}/"), 1).await.unwrap();
    }
    txn.put("total", "1").unwrap();
    cluster.state().response_delays.insert(StoreId(1), Duration::from_secs(1));
    txn.commit().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_first_lock_without_a_retry_outlasts_any_number_of_other_commits() {
    for uses_closure in [false, true] {
        let cluster = VirtualCluster::new(0);
        let client = cluster.client().with_deadline(Duration::from_secs(60));
        // Until the clock reaches this commit, every lock request conflicts.
        let now = client.begin().await.unwrap().start();
        let future = Timestamp { physical_ms: now.physical_ms + 10_000, logical: 0 };
        cluster.state().mvcc.add_version("a", future.as_u64());
        let lock = |txn: Transaction| async move { txn.get_for_update("a").await };
        let result: TxnResult<_> = if uses_closure {
            client.with_max_attempts(1).transaction(lock).await
        } else {
            lock(client.begin().await.unwrap()).await
        };
        assert_eq!(result.unwrap().unwrap(), "value");
    }
}

#[tokio::test(start_paused = true)]
async fn an_atomic_write_with_two_conditions_is_refused() {
    let (cluster, client) = start();
    let put = || AtomicWrite::put("a", "new");
    for write in [
        put().if_value("old").if_absent(),
        put().if_value("old").if_value("other"),
        put().if_committed_at(Timestamp::from_u64(7)).if_value("old"),
    ] {
        let error = client.write_atomic(write).await.unwrap_err();
        assert!(matches!(error, TxnError::Failed(Error::InvalidArgument(_))), "{error}");
    }
    assert_eq!(cluster.state().requests, 0);
}
