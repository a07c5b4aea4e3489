//! Maintains the index of leases for writes of one key, in commits that many of them share
//! (`docs/design/etcd.md#attaching-keys`).
//!
//! A write first *announces* its key: it commits the index entry, and checks that the lease still
//! exists. It then commits the key with a fence at the entry's timestamp. A revocation writes or locks every key in the
//! index, so it either finds the key attached, or makes the write fail at its fence.
//!
//! The entries of keys that have left a lease, or have not joined it, are deleted later. If the
//! gateway crashes first, they remain until the lease ends.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    future::ready,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{channel::oneshot, future::BoxFuture};
use parking_lot::Mutex;
use quorate_client::{Isolation, OnBehalf, Snapshot, Timestamp, Transaction, TxnResult};
use tracing::debug;

use super::waiter::shared_client;
use crate::core::{
    context::Context,
    error::{Error, Result},
    headers::leases_of,
    layout::{self, StoredKey},
};

/// Limits of the entries in one commit.
const BATCH_ENTRIES: usize = 512;
const BATCH_BYTES: usize = 128 << 10;
/// After this time, a commit of announcements no longer delays the next.
const SLOW_COMMIT: Duration = Duration::from_millis(500);
/// How long outdated entries gather before they are deleted.
const DELETION_DELAY: Duration = Duration::from_secs(1);
/// The most memory of outdated entries. Further ones remain until their leases end.
const MAX_OUTDATED_BYTES: usize = 8 << 20;

/// The leases that exist, and the commit timestamp of their entries.
type Written = (BTreeSet<i64>, Timestamp);

/// The index entries that a gateway has yet to write or to delete.
pub(super) struct Attachments {
    context: Arc<Context>,
    announced: Mutex<Entries<Announcement>>,
    /// When announcements last found each lease. One within [`DELETION_DELAY`] probably still exists.
    recently_live: Arc<Mutex<BTreeMap<i64, Instant>>>,
    outdated: Mutex<Entries<Outdated>>,
    /// Held while a batch of those is being deleted.
    deleting: futures::lock::Mutex<()>,
}

/// Why an entry may no longer be needed.
pub(super) enum Outdated {
    /// A write that committed at this timestamp has left the key without the lease.
    Detached(Timestamp),
    /// The write that announced the key is not known to have attached it.
    Unused,
}

struct Announcement {
    lease: i64,
    client: OnBehalf,
    caller: oneshot::Sender<Result<Option<Timestamp>>>,
}

/// A queue of index entries, which one task empties.
struct Entries<T> {
    waiting: VecDeque<(Bytes, T)>,
    bytes: usize,
    has_task: bool,
}

impl<T> Entries<T> {
    fn new() -> Mutex<Self> {
        Mutex::new(Self { waiting: VecDeque::new(), bytes: 0, has_task: false })
    }

    /// Returns true if the caller must start the task.
    fn push(&mut self, entry: Bytes, item: T) -> bool {
        self.bytes += entry.len() + size_of::<(Bytes, T)>();
        self.waiting.push_back((entry, item));
        !std::mem::replace(&mut self.has_task, true)
    }

    /// Returns the entries of the next commit, or `None` if the task must end.
    fn take(&mut self) -> Option<Vec<(Bytes, T)>> {
        let (mut batch, before) = (Vec::new(), self.bytes);
        while batch.len() < BATCH_ENTRIES
            && before - self.bytes < BATCH_BYTES
            && let Some((entry, item)) = self.waiting.pop_front()
        {
            self.bytes -= entry.len() + size_of::<(Bytes, T)>();
            batch.push((entry, item));
        }
        self.has_task = !batch.is_empty();
        self.has_task.then_some(batch)
    }
}

impl Attachments {
    pub(super) fn new(context: Arc<Context>) -> Arc<Self> {
        Arc::new(Self {
            context,
            announced: Entries::new(),
            recently_live: Arc::default(),
            outdated: Entries::new(),
            deleting: Default::default(),
        })
    }

    /// Returns the fence with which `key` may be attached, or `None` if the lease does not exist.
    pub(super) async fn announce(
        self: &Arc<Self>,
        lease: i64,
        key: &[u8],
        client: &OnBehalf,
    ) -> Result<Option<Timestamp>> {
        let (caller, fence) = oneshot::channel();
        let announcement = Announcement { lease, client: client.clone(), caller };
        if self.announced.lock().push(layout::index_key(lease, key), announcement) {
            self.context.io().spawn(Arc::clone(self).write_announced());
        }
        fence.await.map_err(|_| Error::Stopped)?
    }

    /// Schedules the deletion of the entry of `key` in `lease`.
    pub(super) fn on_outdated(self: &Arc<Self>, lease: i64, key: &[u8], why: Outdated) {
        let mut outdated = self.outdated.lock();
        if outdated.bytes < MAX_OUTDATED_BYTES && outdated.push(layout::index_key(lease, key), why)
        {
            drop(outdated);
            self.context.io().spawn(Arc::clone(self).delete_outdated());
        }
    }

    async fn write_announced(self: Arc<Self>) {
        let io = self.context.io();
        loop {
            let Some(batch) = self.announced.lock().take() else { return };
            let mut written = self.write(&batch);
            if let Some(written) = io.timeout_at(io.now() + SLOW_COMMIT, &mut written).await {
                respond(batch, written);
                continue;
            }
            // A revocation may hold one of the leases, for which the others must not wait.
            let mut by_lease = BTreeMap::<i64, Vec<_>>::new();
            batch.into_iter().for_each(|it| by_lease.entry(it.1.lease).or_default().push(it));
            let mut running = (by_lease.len() == 1).then_some(written);
            for batch in by_lease.into_values() {
                let written = running.take().unwrap_or_else(|| self.write(&batch));
                io.spawn(async move { respond(batch, written.await) });
            }
        }
    }

    fn write(&self, batch: &[(Bytes, Announcement)]) -> BoxFuture<'static, Result<Written>> {
        let entries = batch.iter().map(|(entry, it)| (entry.clone(), it.lease)).collect();
        // A commit for several leases uses the gateway's own share of the stores.
        let client = match batch.iter().all(|(_, it)| it.lease == batch[0].1.lease) {
            true => shared_client(batch.iter().map(|(_, it)| &it.client)),
            false => OnBehalf::default(),
        };
        let (context, recently_live) = (Arc::clone(&self.context), Arc::clone(&self.recently_live));
        Box::pin(write_entries(context, entries, client, recently_live))
    }

    async fn delete_outdated(self: Arc<Self>) {
        loop {
            if self.outdated.lock().waiting.len() < BATCH_ENTRIES {
                self.context.io().sleep(DELETION_DELAY).await;
            }
            if !self.delete_batch().await {
                return;
            }
        }
    }

    /// Deletes the next outdated entries. Returns false if there are none.
    pub(super) async fn delete_batch(&self) -> bool {
        let _deleting = self.deleting.lock().await;
        let Some(batch) = self.outdated.lock().take() else { return false };
        let (context, batch) = (Arc::clone(&self.context), Arc::new(batch));
        let deleted = self.context.keep_books(move |txn| {
            let (context, batch) = (Arc::clone(&context), Arc::clone(&batch));
            async move { delete_entries(&context, txn, &batch).await }
        });
        if let Err(error) = deleted.await {
            debug!(?error, "cannot delete outdated entries of the leases' index");
        }
        true
    }
}

/// Deletes those entries of `batch` that no attached key and no running write relies on.
async fn delete_entries(
    context: &Context,
    txn: Transaction,
    batch: &[(Bytes, Outdated)],
) -> Result<()> {
    let entries = batch.iter().map(|(entry, _)| entry.clone()).collect();
    let mut unused = BTreeSet::new();
    for ((entry, why), row) in batch.iter().zip(txn.batch_get_versioned(entries).await?) {
        let Some(row) = row else { continue };
        match why {
            // The detaching write has voided the fences of earlier announcements only.
            Outdated::Detached(at) if row.commit_ts < *at => txn.delete(entry)?,
            Outdated::Detached(_) => {}
            Outdated::Unused => {
                if let Some(StoredKey::Index(lease, key)) = layout::parse(entry)
                    && !context.is_unavailable(&layout::data_key(&key))
                {
                    unused.insert((key, lease));
                }
            }
        }
    }
    let keys = Vec::from_iter(unused.iter().map(|(key, _)| key.clone()));
    let attached = leases_of(&context.client.snapshot(txn.start()), &keys).await?;
    for ((key, lease), attached) in unused.into_iter().zip(attached) {
        if attached != Some(lease) {
            // This voids the fence of any other write that has announced the key.
            txn.lock(layout::data_key(&key))?;
            txn.delete(layout::index_key(lease, &key))?;
        }
    }
    Ok(())
}

/// Writes the entries of the leases that probably exist, and then reads which of them do. A
/// serializable transaction would need a second Raft command for that.
async fn write_entries(
    context: Arc<Context>,
    entries: Arc<[(Bytes, i64)]>,
    client: OnBehalf,
    recently_live: Arc<Mutex<BTreeMap<i64, Instant>>>,
) -> Result<Written> {
    let client = context.bookkeeper().with_isolation(Isolation::Snapshot).on_behalf_of(client);
    let mut written = BTreeSet::from_iter(entries.iter().map(|(_, lease)| *lease));
    let started_at = context.io().now();
    let is_recent = |at: &Instant| started_at.saturating_duration_since(*at) < DELETION_DELAY;
    // Requests with a missing lease must not cause writes.
    if !written.iter().all(|lease| recently_live.lock().get(lease).is_some_and(is_recent)) {
        let snapshot = client.snapshot(context.io().timestamp().await?);
        written = with_grants(&snapshot, &written).await?;
        if written.is_empty() {
            return Ok((written, snapshot.timestamp()));
        }
    }
    let puts = entries.iter().filter(|(_, lease)| written.contains(lease));
    let puts: Arc<[Bytes]> = puts.map(|(entry, _)| entry.clone()).collect();
    let body = move |txn: Transaction| {
        ready(puts.iter().try_for_each(|it| Ok(txn.put(it, layout::INDEX_VALUE)?)))
    };
    let ((), at) = context.transact_with(client.clone(), body).await?;
    // A revocation that commits later than the entries finds them.
    let live = with_grants(&client.snapshot(at), &written).await?;
    {
        let mut recently_live = recently_live.lock();
        if recently_live.len() >= BATCH_ENTRIES {
            recently_live.clear();
        }
        written.iter().for_each(|lease| _ = recently_live.remove(lease));
        recently_live.extend(live.iter().map(|lease| (*lease, started_at)));
    }
    for &lease in written.difference(&live) {
        let late = entries.iter().filter(|it| it.1 == lease).map(|it| it.0.clone());
        let late: Arc<[Bytes]> = late.collect();
        let body = move |txn| {
            let late = Arc::clone(&late);
            async move { Ok(delete_late(txn, lease, &late).await?) }
        };
        if let Err(error) = context.keep_books(body).await {
            debug!(?error, "cannot delete the index entries of a revoked lease");
        }
    }
    Ok((live, at))
}

/// Returns those of `leases` that exist in `snapshot`.
async fn with_grants(snapshot: &Snapshot, leases: &BTreeSet<i64>) -> Result<BTreeSet<i64>> {
    let grants = snapshot.batch_get(leases.iter().copied().map(layout::grant_key)).await?;
    Ok(leases.iter().zip(grants).filter_map(|(id, (_, grant))| grant.map(|_| *id)).collect())
}

/// Deletes entries that came too late for the revocation of their lease. Keeps them if that has
/// further parts or the id was granted again, because they may then name attached keys.
async fn delete_late(txn: Transaction, lease: i64, entries: &[Bytes]) -> TxnResult<()> {
    let records = txn.batch_get([layout::grant_key(lease), layout::renewal_key(lease)]).await?;
    match records.iter().all(|(_, record)| record.is_none()) {
        true => entries.iter().try_for_each(|entry| txn.delete(entry)),
        false => Ok(()),
    }
}

fn respond(batch: Vec<(Bytes, Announcement)>, written: Result<Written>) {
    let written = written.map_err(|error| match error {
        // An entry changes nothing that clients see.
        Error::Undetermined(cause) => Error::Timeout(cause),
        error => error,
    });
    for (_, Announcement { lease, caller, .. }) in batch {
        let fence = written.as_ref().map(|(live, at)| live.contains(&lease).then_some(*at));
        // The caller may have gone.
        let _ = caller.send(fence.map_err(Error::clone));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_task_takes_all_entries_in_bounded_batches() {
        let entries = Entries::new();
        let mut entries = entries.lock();
        let starts = (0..600).filter(|at| entries.push(Bytes::from_static(b"entry"), *at)).count();
        assert_eq!(starts, 1);
        (0..20).for_each(|at| assert!(!entries.push(vec![0; 8_000].into(), at)));
        let sizes = Vec::from_iter(std::iter::from_fn(|| entries.take()).map(|it| it.len()));
        assert_eq!((sizes, entries.bytes), (vec![BATCH_ENTRIES, 104, 4], 0));
        assert!(entries.push(Bytes::new(), 0));
    }
}
