//! Tests of an application's control over a transaction: its own errors, the number of attempts,
//! and undetermined commits.

use std::{
    cell::RefCell,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use quorate_client::{AtomicWrite, Client, CommitOutcome, Error, TxnError};

use crate::{
    SHORT_DEADLINE,
    cluster::{Fault, MockCluster},
    transactions::{abandon, all, short_attempts, wait_until_unlocked, write},
};

/// An application's error, which keeps only the text of the SDK's.
#[derive(Debug, PartialEq)]
enum AppError {
    SoldOut,
    Database(String),
}

impl From<TxnError> for AppError {
    fn from(error: TxnError) -> Self {
        Self::Database(error.to_string())
    }
}

fn start() -> (MockCluster, Client) {
    let cluster = MockCluster::without_servers(&["g", "p"]);
    let client = cluster.virtual_client(short_attempts());
    (cluster, client)
}

#[tokio::test(start_paused = true)]
async fn an_own_error_rolls_back_and_is_returned() {
    let ((cluster, client), attempts) = (start(), &AtomicU32::new(0));
    let result = client.try_transaction(|txn| async move {
        attempts.fetch_add(1, Relaxed);
        txn.get_for_update("a").await?;
        txn.put("a", "1")?;
        Err::<(), _>(AppError::SoldOut)
    });
    assert_eq!((result.await, attempts.load(Relaxed)), (Err(AppError::SoldOut), 1));
    wait_until_unlocked(&cluster).await;
    assert_eq!(all(&client).await, "");
}

#[tokio::test(start_paused = true)]
async fn conflicts_are_retried_although_they_became_own_errors() {
    let ((_cluster, client), attempts) = (start(), &AtomicU32::new(0));
    let client = &client;
    // The attempts lose in a read, in their own commit, and in the SDK's commit.
    let result = client.try_transaction(|txn| async move {
        let attempt = attempts.fetch_add(1, Relaxed);
        txn.get("h").await?;
        txn.put("a", "mine")?;
        if attempt < 3 {
            write(client, &["a"], "rival").await;
        }
        match attempt {
            0 => drop(txn.get_for_update("a").await?),
            1 => drop(txn.commit().await?),
            _ => {}
        }
        Ok::<_, AppError>(attempt)
    });
    assert_eq!(result.await, Ok(3));
    assert_eq!(all(client).await, "a=mine");
}

#[tokio::test(start_paused = true)]
async fn a_closure_that_rolls_back_returns_the_timestamp_of_its_reads() {
    let (_cluster, client) = &start();
    let result = client.transaction_with_commit_ts(|txn| async move {
        write(client, &["a"], "rival").await;
        let found = txn.get_for_update("a").await?;
        txn.rollback()?;
        Ok(found)
    });
    let (found, at) = result.await.unwrap();
    assert_eq!(client.snapshot(at).get("a").await.unwrap(), found);
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_read_is_retried() {
    use futures::TryStreamExt as _;
    for kind in 0..4 {
        let ((cluster, client), attempts) = (start(), &AtomicU32::new(0));
        abandon(&cluster, &["a", "h"], &["h"], false);
        let client = client.with_deadline(SHORT_DEADLINE).with_max_attempts(2);
        let result = client.try_transaction(|txn| async move {
            attempts.fetch_add(1, Relaxed);
            match kind {
                0 => drop(txn.get("h").await?),
                1 => drop(txn.batch_get(["h"]).await?),
                2 => drop(txn.scan("", "", 1).await?),
                _ => drop(txn.range(..).try_next().await?),
            }
            Ok(())
        });
        assert!(matches!(result.await, Err(AppError::Database(text)) if text.contains("locked")));
        assert_eq!(attempts.load(Relaxed), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn a_closure_that_has_committed_is_not_run_again() {
    let ((cluster, client), attempts) = (start(), &AtomicU32::new(0));
    abandon(&cluster, &["a", "h"], &["h"], false);
    let client = client.with_deadline(SHORT_DEADLINE);
    let result = client.try_transaction(|txn| async move {
        attempts.fetch_add(1, Relaxed);
        assert!(txn.get("h").await.unwrap_err().is_retryable());
        txn.put("q", "1")?;
        txn.commit().await?;
        Err::<(), _>(AppError::SoldOut)
    });
    assert_eq!((result.await, attempts.load(Relaxed)), (Err(AppError::SoldOut), 1));
}

#[tokio::test]
async fn the_error_is_that_of_the_last_attempt() {
    let mut cluster = MockCluster::new(&[]);
    let client = &cluster.client().await.with_deadline(Duration::from_secs(2)).with_max_attempts(2);
    let placement = &RefCell::new(&mut cluster.members[0]);
    let result = client.try_transaction(|txn| async move {
        txn.get("h").await?;
        write(client, &["a"], "rival").await;
        assert!(txn.get_for_update("a").await.unwrap_err().is_retryable());
        placement.borrow_mut().kill();
        Err::<(), _>(AppError::SoldOut)
    });
    assert!(matches!(result.await, Err(AppError::Database(_))));
}

/// Runs a transaction on a key that a rival changes at the start of each attempt. Returns whether
/// it committed, and its attempts.
async fn update_hot_key(client: &Client, reads_first: bool) -> (bool, u32) {
    let attempts = &AtomicU32::new(0);
    let result = client.transaction(|txn| async move {
        attempts.fetch_add(1, Relaxed);
        write(client, &["a"], "rival").await;
        if reads_first {
            txn.get("h").await?;
        }
        txn.get_for_update("a").await?;
        txn.get("h").await?;
        txn.put("a", "mine")
    });
    let result = result.await;
    assert!(matches!(result, Ok(()) | Err(TxnError::Conflict { .. })), "{result:?}");
    (result.is_ok(), attempts.load(Relaxed))
}

#[tokio::test(start_paused = true)]
async fn attempts_are_limited_and_a_first_lock_needs_only_one() {
    let (_cluster, client) = start();
    for (limit, attempts) in [(0, 1), (1, 1), (5, 5)] {
        assert_eq!(update_hot_key(&client.with_max_attempts(limit), true).await, (false, attempts));
    }
    assert_eq!(update_hot_key(&client, false).await, (true, 1));
}

fn silence(cluster: &MockCluster, store: u64, first: Fault) {
    cluster.inject(store, [first]);
    cluster.inject(store, std::iter::repeat_with(|| Fault::NoResponse).take(1_000));
}

#[tokio::test(start_paused = true)]
async fn an_undetermined_commit_is_settled_later() {
    // A one-phase commit, and async commits that lose the primary's or a secondary's response.
    for (keys, store) in [(&["a"][..], 1), (&["a", "h"], 1), (&["a", "h"], 2)] {
        for is_applied in [true, false] {
            let (cluster, client) = start();
            let hasty = client.with_deadline(SHORT_DEADLINE);
            let txn = hasty.begin().await.unwrap();
            keys.iter().for_each(|key| txn.put(key, "1").unwrap());
            silence(&cluster, store, if is_applied { Fault::ApplyAndReset } else { Fault::Reset });
            let error = txn.commit().await.unwrap_err();
            assert!(hasty.settle(&error).await.unwrap_err().is_undetermined());

            cluster.state().faults.clear();
            let stranger = cluster.virtual_client(short_attempts());
            assert!(matches!(stranger.settle(&error).await, Ok(CommitOutcome::Unknown { .. })));
            let outcome = client.settle(&error).await.unwrap();
            assert_eq!(client.settle(&error).await.unwrap(), outcome);
            assert_eq!(outcome == CommitOutcome::RolledBack, !is_applied);
            assert_eq!(matches!(outcome, CommitOutcome::Committed(_)), is_applied);
            assert_eq!(
                all(&client).await.matches("=1").count(),
                keys.len() * usize::from(is_applied)
            );
            if let CommitOutcome::Committed(at) = outcome {
                assert_eq!(client.key_versions("a", 1).await.unwrap()[0].committed, at);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn settling_rolls_back_the_locks_of_a_fallback_to_2pc() {
    let (cluster, client) = start();
    cluster.state().mvcc.falls_back = true;
    let txn = client.with_deadline(SHORT_DEADLINE).begin().await.unwrap();
    txn.put("a", "1").unwrap();
    silence(&cluster, 1, Fault::ApplyAndReset);
    let error = txn.commit().await.unwrap_err();
    cluster.state().faults.clear();
    assert_eq!(cluster.state().mvcc.locked_keys(), ["a"]);
    assert_eq!(client.settle(&error).await.unwrap(), CommitOutcome::RolledBack);
    assert!(cluster.state().mvcc.locked_keys().is_empty());
    assert_eq!(all(&client).await, "");
}

#[tokio::test(start_paused = true)]
async fn an_atomic_write_is_settled_but_no_other_error() {
    let (cluster, client) = start();
    silence(&cluster, 1, Fault::Reset);
    let hasty = client.with_deadline(SHORT_DEADLINE);
    let error = hasty.write_atomic(AtomicWrite::put("a", "1")).await.unwrap_err();
    cluster.state().faults.clear();
    assert_eq!(client.settle(&error).await.unwrap(), CommitOutcome::RolledBack);
    let refusal = client.settle(&TxnError::Ended).await;
    assert!(matches!(refusal, Err(TxnError::Failed(Error::InvalidArgument(_)))));
}
