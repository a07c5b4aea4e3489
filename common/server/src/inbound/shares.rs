//! Accounts for the memory of each caller's large request messages.

use std::sync::OnceLock;

use quorate_budgets::{Budget, Reservation};
use quorate_proto::access::Principal;
use tonic::Status;

use crate::listen::Caller;

/// The memory in use by each client certificate. Other callers are counted per connection.
#[derive(Debug)]
pub(crate) struct MemoryShares {
    share_bytes: usize,
    all: Budget,
}

#[derive(Default)]
struct ConnectionShare(OnceLock<Budget>);

impl MemoryShares {
    pub(crate) fn new(share_bytes: usize) -> Self {
        Self { share_bytes, all: Budget::capped(share_bytes) }
    }

    /// Returns an empty reservation.
    pub(super) fn reservation(&self, caller: &Caller) -> Reservation {
        if let Principal::Client(names) = caller.principal() {
            return self.all.share_of(Some(&format!("{names:?}"))).reservation();
        }
        caller.attachment::<ConnectionShare>().0.get_or_init(|| self.all.share()).reservation()
    }

    /// Grows a reservation to at least `bytes`.
    pub(super) fn grow(&self, reservation: &mut Reservation, bytes: usize) -> Result<(), Status> {
        reservation.resize(bytes.max(reservation.amount())).map_err(|_| {
            Status::resource_exhausted(format!(
                "this caller's concurrent requests exceed its {} MiB of memory; retry later",
                self.share_bytes >> 20
            ))
        })
    }
}
