//! The KV service (`docs/design/etcd.md`).
//!
//! A put or a deletion is a transaction of one operation. `check`, `range` and `plan` hold etcd's
//! semantics, and read only through a `view`. A request takes one of three paths:
//!
//! - If it cannot write, it reads a snapshot (`stored`).
//! - If it uses one key, it joins that key's `queue`, and commits in a `sequence`.
//! - Otherwise it is a serializable transaction (`stored`), in the queue of the key that is most in
//!   `demand`. Those that wait there together commit as the `link`s of a `chain`.
//!
//! Size is no reason to refuse: a large `list` is read in pages while it is sent, and a large
//! `deletion` gets memory of its own. Every request names its client to the stores, whose queues
//! decide when it starts.
//!
//! Any call may be dropped. A transaction that has begun to commit then finishes in the background.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use futures::stream::BoxStream;
use prost::Message;
use quorate_client::{OnBehalf, Timestamp};

mod allowance;
mod attachments;
mod cache;
mod chain;
mod check;
mod deletion;
mod demand;
mod link;
mod list;
mod ownership;
mod plan;
mod queue;
mod range;
mod sequence;
mod stored;
mod unfinished;
mod view;
mod waiter;

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

use self::{
    allowance::Allowance,
    check::{Footprint, check_range, check_txn, visit_operations, written_keys},
    demand::Demand,
    plan::Plan,
    queue::Queues,
    stored::{OPTIMISTIC_ATTEMPTS, Storage, Write},
    view::{Keys, View},
    waiter::Use,
};
pub(crate) use self::{check::check_pair, unfinished::Unfinished};
pub use self::{
    list::{Paged, Tail, Tails},
    range::PAGE_BYTES,
};
use super::{
    context::{Context, NEVER_COMPACTED},
    error::{Code, Error, Result},
    layout,
    limits::Budget,
    record::{decode_compaction, encode_compaction},
};
use crate::pb::{
    self,
    range_request::{SortOrder, SortTarget},
    request_op::Request,
    response_op::Response,
};

/// Writes end this long before the last revision, because placement's clock may be ahead.
const CLOCK_MARGIN_MS: u64 = 24 * 60 * 60 * 1000;
/// An estimate of the memory of a write's task, including a small response.
const TASK_BYTES: usize = 4 << 10;

/// The KV service. Its methods fail with etcd's errors.
pub struct Kv {
    context: Arc<Context>,
    storage: Arc<Storage>,
    queues: Arc<Queues>,
    demand: Demand,
    /// The memory of unfinished writes, including those whose callers have gone.
    writes: Budget,
    /// True if the records of unfinished deletions may have changed since they were read.
    has_deletion_changed: AtomicBool,
}

impl Kv {
    /// Creates the service.
    pub fn new(context: Arc<Context>) -> Arc<Self> {
        let storage = Arc::new(Storage::new(Arc::clone(&context)));
        let queues = Arc::new(Queues::new(Arc::clone(&storage)));
        Arc::new(Self {
            // A small write counts for slightly more than its request.
            writes: Budget::tiered(context.limits.request_bytes / 8 * 9),
            context,
            storage,
            queues,
            demand: Demand::default(),
            has_deletion_changed: AtomicBool::new(false),
        })
    }

    /// Does the background work. Never returns.
    pub async fn run(&self) {
        loop {
            match self.context.revisions() {
                Ok(revisions) => {
                    self.storage.finish_deletions(revisions, &self.has_deletion_changed).await
                }
                Err(_) => self.context.io().sleep(ownership::INTERVAL).await,
            }
        }
    }

    /// Notes that the record of an unfinished deletion may have changed.
    pub fn on_deletion_change(&self) {
        self.has_deletion_changed.store(true, Ordering::Relaxed);
    }

    /// Returns the number of transactions that have committed in chains.
    pub fn chained_total(&self) -> u64 {
        self.storage.chained.load(Ordering::Relaxed)
    }

    /// Finishes the cleanup that writes have deferred, before the gateway stops.
    pub async fn flush(&self) {
        while self.queues.attachments.delete_batch().await {}
    }

    /// Like [`Self::paged_range`], but fails if the response does not fit in memory.
    pub async fn range(
        &self,
        request: pb::RangeRequest,
        client: &OnBehalf,
    ) -> Result<pb::RangeResponse> {
        self.paged_range(request, client).await?.whole(|it| vec![&mut it.kvs]).await
    }

    /// Like [`Self::paged_delete_range`], but fails if the response does not fit in memory.
    pub async fn delete_range(
        &self,
        request: pb::DeleteRangeRequest,
        client: &OnBehalf,
    ) -> Result<pb::DeleteRangeResponse> {
        let paged = self.paged_delete_range(request, client).await?;
        paged.whole(|it| vec![&mut it.prev_kvs]).await
    }

    /// Like [`Self::paged_txn`], but fails if the response does not fit in memory.
    pub async fn txn(&self, request: pb::TxnRequest, client: &OnBehalf) -> Result<pb::TxnResponse> {
        self.paged_txn(request, client).await?.whole(list::lists).await
    }

    /// Reads a range. The read is linearizable, even if the request allows a stale one.
    pub async fn paged_range(
        &self,
        request: pb::RangeRequest,
        client: &OnBehalf,
    ) -> Result<Paged<pb::RangeResponse>> {
        check_range(&request)?;
        let view =
            self.storage.newest(self.context.client.on_behalf_of(client.name_only())).await?;
        let past = if request.revision > 0 { Some(view.historical(&request).await?) } else { None };
        let mut memory = Allowance::new(&self.context.responses);
        let (response, tail) =
            list::evaluate(&request, past.as_deref().unwrap_or(&view), &mut memory).await?;
        Ok(Paged {
            response: pb::RangeResponse { header: self.context.header(view.revision), ..response },
            tails: Tails::from_iter(tail.map(|tail| (0, tail))),
            has_written: false,
            memory: memory.into_reservation(),
        })
    }

    /// Reads a range in chunks, which merge to the response of [`Self::range`].
    pub async fn range_stream(
        &self,
        request: pb::RangeRequest,
        client: &OnBehalf,
    ) -> Result<BoxStream<'static, Result<pb::RangeStreamResponse>>> {
        check_range(&request)?;
        let unsupported = |what| {
            Error::Other(Code::Unimplemented, format!("RangeStream does not support {what}"))
        };
        match (request.sort_order(), request.sort_target()) {
            (SortOrder::None, _) | (SortOrder::Ascend, SortTarget::Key) => {}
            (SortOrder::Ascend | SortOrder::Descend, _) => {
                return Err(unsupported("custom sort orders"));
            }
        }
        if range::is_filtered(&request) {
            return Err(unsupported("revision filters"));
        }
        let view =
            self.storage.newest(self.context.client.on_behalf_of(client.name_only())).await?;
        let keys =
            if request.revision > 0 { view.historical(&request).await? } else { view.share() };
        let header = self.context.header(view.revision);
        Ok(list::chunks(&request, keys, header, &self.context.responses))
    }

    /// Sets a key.
    pub async fn put(&self, request: pb::PutRequest, client: &OnBehalf) -> Result<pb::PutResponse> {
        let (header, response) = self.single(Request::RequestPut(request), client).await?.response;
        let Response::ResponsePut(response) = response else {
            unreachable!("a put has the response of a put")
        };
        Ok(pb::PutResponse { header, ..response })
    }

    /// Deletes a range, at one revision unless that exceeds the memory of a large write.
    pub async fn paged_delete_range(
        &self,
        request: pb::DeleteRangeRequest,
        client: &OnBehalf,
    ) -> Result<Paged<pb::DeleteRangeResponse>> {
        let paged = self.single(Request::RequestDeleteRange(request), client).await?;
        Ok(paged.map(|(header, response)| {
            let Response::ResponseDeleteRange(response) = response else {
                unreachable!("a deletion has the response of a deletion")
            };
            pb::DeleteRangeResponse { header, ..response }
        }))
    }

    /// Runs a transaction. All its writes have one revision, unless it is only a deletion.
    pub async fn paged_txn(
        &self,
        request: pb::TxnRequest,
        client: &OnBehalf,
    ) -> Result<Paged<pb::TxnResponse>> {
        let call = Arc::new(());
        let mut paged = match check_txn(&request, self.context.limits.request.max_txn_ops)? {
            Footprint::ReadOnly => Box::pin(self.read_only(&request, client)).await?,
            Footprint::OneKey(key) => {
                let write = self.admit(request, client.clone().during(&call)).await?;
                self.charge(self.queues.submit(key, write, Use::OnlyKey).await?)?
            }
            Footprint::ManyKeys => {
                let claim = self.demand.claim(written_keys(&request));
                let write = self.admit(request, client.clone().during(&call)).await?;
                match claim.busiest.clone() {
                    Some(key) => self.queues.submit(key, write, Use::BusiestKey).await?,
                    None => self.storage.transact(write, OPTIMISTIC_ATTEMPTS).await?,
                }
            }
        };
        let header = &mut paged.response.header;
        *header = header.and_then(|header| self.context.header(header.revision));
        Ok(paged)
    }

    /// Makes the history below a revision unreadable on all gateways. Only GC frees its space.
    pub async fn compact(&self, request: pb::CompactionRequest) -> Result<pb::CompactionResponse> {
        let revision = request.revision;
        let current = self.context.current_revision().await?;
        let compaction = self.context.keep_books(move |transaction| async move {
            let stored = transaction.get(layout::compaction_key()).await?;
            if revision <= stored.as_deref().map_or(Ok(NEVER_COMPACTED), decode_compaction)? {
                return Err(Error::Compacted);
            }
            if revision > current {
                return Err(Error::FutureRevision);
            }
            Ok(transaction.put(layout::compaction_key(), encode_compaction(revision))?)
        });
        compaction.await?;
        Ok(pb::CompactionResponse { header: self.context.header(current) })
    }

    /// Notes a committed change of a stored key, which may save its next write a round trip.
    pub fn on_change(&self, stored_key: &[u8], value: Option<&[u8]>, commit_ts: Timestamp) {
        self.queues.on_change(stored_key, value, commit_ts);
    }

    async fn single(
        &self,
        operation: Request,
        client: &OnBehalf,
    ) -> Result<Paged<(Option<pb::ResponseHeader>, Response)>> {
        let success = vec![pb::RequestOp { request: Some(operation) }];
        let txn = self.paged_txn(pb::TxnRequest { success, ..Default::default() }, client).await?;
        Ok(txn.map(|mut txn| {
            let response = txn.responses.pop().and_then(|operation| operation.response);
            (txn.header, response.expect("every operation has a response"))
        }))
    }

    async fn read_only(
        &self,
        request: &pb::TxnRequest,
        client: &OnBehalf,
    ) -> Result<Paged<pb::TxnResponse>> {
        let view =
            self.storage.newest(self.context.client.on_behalf_of(client.name_only())).await?;
        let plan = Plan::new(request, &view, Allowance::new(&self.context.responses)).await?;
        plan.respond(&view, view.revision).await
    }

    /// Charges a queue's response, whose operations share the key's old and new value.
    fn charge(&self, mut paged: Paged<pb::TxnResponse>) -> Result<Paged<pb::TxnResponse>> {
        let bytes = paged.response.encoded_len().min(2 * self.context.limits.request.max_bytes);
        if bytes > TASK_BYTES {
            paged.memory = self.context.responses.reservation();
            let charged = paged.memory.grow(bytes).map_err(Error::from);
            charged
                .map_err(|error| if paged.has_written { error.after_commit() } else { error })?;
        }
        Ok(paged)
    }

    /// Checks a write, and waits for its memory, which writes that were abandoned may still hold.
    async fn admit(&self, request: pb::TxnRequest, client: OnBehalf) -> Result<Arc<Write>> {
        let mut bytes = request.encoded_len();
        if bytes > self.context.limits.request.max_bytes {
            return Err(Error::RequestTooLarge);
        }
        let physical_ms = self.context.io().wall_ms() + CLOCK_MARGIN_MS;
        let revisions = self.context.revisions()?;
        let highest = revisions.spacing.max_revision();
        if revisions.revision(Timestamp { physical_ms, logical: 0 }) > highest {
            return Err(Error::NotServing(format!(
                "revisions would exceed {highest}: check the clock, or copy the keys to a new cluster"
            )));
        }
        visit_operations(&request, &mut |_| bytes += size_of::<pb::RequestOp>());
        let id = client.id().cloned().unwrap_or_default();
        let memory = self.writes.acquire(&id, TASK_BYTES + bytes).await?;
        Ok(Arc::new(Write { request, client, _memory: memory }))
    }
}
