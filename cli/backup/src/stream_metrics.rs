//! The state of a running stream, for its metrics.

use std::time::{Duration, Instant};

use quorate_proto::Tso;

/// The metric values of a running stream (continuous backup).
pub struct StreamMetrics {
    /// How far the stored change log is behind the cluster, and when that was measured. The
    /// exported lag keeps growing while the stream is stuck.
    lag: (Duration, Instant),
    /// Whether the change log has a full backup to restore from.
    pub has_base: bool,
    /// Bytes of log segments written.
    pub written_bytes: u64,
    /// When the stream last found a gap, in Unix milliseconds, or 0.
    pub last_gap_ms: u64,
}

impl Default for StreamMetrics {
    fn default() -> Self {
        let lag = (Duration::ZERO, Instant::now());
        Self { lag, has_base: false, written_bytes: 0, last_gap_ms: 0 }
    }
}

impl StreamMetrics {
    /// Returns the time since the end of the stored change log.
    pub fn lag(&self) -> Duration {
        self.lag.0 + self.lag.1.elapsed()
    }

    /// Records the lag between `until`, the end of the stored log, and `now`, which was placement's
    /// time at `instant`.
    pub(crate) fn set_lag(&mut self, until: Tso, now: Tso, instant: Instant) {
        self.lag =
            (Duration::from_millis(now.physical_ms().saturating_sub(until.physical_ms())), instant);
    }
}
