//! The turn of a write that needs too much memory or time to run beside others of its kind.

use std::time::Duration;

use quorate_client::{Client, KeyRange};

use super::{error::Result, layout, limits::Limits};
use crate::Semaphore;

/// The deadline of each step of a large write.
const DEADLINE: Duration = Duration::from_secs(60);
/// A region counts as unavailable if it has not responded after this time.
const PATIENCE: Duration = Duration::from_secs(3);
/// A write that counts each key four times then stays within the SDK's limits for a transaction.
const MAX_BYTES: usize = 256 << 20;

/// Runs a gateway's large writes one at a time, outside the budgets of other requests.
pub struct LargeWrites {
    /// A client with a longer deadline.
    client: Client,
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

    /// Returns the client for a write to the stored `ranges`. Other writers of those wait from its
    /// first attempt, because the locks of every attempt delay all watches.
    pub fn client(&self, ranges: Vec<KeyRange>) -> Client {
        self.client.with_reservation(ranges)
    }

    /// Returns the client keys whose regions are unavailable. A write of one of them must not take
    /// the turn, which it would keep until its deadline.
    pub async fn unavailable_keys(&self) -> Result<Vec<KeyRange>> {
        let data = layout::data_range(&KeyRange::default());
        Ok(layout::client_ranges(&self.client.blocked_ranges(data, PATIENCE).await?.all))
    }

    /// Waits for the turn, in order of arrival. It lasts until the result is dropped.
    pub async fn turn(&self) -> impl Send + '_ {
        self.turn.acquire().await
    }
}
