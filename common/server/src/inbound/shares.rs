//! Accounts for the memory of each caller's large request messages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use parking_lot::Mutex;
use quorate_proto::access::Principal;
use tonic::Status;

use crate::listen::Caller;

/// The memory in use by each client certificate. Other callers are counted per connection.
#[derive(Debug)]
pub(crate) struct MemoryShares {
    share_bytes: usize,
    clients: Mutex<BTreeMap<Vec<String>, Arc<UsedBytes>>>,
}

#[derive(Debug, Default)]
struct UsedBytes(AtomicUsize);

/// One call's part of its caller's share. Dropping it releases the memory.
pub(super) struct Reservation {
    used: Arc<UsedBytes>,
    bytes: usize,
    share_bytes: usize,
}

impl MemoryShares {
    pub(crate) fn new(share_bytes: usize) -> Self {
        Self { share_bytes, clients: Mutex::default() }
    }

    /// Returns an empty reservation.
    pub(super) fn reservation(&self, caller: &Caller) -> Reservation {
        let used = if let Principal::Client(names) = caller.principal() {
            let mut clients = self.clients.lock();
            clients.retain(|_, used| Arc::strong_count(used) > 1);
            Arc::clone(clients.entry(names.clone()).or_default())
        } else {
            caller.attachment()
        };
        Reservation { used, bytes: 0, share_bytes: self.share_bytes }
    }
}

impl Reservation {
    /// Grows to at least `bytes`. A caller's only reservation may exceed the share, so that every
    /// valid message can be served.
    pub(super) fn grow_to(&mut self, bytes: usize) -> Result<(), Status> {
        let more = bytes.saturating_sub(self.bytes);
        let grow =
            |used| (used == self.bytes || used + more <= self.share_bytes).then_some(used + more);
        if more > 0 && self.used.0.fetch_update(Relaxed, Relaxed, grow).is_err() {
            return Err(Status::resource_exhausted(format!(
                "this caller's concurrent requests exceed its {} MiB of memory; retry later",
                self.share_bytes >> 20
            )));
        }
        self.bytes += more;
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.used.0.fetch_sub(self.bytes, Relaxed);
    }
}
