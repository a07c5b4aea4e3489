//! Where a connection's calls wait for their share of a budget.

use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_budgets::ClientId;
use tokio::time::{Instant, timeout_at};

use crate::core::error::{Error, Result};
use crate::core::limits::{Budget, Reservation};

/// A call is refused if its line has not moved for this long. The memory may belong to calls that
/// wait for it in turn, as `Lock` does for `Unlock`.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// One connection's share of a budget.
pub(in crate::shell) struct Line {
    share: Budget,
    pub(super) stall_timeout: Duration,
    /// When the wait of a call last ended with its memory.
    moved: Mutex<Instant>,
}

impl Line {
    pub(in crate::shell) fn new(budget: &Budget) -> Self {
        Self { share: budget.share(), stall_timeout: STALL_TIMEOUT, moved: Instant::now().into() }
    }

    /// Waits for memory, in fair order. Fails at once if the whole budget is too small.
    pub(super) async fn reserve(&self, client: &ClientId, bytes: usize) -> Result<Reservation> {
        match self.share.try_acquire(bytes) {
            Some(memory) => Ok(memory),
            // Boxed, so that a call that need not wait takes little memory.
            None => Box::pin(self.wait(client, bytes)).await,
        }
    }

    async fn wait(&self, client: &ClientId, bytes: usize) -> Result<Reservation> {
        let mut acquired = pin!(self.share.acquire(client, bytes));
        if let Poll::Ready(memory) = futures::poll!(&mut acquired) {
            return Ok(memory?);
        }
        let mut since = Instant::now();
        loop {
            if let Ok(memory) = timeout_at(since + self.stall_timeout, &mut acquired).await {
                *self.moved.lock() = Instant::now();
                return Ok(memory?);
            }
            let moved = *self.moved.lock();
            if moved <= std::mem::replace(&mut since, moved) {
                return Err(Error::TooManyRequests);
            }
        }
    }
}
