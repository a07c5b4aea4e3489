//! A model of TiKV's Go client (`client-go/v2`, package `txnkv`), which drives transactions in ways
//! that the SDK never does:
//!
//! - After a failed first `LockKeys`, it keeps its start timestamp and picks a new primary
//!   (`KVTxn.resetPrimary`), while it releases the earlier locks in the background.
//! - Its sessions share a cache of final transaction statuses (`LockResolver.getTxnStatus`).
//! - It locks without waiting, at a newer `for_update_ts`, and in transactions that are seconds old.
//! - It prewrites all regions concurrently, so the primary may be last.
//!
//! Sometimes it resolves a lock as TiKV's other clients do; [`resolve`] marks those places.

mod commit;
mod lock;
mod resolve;
mod routes;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use futures::future::join;
use quorate_proto::wire::kvrpcpb::{BatchGetRequest, GetRequest, KeyError, Mutation, ScanRequest};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_tests::snapshot_isolation::Outcome;

use self::lock::changes_primary;
use self::routes::{RegionCache, Undetermined};
use super::workload::{
    OpenTxn, account_key, all_keys, balance, draw_accounts, draw_lists, index_key, list_key,
};
use crate::client::environment::TTL_MS;
use crate::client::host::SimHandle;
use crate::event_queue::MS;

/// The age of an old transaction at its first request: above the default lock TTL of real clients.
const OLD_AGE: u64 = 3_100 * MS;

pub(super) struct GoClient {
    accounts: u64,
    sim: SimHandle,
    routes: RegionCache,
    /// The commit timestamps of ended transactions by start timestamp, with 0 for a rollback.
    resolved: RefCell<BTreeMap<u64, u64>>,
}

impl GoClient {
    pub(super) fn new(accounts: u64, sim: SimHandle) -> Self {
        Self { accounts, sim, routes: RegionCache::default(), resolved: RefCell::default() }
    }

    /// Returns the lock TTL in milliseconds, counted from the transaction's start.
    fn lock_ttl(&self, txn: &OpenTxn) -> u64 {
        (self.sim.now() - txn.started_at) / MS + TTL_MS
    }

    pub(super) async fn run(self) {
        join(self.run_session('a'), self.run_session('b')).await;
    }

    async fn run_session(&self, session: char) {
        // Transactions that have begun, and stay idle until they are old.
        let mut idle: VecDeque<OpenTxn> = VecDeque::new();
        // A long-running reader, whose versions GC may remove in the meantime.
        let mut long_reader: Option<OpenTxn> = None;
        for number in 0.. {
            if self.sim.is_stopped() {
                return;
            }
            let name = format!("go.{session}{number}");
            match self.sim.random_below(9) {
                0 => drop(self.check_total(self.begin(name).await).await),
                8 => {
                    if let Some(txn) = long_reader.replace(self.begin(name).await) {
                        self.check_total(txn).await;
                    }
                }
                1 => self.read_latest(name).await,
                7 if self.sim.once_in(2) => self.transfer_both_ways(&name).await,
                choice => {
                    if self.sim.once_in(4) {
                        idle.push_back(self.begin(format!("{name}.old")).await);
                    }
                    let has_old =
                        idle.front().is_some_and(|it| it.started_at + OLD_AGE < self.sim.now());
                    let old = if has_old { idle.pop_front() } else { None };
                    let mut txn = match old {
                        Some(txn) => txn,
                        None => self.begin(name).await,
                    };
                    let outcome = match choice {
                        2 | 3 => self.edit_lists(&mut txn).await.unwrap_or(Outcome::Aborted),
                        _ => self.transfer(&mut txn, has_old).await,
                    };
                    if has_old && matches!(outcome, Outcome::Committed(_)) {
                        self.sim.count("commits of old transactions");
                    }
                    txn.end(outcome, &self.sim);
                }
            }
            let pause = self.sim.random_below(200);
            self.sim.sleep(pause).await;
        }
    }

    /// Reads all accounts, which resolves all remaining locks.
    pub(super) async fn sweep(self) {
        while !self.check_total(self.begin("go.last".to_owned()).await).await {}
    }

    async fn begin(&self, name: String) -> OpenTxn {
        let mut txn = OpenTxn::new(name, &self.sim);
        txn.start = self.sim.timestamp().await;
        txn
    }

    /// Reads one account at the maximum timestamp.
    async fn read_latest(&self, name: String) {
        let mut txn = OpenTxn::new(name, &self.sim);
        txn.start = u64::MAX;
        let key = account_key(self.sim.random_below(self.accounts));
        let outcome = match self.read(&mut txn, &key).await {
            Ok(_) => Outcome::Committed(0),
            Err(Undetermined) => Outcome::Aborted,
        };
        txn.end(outcome, &self.sim);
    }

    /// Checks that the total balance in a snapshot is unchanged. Returns false if the read failed.
    async fn check_total(&self, mut txn: OpenTxn) -> bool {
        // The final read must resolve all locks, so it cannot use `read_all`, which skips the keys
        // that imitate secondary index entries (`index_key`).
        let is_final_read = self.sim.is_stopped();
        let read = match self.sim.random_below(3) {
            0 if !is_final_read => self.read_all(&mut txn).await,
            choice => self.read_regions(&mut txn, choice == 1).await,
        };
        let outcome = match read {
            Ok(sum) => {
                txn.check_total(sum, self.accounts, &self.sim);
                Outcome::Committed(0)
            }
            Err(Undetermined) => Outcome::Aborted,
        };
        txn.end(outcome, &self.sim);
        outcome != Outcome::Aborted
    }

    async fn read_all(&self, txn: &mut OpenTxn) -> Result<i64, Undetermined> {
        let mut sum = 0;
        for account in 0..self.accounts {
            sum += self.read(txn, &account_key(account)).await?;
            self.get(txn, &list_key(account)).await?;
        }
        Ok(sum)
    }

    async fn read(&self, txn: &mut OpenTxn, key: &Bytes) -> Result<i64, Undetermined> {
        Ok(balance(self.get(txn, key).await?.as_deref()))
    }

    async fn get(&self, txn: &mut OpenTxn, key: &Bytes) -> Result<Option<Vec<u8>>, Undetermined> {
        let mut bypassed_txns = Vec::new();
        loop {
            let request = self.routes.read(&self.sim, key, |_, mut context| {
                context.resolved_locks.clone_from(&bypassed_txns);
                let (key, version) = (key.clone(), txn.start);
                RequestCmd::Get(Box::new(GetRequest {
                    context: Some(context),
                    key,
                    version,
                    need_commit_ts: false,
                }))
            });
            let ResponseCmd::Get(response) = request.await? else { return Err(Undetermined) };
            let Some(error) = response.error else {
                let value = (!response.not_found).then(|| response.value.to_vec());
                txn.record_read(key, value.as_deref());
                return Ok(value);
            };
            match error.locked {
                Some(lock) => bypassed_txns.extend(self.resolve_for_read(&lock, txn.start).await),
                None if is_too_old(&error) => return Err(Undetermined),
                None => {
                    self.sim.fail(format!("{} cannot read: {error:?}", txn.name));
                    return Err(Undetermined);
                }
            }
        }
    }

    /// Sums all accounts with one scan or batch get per region.
    async fn read_regions(&self, txn: &mut OpenTxn, scans: bool) -> Result<i64, Undetermined> {
        let keys: Vec<Bytes> = all_keys(self.accounts).collect();
        let (mut from, mut found) = (b"k".to_vec(), BTreeMap::new());
        while !from.is_empty() && from.as_slice() < b"l".as_slice() {
            let end = Cell::new(Vec::new());
            let request = self.routes.read(&self.sim, &from, |route, context| {
                end.set(route.end());
                let (context, version) = (Some(context), txn.start);
                if !scans {
                    let keys = keys.iter().filter(|key| route.has(key)).cloned().collect();
                    return RequestCmd::BatchGet(Box::new(BatchGetRequest {
                        context,
                        keys,
                        version,
                        need_commit_ts: false,
                    }));
                }
                RequestCmd::Scan(Box::new(ScanRequest {
                    context,
                    start_key: from.clone().into(),
                    end_key: "l".into(),
                    limit: 1_000,
                    version,
                    ..ScanRequest::default()
                }))
            });
            let (pairs, error) = match request.await? {
                ResponseCmd::Scan(response) => (response.pairs, response.error),
                ResponseCmd::BatchGet(response) => (response.pairs, response.error),
                _ => return Err(Undetermined),
            };
            if error.as_ref().is_some_and(is_too_old) {
                return Err(Undetermined);
            }
            if let Some(lock) = pairs.iter().find_map(|pair| pair.error.as_ref()?.locked.as_ref()) {
                self.resolve(lock).await;
                continue;
            }
            found.extend(pairs.into_iter().map(|pair| (pair.key, pair.value)));
            from = end.take();
        }
        Ok(txn.record_snapshot(self.accounts, &found))
    }

    async fn edit_lists(&self, txn: &mut OpenTxn) -> Result<Outcome, Undetermined> {
        let lists = draw_lists(self.accounts, &self.sim);
        self.get(txn, &lists[1]).await?;
        let before = self.get(txn, &lists[0]).await?;
        let mutations = txn.edit_lists(lists, before.as_deref(), &self.sim);
        txn.record_writes(&mutations);
        Ok(self.commit(txn, &mutations).await)
    }

    /// Transfers money from one account to one or two others.
    async fn transfer(&self, txn: &mut OpenTxn, is_old: bool) -> Outcome {
        let keys = draw_accounts(self.accounts, &self.sim);
        // An old optimistic transfer would nearly always conflict.
        let is_pessimistic = is_old || self.sim.once_in(3);
        if !(is_pessimistic && changes_primary(txn.start)) {
            return self.run_transfer(txn, &keys, is_pessimistic).await;
        }
        let abandoned = self.fail_first_lock(txn, &keys).await;
        let release = self.unlock_late(abandoned, txn.start, txn.for_update);
        txn.for_update = self.sim.timestamp().await;
        let retry = async {
            self.sim.sleep(self.sim.random_below(2 * TTL_MS)).await;
            self.run_transfer(txn, &keys, true).await
        };
        let (outcome, ()) = join(retry, release).await;
        if matches!(outcome, Outcome::Committed(_)) {
            self.sim.count("commits after a failed first lock");
        }
        outcome
    }

    /// Runs two transfers that lock the same accounts in opposite orders, and so often deadlock.
    async fn transfer_both_ways(&self, name: &str) {
        let first = self.sim.random_below(self.accounts - 1);
        let transfer = |from: u64, to: u64| async move {
            let mut txn = self.begin(format!("{name}.{from}")).await;
            let outcome = self.run_transfer(&mut txn, &[from, to].map(account_key), true).await;
            txn.end(outcome, &self.sim);
        };
        join(transfer(first, first + 1), transfer(first + 1, first)).await;
    }

    async fn run_transfer(
        &self,
        txn: &mut OpenTxn,
        keys: &[Bytes],
        is_pessimistic: bool,
    ) -> Outcome {
        let (mut balances, waits) = (Vec::new(), !self.sim.once_in(4));
        for (index, key) in keys.iter().enumerate() {
            let before = match is_pessimistic {
                true => self.lock(txn, &keys[0], key, waits).await,
                false => self.read(txn, key).await,
            };
            let Ok(before) = before else {
                if is_pessimistic {
                    self.unlock(txn, &keys[..=index]).await;
                }
                return Outcome::Aborted;
            };
            balances.push(before);
        }
        let mut puts = txn.transfer(keys, &balances, &self.sim);
        if is_pessimistic && self.sim.once_in(2) {
            let (key, value) = (index_key(&keys[0]), txn.name.clone().into());
            puts.push(Mutation { key, value, ..Mutation::default() });
        }
        txn.record_writes(&puts);
        self.commit(txn, &puts).await
    }
}

/// Returns whether the error says that the timestamp is below the GC safe point.
fn is_too_old(error: &KeyError) -> bool {
    error.abort.contains("is too old")
}
