//! The production clock.

use std::time::{Duration, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

use crate::time::Instant;

/// Returns the monotonic time. On Linux it includes time spent suspended (`CLOCK_BOOTTIME`),
/// because a lease must expire while the machine is suspended.
pub fn now() -> Instant {
    let time = clock_gettime(CLOCK);
    // Add 1 because `Instant(0)` is reserved for "never".
    Instant((time.tv_sec as u64) * 1_000_000_000 + time.tv_nsec as u64 + 1)
}

/// Returns the wall clock time since the Unix epoch. It may jump in either direction.
pub fn wall_clock() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Returns [`wall_clock`] in milliseconds.
pub fn wall_ms() -> u64 {
    u64::try_from(wall_clock().as_millis()).unwrap_or(u64::MAX)
}

#[cfg(target_os = "linux")]
const CLOCK: ClockId = ClockId::Boottime;
#[cfg(not(target_os = "linux"))]
const CLOCK: ClockId = ClockId::Monotonic;
