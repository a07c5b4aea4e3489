//! The workload of a transactional client, and the history that it records.

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_store::core::mvcc::SHORT_VALUE_BYTES;
use quorate_wire::kvrpcpb::{BatchGetRequest, GetRequest, KeyError, Mutation, Op, ScanRequest};
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::SimHandle;
use super::lists::list_key;
use super::lock::{changes_primary, index_key};
use super::routes::{RegionCache, Undetermined};
use crate::sim::event_queue::MS;
use crate::snapshot_isolation::{Outcome, Step, Transaction};

/// The balance of an account that has never been written.
const INITIAL_BALANCE: i64 = 100;
/// The lock TTL in milliseconds, beyond the transaction's current age.
pub(super) const TTL_MS: u64 = 300;
/// Number of extra timestamps reserved with the start timestamp, as in the SDK.
pub(super) const RESERVED_TIMESTAMPS: u8 = 2;

pub(super) struct TxnClient {
    number: u64,
    pub(super) accounts: u64,
    pub(super) sim: SimHandle,
    pub(super) routes: RegionCache,
}

/// The client-side state of a running transaction.
pub(super) struct OpenTxn {
    pub(super) name: String,
    pub(super) started_at: u64,
    /// The start timestamp.
    pub(super) start: u64,
    /// The `for_update_ts` of a pessimistic transaction, else 0.
    pub(super) for_update: u64,
    pub(super) steps: Vec<Step>,
    /// Whether it sets `min_commit_ts` and `max_commit_ts`.
    pub(super) sets_bounds: bool,
}

impl TxnClient {
    pub(super) fn new(number: u64, accounts: u64, sim: SimHandle) -> Self {
        Self { number, accounts, sim, routes: RegionCache::default() }
    }

    /// Returns the lock TTL in milliseconds, counted from the transaction's start.
    pub(super) fn lock_ttl(&self, txn: &OpenTxn) -> u64 {
        (self.sim.now() - txn.started_at) / MS + TTL_MS
    }

    fn key(&self, account: u64) -> Bytes {
        format!("k{account:03}").into()
    }

    pub(super) fn fail(&self, message: String) {
        self.sim.0.borrow_mut().violation.get_or_insert(message);
    }

    pub(super) async fn run(self) {
        // A long-running reader, whose versions GC may remove in the meantime.
        let mut long_reader: Option<OpenTxn> = None;
        for number in 0.. {
            if self.sim.0.borrow().stopped {
                return;
            }
            let name = format!("t{}.{number}", self.number);
            match self.sim.random_below(9) {
                0 => drop(self.check_total(self.begin(name).await).await),
                8 => {
                    if let Some(txn) = long_reader.replace(self.begin(name).await) {
                        self.check_total(txn).await;
                    }
                }
                1 => self.read_latest(name).await,
                2 | 3 => self.edit_lists(name).await,
                _ => self.transfer(name).await,
            }
            let pause = self.sim.random_below(200);
            self.sim.sleep(pause).await;
        }
    }

    /// Reads all accounts, which resolves all remaining locks.
    pub(super) async fn sweep(self) {
        while !self.check_total(self.begin(format!("t{}.last", self.number)).await).await {}
    }

    pub(super) async fn begin(&self, name: String) -> OpenTxn {
        let started_at = self.sim.now();
        let start = self.sim.timestamps(1 + RESERVED_TIMESTAMPS).await;
        OpenTxn {
            name,
            started_at,
            start,
            for_update: 0,
            steps: Vec::new(),
            sets_bounds: self.sim.once_in(2),
        }
    }

    pub(super) fn end(&self, txn: OpenTxn, outcome: Outcome) {
        let ended = match outcome {
            Outcome::Committed(_) | Outcome::Aborted => Some(self.sim.now()),
            Outcome::Unknown => None,
        };
        let OpenTxn { name, started_at, start: start_ts, steps, .. } = txn;
        let mut shared = self.sim.0.borrow_mut();
        shared.committed += u64::from(matches!(outcome, Outcome::Committed(_)));
        shared.history.push(Transaction { name, started_at, ended, start_ts, steps, outcome });
    }

    /// Reads one account at the maximum timestamp.
    async fn read_latest(&self, name: String) {
        let (started_at, steps) = (self.sim.now(), Vec::new());
        let mut txn =
            OpenTxn { name, started_at, start: u64::MAX, for_update: 0, steps, sets_bounds: false };
        let key = self.key(self.sim.random_below(self.accounts));
        let outcome = match self.read(&mut txn, &key).await {
            Ok(_) => Outcome::Committed(0),
            Err(Undetermined) => Outcome::Aborted,
        };
        self.end(txn, outcome);
    }

    /// Checks that the total balance in a snapshot is unchanged. Returns false if the read failed.
    async fn check_total(&self, mut txn: OpenTxn) -> bool {
        // The final read must resolve all locks, so it cannot use `read_all`, which skips the keys
        // that imitate secondary index entries (`index_key`).
        let is_final_read = self.sim.0.borrow().stopped;
        let read = match self.sim.random_below(3) {
            0 if !is_final_read => self.read_all(&mut txn).await,
            choice => self.read_regions(&mut txn, choice == 1).await,
        };
        let outcome = match read {
            Ok(sum) if sum == INITIAL_BALANCE * self.accounts as i64 => Outcome::Committed(0),
            Ok(sum) => {
                self.fail(format!("{} at {} read a wrong total of {sum}", txn.name, txn.start));
                return true;
            }
            Err(Undetermined) => Outcome::Aborted,
        };
        self.end(txn, outcome);
        outcome != Outcome::Aborted
    }

    async fn read_all(&self, txn: &mut OpenTxn) -> Result<i64, Undetermined> {
        let mut sum = 0;
        for account in 0..self.accounts {
            sum += self.read(txn, &self.key(account)).await?;
            self.get(txn, &list_key(account)).await?;
        }
        Ok(sum)
    }

    async fn read(&self, txn: &mut OpenTxn, key: &Bytes) -> Result<i64, Undetermined> {
        Ok(balance(self.get(txn, key).await?.as_deref()))
    }

    pub(super) async fn get(
        &self,
        txn: &mut OpenTxn,
        key: &Bytes,
    ) -> Result<Option<Vec<u8>>, Undetermined> {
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
                txn.steps.push(Step::Read {
                    key: key.to_vec(),
                    at: txn.start,
                    value: value.clone(),
                });
                return Ok(value);
            };
            match error.locked {
                Some(lock) => bypassed_txns.extend(self.resolve_for_read(&lock, txn.start).await),
                None if is_too_old(&error) => return Err(Undetermined),
                None => {
                    self.fail(format!("{} cannot read: {error:?}", txn.name));
                    return Err(Undetermined);
                }
            }
        }
    }

    /// Sums all accounts with one scan or batch get per region.
    async fn read_regions(&self, txn: &mut OpenTxn, scans: bool) -> Result<i64, Undetermined> {
        let keys = (0..self.accounts).flat_map(|it| [self.key(it), list_key(it), index_key(it)]);
        let keys: Vec<Bytes> = keys.collect();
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
            found.extend(pairs.into_iter().map(|pair| (pair.key, pair.value.to_vec())));
            from = end.take();
        }
        for key in keys {
            let value = found.get(&key).cloned();
            txn.steps.push(Step::Read { key: key.to_vec(), at: txn.start, value });
        }
        let value = |account| found.get(&self.key(account)).map(Vec::as_slice);
        Ok((0..self.accounts).map(|account| balance(value(account))).sum())
    }

    /// Transfers money from one account to one or two others.
    async fn transfer(&self, name: String) {
        let mut txn = self.begin(name).await;
        let outcome = self.run_transfer(&mut txn).await;
        self.end(txn, outcome);
    }

    async fn run_transfer(&self, txn: &mut OpenTxn) -> Outcome {
        let count = 2 + self.sim.random_below(2);
        let mut accounts: Vec<u64> =
            (0..count).map(|_| self.sim.random_below(self.accounts)).collect();
        accounts.sort_unstable();
        accounts.dedup();
        let is_pessimistic = self.sim.once_in(3);
        if is_pessimistic && self.sim.once_in(2) {
            // Lock in the opposite order, to provoke deadlocks.
            accounts.reverse();
        }
        let keys: Vec<Bytes> = accounts.iter().map(|account| self.key(*account)).collect();
        let (mut puts, amount) = (Vec::new(), 1 + self.sim.random_below(9) as i64);
        let others = accounts.len() as i64 - 1;
        if is_pessimistic
            && changes_primary(txn.start)
            && let [_, .., last] = &keys[..]
            && let Some(spare) = (0..self.accounts).find(|account| !accounts.contains(account))
            && self.lock(txn, last, &self.key(spare)).await.is_err()
        {
            return Outcome::Aborted;
        }
        for (index, key) in keys.iter().enumerate() {
            let before = match is_pessimistic {
                true => self.lock(txn, &keys[0], key).await,
                false => self.read(txn, key).await,
            };
            let Ok(before) = before else {
                if is_pessimistic {
                    self.unlock(txn, &keys[..=index]).await;
                }
                return Outcome::Aborted;
            };
            let after = if index == 0 { before - amount * others } else { before + amount };
            // Sometimes too long to be inlined in the write record.
            let tail =
                if self.sim.once_in(6) { "-".repeat(SHORT_VALUE_BYTES) } else { String::new() };
            let value = format!("{after}:{}{tail}", txn.name).into();
            puts.push(Mutation { key: key.clone(), value, ..Mutation::default() });
        }
        if is_pessimistic && self.sim.once_in(2) {
            let (key, value) = (index_key(accounts[0]), txn.name.clone().into());
            puts.push(Mutation { key, value, ..Mutation::default() });
        }
        self.write(txn, &puts).await
    }

    pub(super) async fn write(&self, txn: &mut OpenTxn, mutations: &[Mutation]) -> Outcome {
        let since = txn.start.max(txn.for_update);
        for mutation in mutations {
            let value = (mutation.op() != Op::Del).then(|| mutation.value.to_vec());
            txn.steps.push(Step::Write { key: mutation.key.to_vec(), since, value });
        }
        self.commit(txn, mutations).await
    }
}

/// Returns whether the error says that the timestamp is below the GC safe point.
fn is_too_old(error: &KeyError) -> bool {
    error.abort.contains("is too old")
}

pub(super) fn balance(value: Option<&[u8]>) -> i64 {
    let Some(value) = value else { return INITIAL_BALANCE };
    let text = std::str::from_utf8(value).ok().and_then(|text| text.split(':').next());
    text.and_then(|text| text.parse().ok()).expect("the value should be BALANCE:WRITER")
}
