//! Exponential backoff, shared by the client and the servers. Internal: not a stable API.
//!
//! The caller counts the failures, supplies any randomness and does the waiting, so deterministic
//! (sans-I/O) state machines can use this module too.

use std::time::Duration;

/// A delay that doubles with each consecutive failure, up to a maximum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    max: Duration,
}

impl Backoff {
    /// Creates a backoff that grows from `first` to `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max }
    }

    /// Returns the delay before a retry that follows `retries` earlier ones.
    pub fn delay(self, retries: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(retries)).min(self.max)
    }

    /// Returns a duration in the upper half of [`delay`](Self::delay), so that operations that
    /// failed together do not retry together. `random` is uniform in `0.0..=1.0`.
    pub fn jittered_delay(self, retries: u32, random: f64) -> Duration {
        let half = self.delay(retries) / 2;
        half + half.mul_f64(random)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

    #[test]
    fn the_delay_doubles_up_to_the_maximum() {
        let delays = [0, 1, 2, 3, 4, 5, 32, u32::MAX].map(|n| BACKOFF.delay(n).as_millis());
        assert_eq!(delays, [20, 40, 80, 160, 320, 500, 500, 500]);
    }

    #[test]
    fn jitter_covers_the_upper_half() {
        let delays = [0.0, 0.5, 1.0].map(|random| BACKOFF.jittered_delay(2, random).as_millis());
        assert_eq!(delays, [40, 60, 80]);
    }
}
