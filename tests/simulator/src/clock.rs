//! The monotonic clock of one process, with its own rate and origin.

use quorate_consensus::time::Instant;

/// The true wall-clock time at the start of a run, in milliseconds.
pub(crate) const WALL_MS: u64 = 1_700_000_000_000;
const RATE_SCALE: u128 = 1_000_000;

#[derive(Debug, Clone, Copy)]
pub(crate) struct SimClock {
    /// The clock's speed relative to virtual time, in millionths: 1,000,000 means no drift.
    pub(crate) rate: u64,
    /// The reading at the start of the run, in nanoseconds; above zero.
    pub(crate) origin: u64,
}

impl SimClock {
    /// Returns the reading at virtual time `now`.
    pub(crate) fn read(&self, now: u64) -> Instant {
        Instant(self.origin + (u128::from(now) * u128::from(self.rate) / RATE_SCALE) as u64)
    }

    /// Converts `local` nanoseconds of this clock to virtual time.
    pub(crate) fn to_virtual(self, local: u64) -> u64 {
        (u128::from(local) * RATE_SCALE / u128::from(self.rate)) as u64
    }
}
