//! Spaces the rounds of a feed that has no backlog, which trades latency for CPU.
//!
//! The interval limits only the average rate, like a token bucket. So a feed with occasional writes
//! reads each of them at once, and a busy feed reads in batches.

use std::time::{Duration, Instant};

/// Lower bound of the average time between two rounds.
pub(super) const ROUND_INTERVAL: Duration = Duration::from_millis(10);
/// Time between two rounds while nothing changes, or while the feed is blocked.
pub(super) const IDLE_INTERVAL: Duration = Duration::from_millis(200);
/// Upper bound of an [`idle_pause`].
const MAX_IDLE_PAUSE: Duration = Duration::from_secs(6);
/// Minimum time between any two rounds.
const MIN_INTERVAL: Duration = Duration::from_millis(2);
/// Slow rounds indicate busy stores. The interval then grows to this multiple of a round's average
/// duration, up to [`BUSY_INTERVAL`], which leaves more CPU to writers.
const ROUND_TIME_MULTIPLIER: u32 = 6;
const BUSY_INTERVAL: Duration = Duration::from_millis(35);
/// Replaces [`BUSY_INTERVAL`] if the consumer has asked for low latency. Rounds may then also be
/// closer than [`ROUND_INTERVAL`].
const LOW_LATENCY_INTERVAL: Duration = Duration::from_millis(15);
/// Added to the intervals for each region, because a round checks them all.
const INTERVAL_PER_REGION: Duration = Duration::from_micros(20);
/// How much unused time a feed may spend on early rounds.
const MAX_CREDIT: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct Pacer {
    pub(super) is_low_latency: bool,
    /// For how long the feed has not advanced. Frequent rounds do not help against a lock that stays.
    pub(super) stalled: Duration,
    /// A moving average of the time that the reads of a round take.
    round_time: Duration,
    credit: Duration,
    last_start: Option<Instant>,
}

/// When the next round may start.
pub(super) struct Pause {
    /// The time for a round that the consumer has requested.
    pub(super) earliest: Instant,
    /// The time for any other round, unless `earliest` is later.
    pub(super) due: Instant,
    /// True if rounds have been so frequent that the next will probably find changes.
    pub(super) is_busy: bool,
}

impl Pacer {
    pub(super) fn on_reads(&mut self, duration: Duration) {
        self.round_time = (self.round_time * 7 + duration) / 8;
    }

    /// Accounts for a round of `regions` regions, and returns the pause that follows it.
    pub(super) fn pause_after(&mut self, started_at: Instant, regions: usize) -> Pause {
        let extra = INTERVAL_PER_REGION * regions as u32;
        let scaled = self.round_time * ROUND_TIME_MULTIPLIER;
        let (shortest, longest) = match self.is_low_latency {
            true => (self.stalled.clamp(MIN_INTERVAL, ROUND_INTERVAL), LOW_LATENCY_INTERVAL),
            false => (ROUND_INTERVAL, BUSY_INTERVAL),
        };
        let interval = scaled.clamp(shortest, longest) + extra;
        let earned = self.last_start.replace(started_at).map_or(MAX_CREDIT, |it| started_at - it);
        self.credit = (self.credit + earned).saturating_sub(interval).min(MAX_CREDIT);
        Pause {
            earliest: started_at + MIN_INTERVAL + extra,
            due: started_at + interval.saturating_sub(self.credit),
            is_busy: self.credit < interval,
        }
    }
}

/// Returns how long a quiet feed waits for a change before it reads anyway. The pause grows with the
/// `long_polls` of its client, whose quiet feeds thus make about 500 such reads a second. It is
/// random then, so that feeds that were opened together do not read together.
pub(super) fn idle_pause(long_polls: u64, random: impl FnOnce() -> u64) -> Duration {
    let mean_ms = 2 * long_polls;
    if Duration::from_millis(mean_ms) <= IDLE_INTERVAL {
        return IDLE_INTERVAL;
    }
    Duration::from_millis(mean_ms / 2 + random() % mean_ms).min(MAX_IDLE_PAUSE)
}

#[cfg(test)]
#[path = "pacer_tests.rs"]
mod tests;
