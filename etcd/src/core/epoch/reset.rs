//! Replaces a broken epoch. It can be interrupted and repeated at any point.
//!
//! All leases are revoked: a restore loses the order of lock queues, and a recovery can separate a
//! lease from its keys.

use quorate_client::Client;

use super::claim::{self, Claim, Writes};
use super::history;
use super::state::{Closure, Epoch, is_aligned};
use crate::core::error::{Error, Result};
use crate::core::layout;
use crate::core::record::Record;

/// The options of [`reset`].
#[derive(Clone, Copy, Debug, Default)]
pub struct ResetOptions {
    /// Also resets an intact epoch, and discards an unfinished import.
    pub force: bool,
    /// A revision that all new ones must exceed. An intact epoch that is below it is reset too.
    pub above: i64,
}

/// The result of [`reset`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reset {
    /// The first revision of the new epoch.
    pub revision: i64,
    /// The number of keys that remain.
    pub keys: u64,
    /// The number of keys that had a lease, were unreadable, or came from an unfinished import.
    pub deleted_keys: u64,
    /// The number of leases that were revoked.
    pub revoked_leases: u64,
}

/// Opens a new epoch above all revisions that clients have seen. Returns `None` if none is needed.
pub async fn reset(client: &Client, options: ResetOptions) -> Result<Option<Reset>> {
    let claim = Claim::new(client);
    if !options.force {
        let txn = client.begin().await?;
        let stored = claim::read(&txn, client.cluster_id()).await?;
        if stored.is_none() && options.above == 0 {
            return Ok(None);
        }
        if let Some(Ok(revisions)) = stored.map(|epoch| epoch.service())
            && revisions.revision(txn.start()) > options.above
            && history::find_break(claim.context(), revisions.origin).await?.is_none()
        {
            return Ok(None);
        }
    }
    let epoch = claim
        .take(&|epoch, _| {
            if matches!(epoch.closure, Some(Closure::Importing(_))) && !options.force {
                epoch.service()?;
            }
            Ok(epoch.closure.clone().unwrap_or(Closure::Broken("a reset has begun".to_owned())))
        })
        .await?;
    // The epoch is closed now, so a timeout no longer means that nothing has changed.
    replace(&claim, &epoch, options.above).await.map(Some).map_err(|error| match error {
        Error::Timeout(cause) => Error::Undetermined(format!("the reset has begun, but: {cause}")),
        Error::NoLeader => error.after_commit(),
        error => error,
    })
}

/// Rewrites the keys of the closed `epoch`, and opens its successor above the revision `above`.
async fn replace(claim: &Claim, epoch: &Epoch, above: i64) -> Result<Reset> {
    let mut done = Reset::default();
    if matches!(epoch.closure, Some(Closure::Importing(_))) {
        done.deleted_keys = claim.clear(claim::all_keys()).await?;
    }
    let (mut rest, mut highest) = (Some(claim::all_keys()), above);
    while let Some(range) = rest {
        let (page, mut writes) = (claim.page(range).await?, Writes::new());
        for (key, row) in page.rows {
            let Some(mut record) = Record::decode(row.value).ok().filter(|it| it.lease == 0) else {
                done.deleted_keys += 1;
                writes.push((key, None));
                continue;
            };
            // Keep the revisions that the old epoch derived from the commit timestamp. A restored
            // key has lost that timestamp, and gets the first revision of the new epoch.
            if let Some(old) = epoch.numbering()
                && record.mod_revision.is_none()
                && (is_aligned(row.commit_ts) || row.commit_ts < old.origin)
            {
                record.mod_revision = Some(old.revision(row.commit_ts));
                record.create_revision = record.create_revision.or(record.mod_revision);
                writes.push((key, Some(record.encode())));
            }
            highest = highest.max(record.mod_revision.max(record.create_revision).unwrap_or(0));
            done.keys += 1;
        }
        claim.write(&writes).await?;
        rest = page.rest;
    }
    claim.clear(layout::indexes()).await?;
    claim.clear(layout::grants()).await?;
    done.revoked_leases = claim.clear(layout::renewals()).await?;
    let lowest = highest.saturating_add(2);
    done.revision = claim.open(&|epoch, now| epoch.unseen_revision(now).max(lowest)).await?;
    Ok(done)
}
