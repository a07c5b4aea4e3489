//! A request in the queue of a key.

use std::time::Instant;

use futures::channel::oneshot;

use super::{list::Paged, stored::Write};
use crate::{core::error::Result, pb};

/// How a request uses the key of its queue.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Use {
    OnlyKey,
    /// It uses other keys too. Taking turns is much cheaper than conflicting in the stores.
    BusiestKey,
}

pub(super) struct Waiter {
    pub(super) key_use: Use,
    pub(super) write: Write,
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
