//! Deletes a lease with its keys, in one serializable transaction.
//!
//! Concurrent puts conflict with it, until it reserves its ranges (`docs/adr/0096`). A lease that is
//! too large for one transaction is ended and closed to new keys by the first of several.

use std::time::Duration;

use quorate_client::{Client, PageOptions, Timestamp, Transaction, TxnError, TxnResult};

use super::{Leases, Renewal};
use crate::core::error::{Error, Result};
use crate::core::layout::{self, StoredKey};

/// Revocations that need more memory than this run one at a time.
const SMALL_BYTES: usize = 256 << 10;
/// The most memory for one transaction. Its writes are then below the SDK's limit of 64 MiB.
const LARGE_BYTES: usize = 120 << 20;
const LARGE_DEADLINE: Duration = Duration::from_secs(60);

/// The condition of a revocation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Revocation {
    Requested,
    /// Spares a lease that has been granted again with the same id.
    IfEnded,
}

enum Deleted {
    Nothing,
    Part,
    All,
}

impl Leases {
    /// Returns when the lease was deleted, or `None` if there was none to delete.
    pub(super) async fn delete(&self, id: i64, mut kind: Revocation) -> Result<Option<Timestamp>> {
        let small = self.context.transact(move |txn| async move {
            let deleted = delete_within(txn.clone(), id, kind, SMALL_BYTES).await?;
            if matches!(deleted, Deleted::Part) {
                txn.rollback()?;
            }
            Ok(deleted)
        });
        match small.await? {
            (Deleted::Nothing, _) => return Ok(None),
            (Deleted::All, at) => return Ok(Some(at)),
            (Deleted::Part, _) => {}
        }
        let _turn = self.large_revocation.lock().await;
        let client = &self.context.client.with_deadline(LARGE_DEADLINE);
        let (limit, mut has_begun) = (self.context.limits.response_bytes.min(LARGE_BYTES), false);
        loop {
            let body = move |txn: Transaction| async move {
                let deleted = delete_within(txn.clone(), id, kind, limit).await?;
                check_size_unchanged(client, id, txn.start()).await.map(|()| deleted)
            };
            match client.transaction_with_commit_ts(body).await.map_err(Error::from) {
                Ok((Deleted::Nothing, at)) => return Ok(has_begun.then_some(at)),
                Ok((Deleted::All, at)) => return Ok(Some(at)),
                Ok((Deleted::Part, _)) => (kind, has_begun) = (Revocation::IfEnded, true),
                Err(error) => return Err(if has_begun { error.after_commit() } else { error }),
            }
        }
    }
}

/// Reports a conflict if a lease has gained or lost keys since `start`. The commit would find that
/// only after locking all keys, which delays every watch.
async fn check_size_unchanged(client: &Client, id: i64, start: Timestamp) -> TxnResult<()> {
    let before = client.snapshot(start).count(layout::index_range(id)).await?;
    let now = client.snapshot(client.io().timestamp().await?);
    match now.count(layout::index_range(id)).await? == before {
        true => Ok(()),
        false => Err(TxnError::Conflict { key: layout::index_range(id).start }),
    }
}

/// Deletes as much of a lease as takes about `limit` bytes of memory.
async fn delete_within(
    txn: Transaction,
    id: i64,
    kind: Revocation,
    limit: usize,
) -> TxnResult<Deleted> {
    let renewal = Renewal::read(&txn, id).await?;
    let Some(renewal) = renewal.filter(|it| it.has_ended || kind == Revocation::Requested) else {
        return Ok(Deleted::Nothing);
    };
    txn.delete(layout::grant_key(id))?;
    let options = PageOptions { max_bytes: (limit / 8).min(1 << 20), ..PageOptions::default() };
    let (mut rest, mut memory) = (Some(layout::index_range(id)), 0);
    while let Some(range) = rest {
        let page = txn.scan_versioned(range, options).await?;
        for (entry, _) in page.rows {
            if memory > limit {
                Renewal { has_ended: true, ..renewal }.write(&txn, id)?;
                return Ok(Deleted::Part);
            }
            memory += 4 * entry.len() + 400;
            if let Some(StoredKey::Index(_, key)) = layout::parse(&entry) {
                txn.delete(layout::data_key(&key))?;
            }
            txn.delete(entry)?;
        }
        rest = page.rest;
    }
    txn.delete(layout::renewal_key(id))?;
    Ok(Deleted::All)
}
