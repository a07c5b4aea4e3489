//! Replaces a broken epoch. It can be interrupted and repeated at any point.
//!
//! A recovery can separate a lease from its keys, so the reset rebuilds the leases' records and their
//! index from what is left. It also finishes deletions, which would spare the keys that it rewrites.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_client::{Client, Timestamp, Versioned};

use super::claim::{self, Claim, Writes};
use super::history;
use super::stamp::stamped;
use super::state::{Closure, Epoch};
use crate::core::error::{Error, Result};
use crate::core::kv::Unfinished;
use crate::core::layout::{self, StoredKey};
use crate::core::lease;
use crate::core::record::Record;
use crate::core::revision::Spacing;

/// Leases that one transaction rewrites.
const BATCH_LEASES: usize = 512;

/// The options of [`reset`].
#[derive(Clone, Copy, Debug, Default)]
pub struct ResetOptions {
    /// Also resets an intact epoch, and discards an unfinished import.
    pub force: bool,
    /// A revision that all new ones must exceed. An intact epoch that is below it is reset too.
    pub above: i64,
    /// Revokes all leases, and deletes their keys.
    pub revoke_leases: bool,
}

/// The result of [`reset`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reset {
    /// The first revision of the new epoch.
    pub revision: i64,
    /// The number of keys that remain.
    pub keys: u64,
    /// The number of leases that remain.
    pub leases: u64,
    /// The number of keys that lost their lease, were unreadable, or belonged to an unfinished import
    /// or deletion.
    pub deleted_keys: u64,
    /// The number of leases that were revoked.
    pub revoked_leases: u64,
}

/// The TTL of each lease, or `None` if it is to be revoked.
type Leases = BTreeMap<i64, Option<i64>>;

/// Opens a new epoch above all revisions that clients have seen. Returns `None` if none is needed.
/// No quota refuses its writes, because etcd's clients could not even delete keys until it is done.
pub async fn reset(client: &Client, options: ResetOptions) -> Result<Option<Reset>> {
    let claim = Claim::new(&client.ignoring_quotas());
    if !options.force {
        let txn = client.begin().await?;
        let stored = claim::read(&txn, client.cluster_id()).await?;
        if stored.is_none() && options.above == 0 {
            return Ok(None);
        }
        if let Some(epoch) = stored
            && let Ok(revisions) = epoch.service()
            && claim.context().revision_at(revisions, txn.start()) > options.above
            && history::find_break(claim.context(), revisions.origin, &[]).await?.is_none()
        {
            return Ok(None);
        }
    }
    let epoch = claim
        .take(Spacing::Default, &|epoch, _| {
            let highest = epoch.next_spacing().max_start();
            if options.above >= highest {
                return Err(claim::refusal(format!("--above must be less than {highest}")));
            }
            if matches!(epoch.closure, Some(Closure::Importing(_))) && !options.force {
                epoch.service()?;
            }
            Ok(epoch.closure.clone().unwrap_or(Closure::Broken("a reset has begun".to_owned())))
        })
        .await?;
    // The epoch is closed now, so a timeout no longer means that nothing has changed.
    replace(&claim, &epoch, options).await.map(Some).map_err(|error| match error {
        Error::Timeout(cause) => Error::Undetermined(format!("the reset has begun, but: {cause}")),
        Error::NoLeader => error.after_commit(),
        error => error,
    })
}

/// Resets an epoch that was closed to get fine revisions. Fails if it has since been opened, or closed
/// for a reason that needs an operator.
pub(super) async fn finish_refining(client: &Client) -> Result<()> {
    let claim = Claim::new(&client.ignoring_quotas());
    let decide = |epoch: &Epoch, _| {
        let closure = epoch.closure.clone().filter(|_| epoch.is_refining());
        closure.ok_or_else(|| claim::refusal("another reset, import or restore has taken over"))
    };
    let epoch = claim.take(Spacing::Default, &decide).await?;
    replace(&claim, &epoch, ResetOptions::default()).await.map(drop)
}

/// Rewrites the data of the closed `epoch`, and opens its successor.
async fn replace(claim: &Claim, epoch: &Epoch, options: ResetOptions) -> Result<Reset> {
    let (mut done, mut leases) = (Reset::default(), read_leases(claim).await?);
    let is_import = matches!(epoch.closure, Some(Closure::Importing(_)));
    if is_import {
        done.deleted_keys = claim.clear(claim::all_keys()).await?;
    }
    if is_import || options.revoke_leases {
        leases.values_mut().for_each(|ttl| *ttl = None);
    }
    end_unordered_queues(claim, epoch, &mut leases).await?;
    write_leases(claim, &leases).await?;
    done.leases = leases.values().flatten().count() as u64;
    done.revoked_leases = leases.len() as u64 - done.leases;
    for range in
        [layout::indexes(), layout::quiet_records(), quorate_client::only(layout::pulse_key())]
    {
        claim.clear(range).await?;
    }
    let mut deletions = Unfinished::after(Timestamp::from_u64(1));
    deletions.refresh(claim.context()).await?;
    let (mut rest, mut highest) = (Some(claim::all_keys()), options.above);
    while let Some(range) = rest {
        let (page, mut writes) = (claim.page(range).await?, Writes::new());
        for (stored_key, row) in page.rows {
            let is_live =
                |it: &Record| it.lease == 0 || matches!(leases.get(&it.lease), Some(Some(_)));
            let is_deleted =
                deletions.records.values().any(|(_, it)| it.covers(&stored_key, row.commit_ts));
            let (Some((record, is_stamped)), Some(StoredKey::Data(key))) = (
                with_revisions(epoch, row).filter(|it| is_live(&it.0) && !is_deleted),
                layout::parse(&stored_key),
            ) else {
                done.deleted_keys += 1;
                writes.push((stored_key, None));
                continue;
            };
            if is_stamped {
                writes.push((stored_key, Some(record.encode())));
            }
            if record.lease != 0 {
                writes.push((
                    layout::index_key(record.lease, &key),
                    Some(layout::INDEX_VALUE.into()),
                ));
            }
            highest = highest.max(record.mod_revision.max(record.create_revision).unwrap_or(0));
            done.keys += 1;
        }
        claim.write(&writes).await?;
        rest = page.rest;
    }
    claim.clear(layout::deletions()).await?;
    let lowest = highest.saturating_add(2);
    done.revision = claim.open(0, &|epoch, now| epoch.unseen_revision(now).max(lowest)).await?;
    Ok(done)
}

/// Returns a readable record with the revisions that the old epoch derived from its commit
/// timestamp, and whether that has changed it. Unknown ones become the first of the new epoch.
fn with_revisions(epoch: &Epoch, row: Versioned) -> Option<(Record, bool)> {
    let record = Record::decode(row.value).ok()?;
    let changed = epoch
        .numbering_of(row.commit_ts)
        .and_then(|old| stamped(record.clone(), row.commit_ts, old));
    Some(changed.map_or((record, false), |record| (record, true)))
}

async fn read_leases(claim: &Claim) -> Result<Leases> {
    let mut leases = Leases::new();
    // A renewal record comes later, and replaces what the grant says.
    for range in [layout::grants(), layout::renewals()] {
        let mut rest = Some(range);
        while let Some(range) = rest {
            let page = claim.page(range).await?;
            for (key, row) in &page.rows {
                if let Some(StoredKey::Grant(id) | StoredKey::Renewal(id)) = layout::parse(key) {
                    leases.insert(id, lease::live_ttl(row));
                }
            }
            rest = page.rest;
        }
    }
    Ok(leases)
}

async fn write_leases(claim: &Claim, leases: &Leases) -> Result<()> {
    for batch in Vec::from_iter(leases).chunks(BATCH_LEASES) {
        let records = batch.iter().flat_map(|(id, ttl)| {
            lease::new_records(**id, ttl.unwrap_or(0)).map(|(key, value)| (key, ttl.map(|_| value)))
        });
        claim.write(&records.collect()).await?;
    }
    Ok(())
}

/// Marks the leases of contenders whose order is lost, as in a backup by release 0.1.4. With equal
/// creation revisions, each could believe that it holds the lock.
async fn end_unordered_queues(claim: &Claim, epoch: &Epoch, leases: &mut Leases) -> Result<()> {
    let mut queues = BTreeMap::<Bytes, (Vec<i64>, bool)>::new();
    let mut rest = leases.values().any(Option::is_some).then(claim::all_keys);
    while let Some(range) = rest {
        let page = claim.page(range).await?;
        for (key, row) in page.rows {
            if let Some((record, _)) = with_revisions(epoch, row)
                && let Some(name) = key.strip_suffix(format!("/{:x}", record.lease).as_bytes())
                && record.lease != 0
            {
                let (contenders, is_unordered) =
                    queues.entry(Bytes::copy_from_slice(name)).or_default();
                contenders.push(record.lease);
                *is_unordered |= record.create_revision.is_none();
            }
        }
        rest = page.rest;
    }
    let unordered =
        queues.into_values().filter(|(all, is_unordered)| *is_unordered && all.len() > 1);
    for id in unordered.flat_map(|(contenders, _)| contenders) {
        leases.entry(id).and_modify(|ttl| *ttl = None);
    }
    Ok(())
}
