//! The production clock.

use std::time::{Duration, UNIX_EPOCH};

use crate::time::Instant;

/// Returns the monotonic time. On Linux it includes time spent suspended (`CLOCK_BOOTTIME`),
/// because a lease must expire while the machine is suspended.
pub fn now() -> Instant {
    // rustix would bypass libc, which tests override to simulate a suspended machine.
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is to a valid timespec that outlives the call.
    let status = unsafe { libc::clock_gettime(CLOCK, &mut time) };
    assert_eq!(status, 0, "clock_gettime failed for the monotonic clock");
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
const CLOCK: libc::clockid_t = libc::CLOCK_BOOTTIME;
#[cfg(not(target_os = "linux"))]
const CLOCK: libc::clockid_t = libc::CLOCK_MONOTONIC;
