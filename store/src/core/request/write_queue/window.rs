//! Sizes the *window*: the bytes of writes that a store lets into Raft at a time.
//!
//! After each *round* of completed writes, the window is scaled by the ratio of a target to the
//! time that they waited for the local disk. That wait includes the store's work as a follower, so
//! leaders that share disks need no agreement. The target grows with the delays that a smaller
//! window would not shorten: the fixed cost of an fsync, and the round trip to the followers.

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
/// The target grows by this many times the fixed cost of an fsync. A write waits for two fsyncs, so
/// that cost then takes less than a quarter of the disk's time.
const FIXED_COSTS: u32 = 8;
/// The target for the whole latency, which bounds the queues of slow followers and narrow links.
const MAX_LATENCY: Duration = Duration::from_secs(1);
/// The shortest round that may shrink the window, so that one slow fsync does not.
const MIN_SHRINK_ROUND: Duration = Duration::from_millis(100);
/// A window is forgotten if it is not used for this long, plus [`UNUSED_ROUND_TRIPS`].
const UNUSED_TIME: Duration = Duration::from_secs(1);
/// On a long link, a window takes longer to grow again and is therefore kept longer.
const UNUSED_ROUND_TRIPS: u32 = 400;
/// The shortest round trip is remembered for one to two such periods.
const ROUND_TRIP_PERIOD: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Window {
    bytes: usize,
    /// When a quarter of the window was last in use.
    used_at: Instant,
    /// The fixed cost of an fsync on the local disk.
    pub(super) fixed_cost: Duration,
    round: Round,
    last: Round,
    shortest_round_trip: RecentMinimum,
}

/// The least of the durations that were recorded in this period and the previous one.
#[derive(Debug, Default)]
struct RecentMinimum {
    period_start: Instant,
    current: Option<Duration>,
    previous: Option<Duration>,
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
        Self {
            bytes: INITIAL_BYTES,
            used_at: Instant::default(),
            fixed_cost: Duration::ZERO,
            round: Round::default(),
            last: Round::default(),
            shortest_round_trip: RecentMinimum::default(),
        }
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

    /// Records that a write has started, after which `running_bytes` are in Raft.
    pub(super) fn record_start(&mut self, running_bytes: usize, now: Instant) {
        // No write starts while a full window waits for a slow disk.
        let unused_for = now.since(self.used_at).saturating_sub(self.last.min_latency);
        if unused_for > UNUSED_TIME + self.last.round_trip * UNUSED_ROUND_TRIPS {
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

    fn end_round(&mut self, now: Instant) {
        let round = self.round;
        let fixed = self.fixed_cost * FIXED_COSTS;
        // A round's own round trip includes the queues of the followers' disks. A larger window
        // lengthens those, and would thus raise its own target.
        let round_trip = self.shortest_round_trip.record(round.round_trip, now);
        let target = MIN_TARGET + fixed + round_trip * 2;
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
            scaled(self.bytes).max(round.min_window())
        } else {
            return;
        };
        (self.last, self.round) = (round, Round { start: now, ..Round::default() });
    }
}

impl Round {
    fn min_window(&self) -> usize {
        ((self.min_latency.as_secs_f64() * MIN_RATE) as usize).clamp(MIN_BYTES.0, MIN_BYTES.1)
    }
}

impl RecentMinimum {
    /// Records a duration, and returns the minimum.
    fn record(&mut self, duration: Duration, now: Instant) -> Duration {
        let age = now.since(self.period_start);
        if age >= ROUND_TRIP_PERIOD {
            self.previous = self.current.take().filter(|_| age < ROUND_TRIP_PERIOD * 2);
            self.period_start = now;
        }
        let current = self.current.map_or(duration, |least| least.min(duration));
        self.current = Some(current);
        self.previous.map_or(current, |least| least.min(current))
    }
}

#[cfg(test)]
mod tests {
    use quorate_consensus::worker::DiskLoad;

    use super::*;

    /// Three leaders keep their windows full on one disk, whose fsyncs have slowed from 1 ms to
    /// `fsync_ms`. Returns the kB/s and the mean latency in the second of two minutes.
    fn run(bytes: usize, disk_kb: usize, fsync_ms: u64, probes_queue: bool) -> (usize, u64) {
        let mut leaders = [(); 3].map(|()| (Window::new(), 0));
        let disk = DiskLoad::default();
        disk.record_probe(Duration::from_millis(1), Instant::default());
        let (mut queued, mut syncing) = (Vec::<(usize, u64)>::new(), Vec::<(usize, u64)>::new());
        let (mut synced_at, mut probe, mut latencies) = (0, None::<(u64, u64)>, Vec::new());
        for ms in 0..120_000 {
            let now = Instant::from_millis(ms);
            if ms >= synced_at {
                for (leader, start) in syncing {
                    latencies.extend((ms >= 60_000).then_some(ms - start));
                    let ((window, running), start) =
                        (&mut leaders[leader], Instant::from_millis(start));
                    window.record_write(bytes, start, now.since(start), now);
                    *running -= bytes;
                }
                syncing = std::mem::take(&mut queued);
                synced_at = ms + fsync_ms + (syncing.len() * bytes / disk_kb) as u64;
            }
            if let Some((start, end)) = probe.take_if(|(_, end)| ms >= *end) {
                disk.record_probe(Duration::from_millis(end - start), now);
            }
            for (leader, (window, running)) in leaders.iter_mut().enumerate() {
                window.fixed_cost = disk.fixed_cost();
                while *running < window.bytes() {
                    *running += bytes;
                    window.record_start(*running, now);
                    queued.push((leader, ms));
                }
            }
            if ms % 250 == 0 {
                let backlog = synced_at - ms + (queued.len() * bytes / disk_kb) as u64;
                probe.get_or_insert((ms, ms + fsync_ms + if probes_queue { backlog } else { 0 }));
            }
        }
        (latencies.len() * bytes / 60_000, latencies.iter().sum::<u64>() / latencies.len() as u64)
    }

    #[test]
    fn fsyncs_that_have_become_slow_still_carry_large_batches() {
        for bytes in [2_000, 100_000] {
            for (fsync_ms, probes_queue) in [(20, false), (100, false), (100, true)] {
                let (kb, latency) = run(bytes, 20_000, fsync_ms, probes_queue);
                assert!(
                    kb > 3_000 && latency < 8 * fsync_ms,
                    "{fsync_ms}: {kb} kB/s, {latency} ms"
                );
            }
        }
    }

    #[test]
    fn writes_keep_completing_however_slow_fsyncs_have_become() {
        for (bytes, fsync_ms) in [(2_000, 300), (100_000, 300), (2_000, 800), (100_000, 2_000)] {
            let (kb, _) = run(bytes, 20_000, fsync_ms, true);
            assert!(kb >= 60, "{bytes} bytes, {fsync_ms} ms: {kb} kB/s");
        }
    }

    #[test]
    fn probes_that_wait_behind_the_log_do_not_sustain_its_queue() {
        for (bytes, disk_kb) in [(2_000, 500), (100_000, 500), (100_000, 2_000), (1_000_000, 8_000)]
        {
            let (kb, latency) = run(bytes, disk_kb, 1, true);
            let least = (3 * bytes / disk_kb) as u64;
            assert!(
                kb > disk_kb * 9 / 10 && latency < 100 + least * 3 / 2,
                "{kb} kB/s, {latency} ms"
            );
        }
    }

    /// Runs rounds from `now` until `end`. Each fills the window, and waits for a disk of 2 MB/s and
    /// then for the `round_trip` that follows from that wait. Returns the last wait for the disk.
    fn fill(
        window: &mut Window,
        now: &mut Instant,
        end_ms: u64,
        round_trip: impl Fn(Duration) -> Duration,
    ) -> Duration {
        let mut disk_wait = Duration::ZERO;
        while *now < Instant::from_millis(end_ms) {
            let start = *now;
            let bytes = window.bytes();
            window.record_start(bytes, start);
            disk_wait = Duration::from_micros(bytes as u64 / 2);
            *now = start + disk_wait + round_trip(disk_wait);
            window.record_write(bytes, start, disk_wait, *now);
        }
        disk_wait
    }

    #[test]
    fn the_followers_queues_do_not_count_as_a_round_trip_but_a_longer_link_does() {
        let mut window = Window::new();
        let mut now = Instant::default();
        fill(&mut window, &mut now, 1_000, |_| Duration::from_millis(1));
        let wait = fill(&mut window, &mut now, 15_000, |disk_wait| disk_wait);
        assert!(wait < Duration::from_millis(30), "{wait:?}");
        let wait = fill(&mut window, &mut now, 45_000, |_| Duration::from_millis(150));
        assert!(wait > Duration::from_millis(300), "{wait:?}");
    }
}
