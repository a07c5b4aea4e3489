//! The SDK after a lock request, a commit or its runtime has ended early.

use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use quorate_client::change_feed::FeedOptions;
use quorate_client::{AtomicWrite, Client, ClientOptions, CommitOutcome, TxnError};
use quorate_test_support::{Cluster, ClusterShape, eventually};

use super::{RECOVERY_TIMEOUT, cancelled::drop_at};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_that_skips_busy_keys_keeps_its_other_locks_and_commits() {
    let mut proxy = None;
    let cluster = Cluster::start_with(ClusterShape::small(), |process| {
        if process.name.starts_with("store") {
            proxy = Some(process.advertise_proxy());
        }
    })
    .await;
    let proxy = proxy.unwrap();
    let (client, observer) = (cluster.client().await, cluster.client().await);
    let holder = client.begin().await.unwrap();
    holder.get_for_update("busy").await.unwrap();
    // This deadline ends within one of the store's default waits of a second.
    let worker = client.with_deadline(Duration::from_millis(3_700)).begin().await.unwrap();
    let error = worker.get_for_update("busy").await.unwrap_err();
    assert!(matches!(error, TxnError::Blocked { by, .. } if by == holder.start()), "{error}");

    // This call is dropped after the store has granted its lock, and before the response arrives.
    proxy.lose_responses_to(b"late");
    let mut late = Box::pin(worker.get_for_update("late"));
    assert!(futures::poll!(&mut late).is_pending());
    let locks = async || observer.txn_locks("c", "", 9).await.unwrap();
    eventually("the lock is taken", RECOVERY_TIMEOUT, async || {
        locks().await.pop().ok_or_else(|| "no lock".to_owned())
    })
    .await;
    drop(late);
    proxy.heal();
    for key in ["free", "late"] {
        worker.get_for_update(key).await.unwrap();
        worker.put(key, "done").unwrap();
    }
    assert_eq!(Vec::from_iter(locks().await.into_iter().map(|lock| lock.primary)), ["free"; 2]);
    holder.put("busy", "done").unwrap();
    holder.commit().await.unwrap();
    worker.commit().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_commits_and_atomic_writes_are_settled() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    cluster.split(&cluster.placement().await, vec![super::boundary(b"m")]).await;
    let (client, mut in_doubt) = (cluster.client().await, 0);
    for (run, limit) in (1..=6).cycle().take(36).enumerate() {
        let (key, (client, tracker)) = (&format!("a{run}"), client.track_commit());
        let write = async {
            if run < 18 {
                let _ = client.write_atomic(AtomicWrite::increment(key, 1)).await.unwrap();
            } else {
                let writes = [(key.clone().into(), Some("1".into())), ("z".into(), None)];
                client.write_blind(&writes).await.unwrap();
            }
        };
        in_doubt += usize::from(drop_at(limit, write).await && tracker.may_have_committed());
        let outcome = tracker.settle().await.unwrap();
        let found = client.begin().await.unwrap().get_versioned(key).await.unwrap();
        let committed = found.map(|it| CommitOutcome::Committed(it.commit_ts));
        assert_eq!(outcome, committed.unwrap_or(CommitOutcome::RolledBack), "run {run}");
    }
    assert!(in_doubt > 0, "no write was dropped during its commit");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn feeds_and_watches_report_the_end_of_their_runtime() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let (runtime, placement) =
        (tokio::runtime::Runtime::new().unwrap(), cluster.placement_addresses());
    let connect = async move { Client::connect(&placement, ClientOptions::default()).await };
    let client = runtime.spawn(connect).await.unwrap().unwrap();
    let mut feed = client.change_feed(.., FeedOptions::default()).await.unwrap();
    let mut watch = client.watch(..).await.unwrap();
    tokio::task::spawn_blocking(|| drop(runtime)).await.unwrap();
    let error = (&mut feed).try_collect::<Vec<_>>().await.unwrap_err();
    assert!(error.to_string().contains("runtime"), "{error}");
    let error = watch.try_next().await.unwrap_err();
    assert!(error.to_string().contains("runtime"), "{error}");
    assert!(feed.next().await.is_none() && watch.next().await.is_none());
}
