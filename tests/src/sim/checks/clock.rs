//! When placement's clock showed what, as far as any store knew: stale reads are judged by that.

use std::cell::RefCell;

/// Readings that were the highest so far, in milliseconds, and the time of the world at each.
#[derive(Debug, Default)]
pub(crate) struct ClockReadings(RefCell<Vec<(u64, u64)>>);

impl ClockReadings {
    /// A store has read `time_ms`, at `now` of the world.
    pub(crate) fn read(&self, time_ms: u64, now: u64) {
        let mut readings = self.0.borrow_mut();
        if readings.last().is_none_or(|(highest, _)| time_ms > *highest) {
            readings.push((time_ms, now));
        }
    }

    /// When a store first read so much, or more. No claim of that time was made before.
    pub(crate) fn reached(&self, time_ms: u64) -> Option<u64> {
        let readings = self.0.borrow();
        readings.get(readings.partition_point(|(read, _)| *read < time_ms)).map(|(_, at)| *at)
    }
}
