//! Tracks the stores' estimates of placement's clock, against which stale reads are checked.

use std::cell::RefCell;

/// The history of the highest estimate of placement's clock on any store: each new maximum in
/// milliseconds, with the virtual time at which it was reached.
#[derive(Debug, Default)]
pub(crate) struct ClockReadings(RefCell<Vec<(u64, u64)>>);

impl ClockReadings {
    /// Records that a store read `time_ms` at virtual time `now`.
    pub(crate) fn record(&self, time_ms: u64, now: u64) {
        let mut readings = self.0.borrow_mut();
        if readings.last().is_none_or(|(highest, _)| time_ms > *highest) {
            readings.push((time_ms, now));
        }
    }

    /// Returns the virtual time at which any store's estimate first reached `time_ms`. No closed
    /// timestamp can have reached `time_ms` before then.
    pub(crate) fn first_reached_at(&self, time_ms: u64) -> Option<u64> {
        let readings = self.0.borrow();
        readings.get(readings.partition_point(|(read, _)| *read < time_ms)).map(|(_, at)| *at)
    }
}
