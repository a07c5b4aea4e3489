//! The retry count of an operation, with rate-limited logging of its failures.

use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::backoff::Backoff;

/// Minimum interval between warnings about a persistent failure.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Backoff state of a retried operation.
#[derive(Debug, Default)]
pub struct RetryState {
    retries: u32,
    last_logged: Option<Instant>,
}

impl RetryState {
    /// Logs the failure, subject to the rate limit, and returns the delay before the next attempt.
    pub fn next_delay(&mut self, error: &str, backoff: Backoff, now: Instant) -> Duration {
        if self.last_logged.is_none_or(|at| now.since(at) >= LOG_INTERVAL) {
            tracing::warn!("{error}; retrying");
            self.last_logged = Some(now);
        }
        let delay = backoff.delay(self.retries);
        self.retries = self.retries.saturating_add(1);
        delay
    }
}
