//! Commits a transaction whose range deletions may exceed its share of memory.
//!
//! Such a transaction runs again as the gateway's one large write, still at one revision. If it
//! exceeds even that memory, a deletion on its own is committed in parts, which any gateway can
//! [finish](super::unfinished). Any other transaction is refused, because its comparisons and
//! operations must hold at one revision.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use futures::{FutureExt, channel::oneshot, future::BoxFuture};
use quorate_client::{Client, KeyRange, OnBehalf, Timestamp};
use tracing::{debug, info};

use super::{
    allowance::Allowance,
    check::visit_operations,
    list::{Paged, Tail},
    ownership::{INTERVAL, Ownership},
    plan::Plan,
    stored::{Storage, Write},
    unfinished::{Deletion, Unfinished},
};
use crate::{
    core::{
        context::Context,
        error::{Code, Error, Result},
        layout::{data_range, span},
        revision::Revisions,
    },
    pb::{self, request_op::Request, response_op::Response},
};

/// A part is this much smaller than a large write, so that its locks delay others only briefly.
const PARTS_PER_TURN: usize = 16;
/// A deletion is abandoned once this many consecutive reads find its record unchanged. Reads fail
/// during an outage, so an owner then keeps its deletion.
const ABANDONED_READS: u32 = 5;

/// The memory of an attempt, and what it does if its deletions need more.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// It has a share of the responses' budget, and writes everything or nothing.
    Shared,
    /// It has the turn of a large write, and writes everything or nothing.
    Large,
    /// It has that turn, and deletes the first keys that have not changed since this time.
    Part(Timestamp),
}

/// The result of a transaction within its [`Scope`].
pub(super) enum Outcome {
    /// It has ended. With a key, it was a part, and the deletion must continue there.
    Done(Paged<pb::TxnResponse>, Option<Bytes>),
    TooLarge,
}

impl Scope {
    /// Returns true if the plan's writes may be committed.
    pub(super) fn admits(self, plan: &Plan) -> bool {
        plan.rest.is_none() || matches!(self, Self::Part(_))
    }

    /// Returns true if the attempt leaves a version with this commit timestamp alone.
    pub(super) fn spares(self, commit_ts: Timestamp) -> bool {
        matches!(self, Self::Part(began) if commit_ts > began)
    }

    pub(super) fn client(self, context: &Context, write: &Write) -> Client {
        match self {
            Self::Shared => context.writer().on_behalf_of(write.client.clone()),
            Self::Large | Self::Part(_) => {
                let ranges = deleted_ranges(&write.request).iter().map(data_range).collect();
                context.large_writes.client(ranges).on_behalf_of(write.client.name_only())
            }
        }
    }

    pub(super) fn allowance(self, context: &Context) -> Allowance {
        let (budget, bytes) = (&context.responses, context.large_writes.bytes);
        match self {
            Self::Shared => Allowance::new(budget),
            Self::Large => Allowance::large(budget, bytes),
            Self::Part(_) => Allowance::large(budget, bytes / PARTS_PER_TURN),
        }
    }
}

impl Storage {
    /// Serves any checked request. See [`Self::commit`] for `optimistic_attempts`.
    pub(super) fn transact(
        self: &Arc<Self>,
        write: Arc<Write>,
        optimistic_attempts: u32,
    ) -> BoxFuture<'_, Result<Paged<pb::TxnResponse>>> {
        Box::pin(async move {
            let outcome = self.commit(Arc::clone(&write), optimistic_attempts, Scope::Shared);
            if let Outcome::Done(response, _) = outcome.await? {
                return Ok(response);
            }
            self.check_regions(&deleted_ranges(&write.request)).await?;
            // As in etcd, a deletion that has begun outlasts its client's deadline.
            let (storage, (caller, result)) = (Arc::clone(self), oneshot::channel());
            let task = async move {
                let turn = storage.context.large_writes.turn().await;
                if caller.is_canceled() {
                    return;
                }
                let outcome = storage.commit(Arc::clone(&write), 0, Scope::Large).await;
                drop(turn);
                let _ = caller.send(match outcome {
                    Ok(Outcome::Done(response, _)) => Ok(response),
                    Ok(Outcome::TooLarge) => storage.delete_in_parts(&write.request).await,
                    Err(error) => Err(error),
                });
            };
            self.context.io().spawn(task.boxed());
            result.await.map_err(|_| Error::Stopped.after_commit())?
        })
    }

    /// Finishes the deletions that their gateways have abandoned, until the epoch ends. While it
    /// knows of no record, it reads only if `has_changed` is set.
    pub(super) async fn finish_deletions(
        self: &Arc<Self>,
        revisions: Revisions,
        has_changed: &AtomicBool,
    ) {
        let (context, mut reads) = (&self.context, BTreeMap::new());
        let (mut unfinished, mut is_idle) = (Unfinished::after(revisions.origin), false);
        while context.revisions() == Ok(revisions) {
            if has_changed.swap(false, Ordering::Relaxed) || !is_idle {
                let earlier = std::mem::take(&mut reads);
                let is_read = unfinished.refresh(context).boxed().await.is_ok();
                is_idle = is_read && unfinished.records.is_empty();
                let records = if is_read { unfinished.records.clone() } else { BTreeMap::new() };
                for (id, (written, record)) in records {
                    let count = earlier.get(&written).map_or(1, |count: &u32| count + 1);
                    if count < ABANDONED_READS {
                        reads.insert(written, count);
                    } else if let Err(error) = self.finish(id, record).boxed().await {
                        debug!(?error, "cannot finish an abandoned deletion");
                    } else {
                        // Another gateway may have taken over the other records meanwhile.
                        break;
                    }
                }
            }
            context.io().sleep(INTERVAL).await;
        }
    }

    async fn finish(self: &Arc<Self>, id: u64, record: Deletion) -> Result<()> {
        self.check_regions(record.range().as_slice()).await?;
        self.context.revisions()?;
        let ownership = Ownership::take(&self.context, id, record.clone()).await?;
        ownership.keep_during(self.commit_parts(record, false)).await?;
        info!("finished a deletion that a gateway had abandoned");
        Ok(())
    }

    /// Fails if one of these client keys is in an unavailable region.
    async fn check_regions(&self, ranges: &[KeyRange]) -> Result<()> {
        let unavailable = self.context.large_writes.unavailable_keys().await?;
        let is_blocked = ranges.iter().any(|range| unavailable.iter().any(|it| it.overlaps(range)));
        if is_blocked { Err(Error::NoLeader) } else { Ok(()) }
    }

    async fn delete_in_parts(
        self: &Arc<Self>,
        txn: &pb::TxnRequest,
    ) -> Result<Paged<pb::TxnResponse>> {
        let ([], [pb::RequestOp { request: Some(Request::RequestDeleteRange(delete)) }]) =
            (&txn.compare[..], &txn.success[..])
        else {
            let text = "the transaction deletes too many keys for one revision: send the \
                        deletion as a request of its own";
            return Err(Error::Other(Code::ResourceExhausted, text.to_owned()));
        };
        let context = &self.context;
        let record = Deletion::new(context, &delete.key, &delete.range_end).await?;
        let ownership = Ownership::take(context, context.io().random(), record.clone()).await?;
        let parts = self.commit_parts(record, delete.prev_kv);
        // From now on, some gateway finishes the deletion.
        ownership.keep_during(parts).await.map_err(Error::after_commit)
    }

    /// Deletes in key order. The response has the last revision, and the keys of all parts.
    async fn commit_parts(
        self: &Arc<Self>,
        deletion: Deletion,
        prev_kv: bool,
    ) -> Result<Paged<pb::TxnResponse>> {
        let (mut key, mut deleted, mut previous) = (deletion.key.clone(), 0, Tail::default());
        loop {
            let part =
                pb::DeleteRangeRequest { key, range_end: deletion.range_end.clone(), prev_kv };
            let success = vec![pb::RequestOp { request: Some(Request::RequestDeleteRange(part)) }];
            let request = pb::TxnRequest { success, ..Default::default() };
            let memory = self.context.responses.reservation();
            let write = Arc::new(Write { request, client: OnBehalf::default(), _memory: memory });
            let _turn = self.context.large_writes.turn().await;
            let outcome = self.commit(write, 0, Scope::Part(deletion.began())).await?;
            let Outcome::Done(mut part, rest) = outcome else { unreachable!("a part always fits") };
            let Some(Response::ResponseDeleteRange(response)) =
                &mut part.response.responses[0].response
            else {
                unreachable!("a deletion has the response of a deletion")
            };
            deleted += response.deleted;
            previous.append(part.tails.remove(&0).unwrap_or_default());
            if let Some(rest) = rest {
                key = rest;
                continue;
            }
            (response.deleted, part.has_written) = (deleted, deleted > 0);
            part.tails.extend(prev_kv.then_some((0, previous)));
            return Ok(part);
        }
    }
}

/// Returns the ranges that either branch of a transaction deletes.
fn deleted_ranges(txn: &pb::TxnRequest) -> Vec<KeyRange> {
    let mut ranges = Vec::new();
    visit_operations(txn, &mut |operation| {
        if let Request::RequestDeleteRange(delete) = operation {
            ranges.extend(span(&delete.key, &delete.range_end));
        }
    });
    ranges
}
