//! The number of calls that a connection may have in progress, besides its streams.
//!
//! A client cannot be made to give calls back, and each may put its first bytes into the gateway's
//! queue. Those beyond the initial ones therefore come from a pool that all connections share.

use std::time::{Duration, Instant};

use crate::core::limits::{Budget, Reservation};

/// The initial limit, and the step by which it grows.
const STEP: usize = 128;
const MAX_CALLS: usize = 1_024;
/// The limit grows if half as many small requests arrive within this time. On a long link, most of
/// the calls in progress are in transit, so the gateway cannot count them.
const BURST_TIME: Duration = Duration::from_millis(100);

/// The limit of one connection.
pub(in crate::shell) struct CallLimit {
    extra: Reservation,
    requests: usize,
    counted_since: Instant,
}

impl CallLimit {
    pub(in crate::shell) fn new(pool: &Budget, now: Instant) -> Self {
        Self { extra: pool.reservation(), requests: 0, counted_since: now }
    }

    pub(in crate::shell) fn get(&self) -> usize {
        STEP + self.extra.amount()
    }

    /// Counts a small request. Returns true if the limit has grown.
    pub(in crate::shell) fn on_small_request(&mut self, now: Instant) -> bool {
        if now.saturating_duration_since(self.counted_since) > BURST_TIME {
            (self.requests, self.counted_since) = (0, now);
        }
        self.requests += 1;
        self.get() < MAX_CALLS && 2 * self.requests >= self.get() && self.extra.grow(STEP).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_busy_connections_grow_and_only_within_the_pool() {
        let (pool, start) = (Budget::new(1_200), Instant::now());
        let after_requests = |interval_ms: u64| {
            let mut limit = CallLimit::new(&pool, start);
            for at in 0..2_000 {
                limit.on_small_request(start + Duration::from_millis(at * interval_ms));
            }
            limit
        };
        let limits = [5, 0, 0, 0].map(after_requests);
        assert_eq!(limits.map(|limit| limit.get()), [128, 1_024, 384, 128]);
        assert_eq!(pool.used(), 0);
    }
}
