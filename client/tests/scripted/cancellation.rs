//! Drops futures at each of their suspensions, and checks that nothing stays locked or reserved, and
//! that transactions stay atomic.

use std::{
    cell::RefCell, collections::BTreeSet, future::poll_fn, pin::pin, task::Poll, time::Duration,
};

use futures::StreamExt as _;
use quorate_client::{
    Client, CommitOutcome, Error, Isolation, KeyRange, Transaction, TxnError, TxnResult,
    bulk::{BulkRecord, Ingestion},
    change_feed::FeedOptions,
};
use tokio::time::{Instant, sleep};

use crate::{cluster::MockCluster, virtual_cluster::VirtualCluster};

const SEEDS: u64 = 12;
/// The keys of a one-phase, an async and a two-phase commit.
const SHAPES: [&[&str]; 3] = [&["a", "b"], &["a", "z"], &["a", "b", "z"]];
/// Virtual time that suffices for any cleanup, and in which no lock expires.
const CLEANUP: Duration = Duration::from_millis(500);

/// Drops `future` when it suspends for the `limit`-th time. Returns its output if it ends earlier.
pub(crate) async fn drop_at<F: Future>(limit: usize, future: F) -> Option<F::Output> {
    let (mut future, mut suspensions) = (pin!(future), 0);
    poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => {
            suspensions += 1;
            if suspensions == limit { Poll::Ready(None) } else { Poll::Pending }
        }
    })
    .await
}

/// Runs `scenario`, which writes `keys`, on a new cluster for each seed and suspension. Returns
/// whether the dropped runs have committed.
async fn drop_everywhere(
    name: &str,
    keys: &[&'static str],
    scenario: impl AsyncFn(&VirtualCluster),
) -> BTreeSet<bool> {
    let mut outcomes = BTreeSet::new();
    for seed in 0..SEEDS {
        for limit in 1.. {
            let run = format!("{name}, keys {keys:?}, seed {seed}, suspension {limit}");
            let cluster = VirtualCluster::new(seed);
            let has_ended = drop_at(limit, scenario(&cluster)).await.is_some();
            sleep(CLEANUP).await;
            {
                let state = cluster.state();
                assert_eq!(state.mvcc.locked_keys(), [""; 0], "{run}");
                assert_eq!(state.reservations, BTreeSet::new(), "{run}");
                assert_eq!(state.feeds, BTreeSet::new(), "{run}");
            }
            let (reader, mut written) = (cluster.client().begin().await.unwrap(), BTreeSet::new());
            for key in keys {
                written.insert(reader.get(*key).await.unwrap().is_some());
            }
            assert!(written.len() <= 1, "not atomic: {run}");
            if has_ended {
                assert!(!written.contains(&false), "not committed: {run}");
                break;
            }
            outcomes.extend(written);
        }
    }
    outcomes
}

async fn write(txn: Transaction, keys: &[&'static str], locks: bool) -> TxnResult<()> {
    txn.get("limit").await?;
    for key in keys {
        if locks {
            txn.get_for_update(*key).await?;
        }
        txn.put(*key, "1")?;
    }
    Ok(())
}

/// Drops transactions of every shape, with and without pessimistic locks and closures.
async fn drop_transactions(configure: impl Fn(&VirtualCluster) -> Client) {
    for (keys, locks) in SHAPES.into_iter().flat_map(|keys| [(keys, false), (keys, true)]) {
        let by_closure = async |cluster: &VirtualCluster| {
            configure(cluster).transaction(|txn| write(txn, keys, locks)).await.unwrap();
        };
        let by_steps = async |cluster: &VirtualCluster| {
            let txn = configure(cluster).begin().await.unwrap();
            write(txn.clone(), keys, locks).await.unwrap();
            txn.commit().await.unwrap();
        };
        let mut outcomes =
            drop_everywhere(&format!("closure, locks {locks}"), keys, by_closure).await;
        outcomes.extend(drop_everywhere(&format!("steps, locks {locks}"), keys, by_steps).await);
        assert_eq!(outcomes, [false, true].into(), "no run was dropped around its commit point");
    }
}

#[tokio::test(start_paused = true)]
async fn a_dropped_transaction_leaves_no_lock() {
    drop_transactions(|it| it.client().with_isolation(Isolation::Snapshot)).await;
}

#[tokio::test(start_paused = true)]
async fn a_dropped_serializable_transaction_leaves_no_lock() {
    drop_transactions(VirtualCluster::client).await;
}

#[tokio::test(start_paused = true)]
async fn a_dropped_commit_that_falls_back_to_two_phases_leaves_no_lock() {
    drop_transactions(|cluster| {
        cluster.state().mvcc.falls_back = true;
        cluster.client().awaiting_lock_release()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_dropped_aligned_commit_leaves_no_lock() {
    drop_transactions(|it| it.client().with_aligned_commits(4).unwrap()).await;
}

#[tokio::test(start_paused = true)]
async fn a_dropped_commit_can_be_settled() {
    for (keys, locks) in SHAPES.into_iter().flat_map(|keys| [(keys, false), (keys, true)]) {
        let mut outcomes = BTreeSet::new();
        for seed in 0..SEEDS {
            for limit in 1.. {
                let run = format!("keys {keys:?}, locks {locks}, seed {seed}, suspension {limit}");
                let (client, tracker) = VirtualCluster::new(seed).client().track_commit();
                let result = drop_at(limit, client.transaction(|it| write(it, keys, locks))).await;
                let may_have_committed = tracker.may_have_committed();
                let outcome = tracker.settle().await.unwrap();
                let has_committed = matches!(outcome, CommitOutcome::Committed(_));
                assert!(has_committed || outcome == CommitOutcome::RolledBack, "{run}");
                assert!(may_have_committed || !has_committed, "{run}");
                sleep(CLEANUP).await;
                let txn = client.begin().await.unwrap();
                for key in keys {
                    assert_eq!(txn.get(*key).await.unwrap().is_some(), has_committed, "{run}");
                }
                txn.put("another", "1").unwrap();
                let reused = txn.commit().await;
                assert!(
                    matches!(reused, Err(TxnError::Failed(Error::InvalidArgument(_)))),
                    "{run}"
                );
                assert_eq!(tracker.settle().await.unwrap(), outcome, "{run}");
                if result.is_some() {
                    break;
                }
                outcomes.extend(may_have_committed.then_some(has_committed));
            }
        }
        assert_eq!(outcomes, [false, true].into(), "no run was dropped around its commit point");
    }
}

#[tokio::test(start_paused = true)]
async fn a_tracker_follows_a_retry() {
    let rival = &VirtualCluster::new(0).client();
    let (client, tracker) = rival.track_commit();
    let body = |txn: Transaction| async move {
        if txn.get("a").await?.is_none() {
            rival.transaction(|txn| write(txn, &["a"], false)).await?;
        }
        txn.put("a", "2")
    };
    let ((), at) = client.transaction_with_commit_ts(body).await.unwrap();
    assert_eq!(tracker.settle().await.unwrap(), CommitOutcome::Committed(at));
}

#[tokio::test(start_paused = true)]
async fn a_dropped_bulk_load_leaves_no_lock() {
    for keys in SHAPES {
        let changes: Vec<_> = keys.iter().map(|key| ((*key).into(), Some("1".into()))).collect();
        drop_everywhere("load", keys, async |cluster| {
            cluster.client().load_transactional_changes(&changes).await.unwrap();
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_dropped_closure_is_rolled_back_although_a_handle_remains() {
    let (handles, keys) = (&RefCell::new(Vec::new()), SHAPES[1]);
    let body = |txn: Transaction| {
        handles.borrow_mut().push(txn.clone());
        write(txn, keys, true)
    };
    drop_everywhere("handle", keys, async |it| it.client().transaction(body).await.unwrap()).await;
}

#[tokio::test(start_paused = true)]
async fn a_dropped_transaction_leaves_no_reservation() {
    let keys = SHAPES[1];
    drop_everywhere("reservation", keys, async |cluster| {
        let body = |txn: Transaction| async move {
            keys.iter().try_for_each(|key| txn.put(*key, "1"))?;
            if !cluster.state().reserve_requests.is_empty() {
                return Ok(());
            }
            sleep(Duration::from_secs(1)).await;
            Err(TxnError::Conflict { key: "a".into() })
        };
        cluster.client().with_isolation(Isolation::Serializable).transaction(body).await.unwrap();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_dropped_change_feed_is_closed_on_its_stores() {
    drop_everywhere("feed", &[], async |cluster| {
        let client = cluster.client();
        let mut feed =
            client.change_feed(KeyRange::default(), FeedOptions::default()).await.unwrap();
        assert_eq!(cluster.state().feeds.len(), 2);
        feed.next().await.unwrap().unwrap();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn locks_are_released_after_the_time_of_their_client_is_up() {
    let (cluster, end) = (VirtualCluster::new(0), Instant::now() + Duration::from_secs(1));
    let txn = cluster.client().until(Some(end.into_std())).begin().await.unwrap();
    txn.get_for_update("a").await.unwrap();
    tokio::time::sleep_until(end).await;
    drop(txn);
    sleep(CLEANUP).await;
    assert_eq!(cluster.state().mvcc.locked_keys(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn no_lock_remains_once_the_cleanups_have_finished() {
    for keys in SHAPES {
        for limit in 1.. {
            let cluster = VirtualCluster::new(0);
            let client = cluster.client();
            let result = drop_at(limit, client.transaction(|txn| write(txn, keys, true))).await;
            client.finish_cleanups().await;
            assert_eq!(cluster.state().mvcc.locked_keys(), [""; 0], "{keys:?}, suspension {limit}");
            if result.is_some() {
                break;
            }
        }
    }
}

#[tokio::test]
async fn an_ingestion_does_not_report_success_after_a_dropped_call() {
    let cluster = MockCluster::new(&[]);
    let mut ingestion = Ingestion::raw(&cluster.client().await);
    let record = BulkRecord { key: "a".into(), value: "1".into(), expires_ms: None };
    assert!(drop_at(1, ingestion.add(vec![record])).await.is_none());
    assert!(ingestion.add(Vec::new()).await.unwrap_err().is_undetermined());
    assert!(ingestion.finish().await.unwrap_err().is_undetermined());
}
