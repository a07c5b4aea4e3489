//! Throttles a background client, such as a backup, to protect foreground latency.
//!
//! While there is foreground load, the client's service time is limited to a share of all cores'
//! time. A share of one full core or more disables throttling. Service time runs from request to
//! response, so a store that is short of disk bandwidth or CPU throttles harder. Unused time does
//! not accumulate, because bursts would hurt foreground requests.

use std::time::Duration;

use quorate_consensus::time::Instant;

/// How long after foreground work the store still counts as busy.
const BUSY_WINDOW: Duration = Duration::from_secs(1);
/// Maximum pause, well below the timeout after which clients retry.
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// The throttle of one request stream.
#[derive(Debug)]
pub(crate) struct BackgroundThrottle {
    /// The allowed service time, in percent of one core.
    share: u32,
    /// The foreground work counter at the last check.
    foreground_work: u64,
    busy_until: Instant,
    /// Start of the current service period, if requests are in progress.
    since: Option<Instant>,
    paused_until: Instant,
}

impl BackgroundThrottle {
    /// Allows `percent` of `cores`. `foreground_work` is a running count of the store's
    /// other requests and applied log entries. Any increase marks the store as busy.
    pub(crate) fn new(percent: u8, cores: u32, foreground_work: u64) -> Self {
        let share = u32::from(percent).saturating_mul(cores).clamp(1, 100);
        Self {
            share,
            foreground_work,
            busy_until: Instant(0),
            since: None,
            paused_until: Instant(0),
        }
    }

    /// Records that the store has started to serve requests.
    pub(crate) fn on_request(&mut self, now: Instant) {
        self.since.get_or_insert(now);
    }

    /// Records that responses were sent; `more` means that requests are still in progress.
    pub(crate) fn on_response(&mut self, now: Instant, foreground_work: u64, more: bool) {
        if std::mem::replace(&mut self.foreground_work, foreground_work) < foreground_work {
            self.busy_until = now + BUSY_WINDOW;
        }
        let since = std::mem::replace(&mut self.since, more.then_some(now));
        if let Some(since) = since.filter(|_| now < self.busy_until) {
            let pause = now.since(since) * (100 - self.share) / self.share;
            self.paused_until = (self.paused_until.max(now) + pause).min(now + MAX_PAUSE);
        }
    }

    /// Returns how long to wait before accepting more requests.
    pub(crate) fn required_pause(&self, now: Instant) -> Duration {
        self.paused_until.since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Serves a request from `from` to `to` and returns the resulting pause, all in milliseconds.
    fn serve(
        throttle: &mut BackgroundThrottle,
        (from, to): (u64, u64),
        foreground_work: u64,
    ) -> u128 {
        throttle.on_request(Instant::from_millis(from));
        throttle.on_response(Instant::from_millis(to), foreground_work, false);
        throttle.required_pause(Instant::from_millis(to)).as_millis()
    }

    #[test]
    fn throttles_only_under_foreground_load() {
        let throttle = &mut BackgroundThrottle::new(5, 2, 70);
        assert_eq!(serve(throttle, (10, 12), 70), 0, "no foreground load");
        assert_eq!(serve(throttle, (12, 14), 71), 18);
        assert_eq!(serve(throttle, (900, 901), 71), 9, "idle time is not saved up");
        assert_eq!(serve(throttle, (1_020, 1_022), 71), 0, "the foreground load has ended");
        assert_eq!(serve(throttle, (2_000, 60_000), 72), 500, "the pause after a stall is capped");
    }

    #[test]
    fn share_is_clamped_to_between_one_percent_and_one_core() {
        assert_eq!(serve(&mut BackgroundThrottle::new(5, 32, 0), (1, 9), 1), 0);
        assert_eq!(serve(&mut BackgroundThrottle::new(255, u32::MAX, 0), (1, 9), 1), 0);
        assert_eq!(serve(&mut BackgroundThrottle::new(0, 2, 0), (1, 2), 1), 99);
    }

    #[test]
    fn requests_that_overlap_count_once() {
        let throttle = &mut BackgroundThrottle::new(10, 1, 0);
        throttle.on_request(Instant::from_millis(10));
        throttle.on_response(Instant::from_millis(11), 1, true);
        assert_eq!(serve(throttle, (12, 13), 1), 25, "2 ms of the 27 ms pause have passed");
    }
}
