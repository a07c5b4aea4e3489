//! A token bucket that limits bytes per second.

use std::time::Duration;

use crate::time::Instant;

/// Unused budget accumulates for at most this long.
const BURST: Duration = Duration::from_millis(100);

/// A rate limiter. All transfers of a process in one direction share one.
#[derive(Debug)]
pub struct TokenBucket {
    /// Bytes per second; 0: no limit.
    rate: u64,
    /// The time by which the rate covers all bytes taken so far.
    busy_until: Instant,
}

impl TokenBucket {
    /// Creates a bucket for `rate` bytes per second; 0 means no limit.
    pub fn new(rate: u64) -> Self {
        Self { rate, busy_until: Instant::default() }
    }

    /// Reserves `bytes` and returns how long to wait before using them. Callers are served in
    /// order.
    pub fn take(&mut self, bytes: u64, now: Instant) -> Duration {
        if self.rate == 0 {
            return Duration::ZERO;
        }
        let earliest = Instant(now.0.saturating_sub(BURST.as_nanos() as u64));
        let start = self.busy_until.max(earliest);
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(self.rate);
        self.busy_until = start + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        start.since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Takes `count` chunks in sequence, and returns when the last may be sent, in milliseconds.
    fn run(bucket: &mut TokenBucket, from: u64, count: u64, bytes: u64) -> u64 {
        let mut now = Instant::from_millis(from);
        for _ in 0..count {
            now = now + bucket.take(bytes, now);
        }
        now.0 / 1_000_000
    }

    #[test]
    fn the_rate_holds_over_time() {
        let mut bucket = TokenBucket::new(8 * MIB);
        // The burst saves 100 ms at the start, and the last chunk's own duration is not awaited.
        let end = run(&mut bucket, 10_000, 64, MIB / 4);
        assert_eq!(end, 10_000 - 100 + 63 * 1000 / 32);
    }

    #[test]
    fn all_transfers_share_it() {
        let mut bucket = TokenBucket::new(MIB);
        let now = Instant::from_millis(10_000);
        let waits: Vec<u128> = (0..4).map(|_| bucket.take(MIB / 2, now).as_millis()).collect();
        assert_eq!(waits, [0, 400, 900, 1400]);
    }

    #[test]
    fn unused_budget_allows_only_a_small_burst() {
        let mut bucket = TokenBucket::new(MIB);
        run(&mut bucket, 10_000, 10, MIB);
        // An hour later no more than a tenth of a second is saved.
        let later = Instant::from_millis(3_600_000);
        assert_eq!(bucket.take(MIB, later), Duration::ZERO);
        assert_eq!(bucket.take(MIB, later).as_millis(), 900);
    }

    #[test]
    fn nothing_waits_without_a_limit() {
        let mut bucket = TokenBucket::new(0);
        assert_eq!(run(&mut bucket, 5, 1_000, 1 << 30), 5);
    }
}
