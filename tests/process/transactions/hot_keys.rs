//! Blind commits and atomic writes of many clients to one key.

use std::cell::Cell;
use std::future::ready;

use futures::StreamExt;
use futures::future::join_all;
use quorate_client::change_feed::{FeedEvent, FeedOptions};
use quorate_client::{AtomicOutcome, AtomicWrite, Client, Isolation, Transaction, TxnError, only};
use quorate_test_support::{Cluster, ClusterShape, eventually};

use super::boundary;
use crate::RECOVERY_TIMEOUT;
use crate::conditions::metric;

const WRITERS: u64 = 64;

/// Adds 1 to the key `n`. Returns the sum and its commit timestamp.
async fn increment(client: &Client) -> (i64, u64) {
    loop {
        match client.write_atomic(AtomicWrite::increment("n", 1)).await {
            Ok(AtomicOutcome::Committed { at, sum: Some(sum), .. }) => return (sum, at.as_u64()),
            // The region has no quorum for the moment, and nothing was written.
            Err(error @ TxnError::Failed(_)) if error.is_retryable() => {}
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_to_a_hot_key_are_batched_only_if_they_are_blind() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await.with_deadline(RECOVERY_TIMEOUT);
    let explicit = client.begin().await.unwrap();
    explicit.put("n", "lost").unwrap();
    let batched = || metric(&cluster.stores[0], "quorate_store_batched_commits_total");
    eventually("most puts of a burst join a batch", RECOVERY_TIMEOUT, || async {
        let (before, writes) = (batched(), [("n".into(), Some("0".into()))]);
        for result in join_all((0..WRITERS).map(|_| client.write_blind(&writes))).await {
            result.unwrap();
        }
        let joined = batched() - before;
        (joined > WRITERS / 2).then_some(()).ok_or(format!("only {joined} did"))
    })
    .await;
    assert!(matches!(explicit.commit().await, Err(TxnError::Conflict { .. })));

    // Every closure runs again after a conflict, because it may have read state outside its
    // transaction. This one never suspends, and uses no snapshot.
    let snapshot = client.with_isolation(Isolation::Snapshot);
    for (client, entry_point) in
        [&client, &snapshot].into_iter().flat_map(|it| [it; 3].into_iter().zip(0..))
    {
        let state = Cell::new("stale");
        let save = |txn: Transaction| {
            let value = state.replace("0");
            if value == "stale" {
                cluster.quorate(&["kv", "put", "--txn", "n", "0"]).with_code(0);
            }
            ready(txn.put("n", value))
        };
        match entry_point {
            0 => client.transaction(save).await.unwrap(),
            1 => client.transaction_with_commit_ts(save).await.unwrap().0,
            _ => client.transaction_within_deadline(save).await.unwrap(),
        }
        let stored = client.begin().await.unwrap().get("n").await.unwrap();
        assert_eq!(stored.unwrap(), "0", "entry point {entry_point}");
    }

    // Transactions that read the counter lose no atomic addition.
    let read_and_add = |locks: bool| {
        client.transaction(move |txn| async move {
            let value = if locks { txn.get_for_update("n").await? } else { txn.get("n").await? };
            let number: i64 = str::from_utf8(&value.unwrap()).unwrap().parse().unwrap();
            txn.put("n", (number + 1).to_string())
        })
    };
    let additions = join_all((0..WRITERS).map(|_| increment(&client)));
    let (optimistic, _, pessimistic) =
        tokio::join!(read_and_add(false), additions, read_and_add(true));
    optimistic.and(pessimistic).unwrap();

    let kv =
        |line: &str| cluster.quorate(&Vec::from_iter(["kv"].into_iter().chain(line.split(' '))));
    assert_eq!(kv("incr --txn n -6").with_code(0).stdout, "60\n");
    assert_eq!(kv("cas --txn n --absent x").with_code(4).stdout, "60\n");
    kv("cas --txn n --expect 60 text").with_code(0);
    kv("incr --txn n").assert_fails(1, &["not a decimal integer", "put one"]);
    assert_eq!(kv("get --txn n").with_code(0).stdout, "text\n");
    for line in ["incr --txn n --operation a", "cas --txn n --absent x --ttl 5"] {
        assert!(kv(line).stderr.contains("cannot be used with"), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hot_counter_counts_each_addition_once_across_a_split_and_a_failover() {
    let mut cluster =
        Cluster::start(ClusterShape { placements: 1, ..ClusterShape::default() }).await;
    let client = cluster.client().await.with_deadline(2 * RECOVERY_TIMEOUT);
    let began = client.placement().timestamp().await.unwrap();
    let is_over = Cell::new(false);
    let writer = async |_| {
        let mut results = Vec::new();
        while !is_over.get() {
            results.push(increment(&client).await);
        }
        results
    };
    let faults = async {
        let mut results = vec![increment(&client).await];
        cluster.split(client.placement(), vec![boundary(b"o")]).await;
        results.push(increment(&client).await);
        let leader = client.locate("n").await.unwrap().leader.store;
        let leader = cluster.store_ids().iter().position(|id| *id == leader).unwrap();
        cluster.stores[leader].kill();
        results.push(increment(&client).await);
        is_over.set(true);
        results
    };
    let (others, mut results) = tokio::join!(join_all((0..WRITERS).map(writer)), faults);
    results.extend(others.into_iter().flatten());
    results.push(increment(&client).await);
    results.sort_unstable();

    let mut feed =
        client.change_feed(only("n"), FeedOptions::default().after(began)).await.unwrap();
    for ((sum, at), expected) in results.into_iter().zip(1..) {
        assert_eq!(sum, expected);
        let next_commit = async {
            loop {
                if let FeedEvent::Commit(commit) = feed.next().await.unwrap().unwrap() {
                    break commit;
                }
            }
        };
        let commit = tokio::time::timeout(2 * RECOVERY_TIMEOUT, next_commit).await.unwrap();
        assert_eq!(commit.commit_ts.as_u64(), at);
        assert_eq!(commit.changes[0].value, Some(sum.to_string().into()));
    }
}
