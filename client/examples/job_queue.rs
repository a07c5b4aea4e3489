//! A job queue with leases. Each line of the standard input is a job, which adds its number to a
//! total: `seq 30 | cargo run --example job_queue`.
//!
//! A worker leases a job for a few seconds. If it dies, the job becomes due again. A job can
//! therefore be delivered several times, but only its latest delivery can complete it, so it is
//! counted exactly once.
//!
//! | Key | Value |
//! |---|---|
//! | `queue/job/` `id` | `(amount, deliveries, due_ms)` |
//! | `queue/due/` `(due_ms, id)` | `1`: the index of the jobs by the time when they are due |
//! | `queue/total` | `(jobs, sum)` of the completed jobs |

use std::{
    error::Error,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use foundationdb_tuple::{PackError, Subspace, pack, unpack};
use futures::TryStreamExt;
use quorate_client::{
    Client, ClientOptions, CommitOutcome, Isolation, Transaction, TxnError, prefix,
};
use tokio::{task::JoinSet, time::sleep};

const JOBS: &str = "queue/job/";
const DUE: &str = "queue/due/";
const TOTAL: &str = "queue/total";
const WORKERS: usize = 4;
const LEASE_MS: u64 = 3_000;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, thiserror::Error)]
enum QueueError {
    #[error("the job was delivered to another worker")]
    LeaseLost,
    #[error("an index entry has no job")]
    MissingJob,
    #[error("a record is damaged: {0}")]
    Damaged(#[from] PackError),
    #[error(transparent)]
    Database(#[from] TxnError),
}

type Result<T, E = QueueError> = std::result::Result<T, E>;

#[derive(Clone, Copy, PartialEq)]
struct Job {
    id: u64,
    amount: u64,
    deliveries: u32,
    /// When the job was added, or when its lease ends, by the cluster's clock.
    due_ms: u64,
}

impl Job {
    fn key(id: u64) -> Vec<u8> {
        Subspace::from_bytes(JOBS).pack(&id)
    }

    fn index_key(&self) -> Vec<u8> {
        Subspace::from_bytes(DUE).pack(&(self.due_ms, self.id))
    }

    fn decode(id: u64, value: &[u8]) -> Result<Self> {
        let (amount, deliveries, due_ms) = unpack(value)?;
        Ok(Self { id, amount, deliveries, due_ms })
    }

    fn save(&self, txn: &Transaction) -> Result<()> {
        txn.put(Self::key(self.id), pack(&(self.amount, self.deliveries, self.due_ms)))?;
        Ok(txn.put(self.index_key(), "1")?)
    }
}

enum Claim {
    Leased(Job),
    NoneDue,
    Empty,
}

async fn enqueue(txn: Transaction, amount: u64) -> Result<()> {
    // No two transactions have the same start timestamp.
    let now = txn.start();
    Job { id: now.as_u64(), amount, deliveries: 0, due_ms: now.physical_ms }.save(&txn)
}

/// Leases one of the first due jobs. Workers prefer different ones, so that they rarely conflict.
async fn claim(txn: Transaction, worker: usize) -> Result<Claim> {
    let now_ms = txn.start().physical_ms;
    let first: Vec<Bytes> = txn.range(prefix(DUE)).limit(worker + 1).keys().try_collect().await?;
    for entry in first.iter().rev() {
        let (due_ms, id): (u64, u64) = Subspace::from_bytes(DUE).unpack(entry)?;
        if due_ms <= now_ms {
            let value = txn.get(Job::key(id)).await?.ok_or(QueueError::MissingJob)?;
            let job = Job::decode(id, &value)?;
            let job = Job { deliveries: job.deliveries + 1, due_ms: now_ms + LEASE_MS, ..job };
            txn.delete(entry)?;
            job.save(&txn)?;
            return Ok(Claim::Leased(job));
        }
    }
    Ok(if first.is_empty() { Claim::Empty } else { Claim::NoneDue })
}

/// Removes a leased job and counts it.
async fn complete(txn: Transaction, job: Job) -> Result<()> {
    // All workers update the total, so it is locked before anything is read.
    let total = decode_total(txn.get_for_update(TOTAL).await?)?;
    let current = txn.get(Job::key(job.id)).await?;
    if current.map(|value| Job::decode(job.id, &value)).transpose()? != Some(job) {
        return Err(QueueError::LeaseLost);
    }
    txn.delete(Job::key(job.id))?;
    txn.delete(job.index_key())?;
    Ok(txn.put(TOTAL, pack(&(total.0 + 1, total.1 + job.amount)))?)
}

fn decode_total(value: Option<Bytes>) -> Result<(u64, u64)> {
    Ok(value.map_or(Ok((0, 0)), |value| unpack(&value))?)
}

/// Commits `body` exactly once, even if an outage hides the outcome of a commit.
async fn exactly_once<F>(client: &Client, body: impl Fn(Transaction) -> F) -> Result<()>
where
    F: Future<Output = Result<()>>,
{
    loop {
        match client.try_transaction(&body).await {
            Err(QueueError::Database(error)) if error.is_undetermined() => {
                match settle(client, &error).await? {
                    CommitOutcome::Committed(_) => return Ok(()),
                    CommitOutcome::RolledBack => {}
                    CommitOutcome::Unknown { .. } => return Err(error.into()),
                }
            }
            Err(QueueError::Database(error)) if error.is_retryable() => eprintln!("{error}"),
            result => return result,
        }
    }
}

/// Waits for the outcome of an undetermined commit, however long the outage lasts.
async fn settle(client: &Client, error: &TxnError) -> Result<CommitOutcome> {
    loop {
        match client.settle(error).await {
            Err(again) if again.is_undetermined() => eprintln!("{again}"),
            outcome => return Ok(outcome?),
        }
    }
}

/// Works until the input has ended and the queue is empty.
async fn work(client: Client, worker: usize, has_input_ended: Arc<AtomicBool>) -> Result<()> {
    // Two claims of one job conflict at either level. A serializable claim would also conflict with
    // the claims of the jobs that it has passed over.
    let claimer = client.with_isolation(Isolation::Snapshot);
    loop {
        let may_stop = has_input_ended.load(Ordering::Acquire);
        match claimer.try_transaction(|txn| claim(txn, worker)).await {
            // Act as a worker that dies with some of its jobs.
            Ok(Claim::Leased(job)) if job.deliveries == 1 && job.amount.is_multiple_of(10) => {}
            Ok(Claim::Leased(job)) => match exactly_once(&client, |txn| complete(txn, job)).await {
                Ok(()) => println!("job {} done in delivery {}", job.amount, job.deliveries),
                Err(error @ QueueError::LeaseLost) => eprintln!("job {}: {error}", job.amount),
                Err(error) => return Err(error),
            },
            Ok(Claim::Empty) if may_stop => return Ok(()),
            Ok(Claim::Empty | Claim::NoneDue) => sleep(POLL_INTERVAL).await,
            // If the claim has committed after all, its lease will end.
            Err(QueueError::Database(error)) if error.is_retryable() || error.is_undetermined() => {
                eprintln!("{error}");
            }
            Err(error) => return Err(error),
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let placement = std::env::var("QUORATE_PLACEMENT").unwrap_or("127.0.0.1:2379".to_owned());
    let placement: Vec<String> = placement.split(',').map(str::to_owned).collect();
    let client = Client::connect(&placement, ClientOptions::default()).await?;
    let has_input_ended = Arc::new(AtomicBool::new(false));
    let mut workers: JoinSet<_> =
        (0..WORKERS).map(|worker| work(client.clone(), worker, has_input_ended.clone())).collect();

    // This blocks only the main thread. The workers run on the runtime's threads.
    for line in std::io::stdin().lines() {
        let amount = line?.trim().parse::<u32>()?.into();
        exactly_once(&client, |txn| enqueue(txn, amount)).await?;
    }
    has_input_ended.store(true, Ordering::Release);
    while let Some(result) = workers.join_next().await {
        result??;
    }

    let total = client.try_transaction(|txn| async move { decode_total(txn.get(TOTAL).await?) });
    let (jobs, sum) = total.await?;
    println!("total: {jobs} jobs, sum {sum}");
    Ok(())
}
