//! What transactional clients read and write, and the history that they record.
//!
//! A bank transfers money between accounts, whose total must stay constant. Beside it, transactions
//! append to, insert and delete lists. Every read is checked against all commits, so these few
//! operations detect the classic anomalies: lost appends, decreasing counters, long forks, vanishing
//! elements and duplicate inserts. A transaction reads one list and writes another, which produces
//! write skew (allowed).

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::wire::kvrpcpb::{Mutation, Op};
use quorate_store::core::mvcc::SHORT_VALUE_BYTES;
use quorate_tests::snapshot_isolation::{Outcome, Step, Transaction};

use crate::client::host::SimHandle;

/// The balance of an account that has never been written.
const INITIAL_BALANCE: i64 = 100;
/// The suffix of an [`index_key`].
pub(super) const INDEX_SUFFIX: &str = "/note";

/// The record of a running transaction.
#[derive(Default)]
pub(super) struct OpenTxn {
    pub(super) name: String,
    pub(super) started_at: u64,
    /// The start timestamp.
    pub(super) start: u64,
    /// The `for_update_ts` of a pessimistic transaction of the Go client, else 0.
    pub(super) for_update: u64,
    pub(super) steps: Vec<Step>,
    /// A key that it inserts although it has read a value there, so that it must not commit.
    duplicate_insert: Option<Bytes>,
}

impl OpenTxn {
    pub(super) fn new(name: String, sim: &SimHandle) -> Self {
        Self { name, started_at: sim.now(), ..Self::default() }
    }

    pub(super) fn record_read(&mut self, key: &[u8], value: Option<&[u8]>) {
        let (at, value) = (self.start.max(self.for_update), value.map(<[u8]>::to_vec));
        self.steps.push(Step::Read { key: key.to_vec(), at, value });
    }

    pub(super) fn record_writes(&mut self, mutations: &[Mutation]) {
        let since = self.start.max(self.for_update);
        for mutation in mutations {
            let value = (mutation.op() != Op::Del).then(|| mutation.value.to_vec());
            self.steps.push(Step::Write { key: mutation.key.to_vec(), since, value });
        }
    }

    /// Records a read of [`all_keys`] and returns the sum of the balances.
    pub(super) fn record_snapshot(&mut self, accounts: u64, found: &BTreeMap<Bytes, Bytes>) -> i64 {
        let value = |key: &Bytes| found.get(key).map(|value| &value[..]);
        all_keys(accounts).for_each(|key| self.record_read(&key, value(&key)));
        (0..accounts).map(|account| balance(value(&account_key(account)))).sum()
    }

    pub(super) fn check_total(&self, sum: i64, accounts: u64, sim: &SimHandle) {
        if sum != INITIAL_BALANCE * accounts as i64 {
            sim.fail(format!("{} at {} read a wrong total of {sum}", self.name, self.start));
        }
    }

    /// Returns the puts that transfer money from the first of `keys` to the others.
    pub(super) fn transfer(
        &self,
        keys: &[Bytes],
        balances: &[i64],
        sim: &SimHandle,
    ) -> Vec<Mutation> {
        let (amount, others) = (1 + sim.random_below(9) as i64, keys.len() as i64 - 1);
        let put = |(key, before): (&Bytes, &i64)| {
            let after = if *key == keys[0] { before - amount * others } else { before + amount };
            // Sometimes too long to be inlined in the write record.
            let tail = if sim.once_in(6) { "-".repeat(SHORT_VALUE_BYTES) } else { String::new() };
            let value = format!("{after}:{}{tail}", self.name).into();
            Mutation { key: key.clone(), value, ..Mutation::default() }
        };
        keys.iter().zip(balances).map(put).collect()
    }

    /// Returns writes that extend the list `key`, whose value is `before`, and may delete `other`.
    pub(super) fn edit_lists(
        &mut self,
        [key, other]: [Bytes; 2],
        before: Option<&[u8]>,
        sim: &SimHandle,
    ) -> Vec<Mutation> {
        let op = if sim.once_in(3) { Op::Insert } else { Op::Put };
        self.duplicate_insert = (op == Op::Insert && before.is_some()).then(|| key.clone());
        let value = [before.unwrap_or_default(), self.name.as_bytes()].join(&b' ').into();
        let mut mutations =
            vec![Mutation { op: op.into(), key: key.clone(), value, ..Mutation::default() }];
        if other != key && sim.once_in(2) {
            mutations.push(Mutation { op: Op::Del.into(), key: other, ..Mutation::default() });
        }
        mutations
    }

    /// Adds the transaction to the history, unless it has neither read nor written.
    pub(super) fn end(self, mut outcome: Outcome, sim: &SimHandle) {
        let Self { name, started_at, start: start_ts, steps, .. } = self;
        if steps.is_empty() {
            return;
        }
        if outcome == Outcome::Unknown && !steps.iter().any(|it| matches!(it, Step::Write { .. })) {
            outcome = Outcome::Aborted;
        }
        let is_committed = matches!(outcome, Outcome::Committed(_));
        if let Some(key) = self.duplicate_insert.filter(|_| is_committed) {
            sim.fail(format!("{name} has inserted {key:?}, which already existed"));
        }
        let ended = (outcome != Outcome::Unknown).then(|| sim.now());
        let mut shared = sim.state();
        shared.committed += u64::from(is_committed);
        shared.history.push(Transaction { name, started_at, ended, start_ts, steps, outcome });
    }
}

pub(super) fn account_key(account: u64) -> Bytes {
    format!("k{account:03}").into()
}

/// Returns the key of a list. It sorts next to an account's key and spans more than one 8-byte
/// memcomparable group.
pub(super) fn list_key(number: u64) -> Bytes {
    format!("k{number:03}/list").into()
}

/// Returns a key that, like a row's index entry, is written under its account's lock but never
/// locked itself.
pub(super) fn index_key(account_key: &[u8]) -> Bytes {
    [account_key, INDEX_SUFFIX.as_bytes()].concat().into()
}

/// Returns all keys that transactions write, in order.
pub(crate) fn all_keys(accounts: u64) -> impl Iterator<Item = Bytes> {
    (0..accounts).flat_map(|it| [account_key(it), list_key(it), index_key(&account_key(it))])
}

/// Draws the keys of up to three accounts for a transfer.
pub(super) fn draw_accounts(accounts: u64, sim: &SimHandle) -> Vec<Bytes> {
    // Two accounts are hot.
    let accounts = if sim.once_in(3) { 2 } else { accounts };
    let count = 2 + sim.random_below(2);
    let mut keys: Vec<Bytes> =
        (0..count).map(|_| account_key(sim.random_below(accounts))).collect();
    keys.sort_unstable();
    keys.dedup();
    if sim.once_in(2) {
        // Lock in the opposite order, to provoke deadlocks.
        keys.reverse();
    }
    keys
}

pub(super) fn draw_lists(accounts: u64, sim: &SimHandle) -> [Bytes; 2] {
    [(); 2].map(|()| list_key(sim.random_below(accounts)))
}

pub(super) fn balance(value: Option<&[u8]>) -> i64 {
    let Some(value) = value else { return INITIAL_BALANCE };
    let text = std::str::from_utf8(value).ok().and_then(|text| text.split(':').next());
    text.and_then(|text| text.parse().ok()).expect("the value should be BALANCE:WRITER")
}
