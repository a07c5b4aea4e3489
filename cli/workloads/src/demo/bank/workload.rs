//! The bank workload: tellers transfer money and auditors sum all accounts. They have their own
//! thread and connections, so that the demo's waits do not slow them down.
//!
//! Each teller increments its own counter key in the same transaction as the transfer. This reveals
//! a lost acknowledged transfer, which the sum alone would not.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_client::{Client, ClientOptions, Isolation, Transaction, TxnError, TxnResult};
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::output;
use quorate_proto::key;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;

use crate::load::{PAUSE, WriteTimeline};

/// Initial balance of every account.
pub(super) const DEPOSIT: u64 = 1_000;
/// Number of tasks that transfer money.
pub(super) const TELLERS: usize = 12;
/// Number of tasks that sum all accounts.
pub(super) const AUDITORS: u64 = 2;
/// Maximum amount of one transfer.
const MAX_AMOUNT: u64 = 100;
/// Start and end of the accounts' key range.
pub(super) const ACCOUNTS: (&str, &str) = ("account/", "account0");

/// The results of the bank workload.
#[derive(Clone, Debug, Default)]
pub(super) struct Report {
    /// Transfers that were acknowledged.
    pub(super) transfers: u64,
    /// Acknowledged transfers that are missing at the end.
    pub(super) lost: u64,
    /// Number of audits, each a sum of all accounts.
    pub(super) audits: u64,
    /// Descriptions of the invariant violations found.
    pub(super) violations: Vec<String>,
    /// Transfers whose outcome is unknown.
    pub(super) undetermined: u64,
    /// Counts of other failures, by kind.
    pub(super) failures: BTreeMap<String, u64>,
    /// Median latency of a transfer, including retries.
    pub(super) p50: Duration,
    /// 99th percentile of that latency.
    pub(super) p99: Duration,
}

struct Shared {
    stop: AtomicBool,
    origin: Instant,
    accounts: Vec<Bytes>,
    /// For each teller, the number of acknowledged and of undetermined transfers.
    tellers: Vec<(AtomicU64, AtomicU64)>,
    audits: AtomicU64,
    violations: Mutex<Vec<String>>,
    failures: Mutex<BTreeMap<String, u64>>,
    timeline: Mutex<WriteTimeline>,
}

/// The running bank workload. Dropping it without [`BankWorkload::close`] stops it and discards the
/// results.
pub(super) struct BankWorkload {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<CliResult<Report>>>,
}

impl BankWorkload {
    /// Opens accounts with these names and starts the workload.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub(super) fn open(placement: Vec<String>, names: &[Bytes]) -> CliResult<Self> {
        let account = |name: &Bytes| [ACCOUNTS.0.as_bytes(), name].concat().into();
        let shared = Arc::new(Shared {
            stop: AtomicBool::new(false),
            origin: Instant::now(),
            accounts: names.iter().map(account).collect(),
            tellers: (0..TELLERS).map(|_| Default::default()).collect(),
            audits: AtomicU64::new(0),
            violations: Mutex::default(),
            failures: Mutex::default(),
            timeline: Mutex::new(WriteTimeline::new(TELLERS)),
        });
        let thread_shared = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("bank".to_owned())
            .spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()
                    .map_err(|error| {
                        CliFailure::error(format!("cannot start the bank's runtime: {error}"))
                    })?;
                runtime.block_on(run(thread_shared, placement))
            })
            .map_err(|error| CliFailure::error(format!("the bank cannot be started: {error}")))?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Returns the keys of all accounts, in order.
    pub(super) fn accounts(&self) -> &[Bytes] {
        &self.shared.accounts
    }

    /// Returns the number of acknowledged transfers of each teller.
    pub(super) fn transfers(&self) -> Vec<u64> {
        self.shared.tellers.iter().map(|(committed, _)| committed.load(Ordering::Relaxed)).collect()
    }

    /// Returns a one-line progress summary.
    pub(super) fn progress_line(&self) -> String {
        let now = self.shared.origin.elapsed();
        let one_second_ago = now.saturating_sub(Duration::from_secs(1));
        let stats = self.shared.timeline.lock().stats(one_second_ago, now);
        format!(
            "{} transfers/s, p99 {}, {} audits, {} wrong",
            output::count(stats.rate),
            output::format_duration(stats.p99),
            self.shared.audits.load(Ordering::Relaxed),
            self.shared.violations.lock().len()
        )
    }

    /// Checks that the workload is still running.
    ///
    /// # Errors
    /// The workload has stopped unexpectedly.
    pub(super) fn check_running(&self) -> CliResult {
        if self.thread.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return Ok(());
        }
        let failures = self.shared.failures.lock();
        let message: Vec<&str> = failures.keys().map(String::as_str).collect();
        Err(CliFailure::error(format!("the bank workload stopped early: {}", message.join("; "))))
    }

    /// Stops the workload and checks the final state.
    ///
    /// # Errors
    /// The check fails to run, or does not finish by `deadline`.
    pub(super) async fn close(mut self, deadline: Instant) -> CliResult<Report> {
        self.shared.stop.store(true, Ordering::Relaxed);
        while self.thread.as_ref().is_some_and(|thread| !thread.is_finished()) {
            if Instant::now() >= deadline {
                return Err(CliFailure::error(
                    "timed out waiting for the bank's final audit (allow more with --limit SECONDS)",
                ));
            }
            tokio::time::sleep(PAUSE).await;
        }
        match self.thread.take().map(JoinHandle::join) {
            Some(Ok(report)) => report,
            Some(Err(_)) | None => Err(CliFailure::error("the bank workload panicked".to_owned())),
        }
    }
}

impl Drop for BankWorkload {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    fn record_failure(&self, error: &TxnError) {
        let kind = match error {
            TxnError::Conflict { .. } => "still a conflict after many attempts".to_owned(),
            TxnError::Blocked { .. } => "blocked by a transaction that did not end".to_owned(),
            TxnError::RolledBack { .. } => {
                "repeatedly rolled back by other transactions".to_owned()
            }
            other => other.to_string(),
        };
        *self.failures.lock().entry(kind).or_default() += 1;
    }
}

async fn run(shared: Arc<Shared>, placement: Vec<String>) -> CliResult<Report> {
    let client = Client::connect(&placement, ClientOptions::default()).await?;
    // A transfer writes every key that it reads.
    let client = client.with_isolation(Isolation::Snapshot);
    let accounts = &shared.accounts;
    let open_accounts = client.transaction(|txn| async move {
        accounts.iter().try_for_each(|account| txn.put(account.clone(), DEPOSIT.to_string()))
    });
    if let Err(error) = open_accounts.await {
        shared.record_failure(&error);
        return Err(error.into());
    }
    let mut tasks = JoinSet::new();
    for teller in 0..TELLERS {
        tasks.spawn(transfer(Arc::clone(&shared), client.clone(), teller));
    }
    for _ in 0..AUDITORS {
        tasks.spawn(audit(Arc::clone(&shared), client.clone()));
    }
    while tasks.join_next().await.is_some() {}
    final_check(&shared, &client).await
}

/// Transfers money until the workload stops.
async fn transfer(shared: Arc<Shared>, client: Client, teller: usize) {
    let mut random = SmallRng::seed_from_u64(teller as u64);
    let (committed, maybe_committed) = &shared.tellers[teller];
    while !shared.stopped() {
        let from = random.random_range(0..shared.accounts.len());
        let to = (from + random.random_range(1..shared.accounts.len())) % shared.accounts.len();
        let (from, to) = (&shared.accounts[from], &shared.accounts[to]);
        let amount = random.random_range(1..=MAX_AMOUNT);
        let started_at = Instant::now();
        let transaction = client.transaction(|txn| async move {
            let (from_balance, to_balance) =
                (read_number(&txn, from).await?, read_number(&txn, to).await?);
            // No overdrafts.
            let amount = amount.min(from_balance);
            txn.put(from.clone(), (from_balance - amount).to_string())?;
            txn.put(to.clone(), (to_balance + amount).to_string())?;
            let count = read_number(&txn, &counter(teller)).await?;
            txn.put(counter(teller), (count + 1).to_string())
        });
        match transaction.await {
            Ok(()) => {
                committed.fetch_add(1, Ordering::Relaxed);
                let at = shared.origin.elapsed();
                shared.timeline.lock().record(teller as u16, at, started_at.elapsed());
            }
            Err(error) => {
                if error.is_undetermined() {
                    maybe_committed.fetch_add(1, Ordering::Relaxed);
                } else {
                    shared.record_failure(&error);
                }
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn counter(teller: usize) -> Bytes {
    format!("teller/{teller}").into()
}

/// Reads a key as a number. A missing key is 0.
async fn read_number(txn: &Transaction, at: &Bytes) -> TxnResult<u64> {
    let Some(value) = txn.get(at.clone()).await? else { return Ok(0) };
    let parsed = str::from_utf8(&value).ok().and_then(|text| text.parse().ok());
    parsed.ok_or_else(|| {
        let (at, value) = (key::display(at), key::display(&value));
        TxnError::stop(format!("{at} holds {value}, which was never written"))
    })
}

/// Audits the accounts until the workload stops.
async fn audit(shared: Arc<Shared>, client: Client) {
    while !shared.stopped() {
        sum(&shared, &client).await;
        tokio::time::sleep(PAUSE).await;
    }
}

/// Sums all accounts once and records any violation. Returns whether the read succeeded.
async fn sum(shared: &Shared, client: &Client) -> bool {
    let read = async {
        let txn = client.begin().await?;
        let found = txn.scan(ACCOUNTS.0, ACCOUNTS.1, usize::MAX).await?;
        Ok((txn.start(), found))
    };
    match read.await {
        Ok((at, found)) => {
            shared.audits.fetch_add(1, Ordering::Relaxed);
            let value = |value: &Bytes| str::from_utf8(value).ok()?.parse::<u64>().ok();
            let sum: Option<u64> = found.iter().map(|(_, balance)| value(balance)).sum();
            let expected = shared.accounts.len() as u64 * DEPOSIT;
            if sum != Some(expected) || found.len() != shared.accounts.len() {
                let sum = sum.map_or("a non-numeric value".to_owned(), |sum| sum.to_string());
                shared.violations.lock().push(format!(
                    "at {} the {} accounts held {sum}, not {expected}",
                    at.as_u64(),
                    found.len()
                ));
            }
            true
        }
        Err(error) => {
            shared.record_failure(&error);
            false
        }
    }
}

/// Compares the tellers' counters with the acknowledged transfers.
async fn final_check(shared: &Shared, client: &Client) -> CliResult<Report> {
    if !sum(shared, client).await {
        return Err(CliFailure::error("the final audit could not read the accounts".to_owned()));
    }
    let mut report = Report::default();
    let txn = client.begin().await?;
    for (teller, (committed, maybe_committed)) in shared.tellers.iter().enumerate() {
        let (committed, maybe_committed) =
            (committed.load(Ordering::Relaxed), maybe_committed.load(Ordering::Relaxed));
        let counted = read_number(&txn, &counter(teller)).await?;
        report.transfers += committed;
        report.undetermined += maybe_committed;
        report.lost += committed.saturating_sub(counted);
        if counted > committed + maybe_committed {
            let message = format!(
                "the database records {counted} transfers by client {teller}, but only \
                 {committed} were acknowledged and {maybe_committed} had an unknown outcome"
            );
            shared.violations.lock().push(message);
        }
    }
    let stats = shared.timeline.lock().stats(Duration::ZERO, shared.origin.elapsed());
    (report.p50, report.p99) = (stats.p50, stats.p99);
    report.audits = shared.audits.load(Ordering::Relaxed);
    report.violations = shared.violations.lock().clone();
    report.failures = shared.failures.lock().clone();
    Ok(report)
}
