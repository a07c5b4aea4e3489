//! Limits the rate at which a backup reads and a restore writes.

use quorate_proto::rate_limit::ByteLimiter;
use tokio::time::Instant;

/// Drives a [`ByteLimiter`] with the real clock.
pub(crate) struct ByteThrottle {
    limiter: ByteLimiter,
    started: Instant,
}

impl ByteThrottle {
    /// Creates a throttle. A rate of 0 means no limit.
    pub(crate) fn new(mib_per_sec: u32) -> Self {
        Self { limiter: ByteLimiter::empty(u64::from(mib_per_sec) << 20), started: Instant::now() }
    }

    /// Returns a future that completes once `bytes` more bytes fit within the rate.
    pub(crate) fn admit(&mut self, bytes: u64) -> impl Future<Output = ()> + use<> {
        let now = Instant::now();
        let due = now + self.limiter.pace(bytes, now - self.started);
        async move {
            if due > Instant::now() {
                tokio::time::sleep_until(due).await;
            }
        }
    }
}
