//! The queue in which a connection's calls wait for their share of a budget.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::core::error::{Error, Result};
use crate::core::limits::{Budget, Reservation};

/// Interval at which the first call in a line checks the budget.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// A call is refused if its line has not moved for this long. The memory may belong to calls that
/// wait for it in turn, as `Lock` does for `Unlock`.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Reservations up to this size pass the line if they fit.
const SMALL_BYTES: usize = 8 << 10;

/// Grants reservations in the order of their arrival.
pub(in crate::shell) struct Line {
    share: Budget,
    pub(super) stall_timeout: Duration,
    /// When the line last moved. Its first call holds this lock, which is fair.
    moved: tokio::sync::Mutex<Instant>,
}

impl Line {
    pub(in crate::shell) fn new(budget: &Budget) -> Self {
        Self { share: budget.share(), stall_timeout: STALL_TIMEOUT, moved: Instant::now().into() }
    }

    /// Waits for memory. Fails at once if the whole budget is too small.
    pub(super) async fn reserve(&self, bytes: usize) -> Result<Reservation> {
        let mut memory = self.share.reservation();
        if bytes > SMALL_BYTES || memory.grow(bytes).is_err() {
            // Boxed, so that a small call takes little memory.
            Box::pin(self.grow_in_turn(&mut memory, bytes)).await?;
        }
        Ok(memory)
    }

    async fn grow_in_turn(&self, memory: &mut Reservation, bytes: usize) -> Result<()> {
        let arrived = Instant::now();
        let mut moved = self.moved.lock().await;
        loop {
            match memory.grow(bytes) {
                Err(Error::TooManyRequests)
                    if arrived.max(*moved).elapsed() < self.stall_timeout => {}
                result => return result.map(|()| *moved = Instant::now()),
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}
