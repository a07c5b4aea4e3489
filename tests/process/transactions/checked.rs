//! Checks the SDK's transactions at both isolation levels, while stores and placement's leader are
//! killed and regions split and merge.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use futures::StreamExt;
use quorate_client::change_feed::{FeedEvent, FeedOptions};
use quorate_client::{Client, Isolation, Timestamp, TxnResult};
use quorate_test_support::{Cluster, ClusterShape, eventually};
use quorate_tests::serializability;
use quorate_tests::snapshot_isolation::{
    Outcome, Step, Transaction, Version, ViolationKind, check, resolve_unknown,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{ACCOUNTS, RECOVERY_TIMEOUT, account, start};

/// A list is cut to this many trailing bytes, which is more than a write record can inline.
const LIST_TAIL_BYTES: usize = 1_200;

#[derive(Clone, Copy)]
enum Workload {
    /// Reads lists and appends its name, so every value is unique and shows its history.
    Appends,
    /// Reads some keys and ranges, and writes others.
    WriteSkew,
}

struct Load {
    workload: Workload,
    client: Client,
    origin: Instant,
    stopped: AtomicBool,
    committed: AtomicU64,
}

impl Load {
    fn now(&self) -> u64 {
        self.origin.elapsed().as_micros() as u64
    }

    async fn run(self: Arc<Self>, seed: u64) -> Vec<Transaction> {
        let (mut rng, mut history) = (SmallRng::seed_from_u64(seed), Vec::new());
        while !self.stopped.load(Ordering::Relaxed) {
            let (name, started_at) = (format!("t{seed}.{}", history.len()), self.now());
            let Ok(txn) = self.client.begin().await else { continue };
            let mut steps = Vec::new();
            let work_result = match self.workload {
                Workload::Appends => work(&txn, &name, &mut rng, &mut steps).await,
                Workload::WriteSkew => {
                    skew(&txn, &name, rng.random()).await.map(|done| steps = done)
                }
            };
            let start_ts = txn.start().as_u64();
            let outcome = match async {
                work_result?;
                txn.commit().await
            }
            .await
            {
                Ok(at) => {
                    self.committed.fetch_add(1, Ordering::Relaxed);
                    Outcome::Committed(at.as_u64())
                }
                Err(error) if error.is_undetermined() => {
                    // Without a write, the outcome cannot be inferred and does not matter.
                    let writes = steps.iter().any(|step| matches!(step, Step::Write { .. }));
                    if writes { Outcome::Unknown } else { Outcome::Aborted }
                }
                Err(error) if error.is_retryable() => Outcome::Aborted,
                Err(error) => panic!("{name}: {error}"),
            };
            let ended = (outcome != Outcome::Unknown).then(|| self.now());
            history.push(Transaction { name, started_at, ended, start_ts, steps, outcome });
        }
        history
    }

    async fn await_progress(&self, what: &str) {
        let wanted = self.committed.load(Ordering::Relaxed) + 100;
        eventually(what, 3 * RECOVERY_TIMEOUT, || async {
            let done = self.committed.load(Ordering::Relaxed);
            if done >= wanted { Ok(()) } else { Err(format!("{done} of {wanted}")) }
        })
        .await;
    }
}

/// Appends `name` to up to three random lists, sometimes scans all lists, and records the steps.
async fn work(
    txn: &quorate_client::Transaction,
    name: &str,
    rng: &mut SmallRng,
    steps: &mut Vec<Step>,
) -> TxnResult<()> {
    let is_pessimistic = rng.random_bool(0.3);
    for _ in 0..rng.random_range(0..=3) {
        let key = account(rng.random_range(0..ACCOUNTS));
        let found = if is_pessimistic {
            txn.get_for_update(key.clone()).await?
        } else {
            txn.get(key.clone()).await?
        };
        let (at, list) = (txn.start().as_u64(), found.clone().unwrap_or_default());
        let value =
            [&list[list.len().saturating_sub(LIST_TAIL_BYTES)..], name.as_bytes()].join(&b' ');
        txn.put(key.clone(), value.clone())?;
        steps.push(Step::Read { key: key.clone(), at, value: found.map(Vec::from) });
        steps.push(Step::Write { key, since: at, value: Some(value) });
    }
    if steps.is_empty() || rng.random_bool(0.2) {
        let pairs = txn.scan(account(0), account(ACCOUNTS), 100).await?;
        for key in (0..ACCOUNTS).map(account) {
            let value = pairs.iter().find(|pair| pair.0 == key).map(|pair| pair.1.to_vec());
            steps.push(Step::Read { key, at: txn.start().as_u64(), value });
        }
    }
    Ok(())
}

async fn skew(txn: &quorate_client::Transaction, name: &str, seed: u64) -> TxnResult<Vec<Step>> {
    let keys: Vec<_> = (0..ACCOUNTS).map(account).collect();
    serializability::workload::run(txn, name, &keys, seed).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn histories_satisfy_snapshot_isolation() {
    assert_eq!(check(&run_under_faults(Isolation::Snapshot, Workload::Appends).await), Ok(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serializable_histories_have_no_dependency_cycle() {
    let history = run_under_faults(Isolation::Serializable, Workload::WriteSkew).await;
    assert_eq!(check(&history), Ok(()));
    assert_eq!(serializability::check(&history), Ok(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cycle_checker_finds_write_skew_under_snapshot_isolation() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await.with_isolation(Isolation::Snapshot).awaiting_lock_release();
    // All transactions begin first and then commit in turn, so timing plays no part.
    let mut open = Vec::new();
    for _ in 0..40 {
        open.push(client.begin().await.unwrap());
    }
    let mut history = Vec::new();
    for (seed, txn) in (0..).zip(open) {
        let name = format!("t{seed}");
        let Ok(steps) = skew(&txn, &name, seed).await else { continue };
        let start_ts = txn.start().as_u64();
        let outcome =
            txn.commit().await.map_or(Outcome::Aborted, |at| Outcome::Committed(at.as_u64()));
        history.push(Transaction { name, started_at: 0, ended: None, start_ts, steps, outcome });
    }
    assert_eq!(check(&history), Ok(()));
    let cycle = serializability::check(&history).unwrap_err();
    assert_eq!(cycle.kind, ViolationKind::DependencyCycle, "{cycle}");
    assert!(cycle.explanation.matches("-rw(").count() >= 2, "{cycle}");
}

/// Returns the history of a workload under faults, with all outcomes resolved.
async fn run_under_faults(isolation: Isolation, workload: Workload) -> Vec<Transaction> {
    let (mut cluster, _) = start().await;
    let client = cluster.client().await;
    let first = client.begin().await.unwrap().start();
    let load = Arc::new(Load {
        workload,
        client: client.with_isolation(isolation),
        origin: Instant::now(),
        stopped: AtomicBool::new(false),
        committed: AtomicU64::new(0),
    });
    let clients: Vec<_> = (0..4).map(|seed| tokio::spawn(Arc::clone(&load).run(seed))).collect();
    load.await_progress("commits before any fault").await;
    for store in 0..3 {
        cluster.stores[store].kill();
        load.await_progress("commits while a store is down").await;
        cluster.stores[store].start();
        cluster.wait_healthy().await;
    }
    // Split among the accounts at a boundary that is not a valid memcomparable key.
    let split_key = super::boundary(&account(6)).slice(..10);
    cluster.split(client.placement(), vec![split_key.clone()]).await;
    load.await_progress("commits after a split").await;
    let source = cluster.client().await.locate(split_key).await.unwrap().region.id;
    eventually("a merge", RECOVERY_TIMEOUT, || async {
        let output = cluster.quorate(&["region", "merge", &source.to_string(), "--timeout=60"]);
        let is_there = cluster.covering_regions().await.iter().any(|info| info.region.id == source);
        if is_there { Err(output.stderr) } else { Ok(()) }
    })
    .await;
    load.await_progress("commits after a merge").await;
    let leader = cluster.placement_leader().await;
    cluster.placements[leader].kill();
    load.await_progress("commits after the placement leader is killed").await;

    load.stopped.store(true, Ordering::Relaxed);
    let mut history = Vec::new();
    for task in clients {
        history.extend(task.await.unwrap());
    }
    eventually("all locks are resolved", RECOVERY_TIMEOUT, || async {
        // A scan resolves the locks that it hits.
        let _ = client.begin().await.unwrap().scan("", "", 100).await;
        let mut locks = client.txn_locks("", "", 100).await.unwrap();
        locks.retain(|lock| lock.kind == "put");
        if locks.is_empty() { Ok(()) } else { Err(format!("{locks:?}")) }
    })
    .await;
    let read = || committed_versions(&client, first);
    let versions = eventually("all versions are read", RECOVERY_TIMEOUT, read).await;
    assert!(versions.len() > 300, "{}", versions.len());
    assert_eq!(resolve_unknown(&mut history, &versions), Ok(()));
    history
}

/// Returns the versions committed since `after`. Only the change feed sees behind a deletion.
async fn committed_versions(
    client: &Client,
    after: Timestamp,
) -> Result<BTreeSet<Version>, String> {
    let now = client.begin().await.map_err(|error| error.to_string())?.start();
    let feed = client.change_feed(.., FeedOptions::default().after(after)).await;
    let (mut feed, mut versions) = (feed.map_err(|error| error.to_string())?, BTreeSet::new());
    while feed.position().as_u64() < now.as_u64() {
        let event = feed.next().await.unwrap().map_err(|error| error.to_string())?;
        let FeedEvent::Commit(commit) = event else { continue };
        let commit_ts = commit.commit_ts.as_u64();
        for change in commit.changes {
            versions.insert(Version {
                key: change.key.into(),
                commit_ts,
                value: change.value.map(Vec::from),
            });
        }
    }
    Ok(versions)
}
