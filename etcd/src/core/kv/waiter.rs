//! A request in the queue of a key.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use futures::channel::oneshot;
use quorate_client::OnBehalf;

use super::{
    check::{all_comparisons, visit_operations},
    list::Paged,
    stored::Write,
};
use crate::{
    core::{context::Context, error::Result, layout},
    pb::{self, request_op::Request},
};

/// How a request uses the key of its queue.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Use {
    OnlyKey,
    /// It uses other keys too. Taking turns is much cheaper than conflicting in the stores.
    BusiestKey,
}

pub(super) struct Waiter {
    pub(super) key_use: Use,
    pub(super) write: Arc<Write>,
    pub(super) deadline: Instant,
    pub(super) caller: oneshot::Sender<Result<Paged<pb::TxnResponse>>>,
}

impl Waiter {
    /// Returns the request if the key's state decides it.
    pub(super) fn one_key_request(&self) -> Option<&pb::TxnRequest> {
        (self.key_use == Use::OnlyKey).then_some(&self.write.request)
    }

    pub(super) fn respond(self, result: Result<Paged<pb::TxnResponse>>) {
        // The caller may have gone.
        let _ = self.caller.send(result);
    }
}

/// Returns the client of a write that serves all of `clients`: the one that waits longest.
pub(super) fn shared_client<'a>(clients: impl Iterator<Item = &'a OnBehalf>) -> OnBehalf {
    let last = clients.max_by_key(|client| client.until());
    last.map_or_else(OnBehalf::default, |client| match client.until() {
        Some(end) => client.name_only().waiting_until(end),
        None => client.name_only(),
    })
}

/// Returns true if a transaction names a key or a lease in an unavailable region.
pub(super) fn may_stall(txn: &pb::TxnRequest, context: &Context) -> bool {
    let unavailable = context.unavailable();
    if unavailable.all.is_empty() {
        return false;
    }
    let is_blocked = |key: &Bytes, end: &Bytes| {
        let range = layout::span(key, end).map(|it| layout::data_range(&it));
        range.is_some_and(|range| unavailable.all.iter().any(|it| it.overlaps(&range)))
    };
    let mut stalls = !all_comparisons(txn, |it| !is_blocked(&it.key, &it.range_end));
    visit_operations(txn, &mut |operation| {
        stalls |= match operation {
            Request::RequestRange(it) => is_blocked(&it.key, &it.range_end),
            Request::RequestDeleteRange(it) => is_blocked(&it.key, &it.range_end),
            Request::RequestPut(it) => {
                let records = [layout::grant_key(it.lease), layout::index_key(it.lease, &it.key)];
                is_blocked(&it.key, &Bytes::new())
                    || (it.lease != 0 && records.iter().any(|key| context.is_unavailable(key)))
            }
            Request::RequestTxn(_) => false,
        };
    });
    stalls
}
