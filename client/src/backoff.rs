//! Backoff between the attempts of one operation.

use std::time::Duration;

use rand::{Rng, SeedableRng, rngs::SmallRng};

/// The reason for a retry, which sets the maximum delay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BackoffKind {
    /// The region has no leader: 2 to 20 ms. Elections take well under a second and retries are
    /// cheap, so this adds at most 20 ms to the outage.
    Election,
    /// Any other reason: 2 to 200 ms.
    Ordinary,
}

/// Exponential backoff with jitter. Each delay is drawn from the upper half of its step, so that
/// operations that failed together do not retry together.
#[derive(Debug)]
pub(crate) struct Backoff {
    step: u32,
    random: SmallRng,
}

const FIRST_MS: u64 = 2;

impl Backoff {
    /// Creates a backoff whose jitter is seeded with `seed`.
    pub(crate) fn new(seed: u64) -> Self {
        Self { step: 0, random: SmallRng::seed_from_u64(seed) }
    }

    /// Returns the next delay, which is at least `floor` (the backoff that a store requested).
    pub(crate) fn next(&mut self, kind: BackoffKind, floor: Duration) -> Duration {
        let max_ms = match kind {
            BackoffKind::Election => 20,
            BackoffKind::Ordinary => 200,
        };
        let full = (FIRST_MS << self.step.min(10)).min(max_ms) * 1_000;
        self.step += 1;
        Duration::from_micros(self.random.random_range(full / 2..=full)).max(floor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_grow_to_their_bound_and_spread() {
        for (kind, max) in [(BackoffKind::Election, 20), (BackoffKind::Ordinary, 200)] {
            let mut backoff = Backoff::new(7);
            let waits: Vec<_> = (0..12).map(|_| backoff.next(kind, Duration::ZERO)).collect();
            assert!(waits[0] >= Duration::from_millis(1) && waits[0] <= Duration::from_millis(2));
            assert!(waits[11] >= Duration::from_millis(max / 2));
            assert!(waits.iter().all(|wait| *wait <= Duration::from_millis(max)));
            let mut other = Backoff::new(8);
            let others: Vec<_> = (0..12).map(|_| other.next(kind, Duration::ZERO)).collect();
            assert_ne!(waits, others);
        }
    }

    #[test]
    fn store_requested_backoff_is_a_lower_bound() {
        let wait = Backoff::new(1).next(BackoffKind::Ordinary, Duration::from_millis(500));
        assert_eq!(wait, Duration::from_millis(500));
    }
}
