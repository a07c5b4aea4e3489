//! Exactly-once writes, watches and TTLs, while stores are killed and regions split.

use std::cell::Cell;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use quorate_client::{OperationStatus, ReadFrom, Swap, WatchEvent, Watcher, prefix};
use quorate_test_support::{Cluster, ClusterShape, eventually};

use crate::RECOVERY_TIMEOUT;

async fn next(watcher: &mut Watcher) -> WatchEvent {
    tokio::time::timeout(RECOVERY_TIMEOUT, watcher.next())
        .await
        .expect("timed out waiting for a watch event")
        .unwrap()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_increment_applies_once_and_is_watched_once() {
    let mut cluster =
        Cluster::start(ClusterShape { placements: 1, ..ClusterShape::default() }).await;
    let client = cluster.client().await.with_deadline(2 * RECOVERY_TIMEOUT);
    let mut watcher = client.watch(prefix("n")).await.unwrap();
    let (is_over, mut watched) = (Cell::new(false), [0; 8]);
    let count = async |counter: usize| {
        let mut sum = 0;
        while !is_over.get() {
            sum += 1;
            assert_eq!(client.increment(format!("n{counter}"), 1).await.unwrap(), sum);
        }
        sum
    };
    let receive_event = async |watcher: &mut Watcher, watched: &mut [i64; 8]| {
        let WatchEvent::Put { key, value } = next(watcher).await else { panic!("expected a put") };
        let sum = &mut watched[usize::from(key[1] - b'0')];
        *sum += 1;
        assert_eq!(value, sum.to_string(), "{key:?}");
    };
    let faults = async {
        for (store, boundary) in ["n4", "n2", "n6"].into_iter().enumerate() {
            cluster.split(client.placement(), vec![boundary.into()]).await;
            cluster.stores[store].kill();
            for _ in 0..100 {
                receive_event(&mut watcher, &mut watched).await;
            }
            cluster.stores[store].start();
            cluster.wait_healthy().await;
            watcher = client.resume_watch(&watcher.revision().to_string().parse().unwrap());
        }
        is_over.set(true);
    };
    let (sums, ()) = tokio::join!(join_all((0..8).map(count)), faults);
    while sums != watched {
        receive_event(&mut watcher, &mut watched).await;
    }

    client.put_with_ttl("n", "brief", Duration::from_secs(1)).await.unwrap();
    assert_eq!(
        next(&mut watcher).await,
        WatchEvent::Put { key: "n".into(), value: "brief".into() }
    );
    assert_eq!(next(&mut watcher).await, WatchEvent::Expire { key: "n".into() });
    assert_eq!(client.with_consistency(ReadFrom::Follower).get("n").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn named_operation_reports_its_status() {
    // With slow ticks, a leader takes seconds to detect a lost quorum, and accepts writes
    // meanwhile.
    let shape = ClusterShape { placements: 1, ..ClusterShape::default() };
    let mut cluster = Cluster::start(shape.store_flag("--raft-tick-ms=400")).await;
    let client = cluster.client().await.with_deadline(2 * RECOVERY_TIMEOUT);
    let (order, other) = (client.operation("order-17"), client.operation("order-18"));
    assert_eq!(order.status().await.unwrap(), OperationStatus::Unknown);
    assert_eq!(
        other.compare_and_swap("k", Some("5".into()), "0").await.unwrap(),
        Swap::Found(None)
    );

    let (leader_store, ids) = (client.locate("k").await.unwrap().leader.store, cluster.store_ids());
    let followers = || (0..3).filter(|store| ids[*store] != leader_store);
    followers().for_each(|store| cluster.stores[store].kill());
    let short_deadline = client.with_deadline(Duration::from_secs(1)).operation("order-17");
    assert!(short_deadline.increment("k", 5).await.unwrap_err().may_have_written());
    eventually("the operation is pending", RECOVERY_TIMEOUT, || async {
        match order.status_at("k").await {
            Ok(OperationStatus::Pending) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;

    followers().for_each(|store| cluster.stores[store].start());
    let again = || async { order.increment("k", 5).await.map_err(|error| error.to_string()) };
    assert_eq!(eventually("a quorum", RECOVERY_TIMEOUT, again).await, 5);
    assert_eq!(order.status().await.unwrap(), OperationStatus::Committed);
    assert!(order.increment("k", 6).await.unwrap_err().to_string().contains("another write"));
    // A new compare-and-swap would now succeed, but the retry returns the original result.
    assert_eq!(
        other.compare_and_swap("k", Some("5".into()), "0").await.unwrap(),
        Swap::Found(None)
    );
    assert_eq!(other.status().await.unwrap(), OperationStatus::Failed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_key_keeps_its_history_while_others_exceed_the_limit() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await.with_deadline(RECOVERY_TIMEOUT);
    let busy = client.watch(prefix("cache/")).await.unwrap().revision();
    let quiet = client.watch(prefix("config/")).await.unwrap().revision();
    client.put("config/mode", "on").await.unwrap();
    for _ in 0..20 {
        client.put("cache/1", vec![7; 4 << 20]).await.unwrap();
    }
    let put = WatchEvent::Put { key: "config/mode".into(), value: "on".into() };
    assert_eq!(next(&mut client.resume_watch(&quiet)).await, put);
    assert!(matches!(next(&mut client.resume_watch(&busy)).await, WatchEvent::Missed { .. }));
}
