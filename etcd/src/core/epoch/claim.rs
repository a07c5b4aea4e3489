//! Reads and replaces the epoch record.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quorate_client::{
    Client, KeyRange, PageOptions, Snapshot, Timestamp, Transaction, TxnResult, VersionedPage,
};

use super::history;
use super::state::{Closure, DELETED, Epoch};
use crate::core::context::{Context, Identity};
use crate::core::error::{Code, Error, Result};
use crate::core::layout;
use crate::core::limits::Limits;
use crate::core::revision::Spacing;

/// Stored keys with their new values, or `None` to delete them.
pub(crate) type Writes = Vec<(Bytes, Option<Bytes>)>;

/// The right of a reset or an import to write while the epoch is closed. Every write checks it.
pub(crate) struct Claim {
    context: Arc<Context>,
    owner: u64,
}

impl Claim {
    /// Creates a claim that is not yet taken.
    pub(crate) fn new(client: &Client) -> Self {
        let identity = Identity { cluster_id: client.cluster_id(), member_id: 0 };
        let context = Context::new(client, identity, Limits::default());
        Self { context, owner: client.io().random().max(1) }
    }

    pub(super) fn context(&self) -> &Context {
        &self.context
    }

    /// Closes the epoch as `decide` says, which also learns whether there are keys or leases. The
    /// next one gets the `wanted` revisions, unless it would have finer ones.
    pub(crate) async fn take(
        &self,
        wanted: Spacing,
        decide: &(dyn Fn(&Epoch, bool) -> Result<Closure> + Sync),
    ) -> Result<Epoch> {
        let cluster_id = self.context.identity.cluster_id;
        found(&self.context, Spacing::Default).await?;
        let taken = self.context.client.transaction(|txn| async move {
            let epoch = read(&txn, cluster_id).await?.unwrap_or_else(|| Epoch::new(cluster_id));
            let mut epoch = epoch.wanting(wanted);
            let has_data = has_data(&txn).await?;
            (epoch.closure, epoch.owner) = (Some(decide(&epoch, has_data)?), self.owner);
            write(&txn, &epoch).map(|()| epoch)
        });
        Ok(taken.await?)
    }

    pub(crate) async fn snapshot(&self) -> Result<Snapshot> {
        Ok(self.context.client.snapshot(self.context.io().timestamp().await?))
    }

    /// Reads the first rows of `range` as they are now.
    pub(crate) async fn page(&self, range: KeyRange) -> Result<VersionedPage> {
        let options = PageOptions { limit: 1_024, ..PageOptions::default() };
        Ok(self.snapshot().await?.scan_versioned(range, options).await?)
    }

    /// Applies `writes` atomically, in order.
    pub(crate) async fn write(&self, writes: &Writes) -> Result<()> {
        if writes.is_empty() {
            return Ok(());
        }
        let written = self.context.client.transaction(|txn| async move {
            self.check(&txn).await?;
            writes.iter().cloned().try_for_each(|(key, value)| match value {
                Some(value) => txn.put(key, value),
                None => txn.delete(key),
            })
        });
        Ok(written.await?)
    }

    /// Deletes all rows of `range`, and returns their number.
    pub(crate) async fn clear(&self, range: KeyRange) -> Result<u64> {
        let (mut rest, mut count) = (Some(range), 0);
        while let Some(range) = rest {
            let page = self.page(range).await?;
            count += page.rows.len() as u64;
            self.write(&page.rows.into_iter().map(|(key, _)| (key, None)).collect()).await?;
            rest = page.rest;
        }
        Ok(count)
    }

    /// Opens a new epoch, and returns its first revision, which `base` chooses. `imported` is the
    /// last revision of an import's source, or 0.
    pub(crate) async fn open(
        &self,
        imported: i64,
        base: &(dyn Fn(&Epoch, Timestamp) -> i64 + Sync),
    ) -> Result<i64> {
        history::close_gaps(&self.context).await?;
        self.write(&vec![(layout::seal_key(), Some(SEAL))]).await?;
        let opened = self.context.client.transaction(|txn| async move {
            let epoch = self.check(&txn).await?;
            let base = base(&epoch, txn.start());
            let mut next = successor(&txn, &epoch, base).await?;
            next.imported = imported;
            write(&txn, &next).map(|()| base)
        });
        Ok(opened.await?)
    }

    async fn check(&self, txn: &Transaction) -> TxnResult<Epoch> {
        let epoch = read(txn, self.context.identity.cluster_id).await?;
        let lost = || refusal("another reset, import or restore has taken over").into();
        epoch.filter(|epoch| epoch.owner == self.owner).ok_or_else(lost)
    }
}

/// The value of the seal, of which only the commit timestamp matters.
const SEAL: Bytes = Bytes::from_static(b"seal");

/// Creates the first epoch, unless there is a record or any data.
pub(super) async fn found(context: &Context, spacing: Spacing) -> Result<()> {
    let cluster_id = context.identity.cluster_id;
    let _ = context.client.write_sequence(layout::seal_key(), None, vec![Some(SEAL)]).await?;
    history::close_gaps(context).await?;
    let was_wiped = history::may_have_had_epoch(context).await?;
    let founded = context.transact_with(context.client.clone(), move |txn| async move {
        if read(&txn, cluster_id).await?.is_some() {
            return Ok(());
        }
        let blank = Epoch::new(cluster_id).wanting(spacing);
        let base = if was_wiped { blank.unseen_revision(txn.start()) } else { 1 };
        let first = successor(&txn, &blank, base).await?;
        Ok(write(&txn, &first)?)
    });
    founded.await.map(drop)
}

/// Returns the epoch, or `None` if there is neither a record nor any data.
pub(super) async fn read(txn: &Transaction, cluster_id: u64) -> TxnResult<Option<Epoch>> {
    let mut rows = txn.batch_get_versioned(vec![layout::epoch_key(), layout::seal_key()]).await?;
    let seal = rows.pop().flatten().map(|row| row.commit_ts);
    Ok(match rows.pop().flatten() {
        Some(row) => Some(Epoch::parse(&row, seal, cluster_id)?),
        None => has_data(txn).await?.then(|| Epoch::new(cluster_id).broken(DELETED)),
    })
}

/// Returns a context in which a program that is no gateway can keep the books. Fails if the data
/// has a newer format.
pub async fn outside_context(client: &Client) -> Result<Arc<Context>> {
    read(&client.begin().await?, client.cluster_id()).await?;
    Ok(Claim::new(client).context)
}

pub(super) fn write(txn: &Transaction, epoch: &Epoch) -> TxnResult<()> {
    txn.put(layout::epoch_key(), epoch.encode_to_vec())
}

/// Returns the record that replaces `epoch` by one that starts at `base` with this commit. The seal
/// must exist.
async fn successor(txn: &Transaction, epoch: &Epoch, base: i64) -> TxnResult<Epoch> {
    let highest = epoch.next_spacing().max_revision();
    if !(1..highest).contains(&base) {
        return Err(refusal(format!("revision {base} is not between 1 and {highest}")).into());
    }
    let seal = txn.get_versioned(layout::seal_key()).await?.ok_or_else(|| refusal(DELETED))?;
    txn.delete(layout::compaction_key())?;
    Ok(epoch.successor(base, seal.commit_ts, txn.start()))
}

pub(super) async fn has_data(txn: &Transaction) -> TxnResult<bool> {
    for KeyRange { start, end } in [all_keys(), layout::grants(), layout::renewals()] {
        if !txn.scan(start, end, 1).await?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the stored range of all of etcd's keys.
pub(super) fn all_keys() -> KeyRange {
    layout::data_range(&KeyRange::new("", ""))
}

/// Returns an error for the operator.
pub(crate) fn refusal(text: impl Into<String>) -> Error {
    Error::Other(Code::FailedPrecondition, text.into())
}
