//! Records the time and latency of each acknowledged write, by key range. Does no IO.

use std::time::Duration;

use hdrhistogram::Histogram;

/// Maximum recorded latency, in microseconds.
const MAX_MICROS: u64 = 60_000_000;

/// One acknowledged write.
#[derive(Clone, Copy, Debug)]
struct AcknowledgedWrite {
    range: u16,
    /// Time of the acknowledgement, since the start of the load.
    at: Duration,
    took_micros: u32,
}

/// All acknowledged writes, in the order of their responses.
#[derive(Clone, Debug, Default)]
pub struct WriteTimeline {
    written: Vec<AcknowledgedWrite>,
    ranges: u16,
}

/// The write rate and latencies in a time window.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct WriteStats {
    /// Writes per second.
    pub rate: f64,
    /// Median latency.
    pub p50: Duration,
    /// 99th percentile latency.
    pub p99: Duration,
}

impl WriteTimeline {
    /// Creates a timeline for this many key ranges.
    pub(crate) fn new(ranges: usize) -> Self {
        Self { written: Vec::new(), ranges: u16::try_from(ranges).unwrap_or(u16::MAX) }
    }
    /// Records an acknowledged write.
    pub(crate) fn record(&mut self, range: u16, at: Duration, took: Duration) {
        let took_micros = u32::try_from(took.as_micros()).unwrap_or(u32::MAX);
        self.written.push(AcknowledgedWrite { range, at, took_micros });
    }
    /// Returns the writes from `from` to `to` inclusive. Uses binary search, so that the caller
    /// holds the timeline's lock only briefly, even after a long run.
    fn between(&self, from: Duration, to: Duration) -> &[AcknowledgedWrite] {
        let first = self.written.partition_point(|written| written.at < from);
        let last = self.written.partition_point(|written| written.at <= to);
        &self.written[first..last.max(first)]
    }
    /// Returns the number of writes to each key range after a given time.
    pub fn writes_after(&self, after: Duration) -> Vec<usize> {
        let mut writes = vec![0; usize::from(self.ranges)];
        for written in self.written.iter().rev().take_while(|written| written.at > after) {
            if let Some(count) = writes.get_mut(usize::from(written.range)) {
                *count += 1;
            }
        }
        writes
    }
    /// Returns the longest time in the window that a key range went unwritten, and that range's
    /// index.
    pub fn longest_gap(&self, from: Duration, to: Duration) -> (Duration, usize) {
        self.longest_gap_of(|_| true, from, to)
    }
    /// Like [`Self::longest_gap`], but only for the key ranges for which `include` returns true.
    pub fn longest_gap_of(
        &self,
        include: impl Fn(usize) -> bool,
        from: Duration,
        to: Duration,
    ) -> (Duration, usize) {
        let mut last = vec![from; usize::from(self.ranges)];
        let mut longest = (Duration::ZERO, 0);
        let inside = self.between(from, to).iter();
        let inside = inside.filter(|written| include(usize::from(written.range)));
        for AcknowledgedWrite { range, at, .. } in inside {
            let range = usize::from(*range);
            let Some(last) = last.get_mut(range) else { continue };
            longest = longest.max((at.saturating_sub(*last), range));
            *last = (*last).max(*at);
        }
        for (range, last) in last.into_iter().enumerate().filter(|(range, _)| include(*range)) {
            longest = longest.max((to.saturating_sub(last), range));
        }
        longest
    }
    /// Returns the write rate and latencies in a time window.
    pub fn stats(&self, from: Duration, to: Duration) -> WriteStats {
        let mut histogram = Histogram::<u64>::new_with_max(MAX_MICROS, 3).ok();
        let mut count = 0u32;
        for written in self.between(from, to) {
            count += 1;
            if let Some(histogram) = &mut histogram {
                histogram.saturating_record(u64::from(written.took_micros).max(1));
            }
        }
        let seconds = to.saturating_sub(from).as_secs_f64().max(1e-9);
        let at = |quantile| {
            let micros =
                histogram.as_ref().map_or(0, |histogram| histogram.value_at_quantile(quantile));
            Duration::from_micros(micros)
        };
        WriteStats { rate: f64::from(count) / seconds, p50: at(0.5), p99: at(0.99) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn millis(number: u64) -> Duration {
        Duration::from_millis(number)
    }

    #[test]
    fn gaps_are_per_key_range_and_include_the_window_end() {
        let mut timeline = WriteTimeline::new(2);
        let (first, second) = ([10, 20, 30, 40, 500], [15, 300, 480]);
        let mut all: Vec<(u64, u16)> = first.map(|at| (at, 0)).into();
        all.extend(second.map(|at| (at, 1)));
        // In response order, as a load records them.
        all.sort_unstable();
        for (at, range) in all {
            timeline.record(range, millis(at), millis(1 + u64::from(range)));
        }
        assert_eq!(timeline.longest_gap(millis(0), millis(510)), (millis(460), 0));
        assert_eq!(timeline.longest_gap(millis(0), millis(45)), (millis(30), 1));
        assert_eq!(timeline.longest_gap(millis(490), millis(2_000)), (millis(1_510), 1));
        assert_eq!(timeline.longest_gap_of(|range| range == 1, millis(0), millis(510)).1, 1);
        assert_eq!(timeline.longest_gap_of(|_| false, millis(0), millis(510)).0, millis(0));
        assert_eq!(timeline.writes_after(millis(15)), [4, 2]);
    }

    #[test]
    fn stats_cover_only_the_window() {
        let mut timeline = WriteTimeline::new(1);
        (1..=1_000).for_each(|at| timeline.record(0, millis(at), Duration::from_micros(at)));
        let stats = timeline.stats(millis(501), millis(1_000));
        assert_eq!((stats.rate.round(), stats.p50), (1_002.0, Duration::from_micros(750)));
        assert_eq!(timeline.stats(millis(5_000), millis(6_000)).rate, 0.0);
    }
}
