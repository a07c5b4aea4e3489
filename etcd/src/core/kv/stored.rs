//! Views of the data in the cluster, and the commit of a plan as a serializable transaction.

use std::sync::{
    Arc,
    atomic::{AtomicU32, AtomicU64, Ordering},
};

use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use quorate_client::{Client, OnBehalf, PageOptions, Snapshot, Timestamp, Transaction, Versioned};
use quorate_proto::KeyRange;

use super::{
    cache::Counts,
    check::written_keys,
    deletion::{Outcome, Scope},
    plan::Plan,
    sequence::OneKey,
    view::{Keys, Page, Past, Scan, SharedKeys, View},
};
use crate::{
    core::{
        context::{Context, NEVER_COMPACTED},
        error::{Error, Result},
        layout::{self, StoredKey},
        limits::{Budget, Reservation},
        record::{MAX_HEADER_BYTES, Record, decode_compaction},
        revision::Revisions,
    },
    pb,
};

/// The attempts of an ordinary transaction before it locks the keys that it may write.
pub(super) const OPTIMISTIC_ATTEMPTS: u32 = 2;
/// A historical read of one key reads a larger value than this again.
const KEPT_VALUE_BYTES: usize = 16 << 10;

/// A scan that takes longer probably waits for an unavailable region, and no longer delays others.
const SLOW_SCAN: Duration = Duration::from_millis(500);

/// A checked request that may write. It can outlive its call, so it holds its own memory.
pub(super) struct Write {
    pub(super) request: pb::TxnRequest,
    pub(super) client: OnBehalf,
    pub(super) _memory: Reservation,
}

/// The gateway's access to the stored keys.
pub(super) struct Storage {
    pub(super) context: Arc<Context>,
    /// The number of transactions that have committed in chains.
    pub(super) chained: AtomicU64,
    counts: Mutex<Counts>,
    /// Limits the pages in flight, whose memory is reserved only when they have arrived.
    scans: Budget,
    /// The same for scans of unavailable keys, for which the others must not queue.
    stalled_scans: Budget,
}

/// The stored data at one revision.
pub(super) struct StoredView {
    storage: Arc<Storage>,
    client: Client,
    revisions: Revisions,
    pub(super) revision: i64,
    snapshot: Snapshot,
    /// The transaction whose commit validates the pages and leases that were read.
    transaction: Option<Transaction>,
    /// Pages omit the keys that it spares.
    scope: Scope,
}

impl Storage {
    pub(super) fn new(context: Arc<Context>) -> Self {
        let pages = context.limits.response_bytes / 4 / PageOptions::default().max_bytes;
        let [scans, stalled_scans] = [(); 2].map(|()| Budget::new(pages.max(1)));
        Self { context, chained: AtomicU64::new(0), counts: Mutex::default(), scans, stalled_scans }
    }

    /// Returns a view that contains all acknowledged writes, and reads through `client`.
    pub(super) async fn newest(self: &Arc<Self>, client: Client) -> Result<StoredView> {
        let revisions = self.context.revisions()?;
        Ok(self.view_at(client, revisions, self.context.io().timestamp().await?))
    }

    /// Returns the view at a fresh timestamp, which GC spares however old its revision is.
    fn view_at(
        self: &Arc<Self>,
        client: Client,
        revisions: Revisions,
        at: Timestamp,
    ) -> StoredView {
        let snapshot = client.snapshot(at);
        let view = self.view(client, revisions, self.context.revision_at(revisions, at));
        StoredView { snapshot, ..view }
    }

    pub(super) fn view(
        self: &Arc<Self>,
        client: Client,
        revisions: Revisions,
        revision: i64,
    ) -> StoredView {
        let snapshot = client.snapshot(revisions.timestamp(revision));
        let (storage, scope) = (Arc::clone(self), Scope::Shared);
        StoredView { storage, client, revisions, revision, snapshot, transaction: None, scope }
    }

    /// Returns the SDK client for the reads of a write, and for work that it shares with others.
    pub(super) fn client_of(&self, write: &Write) -> Client {
        self.context.client.on_behalf_of(write.client.name_only())
    }

    /// Decodes a pair. Stops the gateway if the pair shows that the data is being replaced.
    pub(super) fn decode(
        &self,
        key: Bytes,
        Versioned { value, commit_ts }: Versioned,
        revisions: Revisions,
    ) -> Result<pb::KeyValue> {
        let (record, revision) = (Record::decode(value)?, revisions.revision(commit_ts));
        let is_foreign =
            record.mod_revision.is_some() || revisions.timestamp(revision) != commit_ts;
        if is_foreign && commit_ts > revisions.origin {
            let reason = "a key was restored, or was not written through a gateway";
            self.context.invalidate(revisions, reason);
            return Err(Error::NotServing(reason.to_owned()));
        }
        Ok(record.into_key_value(key, revision))
    }

    /// Runs a request as one transaction. After `optimistic_attempts`, it first locks the single keys
    /// that it may write, because it would rarely win against a queue of writes to one of them.
    pub(super) fn commit(
        self: &Arc<Self>,
        write: Arc<Write>,
        optimistic_attempts: u32,
        scope: Scope,
    ) -> BoxFuture<'_, Result<Outcome>> {
        Box::pin(async move {
            let (revisions, storage) = (self.context.revisions()?, Arc::clone(self));
            let (client, reader) = (scope.client(&self.context, &write), self.client_of(&write));
            let attempts = AtomicU32::new(0);
            let body = move |transaction: Transaction| {
                let (storage, write) = (Arc::clone(&storage), Arc::clone(&write));
                let locks = attempts.fetch_add(1, Ordering::Relaxed) >= optimistic_attempts;
                async move {
                    if locks {
                        let keys = written_keys(&write.request);
                        let keys =
                            Vec::from_iter(keys.into_iter().map(|key| layout::data_key(key)));
                        transaction.batch_get_for_update(keys).await?;
                    }
                    storage.attempt(&write, revisions, transaction, scope).await
                }
                .boxed()
            };
            let ((mut plan, start), commit) = self.context.transact_with(client, body).await?;
            if !scope.admits(&plan) {
                return Ok(Outcome::TooLarge);
            }
            let rest = plan.rest.take();
            if plan.writes().next().is_none() {
                let view = self.view_at(reader, revisions, start);
                let response = plan.respond(&view, view.revision).await?;
                return Ok(Outcome::Done(response, rest));
            }
            let before = revisions.revision(commit) - 1;
            let view = StoredView { scope, ..self.view(reader, revisions, before) };
            let response = plan.respond(&view, before).await;
            Ok(Outcome::Done(response.map_err(Error::after_commit)?, rest))
        })
    }

    /// Buffers the request's writes in `transaction`. Returns its plan and when it read.
    async fn attempt(
        self: &Arc<Self>,
        call: &Write,
        revisions: Revisions,
        transaction: Transaction,
        scope: Scope,
    ) -> Result<(Plan, Timestamp)> {
        let start = transaction.start();
        let view = StoredView {
            transaction: Some(transaction.clone()),
            scope,
            ..self.view_at(self.client_of(call), revisions, start)
        };
        let plan = Plan::new(&call.request, &view, scope.allowance(&self.context)).await?;
        if scope.admits(&plan) {
            write(&plan, &transaction)?;
        }
        Ok((plan, start))
    }
}

fn write(plan: &Plan, transaction: &Transaction) -> Result<()> {
    Ok(mutations(plan, 0).try_for_each(|(key, value)| match value {
        Some(value) => transaction.put(key, value),
        None => transaction.delete(key),
    })?)
}

/// Returns the stored keys that a plan puts or deletes. Its order markers follow `first_run`.
pub(super) fn mutations(
    plan: &Plan,
    first_run: u16,
) -> impl Iterator<Item = (Bytes, Option<Bytes>)> {
    let mut markers = Vec::new();
    for (run, keys) in
        (first_run..=u16::MAX).zip(plan.write_order().chunk_by(|a, b| a <= b)).skip(1)
    {
        markers.extend(keys.iter().map(|key| (layout::order_key(key, run), None)));
    }
    markers.into_iter().chain(plan.writes().flat_map(|(key, change)| {
        let (old, new) = change.lease_change().unwrap_or_default();
        let data = (layout::data_key(key), change.record.as_ref().map(Record::encode));
        let left = (old != 0).then(|| (layout::index_key(old, key), None));
        let joined =
            (new != 0).then(|| (layout::index_key(new, key), Some(layout::INDEX_VALUE.into())));
        [Some(data), left, joined].into_iter().flatten()
    }))
}

impl StoredView {
    pub(super) async fn get(&self, stored_key: Bytes) -> Result<Option<Versioned>> {
        Ok(match &self.transaction {
            Some(transaction) => transaction.get_versioned(stored_key).boxed().await?,
            None => self.snapshot.get_versioned(stored_key).await?,
        })
    }

    async fn point(&self, key: Bytes, scan: Scan) -> Result<Page> {
        let stored = self.get(layout::data_key(&key)).await?;
        let stored = stored.filter(|it| !self.scope.spares(it.commit_ts));
        let pair = stored.map(|stored| self.pair(key, stored, scan)).transpose()?;
        Ok(Page { pairs: Vec::from_iter(pair), rest: None })
    }

    async fn scan(&self, range: KeyRange, scan: Scan) -> Result<Page> {
        let (range, Scan { limit, reverse, with_values }) = (layout::data_range(&range), scan);
        let value_prefix = (!with_values).then_some(MAX_HEADER_BYTES);
        let options = PageOptions { limit, reverse, value_prefix, ..PageOptions::default() };
        let Storage { context, scans, stalled_scans, .. } = &*self.storage;
        let may_stall = context.unavailable().all.iter().any(|it| it.overlaps(&range));
        let (client, io) = (self.client.behalf().id().cloned().unwrap_or_default(), context.io());
        let permit = if may_stall { stalled_scans } else { scans }.acquire(&client, 1).await?;
        let mut read = match &self.transaction {
            Some(transaction) => transaction.scan_versioned(range, options).boxed(),
            None => self.snapshot.scan_versioned(range, options).boxed(),
        };
        let prompt = io.timeout_at(io.now() + SLOW_SCAN, &mut read).await;
        drop(permit);
        let page = match prompt {
            Some(page) => page?,
            None => read.await?,
        };
        let mut pairs = Vec::with_capacity(page.rows.len());
        for (key, stored) in page.rows.into_iter().filter(|it| !self.scope.spares(it.1.commit_ts)) {
            if let Some(StoredKey::Data(key)) = layout::parse(&key) {
                pairs.push(self.pair(Bytes::copy_from_slice(&key), stored, scan)?);
            }
        }
        let rest = page.rest.filter(|rest| rest.start < rest.end);
        Ok(Page { pairs, rest: rest.as_ref().map(layout::client_range) })
    }

    /// Decodes a pair and copies its value, because a slice would keep a whole response in memory.
    fn pair(&self, key: Bytes, stored: Versioned, scan: Scan) -> Result<pb::KeyValue> {
        let pair = self.storage.decode(key, stored, self.revisions)?;
        let value =
            if scan.with_values { Bytes::copy_from_slice(&pair.value) } else { Bytes::new() };
        Ok(pb::KeyValue { value, ..pair })
    }

    /// Returns the keys at the request's revision, whether or not a client has compacted it.
    async fn retained(&self, request: &pb::RangeRequest) -> Result<SharedKeys> {
        if request.revision >= self.revisions.base {
            let past = match request.revision == self.revision {
                true => self.storage.view_at(
                    self.client.clone(),
                    self.revisions,
                    self.snapshot.timestamp(),
                ),
                false => self.storage.view(self.client.clone(), self.revisions, request.revision),
            };
            if !request.range_end.is_empty() {
                return Ok(Arc::new(Past(Arc::new(past))));
            }
            match past.point(request.key.clone(), Scan::all(true)).await {
                Err(error) if error == Error::overtaken_by_gc() => {}
                Err(error) => return Err(error),
                // A tail must not keep a large value in memory.
                Ok(page) if page.pairs.iter().any(|it| it.value.len() > KEPT_VALUE_BYTES) => {
                    return Ok(Arc::new(Past(Arc::new(past))));
                }
                Ok(mut page) => return Ok(Arc::new(OneKey(page.pairs.pop()))),
            }
        }
        // GC keeps a key's newest version, which is also its state at all revisions since. So a
        // client can read a key at its modification revision, however old that is.
        if request.range_end.is_empty() {
            let newest = self.share();
            let key = KeyRange::inclusive(request.key.clone(), &request.key);
            let pair = newest.page(key, Scan::all(false)).await?.pairs.pop();
            // Before a reset, the key may have had later versions that a restore has undone.
            let is_unbroken = request.revision >= self.revisions.base
                || self.storage.context.imported().is_some();
            let oldest = if is_unbroken { 0 } else { request.revision };
            if pair.is_some_and(|pair| (oldest..=request.revision).contains(&pair.mod_revision)) {
                return Ok(newest);
            }
        }
        Err(Error::Compacted)
    }
}

impl Keys for StoredView {
    fn page(&self, range: KeyRange, scan: Scan) -> BoxFuture<'_, Result<Page>> {
        match range.end.strip_suffix(&[0]) == Some(&range.start) {
            true => self.point(range.start, scan).boxed(),
            false => self.scan(range, scan).boxed(),
        }
    }

    fn count(&self, range: KeyRange) -> BoxFuture<'_, Result<i64>> {
        Box::pin(async move {
            let (at, range) = (self.revisions.timestamp(self.revision), layout::data_range(&range));
            let known = self.storage.counts.lock().take(at, &range);
            let count = match known {
                Some((count, excess)) => count.saturating_sub(self.snapshot.count(excess).await?),
                None => self.snapshot.count(range.clone()).await?,
            };
            self.storage.counts.lock().insert(at, range, count);
            Ok(count.cast_signed())
        })
    }

    fn share(&self) -> SharedKeys {
        let (storage, client) = (Arc::clone(&self.storage), self.client.clone());
        let snapshot = client.snapshot(self.snapshot.timestamp());
        Arc::new(Self { storage, client, snapshot, transaction: None, ..*self })
    }
}

impl View for StoredView {
    fn has_lease(&self, lease: i64) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move { Ok(self.get(layout::grant_key(lease)).await?.is_some()) })
    }

    fn historical<'a>(
        &'a self,
        request: &'a pb::RangeRequest,
    ) -> BoxFuture<'a, Result<SharedKeys>> {
        Box::pin(async move {
            if request.revision > self.revision {
                return Err(Error::FutureRevision);
            }
            let compacted = self.get(layout::compaction_key()).await?;
            let compacted =
                compacted.map_or(Ok(NEVER_COMPACTED), |it| decode_compaction(&it.value))?;
            match request.revision {
                revision if revision < compacted => Err(Error::Compacted),
                ..0 => Ok(self.share()),
                0.. => self.retained(request).await,
            }
        })
    }
}
