//! Stops polling futures and streams without dropping them, and checks that other calls still work.

use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, future::LocalBoxFuture};
use quorate_client::{Client, ClientOptions, KeyRange, Timestamp, change_feed::FeedOptions};
use tokio::time::sleep;

use crate::{
    cancellation::drop_at, cluster::MockCluster, completed, virtual_cluster::VirtualCluster,
};

/// More than the client has permits of any kind for lookups.
const COPIES: usize = 20;

type Call = for<'a> fn(&'a Client) -> LocalBoxFuture<'a, ()>;

/// Polls `COPIES` calls up to their `limit`-th suspension, and returns those that have not ended.
async fn suspend(client: &Client, call: Call, limit: usize) -> Vec<LocalBoxFuture<'_, ()>> {
    let mut suspended = Vec::new();
    for _ in 0..COPIES {
        let mut future = call(client);
        if completed(drop_at(limit, &mut future)).await.is_none() {
            suspended.push(future);
        }
    }
    suspended
}

#[tokio::test]
async fn suspended_raw_calls_and_streams_delay_no_lookup() {
    let calls: [Call; 7] = [
        |client| client.get("a").map(drop).boxed_local(),
        |client| client.put("a", "1").map(drop).boxed_local(),
        |client| client.batch_get(vec!["a".into(), "z".into()]).map(drop).boxed_local(),
        |client| client.range(..).into_future().map(drop).boxed_local(),
        |client| client.range(..).rev().into_future().map(drop).boxed_local(),
        |client| client.range(..).keys().into_future().map(drop).boxed_local(),
        |client| client.watch(..).map(drop).boxed_local(),
    ];
    let cluster = MockCluster::new(&["m"]);
    for (number, call) in calls.into_iter().enumerate() {
        let client = cluster.client().await;
        let suspended = suspend(&client, call, 1).await;
        assert_eq!(suspended.len(), COPIES, "call {number}");
        assert_eq!(client.get("absent").await, Ok(None), "call {number}");
    }
}

#[tokio::test(start_paused = true)]
async fn suspended_transactional_calls_and_streams_delay_no_lookup() {
    let calls: [Call; 4] = [
        |client| async { drop(client.begin().await.unwrap().get("a").await) }.boxed_local(),
        |client| {
            async { drop(client.begin().await.unwrap().range("a".."b").next().await) }.boxed_local()
        },
        |client| {
            async {
                drop(client.snapshot(Timestamp::from_u64(1 << 18)).range("a".."b").next().await)
            }
            .boxed_local()
        },
        |client| {
            client
                .change_feed(KeyRange::new("a", "b"), FeedOptions::default())
                .map(drop)
                .boxed_local()
        },
    ];
    for (number, call) in calls.into_iter().enumerate() {
        for limit in 1.. {
            let client = VirtualCluster::new(0).client();
            let suspended = suspend(&client, call, limit).await;
            let read = client.begin().await.unwrap().get("z").await;
            assert!(matches!(read, Ok(None)), "call {number}, suspension {limit}: {read:?}");
            if suspended.is_empty() {
                break;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_suspended_lock_request_delays_no_other_of_its_transaction() {
    let txn = VirtualCluster::new(0).client().begin().await.unwrap();
    let mut first = Box::pin(txn.get_for_update("a"));
    assert!(drop_at(1, &mut first).await.is_none());
    assert_eq!(completed(txn.get_for_update("z")).await.unwrap(), None);
    assert_eq!(first.await.unwrap(), None);
}

#[tokio::test]
async fn a_suspended_probe_of_an_idle_connection_delays_no_other_write() {
    let (cluster, keepalive) = (MockCluster::new(&[]), Duration::from_millis(500));
    let client = cluster.client_with(ClientOptions { keepalive, ..Default::default() }).await;
    let (client, _) = (client.without_operation_ids(), client.get("a").await.unwrap());
    // Only time makes a connection idle.
    sleep(keepalive).await;
    let mut first = Box::pin(client.put("a", "1"));
    assert!(drop_at(1, &mut first).await.is_none());
    assert_eq!(client.put("b", "1").await, Ok(()));
}
