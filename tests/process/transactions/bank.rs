//! A bank workload on TiKV's Rust client: the total of all accounts is the same in every snapshot,
//! while stores are killed and regions split.
//!
//! This client gives up after 1.5 s without a leader, and reports a timed-out commit as failed.
//! Errors are therefore tolerated. The test fails on a wrong total or a teller that stops
//! progressing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_tests::process::eventually;
use tikv_client::{CheckLevel, Error, Transaction, TransactionClient, TransactionOptions};
use tokio::task::JoinSet;

use super::{ACCOUNTS, account, border, start};

/// The initial balance of each account.
const FIRST: i64 = 100;
/// The commit mode of each teller.
const WAYS: [Way; 4] = [Way::TwoPhases, Way::Locks, Way::OnePhase, Way::Pessimistic];
/// Number of transfers per teller, and of audits, required between two faults.
const ENOUGH: u64 = 5;
/// Timeout for that progress. Abandoned locks live for 3 s, or 20 s if they are pessimistic.
const PATIENCE: Duration = Duration::from_secs(150);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    TwoPhases,
    /// Async commit.
    Locks,
    /// 1PC if both accounts are in one region, otherwise async commit.
    OnePhase,
    Pessimistic,
}

impl Way {
    fn options(self) -> TransactionOptions {
        let optimistic = TransactionOptions::new_optimistic;
        let options = match self {
            Way::TwoPhases => optimistic(),
            Way::Locks => optimistic().use_async_commit(),
            Way::OnePhase => optimistic().use_async_commit().try_one_pc(),
            Way::Pessimistic => TransactionOptions::new_pessimistic(),
        };
        options.drop_check(CheckLevel::None)
    }
}

#[derive(Default)]
struct Books {
    closed: AtomicBool,
    transfers: [AtomicU64; WAYS.len()],
    sums: AtomicU64,
    errors: Mutex<BTreeMap<String, u64>>,
}

impl Books {
    fn failed(&self, who: &str, error: &Error) {
        let words: String = format!("{who}: {error:?}").chars().take(160).collect();
        *self.errors.lock().entry(words).or_default() += 1;
    }

    /// Returns the completed operations of each teller and of the auditor.
    fn progress(&self) -> Vec<u64> {
        let all = self.transfers.iter().chain([&self.sums]);
        all.map(|done| done.load(Ordering::Relaxed)).collect()
    }

    /// Waits until every teller and the auditor have made progress.
    async fn works(&self, what: &str) {
        let before = self.progress();
        eventually(what, PATIENCE, || async {
            let now = self.progress();
            let enough = now.iter().zip(&before).all(|(now, before)| *now >= before + ENOUGH);
            if enough { Ok(()) } else { Err(format!("{before:?}, then {now:?}")) }
        })
        .await;
    }
}

fn number(value: Option<Vec<u8>>) -> i64 {
    String::from_utf8(value.unwrap()).unwrap().parse().unwrap()
}

async fn balance(txn: &mut Transaction, way: Way, of: u32) -> Result<i64, Error> {
    Ok(number(match way {
        Way::Pessimistic => txn.get_for_update(account(of)).await?,
        Way::TwoPhases | Way::Locks | Way::OnePhase => txn.get(account(of)).await?,
    }))
}

async fn transfer(
    client: &TransactionClient,
    way: Way,
    from: u32,
    to: u32,
) -> Result<(), (Option<Transaction>, Error)> {
    let begun = client.begin_with_options(way.options()).await;
    let mut txn = begun.map_err(|error| (None, error))?;
    let moved: Result<(), Error> = async {
        // Lock in key order to avoid deadlocks.
        let (low, high) = (from.min(to), from.max(to));
        let (first, second) =
            (balance(&mut txn, way, low).await?, balance(&mut txn, way, high).await?);
        let up = if low == to { 1 } else { -1 };
        txn.put(account(low), (first + up).to_string()).await?;
        txn.put(account(high), (second - up).to_string()).await
    }
    .await;
    match moved {
        // Do not roll back after a failed commit: it may have been applied.
        Ok(()) => txn.commit().await.map(drop).map_err(|error| (None, error)),
        Err(error) => Err((Some(txn), error)),
    }
}

async fn teller(client: Arc<TransactionClient>, books: Arc<Books>, number: usize) {
    let way = WAYS[number];
    let mut round = number as u32;
    while !books.closed.load(Ordering::Relaxed) {
        round += 1;
        let (from, to) = (round * 5 % ACCOUNTS, (round * 7 + 1 + number as u32) % ACCOUNTS);
        if from == to {
            continue;
        }
        match transfer(&client, way, from, to).await {
            Ok(()) => drop(books.transfers[number].fetch_add(1, Ordering::Relaxed)),
            Err((txn, error)) => {
                books.failed(&format!("{way:?}"), &error);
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
    let expected = (ACCOUNTS as usize, FIRST * i64::from(ACCOUNTS));
    let at = txn.start_timestamp();
    assert_eq!((values.len(), values.iter().sum()), expected, "at {at:?}: {values:?}");
    let some = txn.batch_get((0..ACCOUNTS).map(account)).await?;
    let again: i64 = some.map(|row| number(Some(row.value().clone()))).sum();
    assert_eq!(again, expected.1, "at {at:?}, by keys");
    Ok(())
}

async fn auditor(client: Arc<TransactionClient>, books: Arc<Books>) {
    while !books.closed.load(Ordering::Relaxed) {
        match sum(&client).await {
            Ok(()) => drop(books.sums.fetch_add(1, Ordering::Relaxed)),
            Err(error) => books.failed("sum", &error),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn money_moves_and_the_sum_stays_while_stores_are_killed_and_regions_split() {
    let (mut cluster, client) = start().await;
    let mut first = client.begin_optimistic().await.unwrap();
    for number in 0..ACCOUNTS {
        first.put(account(number), FIRST.to_string()).await.unwrap();
    }
    first.commit().await.unwrap();
    let (client, books) = (Arc::new(client), Arc::new(Books::default()));
    let mut tasks = JoinSet::new();
    for number in 0..WAYS.len() {
        tasks.spawn(teller(Arc::clone(&client), Arc::clone(&books), number));
    }
    tasks.spawn(auditor(Arc::clone(&client), Arc::clone(&books)));

    books.works("the bank works").await;
    let placement = cluster.placement().await;
    for round in 0..2 {
        cluster.stores[round as usize].kill();
        books.works("it works without a store").await;
        let borders = [2, 6, 10].map(|number| border(&account(number + round)));
        cluster.split(&placement, borders.to_vec()).await;
        books.works("it works after splits").await;
        cluster.stores[round as usize].start();
        cluster.healthy().await;
    }
    books.works("it works in the end").await;
    books.closed.store(true, Ordering::Relaxed);
    while let Some(ended) = tasks.join_next().await {
        ended.unwrap();
    }
    println!("{:?} transfers and sums; {:#?}", books.progress(), books.errors.lock());
    eventually("the last sum", PATIENCE, || async {
        sum(&client).await.map_err(|error| error.to_string())
    })
    .await;
}
