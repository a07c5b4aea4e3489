//! Exponential backoff with rate-limited logging.

use std::time::Duration;

use quorate_consensus::time::Instant;

/// Minimum interval between warnings about a persistent failure.
const COMPLAINT: Duration = Duration::from_secs(5);

/// Backoff state of a retried operation.
#[derive(Debug, Default)]
pub struct Patience {
    pause: Duration,
    complained: Option<Instant>,
}

impl Patience {
    /// Logs the failure, subject to the rate limit, and returns the delay before the next attempt:
    /// twice the previous delay, clamped to the minimum and maximum in `pauses`.
    pub fn after(&mut self, trouble: &str, pauses: (Duration, Duration), now: Instant) -> Duration {
        if self.complained.is_none_or(|at| now.since(at) >= COMPLAINT) {
            tracing::warn!("{trouble}; retrying");
            self.complained = Some(now);
        }
        self.pause = (self.pause * 2).clamp(pauses.0, pauses.1);
        self.pause
    }
}
