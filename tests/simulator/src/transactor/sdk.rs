//! Runs the transactional workload through the SDK's public API. The client crashes after a random
//! number of requests, and restarts with empty caches. It also drops some transactions midway and
//! settles them, and abandons some lock requests.

use std::cell::RefCell;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{Either, ready, select};
use quorate_client::{Client, CommitOutcome, Transaction, TxnError, TxnResult};
use quorate_proto::wire::kvrpcpb::{Mutation, Op};
use quorate_tests::snapshot_isolation::Outcome;

use super::workload::{OpenTxn, balance, draw_accounts, draw_lists, list_key};
use crate::client::environment::{SdkEnvironment, TTL_MS};
use crate::client::host::SimHandle;
use crate::client::is_expected;

/// A client from its start to its crash.
struct SdkClient<'a> {
    sdk: Client,
    environment: Arc<SdkEnvironment>,
    accounts: u64,
    sim: &'a SimHandle,
}

pub(super) async fn run(number: u64, accounts: u64, sim: SimHandle) {
    let mut transactions = 0;
    while !sim.is_stopped() {
        let environment = SdkEnvironment::new(&sim);
        let mut crash = environment.crash_after(sim.random_below(100));
        let client = SdkClient { sdk: environment.client(), environment, accounts, sim: &sim };
        let mut has_crashed = false;
        while !has_crashed && !sim.is_stopped() {
            transactions += 1;
            let mut record = OpenTxn::new(format!("t{number}.{transactions}"), &sim);
            let outcome = match select(&mut crash, Box::pin(client.run_or_drop(&mut record))).await
            {
                Either::Left(_) => {
                    has_crashed = true;
                    Outcome::Unknown
                }
                Either::Right((result, _)) => {
                    result.unwrap_or_else(|error| outcome_of(&error, &sim))
                }
            };
            record.end(outcome, &sim);
            sim.sleep(sim.random_below(200)).await;
        }
    }
}

impl SdkClient<'_> {
    async fn run_or_drop(&self, record: &mut OpenTxn) -> TxnResult<Outcome> {
        if !self.sim.once_in(8) {
            return self.run_one(&self.sdk, record).await;
        }
        let timeout = self.sim.sleep(self.sim.random_below(TTL_MS));
        let (sdk, tracker) = self.sdk.track_commit();
        let run = Box::pin(self.run_one(&sdk, record));
        if let Either::Left((result, _)) = select(run, Box::pin(timeout)).await {
            return result;
        }
        self.sim.count("transactions dropped by a live client");
        Ok(match tracker.settle().await? {
            CommitOutcome::Committed(at) => Outcome::Committed(at.as_u64()),
            CommitOutcome::RolledBack => Outcome::Aborted,
            CommitOutcome::Unknown { .. } => Outcome::Unknown,
        })
    }

    async fn run_one(&self, sdk: &Client, record: &mut OpenTxn) -> TxnResult<Outcome> {
        if self.sim.once_in(8) {
            return self.overwrite_list(sdk, record).await;
        }
        let txn = sdk.begin().await?;
        record.start = txn.start().as_u64();
        let mutations = match self.sim.random_below(8) {
            0 | 1 => return self.check_total(&txn, record).await,
            2 | 3 => {
                let lists = draw_lists(self.accounts, self.sim);
                self.read(&txn, record, &lists[1], false).await?;
                let before = self.read(&txn, record, &lists[0], self.sim.once_in(4)).await?;
                record.edit_lists(lists, before.as_deref(), self.sim)
            }
            _ => {
                let (keys, mut balances) = (draw_accounts(self.accounts, self.sim), Vec::new());
                let is_pessimistic = self.sim.once_in(2);
                if self.sim.once_in(6) {
                    // The first poll sends the request, which takes its locks at any later time.
                    txn.batch_get_for_update(draw_accounts(self.accounts, self.sim)).now_or_never();
                }
                for key in &keys {
                    let locks = is_pessimistic && !self.sim.once_in(6);
                    balances.push(balance(self.read(&txn, record, key, locks).await?.as_deref()));
                }
                record.transfer(&keys, &balances, self.sim)
            }
        };
        write(&txn, record, mutations)?;
        let at = txn.commit().await?;
        self.sim.count("commits by the SDK");
        Ok(Outcome::Committed(at.as_u64()))
    }

    async fn read(
        &self,
        txn: &Transaction,
        record: &mut OpenTxn,
        key: &Bytes,
        locks: bool,
    ) -> TxnResult<Option<Bytes>> {
        let value = if locks {
            txn.get_for_update(key.clone()).await?
        } else {
            txn.get(key.clone()).await?
        };
        // The first lock may advance the start timestamp.
        record.start = txn.start().as_u64();
        record.record_read(key, value.as_deref());
        if locks && self.sim.once_in(8) {
            // Only heartbeats keep the lock alive for this long.
            self.sim.sleep(2 * TTL_MS).await;
        } else if locks {
            // Give another transaction time to complete a deadlock.
            self.sim.sleep(self.sim.random_below(80)).await;
        }
        Ok(value)
    }

    async fn check_total(&self, txn: &Transaction, record: &mut OpenTxn) -> TxnResult<Outcome> {
        let pairs = if self.sim.once_in(2) {
            txn.scan("k", "l", usize::MAX).await?
        } else {
            let pairs = self.sdk.snapshot(txn.start()).reverse_scan("k", "l", usize::MAX).await?;
            self.sim.count("transactional reverse scans");
            pairs.into_iter().rev().collect()
        };
        if !pairs.is_sorted_by(|a, b| a.0 < b.0) {
            self.sim.fail(format!("{} scanned keys out of order: {pairs:?}", record.name));
        }
        let sum = record.record_snapshot(self.accounts, &pairs.into_iter().collect());
        record.check_total(sum, self.accounts, self.sim);
        Ok(Outcome::Committed(0))
    }

    /// Writes without reading, through [`Client::transaction`], which retries and proposes a commit
    /// timestamp that it reserved at the start.
    async fn overwrite_list(&self, sdk: &Client, record: &mut OpenTxn) -> TxnResult<Outcome> {
        let key = list_key(self.sim.random_below(self.accounts));
        let record = RefCell::new(record);
        let body = |txn: Transaction| {
            let record: &mut OpenTxn = &mut record.borrow_mut();
            let mut attempt = OpenTxn::new(format!("{}+", record.name), self.sim);
            (attempt.started_at, attempt.start) = (record.started_at, txn.start().as_u64());
            // A retry implies that the previous attempt never commits.
            std::mem::replace(record, attempt).end(Outcome::Aborted, self.sim);
            let put = Mutation {
                key: key.clone(),
                value: record.name.clone().into(),
                ..Mutation::default()
            };
            ready(write(&txn, record, vec![put]).map(|()| record.start))
        };
        let start = sdk.transaction(body).await?;
        // The call does not return the commit timestamp. If no response showed it either, the
        // checker infers it.
        let commit = self.environment.observed.lock().one_phase_commit;
        Ok(commit
            .filter(|(of, _)| *of == start)
            .map_or(Outcome::Unknown, |(_, at)| Outcome::Committed(at)))
    }
}

pub(super) fn outcome_of(error: &TxnError, sim: &SimHandle) -> Outcome {
    sim.state().deadlocks += u64::from(matches!(error, TxnError::Deadlock { .. }));
    if let TxnError::Failed(error) = error
        && !is_expected(error)
        && !error.to_string().contains("is too old")
    {
        sim.fail(format!("a transaction of the SDK got an unexpected error: {error}"));
    }
    if error.is_undetermined() { Outcome::Unknown } else { Outcome::Aborted }
}

fn write(txn: &Transaction, record: &mut OpenTxn, mutations: Vec<Mutation>) -> TxnResult<()> {
    record.record_writes(&mutations);
    mutations.into_iter().try_for_each(|mutation| match mutation.op() {
        Op::Del => txn.delete(mutation.key),
        Op::Insert => txn.insert(mutation.key, mutation.value),
        _ => txn.put(mutation.key, mutation.value),
    })
}
