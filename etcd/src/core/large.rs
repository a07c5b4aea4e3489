//! The turn of a write that needs too much memory or time to run beside others of its kind.

use std::time::Duration;

use quorate_client::Client;

use super::limits::Limits;
use crate::Semaphore;

/// The deadline of each step of a large write.
const DEADLINE: Duration = Duration::from_secs(60);
/// A write that counts each key four times then stays within the SDK's limits for a transaction.
const MAX_BYTES: usize = 256 << 20;

/// Runs a gateway's large writes one at a time, outside the budgets of other requests.
pub struct LargeWrites {
    /// A client with a longer deadline.
    pub client: Client,
    /// The memory that the holder of the turn may use: up to a quarter of the gateway's.
    pub bytes: usize,
    turn: Semaphore,
}

impl LargeWrites {
    pub(super) fn new(client: &Client, limits: &Limits) -> Self {
        Self {
            client: client.with_deadline(DEADLINE),
            bytes: limits.response_bytes.saturating_mul(2).min(MAX_BYTES),
            turn: Semaphore::new(1),
        }
    }

    /// Waits for the turn, in order of arrival. It lasts until the result is dropped.
    pub async fn turn(&self) -> impl Send + '_ {
        self.turn.acquire().await
    }
}
