//! The transfer workload: reads accounts, and moves one unit from the first to the second.
//!
//! A balance is a decimal number, and zero if the account is absent, so all balances add up to zero.
//! An operation is a committed transfer with all its retries.

use bytes::Bytes;
use futures::future::try_join_all;
use quorate_client::{Client, Isolation, Transaction, TxnError, TxnResult};
use quorate_etcd::pb::{self, request_op, response_op};

use super::etcd::{EtcdTarget, has_revision};
use super::keys::KeyGenerator;

/// How Quorate's transfers handle concurrency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum TransferMode {
    /// Snapshot isolation, with retries after conflicts
    Optimistic,
    /// Snapshot isolation, with both accounts locked in one call
    Pessimistic,
    /// Like pessimistic, but with one call for each account, in key order
    LockEach,
    /// Like optimistic, but serializable
    Serializable,
}

impl TransferMode {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Optimistic => "optimistic",
            Self::Pessimistic => "pessimistic",
            Self::LockEach => "lock-each",
            Self::Serializable => "serializable",
        }
    }
}

// The flags of the workload. (A doc comment would appear in clap's help output.)
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct TransferArgs {
    /// Transactions of the transfer workload (ignored for etcd, which compares and retries)
    #[arg(long, value_enum, default_value_t = TransferMode::Optimistic)]
    pub(super) mode: TransferMode,
    /// Further accounts that each transfer reads and does not write
    #[arg(long, value_name = "COUNT", default_value_t = 0,
          value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(super) extra_reads: u8,
}

impl TransferArgs {
    /// Returns the number of accounts that a transfer reads.
    pub(super) fn accounts(self) -> u8 {
        2 + self.extra_reads
    }

    /// Draws the distinct accounts of a transfer.
    pub(super) fn draw(self, generator: &mut KeyGenerator) -> Vec<Bytes> {
        let mut accounts = Vec::new();
        while accounts.len() < usize::from(self.accounts()) {
            // The suffix keeps balances apart from the values of other workloads.
            let account = Bytes::from([&generator.key()[..], b"/balance"].concat());
            if !accounts.contains(&account) {
                accounts.push(account);
            }
        }
        accounts
    }
}

/// The changes to the first two accounts.
const AMOUNTS: [i64; 2] = [-1, 1];

pub(super) async fn on_quorate(
    client: &Client,
    mode: TransferMode,
    accounts: &[Bytes],
) -> Result<(), String> {
    let client = client.with_isolation(match mode {
        TransferMode::Optimistic | TransferMode::Pessimistic | TransferMode::LockEach => {
            Isolation::Snapshot
        }
        TransferMode::Serializable => Isolation::Serializable,
    });
    client.transaction(|txn| attempt(txn, mode, accounts)).await.map_err(|error| error.to_string())
}

async fn attempt(txn: Transaction, mode: TransferMode, accounts: &[Bytes]) -> TxnResult<()> {
    let mut balances = Vec::new();
    if mode == TransferMode::Pessimistic {
        balances = txn.batch_get_for_update(accounts[..2].to_vec()).await?;
    } else if mode == TransferMode::LockEach {
        balances.resize(2, None);
        for at in if accounts[0] < accounts[1] { [0, 1] } else { [1, 0] } {
            balances[at] = txn.get_for_update(accounts[at].clone()).await?;
        }
    }
    let reads: Vec<_> = accounts[balances.len()..].iter().map(|key| txn.get(key.clone())).collect();
    balances.extend(try_join_all(reads).await?);
    for ((account, balance), amount) in accounts.iter().zip(balances).zip(AMOUNTS) {
        let balance = add(&balance.unwrap_or_default(), amount).map_err(TxnError::stop)?;
        txn.put(account.clone(), balance)?;
    }
    Ok(())
}

/// Reads all accounts in one request, and writes if their revisions are unchanged. A failed
/// comparison returns the new values and is retried at once.
pub(super) async fn on_etcd(client: &mut EtcdTarget, accounts: &[Bytes]) -> Result<(), String> {
    let op = |request| pb::RequestOp { request: Some(request) };
    let range =
        |key| request_op::Request::RequestRange(pb::RangeRequest { key, ..Default::default() });
    let reads: Vec<_> = accounts.iter().cloned().map(range).map(op).collect();
    let mut request = pb::TxnRequest { success: reads.clone(), ..Default::default() };
    loop {
        let is_write = !request.compare.is_empty();
        let response = client.txn(request).await?;
        if is_write && response.succeeded {
            return Ok(());
        }
        request = pb::TxnRequest { failure: reads.clone(), ..Default::default() };
        let (mut results, mut amounts) = (response.responses.into_iter(), AMOUNTS.into_iter());
        for key in accounts {
            let Some(response_op::Response::ResponseRange(mut found)) =
                results.next().and_then(|it| it.response)
            else {
                return Err("etcd did not return every account".to_owned());
            };
            let pb::KeyValue { mod_revision, value, .. } = found.kvs.pop().unwrap_or_default();
            request.compare.push(has_revision(key.clone(), mod_revision));
            if let Some(amount) = amounts.next() {
                let put = client.put_request(key.clone(), add(&value, amount)?);
                request.success.push(op(request_op::Request::RequestPut(put)));
            }
        }
    }
}

fn add(balance: &[u8], amount: i64) -> Result<Bytes, String> {
    let before = if balance.is_empty() { Ok(0) } else { String::from_utf8_lossy(balance).parse() };
    match before.ok().and_then(|before: i64| before.checked_add(amount)) {
        Some(after) => Ok(after.to_string().into()),
        None => Err("an account holds no balance: choose other keys with --prefix".to_owned()),
    }
}
