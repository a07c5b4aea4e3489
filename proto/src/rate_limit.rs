//! Rate limiting with a token bucket, shared by the servers and the CLI. Internal: not a stable
//! API.
//!
//! `now` is the time since any fixed origin. The caller reads the clock and does the waiting, so
//! deterministic code without I/O can use this module too.

use std::time::Duration;

/// A [`ByteLimiter`] accumulates unused budget for at most this long.
const BYTE_BURST: Duration = Duration::from_millis(100);

/// The refill rate and the capacity of a [`TokenBucket`].
#[derive(Clone, Copy, Debug)]
pub struct Rate {
    /// Tokens added per second. If 0, the bucket is empty.
    pub per_second: f64,
    /// The maximum number of tokens.
    pub burst: f64,
}

/// A token bucket that can go into debt. The rate is an argument, so it may change at any time.
#[derive(Clone, Copy, Debug)]
pub struct TokenBucket {
    tokens: f64,
    updated: Duration,
}

impl TokenBucket {
    /// A bucket that is full at any rate.
    pub const FULL: Self = Self { tokens: f64::INFINITY, updated: Duration::ZERO };
    /// A bucket that is empty when `now` is zero.
    const EMPTY: Self = Self { tokens: 0.0, updated: Duration::ZERO };

    /// Returns the available tokens, which are negative while the bucket is in debt.
    pub fn tokens(&self, rate: Rate, now: impl Into<Duration>) -> f64 {
        if rate.per_second == 0.0 {
            return 0.0;
        }
        let elapsed = now.into().saturating_sub(self.updated);
        (self.tokens + rate.per_second * elapsed.as_secs_f64()).min(rate.burst)
    }

    /// Takes `amount` tokens, going into debt if there are too few.
    pub fn take(&mut self, rate: Rate, amount: f64, now: impl Into<Duration>) {
        let now = now.into();
        *self = Self { tokens: self.tokens(rate, now) - amount, updated: now };
    }

    /// Returns the time until the bucket is out of debt. Zero if the rate is 0.
    fn time_to_repay(&self, rate: Rate, now: Duration) -> Duration {
        let debt = -self.tokens(rate, now);
        if debt <= 0.0 {
            return Duration::ZERO;
        }
        Duration::try_from_secs_f64(debt / rate.per_second).unwrap_or(Duration::MAX)
    }
}

/// A [`TokenBucket`] of bytes that computes how long each caller must wait. Callers are served in
/// order.
#[derive(Debug)]
pub struct ByteLimiter {
    bytes_per_second: f64,
    bucket: TokenBucket,
}

impl ByteLimiter {
    /// Creates a limiter that starts with its full burst. A rate of 0 means no limit.
    pub fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second: bytes_per_second as f64, bucket: TokenBucket::FULL }
    }

    /// Creates a limiter that has no budget when `now` is zero. A rate of 0 means no limit.
    pub fn empty(bytes_per_second: u64) -> Self {
        Self { bucket: TokenBucket::EMPTY, ..Self::new(bytes_per_second) }
    }

    /// Reserves `bytes` and returns how long to wait until all *earlier* reservations are within
    /// the rate. Unused budget allows a burst of 100 ms.
    pub fn take(&mut self, bytes: u64, now: impl Into<Duration>) -> Duration {
        let (per_second, now) = (self.bytes_per_second, now.into());
        let rate = Rate { per_second, burst: per_second * BYTE_BURST.as_secs_f64() };
        let wait = self.bucket.time_to_repay(rate, now);
        self.bucket.take(rate, bytes as f64, now);
        wait
    }

    /// Reserves `bytes` and returns how long to wait until *this* reservation is also within the
    /// rate. Unused budget counts only toward this reservation, so there is no burst.
    pub fn pace(&mut self, bytes: u64, now: Duration) -> Duration {
        let rate = Rate { per_second: self.bytes_per_second, burst: bytes as f64 };
        self.bucket.take(rate, bytes as f64, now);
        self.bucket.time_to_repay(rate, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Takes `count` chunks in sequence, and returns when the last may be sent, in milliseconds.
    fn run(limiter: &mut ByteLimiter, from: u64, count: u64, bytes: u64) -> u64 {
        let mut now = Duration::from_millis(from);
        for _ in 0..count {
            now += limiter.take(bytes, now);
        }
        now.as_millis() as u64
    }

    #[test]
    fn the_rate_holds_over_time() {
        let mut limiter = ByteLimiter::new(8 * MIB);
        // The burst saves 100 ms at the start, and the last chunk's own duration is not awaited.
        let end = run(&mut limiter, 10_000, 64, MIB / 4);
        assert_eq!(end, 10_000 - 100 + 63 * 1000 / 32);
    }

    #[test]
    fn transfers_share_one_limit() {
        let mut limiter = ByteLimiter::new(MIB);
        let now = Duration::from_millis(10_000);
        let waits: Vec<u128> = (0..4).map(|_| limiter.take(MIB / 2, now).as_millis()).collect();
        assert_eq!(waits, [0, 400, 900, 1400]);
    }

    #[test]
    fn unused_budget_allows_only_a_small_burst() {
        let mut limiter = ByteLimiter::new(MIB);
        run(&mut limiter, 10_000, 10, MIB);
        // After an idle hour, only a tenth of a second of budget has accumulated.
        let later = Duration::from_millis(3_600_000);
        assert_eq!(limiter.take(MIB, later), Duration::ZERO);
        assert_eq!(limiter.take(MIB, later).as_millis(), 900);
    }

    #[test]
    fn nothing_waits_without_a_limit() {
        let mut limiter = ByteLimiter::new(0);
        assert_eq!(run(&mut limiter, 5, 1_000, 1 << 30), 5);
    }

    #[test]
    fn pacing_waits_for_the_callers_own_bytes_and_allows_no_burst() {
        let mut limiter = ByteLimiter::empty(MIB);
        let wait = |at| limiter.pace(MIB / 2, Duration::from_millis(at)).as_millis();
        // Idle time shortens the current wait, but is never carried over to the next call.
        assert_eq!([0, 0, 1_250, 60_000, 60_000].map(wait), [500, 1_000, 250, 0, 500]);
    }

    #[test]
    fn a_bucket_repays_its_debt_before_it_fills() {
        let rate = Rate { per_second: 2.0, burst: 4.0 };
        let mut bucket = TokenBucket::FULL;
        bucket.take(rate, 6.0, Duration::ZERO);
        let tokens = [0, 1, 2, 60].map(|at| bucket.tokens(rate, Duration::from_secs(at)));
        assert_eq!(tokens, [-2.0, 0.0, 2.0, 4.0]);
    }
}
