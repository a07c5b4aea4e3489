//! A bank workload on TiKV's Rust client: the total of all accounts is the same in every snapshot,
//! while stores are killed and regions split.
//!
//! This client gives up after 1.5 s without a leader, and reports a timed-out commit as failed.
//! Errors are therefore tolerated. The test fails on a wrong total or a client that stops
//! progressing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_test_support::eventually;
use tikv_client::{CheckLevel, Error, Transaction, TransactionClient, TransactionOptions};
use tokio::task::JoinSet;

use super::{ACCOUNTS, account, boundary, start};

/// The initial balance of each account.
const INITIAL_BALANCE: i64 = 100;
/// The commit mode of each teller (a task that transfers money between accounts).
const COMMIT_MODES: [CommitMode; 4] =
    [CommitMode::TwoPhases, CommitMode::AsyncCommit, CommitMode::OnePhase, CommitMode::Pessimistic];
/// Number of transfers per teller, and of audits (checks of the total), required between two
/// faults.
const MIN_PROGRESS: u64 = 5;
/// Timeout for that progress. Abandoned locks live for 3 s, or 20 s if they are pessimistic.
const TIMEOUT: Duration = Duration::from_secs(150);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommitMode {
    TwoPhases,
    /// Async commit.
    AsyncCommit,
    /// 1PC if both accounts are in one region, otherwise async commit.
    OnePhase,
    Pessimistic,
}

impl CommitMode {
    fn options(self) -> TransactionOptions {
        let optimistic = TransactionOptions::new_optimistic;
        let options = match self {
            CommitMode::TwoPhases => optimistic(),
            CommitMode::AsyncCommit => optimistic().use_async_commit(),
            CommitMode::OnePhase => optimistic().use_async_commit().try_one_pc(),
            CommitMode::Pessimistic => TransactionOptions::new_pessimistic(),
        };
        options.drop_check(CheckLevel::None)
    }
}

#[derive(Default)]
struct BankStats {
    stopped: AtomicBool,
    transfers: [AtomicU64; COMMIT_MODES.len()],
    audits: AtomicU64,
    errors: Mutex<BTreeMap<String, u64>>,
}

impl BankStats {
    fn record_error(&self, who: &str, error: &Error) {
        let message: String = format!("{who}: {error:?}").chars().take(160).collect();
        *self.errors.lock().entry(message).or_default() += 1;
    }

    /// Returns the completed operations of each teller and of the auditor.
    fn progress(&self) -> Vec<u64> {
        let all = self.transfers.iter().chain([&self.audits]);
        all.map(|done| done.load(Ordering::Relaxed)).collect()
    }

    /// Waits until every teller and the auditor have made progress.
    async fn await_progress(&self, what: &str) {
        let before = self.progress();
        eventually(what, TIMEOUT, || async {
            let now = self.progress();
            let enough = now.iter().zip(&before).all(|(now, before)| *now >= before + MIN_PROGRESS);
            if enough { Ok(()) } else { Err(format!("{before:?}, then {now:?}")) }
        })
        .await;
    }
}

fn number(value: Option<Vec<u8>>) -> i64 {
    String::from_utf8(value.unwrap()).unwrap().parse().unwrap()
}

async fn balance(txn: &mut Transaction, mode: CommitMode, index: u32) -> Result<i64, Error> {
    Ok(number(match mode {
        CommitMode::Pessimistic => txn.get_for_update(account(index)).await?,
        CommitMode::TwoPhases | CommitMode::AsyncCommit | CommitMode::OnePhase => {
            txn.get(account(index)).await?
        }
    }))
}

async fn transfer(
    client: &TransactionClient,
    mode: CommitMode,
    from: u32,
    to: u32,
) -> Result<(), (Option<Transaction>, Error)> {
    let started = client.begin_with_options(mode.options()).await;
    let mut txn = started.map_err(|error| (None, error))?;
    let result: Result<(), Error> = async {
        // Lock in key order to avoid deadlocks.
        let (low, high) = (from.min(to), from.max(to));
        let (first, second) =
            (balance(&mut txn, mode, low).await?, balance(&mut txn, mode, high).await?);
        let delta = if low == to { 1 } else { -1 };
        txn.put(account(low), (first + delta).to_string()).await?;
        txn.put(account(high), (second - delta).to_string()).await
    }
    .await;
    match result {
        // Do not roll back after a failed commit: it may have been applied.
        Ok(()) => txn.commit().await.map(drop).map_err(|error| (None, error)),
        Err(error) => Err((Some(txn), error)),
    }
}

async fn teller(client: Arc<TransactionClient>, stats: Arc<BankStats>, number: usize) {
    let mode = COMMIT_MODES[number];
    let mut round = number as u32;
    while !stats.stopped.load(Ordering::Relaxed) {
        round += 1;
        let (from, to) = (round * 5 % ACCOUNTS, (round * 7 + 1 + number as u32) % ACCOUNTS);
        if from == to {
            continue;
        }
        match transfer(&client, mode, from, to).await {
            Ok(()) => drop(stats.transfers[number].fetch_add(1, Ordering::Relaxed)),
            Err((txn, error)) => {
                stats.record_error(&format!("{mode:?}"), &error);
                if let Some(mut txn) = txn {
                    // Any remaining locks expire with their TTL.
                    let _ = txn.rollback().await;
                }
            }
        }
    }
}

/// Reads all accounts, and panics if the total is wrong.
async fn sum(client: &TransactionClient) -> Result<(), Error> {
    let options = TransactionOptions::new_optimistic().read_only();
    let mut txn = client.begin_with_options(options).await?;
    let rows = txn.scan(account(0)..account(ACCOUNTS), 100).await?;
    let values: Vec<i64> = rows.map(|row| number(Some(row.value().clone()))).collect();
    let expected = (ACCOUNTS as usize, INITIAL_BALANCE * i64::from(ACCOUNTS));
    let at = txn.start_timestamp();
    assert_eq!((values.len(), values.iter().sum()), expected, "at {at:?}: {values:?}");
    let batch_rows = txn.batch_get((0..ACCOUNTS).map(account)).await?;
    let batch_sum: i64 = batch_rows.map(|row| number(Some(row.value().clone()))).sum();
    assert_eq!(batch_sum, expected.1, "at {at:?}, read with a batch get");
    Ok(())
}

async fn auditor(client: Arc<TransactionClient>, stats: Arc<BankStats>) {
    while !stats.stopped.load(Ordering::Relaxed) {
        match sum(&client).await {
            Ok(()) => drop(stats.audits.fetch_add(1, Ordering::Relaxed)),
            Err(error) => stats.record_error("sum", &error),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bank_total_is_constant_across_kills_and_splits() {
    let (mut cluster, client) = start().await;
    let mut first = client.begin_optimistic().await.unwrap();
    for number in 0..ACCOUNTS {
        first.put(account(number), INITIAL_BALANCE.to_string()).await.unwrap();
    }
    first.commit().await.unwrap();
    let (client, stats) = (Arc::new(client), Arc::new(BankStats::default()));
    let mut tasks = JoinSet::new();
    for number in 0..COMMIT_MODES.len() {
        tasks.spawn(teller(Arc::clone(&client), Arc::clone(&stats), number));
    }
    tasks.spawn(auditor(Arc::clone(&client), Arc::clone(&stats)));

    stats.await_progress("transfers and audits progress").await;
    let placement = cluster.placement().await;
    for round in 0..2 {
        cluster.stores[round as usize].kill();
        stats.await_progress("transfers and audits progress with one store down").await;
        let boundaries = [2, 6, 10].map(|number| boundary(&account(number + round)));
        cluster.split(&placement, boundaries.to_vec()).await;
        stats.await_progress("transfers and audits progress after splits").await;
        cluster.stores[round as usize].start();
        cluster.wait_healthy().await;
    }
    stats.await_progress("transfers and audits progress after all faults").await;
    stats.stopped.store(true, Ordering::Relaxed);
    while let Some(ended) = tasks.join_next().await {
        ended.unwrap();
    }
    println!("{:?} transfers and audits; {:#?}", stats.progress(), stats.errors.lock());
    eventually("the final audit", TIMEOUT, || async {
        sum(&client).await.map_err(|error| error.to_string())
    })
    .await;
}
