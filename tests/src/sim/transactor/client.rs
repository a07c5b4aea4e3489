//! The workload of a transactional client, and the history that it records.

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_store::core::txn::SHORT_VALUE_BYTES;
use quorate_wire::kvrpcpb::{BatchGetRequest, GetRequest, KeyError, Mutation, Op, ScanRequest};
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::TransactorPost;
use super::lists::list;
use super::lock::{changes_primary, note};
use super::routes::{Open, Routes};
use crate::sim::agenda::MS;
use crate::snapshot_isolation::{Outcome, Step, Transaction};

/// The balance of an account that has never been written.
const FIRST: i64 = 100;
/// The lock TTL in milliseconds, beyond the transaction's current age.
pub(super) const TTL_MS: u64 = 300;
/// Number of extra timestamps reserved with the start timestamp, as in the SDK.
pub(super) const RESERVED: u8 = 2;

pub(super) struct TransactorClient {
    number: u64,
    pub(super) accounts: u64,
    pub(super) world: TransactorPost,
    pub(super) routes: Routes,
}

/// One transaction.
pub(super) struct Work {
    pub(super) name: String,
    pub(super) began: u64,
    pub(super) start: u64,
    /// The `for_update_ts` of a pessimistic transaction, else 0.
    pub(super) for_update: u64,
    pub(super) steps: Vec<Step>,
    /// Whether it sets `min_commit_ts` and `max_commit_ts`.
    pub(super) sets_bounds: bool,
}

impl TransactorClient {
    pub(super) fn new(number: u64, accounts: u64, world: TransactorPost) -> Self {
        Self { number, accounts, world, routes: Routes::default() }
    }

    /// Returns the lock TTL in milliseconds, counted from the transaction's start.
    pub(super) fn life(&self, work: &Work) -> u64 {
        (self.world.now() - work.began) / MS + TTL_MS
    }

    fn key(&self, account: u64) -> Bytes {
        format!("k{account:03}").into()
    }

    pub(super) fn fail(&self, words: String) {
        self.world.0.borrow_mut().broken.get_or_insert(words);
    }

    pub(super) async fn run(self) {
        // A long-running reader, whose versions GC may remove in the meantime.
        let mut slow: Option<Work> = None;
        for number in 0.. {
            if self.world.0.borrow().stopped {
                return;
            }
            let name = format!("t{}.{number}", self.number);
            match self.world.below(9) {
                0 => drop(self.sum(self.begin(name).await).await),
                8 => {
                    if let Some(work) = slow.replace(self.begin(name).await) {
                        self.sum(work).await;
                    }
                }
                1 => self.look(name).await,
                2 | 3 => self.edit_lists(name).await,
                _ => self.transfer(name).await,
            }
            let pause = self.world.below(200);
            self.world.sleep(pause).await;
        }
    }

    /// Reads all accounts, which resolves all remaining locks.
    pub(super) async fn sweep(self) {
        while !self.sum(self.begin(format!("t{}.last", self.number)).await).await {}
    }

    pub(super) async fn begin(&self, name: String) -> Work {
        let began = self.world.now();
        let start = self.world.timestamps(1 + RESERVED).await;
        Work {
            name,
            began,
            start,
            for_update: 0,
            steps: Vec::new(),
            sets_bounds: self.world.once_in(2),
        }
    }

    pub(super) fn end(&self, work: Work, outcome: Outcome) {
        let ended = match outcome {
            Outcome::Committed(_) | Outcome::Aborted => Some(self.world.now()),
            Outcome::Unknown => None,
        };
        let Work { name, began, start: start_ts, steps, .. } = work;
        let mut post = self.world.0.borrow_mut();
        post.committed += u64::from(matches!(outcome, Outcome::Committed(_)));
        post.history.push(Transaction { name, began, ended, start_ts, steps, outcome });
    }

    /// Reads one account at the maximum timestamp.
    async fn look(&self, name: String) {
        let (began, steps) = (self.world.now(), Vec::new());
        let mut work =
            Work { name, began, start: u64::MAX, for_update: 0, steps, sets_bounds: false };
        let key = self.key(self.world.below(self.accounts));
        let outcome = match self.read(&mut work, &key).await {
            Ok(_) => Outcome::Committed(0),
            Err(Open) => Outcome::Aborted,
        };
        self.end(work, outcome);
    }

    /// Checks that the total balance in a snapshot is unchanged. Returns false if the read failed.
    async fn sum(&self, mut work: Work) -> bool {
        // The final read must also hit the locks on note keys.
        let is_last = self.world.0.borrow().stopped;
        let read = match self.world.below(3) {
            0 if !is_last => self.read_all(&mut work).await,
            way => self.read_regions(&mut work, way == 1).await,
        };
        let outcome = match read {
            Ok(sum) if sum == FIRST * self.accounts as i64 => Outcome::Committed(0),
            Ok(sum) => {
                self.fail(format!("{} at {} read a wrong total of {sum}", work.name, work.start));
                return true;
            }
            Err(Open) => Outcome::Aborted,
        };
        self.end(work, outcome);
        outcome != Outcome::Aborted
    }

    async fn read_all(&self, work: &mut Work) -> Result<i64, Open> {
        let mut sum = 0;
        for account in 0..self.accounts {
            sum += self.read(work, &self.key(account)).await?;
            self.get(work, &list(account)).await?;
        }
        Ok(sum)
    }

    async fn read(&self, work: &mut Work, key: &Bytes) -> Result<i64, Open> {
        Ok(balance(self.get(work, key).await?.as_deref()))
    }

    pub(super) async fn get(&self, work: &mut Work, key: &Bytes) -> Result<Option<Vec<u8>>, Open> {
        let mut passed = Vec::new();
        loop {
            let asked = self.routes.read(&self.world, key, |_, mut context| {
                context.resolved_locks.clone_from(&passed);
                let (key, version) = (key.clone(), work.start);
                RequestCmd::Get(Box::new(GetRequest {
                    context: Some(context),
                    key,
                    version,
                    need_commit_ts: false,
                }))
            });
            let ResponseCmd::Get(answer) = asked.await? else { return Err(Open) };
            let Some(error) = answer.error else {
                let value = (!answer.not_found).then(|| answer.value.to_vec());
                work.steps.push(Step::Read {
                    key: key.to_vec(),
                    at: work.start,
                    value: value.clone(),
                });
                return Ok(value);
            };
            match error.locked {
                Some(lock) => passed.extend(self.pass(&lock, work.start).await),
                None if is_too_old(&error) => return Err(Open),
                None => {
                    self.fail(format!("{} cannot read: {error:?}", work.name));
                    return Err(Open);
                }
            }
        }
    }

    /// Sums all accounts with one scan or batch get per region.
    async fn read_regions(&self, work: &mut Work, scans: bool) -> Result<i64, Open> {
        let keys = (0..self.accounts).flat_map(|it| [self.key(it), list(it), note(it)]);
        let keys: Vec<Bytes> = keys.collect();
        let (mut from, mut found) = (b"k".to_vec(), BTreeMap::new());
        while !from.is_empty() && from.as_slice() < b"l".as_slice() {
            let end = Cell::new(Vec::new());
            let asked = self.routes.read(&self.world, &from, |route, context| {
                end.set(route.end());
                let (context, version) = (Some(context), work.start);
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
            let (pairs, error) = match asked.await? {
                ResponseCmd::Scan(answer) => (answer.pairs, answer.error),
                ResponseCmd::BatchGet(answer) => (answer.pairs, answer.error),
                _ => return Err(Open),
            };
            if error.as_ref().is_some_and(is_too_old) {
                return Err(Open);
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
            work.steps.push(Step::Read { key: key.to_vec(), at: work.start, value });
        }
        let value = |account| found.get(&self.key(account)).map(Vec::as_slice);
        Ok((0..self.accounts).map(|account| balance(value(account))).sum())
    }

    /// Transfers money from one account to one or two others.
    async fn transfer(&self, name: String) {
        let mut work = self.begin(name).await;
        let outcome = self.transferred(&mut work).await;
        self.end(work, outcome);
    }

    async fn transferred(&self, work: &mut Work) -> Outcome {
        let count = 2 + self.world.below(2);
        let mut accounts: Vec<u64> = (0..count).map(|_| self.world.below(self.accounts)).collect();
        accounts.sort_unstable();
        accounts.dedup();
        let locks = self.world.once_in(3);
        if locks && self.world.once_in(2) {
            // Lock in the opposite order, to provoke deadlocks.
            accounts.reverse();
        }
        let keys: Vec<Bytes> = accounts.iter().map(|account| self.key(*account)).collect();
        let (mut puts, amount) = (Vec::new(), 1 + self.world.below(9) as i64);
        let others = accounts.len() as i64 - 1;
        if locks
            && changes_primary(work.start)
            && let [_, .., last] = &keys[..]
            && let Some(spare) = (0..self.accounts).find(|account| !accounts.contains(account))
            && self.lock(work, last, &self.key(spare)).await.is_err()
        {
            return Outcome::Aborted;
        }
        for (place, key) in keys.iter().enumerate() {
            let before = match locks {
                true => self.lock(work, &keys[0], key).await,
                false => self.read(work, key).await,
            };
            let Ok(before) = before else {
                if locks {
                    self.unlock(work, &keys[..=place]).await;
                }
                return Outcome::Aborted;
            };
            let after = if place == 0 { before - amount * others } else { before + amount };
            // Sometimes too long to be inlined in the write record.
            let tail =
                if self.world.once_in(6) { "-".repeat(SHORT_VALUE_BYTES) } else { String::new() };
            let value = format!("{after}:{}{tail}", work.name).into();
            puts.push(Mutation { key: key.clone(), value, ..Mutation::default() });
        }
        if locks && self.world.once_in(2) {
            let (key, value) = (note(accounts[0]), work.name.clone().into());
            puts.push(Mutation { key, value, ..Mutation::default() });
        }
        self.write(work, &puts).await
    }

    pub(super) async fn write(&self, work: &mut Work, mutations: &[Mutation]) -> Outcome {
        let since = work.start.max(work.for_update);
        for one in mutations {
            let value = (one.op() != Op::Del).then(|| one.value.to_vec());
            work.steps.push(Step::Write { key: one.key.to_vec(), since, value });
        }
        self.commit(work, mutations).await
    }
}

/// Returns whether the error says that the timestamp is below the GC safe point.
fn is_too_old(error: &KeyError) -> bool {
    error.abort.contains("is too old")
}

pub(super) fn balance(value: Option<&[u8]>) -> i64 {
    let Some(value) = value else { return FIRST };
    let text = std::str::from_utf8(value).ok().and_then(|text| text.split(':').next());
    text.and_then(|text| text.parse().ok()).expect("a balance, then the writer's name")
}
