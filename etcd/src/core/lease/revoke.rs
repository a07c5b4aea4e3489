//! Deletes a lease with its keys, in one serializable transaction.
//!
//! Concurrent puts conflict with it, until it reserves its ranges
//! (`docs/design/transactions.md#reservations`). A lease that is too large for one transaction is
//! ended and closed to new keys by the first of several.

use quorate_client::{Client, PageOptions, Snapshot, Timestamp, Transaction, TxnResult};

use super::index::keys_of;
use super::{Leases, Renewal};
use crate::core::error::{Error, Result};
use crate::core::headers::leases_of;
use crate::core::layout;

/// Revocations that need more memory than this are large writes. Kubernetes' leases need less.
const SMALL_BYTES: usize = 1 << 20;

/// The condition of a revocation. Each spares a lease that has been granted again with the same id.
#[derive(Clone, Copy)]
pub(super) enum Revocation {
    /// A client has asked for it at this time, and may have given up since.
    RequestedAt(Timestamp),
    IfEnded,
}

impl Revocation {
    async fn applies(self, snapshot: &Snapshot, id: i64, renewal: Renewal) -> TxnResult<bool> {
        Ok(match self {
            Self::IfEnded => renewal.has_ended,
            Self::RequestedAt(at) if renewal.has_ended || renewal.commit_ts <= at => true,
            Self::RequestedAt(at) => {
                let grant = snapshot.get_versioned(layout::grant_key(id)).await?;
                grant.is_none_or(|grant| grant.commit_ts <= at)
            }
        })
    }
}

/// What one transaction of a revocation may delete.
#[derive(Clone, Copy)]
enum Scope {
    /// The lease and the outdated entries of its index, but no key.
    Books,
    /// As much as takes about this many bytes of memory.
    Keys(usize),
}

enum Deleted {
    Nothing,
    Part,
    All,
}

impl Leases {
    /// Returns when the lease was deleted, or `None` if there was none to delete.
    pub(super) async fn delete(&self, id: i64, mut kind: Revocation) -> Result<Option<Timestamp>> {
        let client = self.context.writer().clone();
        let within = |scope| {
            let client = client.clone();
            move |txn: Transaction| {
                let client = client.clone();
                async move {
                    let deleted = delete_within(&client, txn.clone(), id, kind, scope).await?;
                    if matches!(deleted, Deleted::Part) {
                        txn.rollback()?;
                    }
                    Ok(deleted)
                }
            }
        };
        // As in etcd, the end of a lease without keys takes no revision.
        let small = match self.context.keep_books(within(Scope::Books)).await? {
            (Deleted::Part, _) => self.context.transact(within(Scope::Keys(SMALL_BYTES))).await?,
            done => done,
        };
        match small {
            (Deleted::Nothing, _) => return Ok(None),
            (Deleted::All, at) => return Ok(Some(at)),
            (Deleted::Part, _) => {}
        }
        let large = &self.context.large_writes;
        if self.has_entry_in(id, &large.unavailable_keys().await?).await? {
            return Err(Error::NoLeader);
        }
        let _turn = large.turn().await;
        let client = &large.client(vec![layout::index_range(id)]);
        let (limit, mut has_begun) = (large.bytes / 2, false);
        loop {
            let body = move |txn| delete_within(client, txn, id, kind, Scope::Keys(limit));
            match client.transaction_with_commit_ts(body).await.map_err(Error::from) {
                Ok((Deleted::Nothing, at)) => return Ok(has_begun.then_some(at)),
                Ok((Deleted::All, at)) => return Ok(Some(at)),
                Ok((Deleted::Part, _)) => (kind, has_begun) = (Revocation::IfEnded, true),
                Err(error) => return Err(if has_begun { error.after_commit() } else { error }),
            }
        }
    }
}

/// Deletes as much of a lease as `scope` allows.
async fn delete_within(
    client: &Client,
    txn: Transaction,
    id: i64,
    kind: Revocation,
    scope: Scope,
) -> TxnResult<Deleted> {
    let limit = match scope {
        Scope::Books => SMALL_BYTES,
        Scope::Keys(limit) => limit,
    };
    let snapshot = client.snapshot(txn.start());
    let Some(renewal) = Renewal::read(&snapshot, id).await? else { return Ok(Deleted::Nothing) };
    if !kind.applies(&snapshot, id, renewal).await? {
        return Ok(Deleted::Nothing);
    }
    txn.delete(layout::grant_key(id))?;
    let options = PageOptions { max_bytes: (limit / 8).clamp(1, 1 << 20), ..Default::default() };
    let (mut rest, mut memory) = (Some(layout::index_range(id)), 0);
    while let Some(range) = rest {
        let page = txn.scan_versioned(range, options).await?;
        let mut keys = keys_of(&page);
        let named = keys.len();
        keys.retain(|key| {
            let fits = memory < limit;
            memory += 4 * key.len() + 468;
            fits
        });
        // These reads need no validation, because every key is written or locked. That also fails
        // the writes that have announced a key and not yet attached it.
        for (key, lease) in keys.iter().zip(leases_of(&snapshot, &keys).await?) {
            txn.delete(layout::index_key(id, key))?;
            match (lease == Some(id), scope) {
                (true, Scope::Books) => return Ok(Deleted::Part),
                (true, Scope::Keys(_)) => txn.delete(layout::data_key(key))?,
                (false, _) => txn.lock(layout::data_key(key))?,
            }
        }
        if keys.len() < named {
            Renewal { has_ended: true, ..renewal }.write(&txn, id)?;
            return Ok(Deleted::Part);
        }
        rest = page.rest;
    }
    txn.delete(layout::renewal_key(id))?;
    Ok(Deleted::All)
}
