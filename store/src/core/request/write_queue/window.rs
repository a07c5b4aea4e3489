//! Sizes the *window*: the bytes of writes that a store lets into Raft at a time.
//!
//! After each *round* of completed writes, the window is scaled by the ratio of a target to the
//! time that they waited for the local disk. That wait includes the store's work as a follower, so
//! leaders that share disks need no agreement. The target grows with the delays that a smaller
//! window would not shorten: the fixed cost of an fsync, and the round trip to the followers.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_consensus::time::Instant;

/// The window does not shrink below what this many bytes per second need, within [`MIN_BYTES`]. Small
/// writes then still share an fsync, even if it is slow for a reason that the probe does not see. A disk
/// writes six times as much for three leaders, and one that cannot would keep a long queue.
const MIN_RATE: f64 = 48.0 * 1_024.0;
/// The bounds of the smallest window.
const MIN_BYTES: (usize, usize) = (6 << 10, 64 << 10);
/// The window of a store that has no recent measurements.
pub(super) const INITIAL_BYTES: usize = 256 << 10;
/// Added in each round, so that the windows of competing leaders converge.
const STEP_BYTES: usize = 1 << 10;
/// The largest factor by which a round grows or shrinks the window.
const MAX_FACTOR: f64 = 8.0;
/// The target on a disk without fixed costs and a link without delay.
const MIN_TARGET: Duration = Duration::from_millis(15);
/// The target includes this many probe latencies. A write waits for two fsyncs, so their fixed cost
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
/// The target for the whole latency, which bounds the queues of slow followers and narrow links.
const MAX_LATENCY: Duration = Duration::from_secs(1);
/// The shortest round that may shrink the window, so that one slow fsync does not.
const MIN_SHRINK_ROUND: Duration = Duration::from_millis(100);
/// A window is forgotten if it is not used for this long, plus [`UNUSED_ROUND_TRIPS`].
const UNUSED_TIME: Duration = Duration::from_secs(1);
/// On a long link, a window takes longer to grow again and is therefore kept longer.
const UNUSED_ROUND_TRIPS: u32 = 400;

#[derive(Debug)]
pub(super) struct Window {
    bytes: usize,
    /// When a quarter of the window was last in use.
    used_at: Instant,
    probes: VecDeque<Duration>,
    fastest_probe: Duration,
    round: Round,
    last: Round,
}

/// The writes that completed since the window was last adjusted.
#[derive(Debug, Default, Clone, Copy)]
struct Round {
    start: Instant,
    /// When the first of them started.
    first_start: Instant,
    bytes: usize,
    /// The most bytes that were in Raft at once.
    peak_bytes: usize,
    writes: u32,
    total_latency: Duration,
    total_disk_wait: Duration,
    min_latency: Duration,
    /// The least time that a write took besides its wait for the local disk.
    round_trip: Duration,
}

impl Window {
    pub(super) fn new() -> Self {
        let (used_at, probes, round, last) = Default::default();
        Self { bytes: INITIAL_BYTES, used_at, probes, fastest_probe: Duration::MAX, round, last }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the mean latency of the last round's writes.
    pub(super) fn latency(&self) -> Duration {
        self.last.total_latency / self.last.writes.max(1)
    }

    /// Returns the latency of the last round's fastest write.
    pub(super) fn min_latency(&self) -> Duration {
        self.last.min_latency
    }

    pub(super) fn record_probe(&mut self, latency: Duration) {
        self.probes.truncate(PROBES - 1);
        self.fastest_probe = self.fastest_probe.min(latency);
        self.probes.push_front(latency);
    }

    /// Records that a write has started, after which `running_bytes` are in Raft.
    pub(super) fn record_start(&mut self, running_bytes: usize, now: Instant) {
        if now.since(self.used_at) > UNUSED_TIME + self.last.round_trip * UNUSED_ROUND_TRIPS {
            self.bytes = self.bytes.min(INITIAL_BYTES.max(running_bytes));
        }
        if running_bytes >= self.bytes / 4 {
            self.used_at = now;
        }
        self.round.peak_bytes = self.round.peak_bytes.max(running_bytes);
    }

    /// Records a write that was logged and applied.
    pub(super) fn record_write(
        &mut self,
        bytes: usize,
        start: Instant,
        disk_wait: Duration,
        now: Instant,
    ) {
        let (round, latency) = (&mut self.round, now.since(start));
        // An earlier write shows the effect of the previous window.
        if start < round.start {
            return;
        }
        let round_trip = latency.saturating_sub(disk_wait);
        if round.writes == 0 {
            (round.first_start, round.min_latency, round.round_trip) = (start, latency, round_trip);
        }
        round.writes += 1;
        round.bytes += bytes;
        round.total_latency += latency;
        round.total_disk_wait += disk_wait;
        round.min_latency = round.min_latency.min(latency);
        round.round_trip = round.round_trip.min(round_trip);
        // The first writes of a burst find an idle disk, so wait for the others, unless they are stuck.
        let length = now.since(round.first_start);
        if length >= MIN_TARGET && (round.bytes >= round.peak_bytes || length >= latency * 3) {
            self.end_round(now);
        }
    }

    /// Returns the part of the targets that allows for the fixed cost of fsyncs.
    fn fixed_delay(&self) -> Duration {
        let Some(&probe) = self.probes.iter().min() else { return Duration::ZERO };
        let trusted = probe.min(self.fastest_probe + MAX_PROBE_RISE);
        trusted * PROBE_FACTOR + (probe - trusted).min(MAX_SLOWDOWN) * 3 / 2
    }

    fn end_round(&mut self, now: Instant) {
        let round = self.round;
        let fixed = self.fixed_delay();
        let target = MIN_TARGET + fixed + round.round_trip * 2;
        // The fastest write counts, because one region's slow followers must not limit the others.
        let factor = target
            .div_duration_f64(round.total_disk_wait / round.writes)
            .min((MAX_LATENCY + fixed).div_duration_f64(round.min_latency))
            .clamp(1.0 / MAX_FACTOR, MAX_FACTOR);
        let scaled = |bytes: usize| (bytes as f64 * factor) as usize + STEP_BYTES;
        self.bytes = if factor >= 1.0 {
            // Only the part of the window that was used is known to be safe.
            self.bytes.max(scaled(round.peak_bytes))
        } else if now.since(round.first_start) >= MIN_SHRINK_ROUND {
            let min = (round.min_latency.as_secs_f64() * MIN_RATE) as usize;
            scaled(self.bytes).max(min.clamp(MIN_BYTES.0, MIN_BYTES.1))
        } else {
            return;
        };
        (self.last, self.round) = (round, Round { start: now, ..Round::default() });
    }
}
