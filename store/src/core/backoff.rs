//! Exponential backoff with rate-limited logging.

use std::time::Duration;

use quorate_consensus::time::Instant;

/// Minimum interval between warnings about a persistent failure.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Backoff state of a retried operation.
#[derive(Debug, Default)]
pub struct Backoff {
    pause: Duration,
    last_logged: Option<Instant>,
}

impl Backoff {
    /// Logs the failure, subject to the rate limit, and returns the delay before the next attempt:
    /// twice the previous delay, clamped to the minimum and maximum in `pauses`.
    pub fn next_delay(
        &mut self,
        error: &str,
        pauses: (Duration, Duration),
        now: Instant,
    ) -> Duration {
        if self.last_logged.is_none_or(|at| now.since(at) >= LOG_INTERVAL) {
            tracing::warn!("{error}; retrying");
            self.last_logged = Some(now);
        }
        self.pause = (self.pause * 2).clamp(pauses.0, pauses.1);
        self.pause
    }
}
