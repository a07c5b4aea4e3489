//! Backoff between the attempts of one operation.

use std::time::Duration;

use quorate_proto::backoff::Backoff;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

/// The reason for a retry, which sets the maximum delay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BackoffKind {
    /// The region has no leader: 2 to 20 ms. Elections take well under a second and retries are
    /// cheap, so this adds at most 20 ms to the outage.
    Election,
    /// Any other reason: 2 to 200 ms.
    Ordinary,
}

/// The jittered delays between the attempts of one operation.
#[derive(Debug)]
pub(crate) struct RetryDelays {
    retries: u32,
    random: SmallRng,
}

const FIRST_DELAY: Duration = Duration::from_millis(2);

impl RetryDelays {
    /// Creates delays whose jitter is seeded with `seed`.
    pub(crate) fn new(seed: u64) -> Self {
        Self { retries: 0, random: SmallRng::seed_from_u64(seed) }
    }

    /// Returns the next delay, which is at least `min_delay` (the backoff that a store requested).
    pub(crate) fn next(&mut self, kind: BackoffKind, min_delay: Duration) -> Duration {
        let max_ms = match kind {
            BackoffKind::Election => 20,
            BackoffKind::Ordinary => 200,
        };
        let backoff = Backoff::new(FIRST_DELAY, Duration::from_millis(max_ms));
        let delay = backoff.jittered_delay(self.retries, self.random.random());
        self.retries += 1;
        delay.max(min_delay)
    }

    /// Returns the delay after a transaction's attempt took `duration` and lost a conflict.
    ///
    /// Its rivals take about as long, so the delay starts at `duration`, and quadruples until it
    /// leaves time for 64 of them. The maximum lies between 200 ms and one second.
    pub(crate) fn after_conflict(&mut self, duration: Duration) -> Duration {
        let max =
            duration.saturating_mul(64).clamp(Duration::from_millis(200), Duration::from_secs(1));
        let backoff = Backoff::new(duration.max(FIRST_DELAY), max);
        let delay = backoff.jittered_delay(self.retries.saturating_mul(2), self.random.random());
        self.retries += 1;
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_are_jittered_and_grow_to_the_maximum() {
        for (kind, max) in [(BackoffKind::Election, 20), (BackoffKind::Ordinary, 200)] {
            let mut backoff = RetryDelays::new(7);
            let waits: Vec<_> = (0..12).map(|_| backoff.next(kind, Duration::ZERO)).collect();
            assert!(waits[0] >= Duration::from_millis(1) && waits[0] <= Duration::from_millis(2));
            assert!(waits[11] >= Duration::from_millis(max / 2));
            assert!(waits.iter().all(|wait| *wait <= Duration::from_millis(max)));
            let mut other = RetryDelays::new(8);
            let others: Vec<_> = (0..12).map(|_| other.next(kind, Duration::ZERO)).collect();
            assert_ne!(waits, others);
        }
    }

    #[test]
    fn conflict_delays_scale_with_the_attempt() {
        for (attempt_ms, limits) in
            [(0, [2, 8, 32, 128, 200]), (10, [10, 40, 160, 640, 640]), (5_000, [1_000; 5])]
        {
            let mut backoff = RetryDelays::new(7);
            for limit in limits.map(Duration::from_millis) {
                let delay = backoff.after_conflict(Duration::from_millis(attempt_ms));
                assert!((limit / 2..=limit).contains(&delay), "{delay:?} for {limit:?}");
            }
        }
    }

    #[test]
    fn store_requested_backoff_is_a_lower_bound() {
        let wait = RetryDelays::new(1).next(BackoffKind::Ordinary, Duration::from_millis(500));
        assert_eq!(wait, Duration::from_millis(500));
    }
}
