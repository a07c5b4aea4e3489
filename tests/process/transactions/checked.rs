//! Checks the SDK's transactions for snapshot isolation, while stores and placement's leader are
//! killed and regions split and merge.
//!
//! Each transaction reads lists and appends its name, so every value is unique and shows its
//! history.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use quorate_client::{Client, TxnResult};
use quorate_tests::process::eventually;
use quorate_tests::snapshot_isolation::{
    Outcome, Step, Transaction, Version, check, resolve_unknown,
};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::{ACCOUNTS, RECOVERY_TIMEOUT, account, start};

/// A list is cut to this many trailing bytes, which is more than a write record can inline.
const LIST_TAIL_BYTES: usize = 1_200;

struct Load {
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
            let work_result = work(&txn, &name, &mut rng, &mut steps).await;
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
                Err(error) if error.is_undetermined() => Outcome::Unknown,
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn histories_satisfy_snapshot_isolation() {
    let (mut cluster, _) = start().await;
    let client = cluster.client().await;
    let load = Arc::new(Load {
        client: client.clone(),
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
    let mut versions = BTreeSet::new();
    for key in (0..ACCOUNTS).map(account) {
        for version in client.key_versions(key.clone(), usize::MAX).await.unwrap() {
            let (commit_ts, value) = (version.committed.as_u64(), Some(version.value.to_vec()));
            versions.insert(Version { key: key.clone(), commit_ts, value });
        }
    }
    assert!(versions.len() > 300, "{}", versions.len());
    assert_eq!(resolve_unknown(&mut history, &versions).and_then(|()| check(&history)), Ok(()));
}
