//! Compares wall clocks. A reading of another machine's clock is an interval that includes the
//! network delay, so a slow response never makes a correct clock look wrong.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::StoreId;

/// The kind of the condition that names a process whose wall clock differs from the majority's.
pub const CLOCK_WRONG: &str = "clock-wrong";
/// The kind of the condition that reports placement's clock far ahead of the majority's.
pub const TIME_AHEAD: &str = "time-ahead";
/// The smallest difference between clocks that `status` reports, in milliseconds.
pub const TOLERANCE_MS: u64 = 5_000;
/// How long the last reading of a store's clock stays valid.
const STORE_READING_EXPIRY: Duration = Duration::from_secs(3);

/// Bounds of a wall clock's offset from the local monotonic clock, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockOffset {
    pub(crate) min_ms: i64,
    pub(crate) max_ms: i64,
}

impl ClockOffset {
    /// Returns the offset of a clock that showed `wall_ms` at some time from `from` to `until`.
    pub(crate) fn between(wall_ms: u64, from: Instant, until: Instant) -> Self {
        let wall_ms = i64::try_from(wall_ms).unwrap_or(i64::MAX);
        let offset = |at| wall_ms.saturating_sub_unsigned(millis(at));
        Self { min_ms: offset(until), max_ms: offset(from) }
    }

    /// Returns the offset of a clock that shows `wall_ms` at `now`.
    pub(crate) fn at(wall_ms: u64, now: Instant) -> Self {
        Self::between(wall_ms, now, now)
    }

    /// Returns what a clock with this offset shows at `now`.
    pub(crate) fn apply(offset_ms: i64, now: Instant) -> u64 {
        millis(now).saturating_add_signed(offset_ms)
    }

    /// Returns the smallest possible difference from `other`: positive if this clock is ahead.
    pub(crate) fn ahead_of(self, other: Self) -> i64 {
        self.min_ms.saturating_sub(other.max_ms).max(0)
            + self.max_ms.saturating_sub(other.min_ms).min(0)
    }
}

/// The latest reading of each store's wall clock, and when it arrived. These clocks have no vote.
#[derive(Debug, Default)]
pub(crate) struct StoreClocks(BTreeMap<StoreId, (ClockOffset, Instant)>);

impl StoreClocks {
    /// Records a reading. A store takes each one after the response to its previous one.
    pub(crate) fn record(&mut self, store: StoreId, wall_ms: u64, now: Instant) {
        let previous = self.0.get(&store).map_or(Instant::default(), |(_, at)| *at);
        self.0.insert(store, (ClockOffset::between(wall_ms, previous, now), now));
    }

    /// Returns the readings that have not expired.
    pub(crate) fn recent(&self, now: Instant) -> impl Iterator<Item = (StoreId, ClockOffset)> {
        let recent = self.0.iter().filter(move |(_, it)| now.since(it.1) < STORE_READING_EXPIRY);
        recent.map(|(store, (offset, _))| (*store, *offset))
    }
}

fn millis(at: Instant) -> u64 {
    at.0 / 1_000_000
}
