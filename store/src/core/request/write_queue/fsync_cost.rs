//! Estimates from the disk probe how much of a write's wait a smaller window would not shorten.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

/// The delay is this many probe latencies. A write waits for two fsyncs, so their fixed cost
/// then takes less than a quarter of the disk's time.
const PROBE_FACTOR: u32 = 8;
/// Number of disk probes of which the fastest counts. Others may have queued behind log writes.
const PROBES: usize = 8;
/// How far the recent probes count in full above the fastest one ever. On a disk that serves requests in
/// order, all probes wait behind the log, so the target would grow with the queue that it limits.
const MAX_PROBE_RISE: Duration = Duration::from_millis(10);
/// A further rise up to this counts one and a half times: for the running fsync's rest, and for the
/// write's own. That keeps the window open on a disk whose fsyncs have all become slow. Counting it
/// twice would sustain a queue that the probes wait in.
const MAX_SLOWDOWN: Duration = Duration::from_millis(200);
/// If this many probes in a row are evenly slow although the window is minimal, it is not their cause.
const CONFIRMING_PROBES: usize = 4;
/// Uneven probes may have waited for a draining queue, so more of them must take at least this long.
const MIN_UNEVEN_LATENCY: Duration = Duration::from_millis(250);
const UNEVEN_PROBES: usize = 32;
/// The latencies that can be confirmed. Above them, a trial of a larger window could cause timeouts.
const CONFIRMED_LATENCIES: Range<Duration> = Duration::from_millis(100)..Duration::from_secs(1);
/// A confirmed latency counts this many times, until a larger window raises it by a quarter.
const CONFIRMED_FACTOR: u32 = 3;
/// If it rises by three quarters, the disk seems to lack bandwidth, and the next trial waits for this
/// many probes, unless the rise outlasts the larger window.
const PAUSED_PROBES: usize = 64;

#[derive(Debug)]
pub(super) struct FsyncCost {
    /// Newest first.
    probes: VecDeque<Duration>,
    fastest: Duration,
    /// Number of probes since the window became minimal.
    minimal_probes: usize,
    /// The fastest of the last confirming probes, and of all later ones.
    confirmed: Duration,
    /// The latency up to which nothing is confirmed, and for how many more probes.
    refuted: Option<(Duration, usize)>,
}

impl FsyncCost {
    pub(super) fn new() -> Self {
        let (probes, minimal_probes, confirmed, refuted) = Default::default();
        Self { probes, fastest: Duration::MAX, minimal_probes, confirmed, refuted }
    }

    /// Records a probe. `is_minimal` means that a smaller window would not reduce the store's writes.
    pub(super) fn record_probe(&mut self, latency: Duration, is_minimal: bool) {
        self.probes.truncate(PROBES - 1);
        self.probes.push_front(latency);
        self.fastest = self.fastest.min(latency);
        self.minimal_probes = if is_minimal { self.minimal_probes + 1 } else { 0 };
        self.refuted = self.refuted.and_then(|(it, probes)| Some((it, probes.checked_sub(1)?)));
        self.confirmed = self.confirmed.min(latency);
        let (least, limit) = (self.fastest_of(PROBES), self.confirmed * 7 / 4);
        // A wait behind the log varies with each probe's phase.
        let is_steady = self.probes.iter().all(|it| *it <= least * 5 / 4);
        let is_fixed = (is_steady && self.minimal_probes >= CONFIRMING_PROBES)
            || (least >= MIN_UNEVEN_LATENCY && self.minimal_probes >= UNEVEN_PROBES);
        if is_fixed && self.refuted.is_none_or(|it| least > it.0) {
            self.confirmed = least;
        } else if !is_minimal
            && CONFIRMED_LATENCIES.contains(&self.confirmed)
            && self.current() > limit
        {
            (self.confirmed, self.refuted) = (Duration::ZERO, Some((limit, PAUSED_PROBES)));
        }
    }

    /// Returns the part of the window's targets that allows for the fixed cost of fsyncs.
    pub(super) fn delay(&self) -> Duration {
        let probe = self.fastest_of(PROBES);
        let trusted = probe.min(self.fastest.saturating_add(MAX_PROBE_RISE));
        let delay = trusted * PROBE_FACTOR + (probe - trusted).min(MAX_SLOWDOWN) * 3 / 2;
        let is_confirmed = CONFIRMED_LATENCIES.contains(&self.confirmed)
            && self.current() <= self.confirmed * 5 / 4;
        if is_confirmed { delay.max(self.confirmed * CONFIRMED_FACTOR) } else { delay }
    }

    /// Returns the latency now, ignoring a single slow probe.
    fn current(&self) -> Duration {
        self.fastest_of(2)
    }

    fn fastest_of(&self, newest: usize) -> Duration {
        self.probes.iter().take(newest).min().copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rise_is_blamed_on_the_window_only_if_it_ends_with_it() {
        for (last_ms, is_confirmed) in [(300, false), (600, true)] {
            let mut cost = FsyncCost::new();
            for (ms, is_minimal) in [(1, true), (300, true), (600, false), (last_ms, true)] {
                (0..PROBES).for_each(|_| cost.record_probe(Duration::from_millis(ms), is_minimal));
            }
            assert_eq!(cost.delay() > Duration::from_millis(2 * last_ms), is_confirmed);
        }
    }
}
