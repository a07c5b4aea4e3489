//! Records completed requests in the metrics, and logs the slow ones with their [`Timeline`].
//!
//! The `tracing` span of a request is created only once the request is known to be slow
//! (`docs/adr/0072-slow-request-log.md`). Values are never logged.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_consensus::time::Instant;
use quorate_proto::RegionId;
use quorate_proto::rate_limit::{Rate, TokenBucket};

use super::logged_key::LoggedKey;
use super::timeline::{Stage, Timeline};
use super::{RequestHandler, response_accounting};
use crate::core::request::{RequestKind, RequestResult};
use crate::metrics::RequestOutcome;

/// The `tracing` target, which a filter in `log.level` can name.
const TARGET: &str = "slow_request";
/// The limit on log lines. Requests beyond it are only counted.
const LINES: Rate = Rate { per_second: 2.0, burst: 20.0 };

/// Describes a request in metrics and logs.
#[derive(Debug, Clone, Copy)]
pub(super) struct RequestSummary {
    pub(super) kind: RequestKind,
    /// The request's region, or 0 until the request has had to wait.
    pub(super) region: RegionId,
    pub(super) key: LoggedKey,
    pub(super) arrival: Instant,
}

/// The threshold and rate limit of the slow-request log.
pub(crate) struct SlowLog {
    threshold_ns: AtomicU64,
    limiter: Mutex<LineLimiter>,
}

impl RequestHandler {
    /// Records a completed request. `at` is its time of completion, if the clock was read.
    #[inline]
    pub(super) fn record_completion(
        &self,
        request: &RequestSummary,
        result: &RequestResult,
        timeline: &Timeline,
        at: Option<Instant>,
    ) {
        let outcome = response_accounting::outcome(result);
        self.metrics.record_request(request.kind, outcome, at.map(|at| at.since(request.arrival)));
        let end = at.unwrap_or(timeline.since());
        if self.slow_log.is_slow(request.kind, end.0.saturating_sub(request.arrival.0)) {
            self.metrics.slow_requests.add(1);
            self.slow_log.write(request, outcome, *timeline, end);
        }
    }
}

impl SlowLog {
    pub(super) fn disabled() -> Self {
        Self { threshold_ns: AtomicU64::new(u64::MAX), limiter: Mutex::new(LineLimiter::NEW) }
    }

    /// Sets the latency from which requests are logged. 0 disables the log.
    pub(crate) fn set_threshold_ms(&self, millis: u64) {
        let nanos = if millis == 0 { u64::MAX } else { millis.saturating_mul(1_000_000) };
        self.threshold_ns.store(nanos, Ordering::Relaxed);
    }

    fn is_slow(&self, kind: RequestKind, nanos: u64) -> bool {
        // A watch is a long poll, so its latency says nothing about the store.
        nanos >= self.threshold_ns.load(Ordering::Relaxed) && kind != RequestKind::Watch
    }

    #[cold]
    fn write(
        &self,
        request: &RequestSummary,
        outcome: RequestOutcome,
        mut timeline: Timeline,
        end: Instant,
    ) {
        let Some(suppressed) = self.limiter.lock().admit(end) else { return };
        timeline.enter(Stage::Execute, end);
        let millis = |duration: Duration| duration.as_micros() as f64 / 1e3;
        let spent = |stage| timeline.spent(stage).map(millis);
        let span = tracing::warn_span!(
            target: TARGET,
            "request",
            kind = %request.kind.name(),
            region = (request.region != RegionId(0)).then_some(display(request.region)),
            key = request.key.text().map(display),
            outcome = %outcome.name(),
        );
        let _entered = span.enter();
        tracing::warn!(
            target: TARGET,
            total_ms = millis(end.since(request.arrival)),
            execute_ms = spent(Stage::Execute),
            admission_ms = spent(Stage::Admission),
            queue_ms = spent(Stage::Queue),
            latch_ms = spent(Stage::Latch),
            lock_ms = spent(Stage::Lock),
            timestamp_ms = spent(Stage::Timestamp),
            fsync_ms = spent(Stage::Fsync),
            quorum_ms = spent(Stage::Quorum),
            apply_ms = spent(Stage::Apply),
            read_index_ms = spent(Stage::ReadIndex),
            disk_read_ms = spent(Stage::DiskRead),
            resume_ms = spent(Stage::Resume),
            unknown_ms = spent(Stage::Unknown),
            suppressed = (suppressed > 0).then_some(suppressed),
            "slow request"
        );
    }
}

struct LineLimiter {
    bucket: TokenBucket,
    suppressed: u64,
}

impl LineLimiter {
    const NEW: Self = Self { bucket: TokenBucket::FULL, suppressed: 0 };

    /// If a line may be written, returns the number of lines suppressed since the previous one.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.bucket.tokens(LINES, now) < 1.0 {
            self.suppressed += 1;
            return None;
        }
        self.bucket.take(LINES, 1.0, now);
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_beyond_the_limit_are_counted_in_the_next_line() {
        let mut limiter = LineLimiter::NEW;
        let mut admit = |millis| limiter.admit(Instant::from_millis(millis));
        assert_eq!((0..100).filter_map(|_| admit(0)).count(), 20);
        assert_eq!([1_000; 3].map(admit), [Some(80), Some(0), None]);
    }

    #[test]
    fn the_threshold_exempts_watches_and_can_be_disabled() {
        let log = SlowLog::disabled();
        for (threshold_ms, is_slow) in [(5, true), (6, false), (0, false), (u64::MAX, false)] {
            log.set_threshold_ms(threshold_ms);
            assert_eq!(log.is_slow(RequestKind::Get, 5_000_000), is_slow, "{threshold_ms}");
            assert!(!log.is_slow(RequestKind::Watch, 5_000_000));
        }
    }
}
