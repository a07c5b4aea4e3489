//! Records completed requests in the metrics, and logs the slow ones with their [`Timeline`].
//!
//! The `tracing` span of a request is created only once the request is known to be slow
//! (`docs/design/health.md#slow-requests`). Values are never logged. A dedicated thread writes the
//! lines, so that a hung log disk or a full pipe does not block the network threads. The last
//! lines are also kept in memory, for the console.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crossbeam_channel::Sender;
use parking_lot::Mutex;
use quorate_consensus::shell::clock;
use quorate_consensus::time::Instant;
use quorate_proto::access::Principal;
use quorate_proto::rate_limit::{Rate, TokenBucket};
use quorate_proto::tls::NODE_NAME;
use quorate_proto::wire::placement::{SlowRequest, StageTime};
use quorate_proto::{RegionId, StoreId};
use quorate_server::listen::Caller;

use super::RequestHandler;
use super::logged_key::{LoggedKey, log_field};
use crate::core::execution::result::RequestResult;
use crate::core::request::RequestKind;
use crate::shell::in_flight::response_accounting;
use crate::shell::in_flight::timeline::{Stage, Timeline};
use crate::shell::process::metrics::RequestOutcome;

/// The `tracing` target, which a filter in `log.level` can name.
const TARGET: &str = "slow_request";
/// The limit on log lines. Requests beyond it are only counted.
const LINE_RATE: Rate = Rate { per_second: 2.0, burst: 20.0 };
/// Maximum number of lines that wait for the logging thread. It exceeds the burst of [`LINE_RATE`].
const MAX_QUEUED_LINES: usize = 32;
/// Number of lines that are kept for the console.
const RECENT_LINES: usize = 50;
/// Longer certificate names are truncated.
const MAX_NAME_BYTES: usize = 128;

/// Describes a request in metrics and logs.
#[derive(Debug, Clone, Copy)]
pub(super) struct RequestSummary {
    pub(super) kind: RequestKind,
    /// The request's region, or 0 until the request first becomes `RequestProgress::Pending`.
    pub(super) region: RegionId,
    pub(super) key: LoggedKey,
    pub(super) arrival: Instant,
}

/// The threshold, rate limit and queue of the slow-request log.
pub(crate) struct SlowLog {
    threshold_ns: AtomicU64,
    limiter: Mutex<LineLimiter>,
    /// The queue of the logging thread, once that has started.
    queue: Mutex<Option<Sender<Line>>>,
    recent: Mutex<VecDeque<Line>>,
}

impl RequestHandler {
    /// Records a completed request. `at` is its time of completion, if the clock was read.
    #[inline]
    pub(super) fn record_completion(
        &self,
        request: &RequestSummary,
        caller: Option<&Caller>,
        result: &RequestResult,
        timeline: &Timeline,
        at: Option<Instant>,
    ) {
        let outcome = response_accounting::outcome(result);
        self.metrics.record_request(request.kind, outcome, at.map(|at| at.since(request.arrival)));
        let end = at.unwrap_or(timeline.since());
        if self.slow_log.is_slow(request.kind, end.0.saturating_sub(request.arrival.0)) {
            self.metrics.slow_requests.add(1);
            self.slow_log.enqueue(end, || Line {
                client: caller.map(client_name),
                followers: self.awaited_followers(request.region, outcome, timeline),
                ..Line::new(*request, outcome, *timeline, end)
            });
        }
    }

    /// Returns the follower whose acknowledgement committed a write. If the write's outcome is
    /// unknown because its region has lost its quorum, returns the unreachable voters.
    fn awaited_followers(
        &self,
        region: RegionId,
        outcome: RequestOutcome,
        timeline: &Timeline,
    ) -> Vec<StoreId> {
        if matches!(outcome, RequestOutcome::Undetermined)
            && let Some(lost) = self.directory.get(region).and_then(|it| it.view().lost_quorum())
        {
            return lost.unreachable.iter().map(|node| StoreId(node.0)).collect();
        }
        timeline.follower().into_iter().collect()
    }
}

impl SlowLog {
    pub(super) fn disabled() -> Self {
        Self {
            threshold_ns: AtomicU64::new(u64::MAX),
            limiter: Mutex::new(LineLimiter::NEW),
            queue: Mutex::default(),
            recent: Mutex::default(),
        }
    }

    /// Starts the logging thread, which ends when the log is dropped.
    pub(crate) fn start(&self) -> std::io::Result<()> {
        let (queue, lines) = crossbeam_channel::bounded::<Line>(MAX_QUEUED_LINES);
        std::thread::Builder::new()
            .name("slow-log".to_owned())
            .spawn(move || lines.into_iter().for_each(Line::write))?;
        *self.queue.lock() = Some(queue);
        Ok(())
    }

    /// Sets the latency from which requests are logged. 0 disables the log.
    pub(crate) fn set_threshold_ms(&self, millis: u64) {
        let nanos = if millis == 0 { u64::MAX } else { millis.saturating_mul(1_000_000) };
        self.threshold_ns.store(nanos, Ordering::Relaxed);
    }

    /// Returns the last logged requests, oldest first.
    pub(crate) fn recent(&self) -> Vec<SlowRequest> {
        self.recent.lock().iter().map(Line::to_wire).collect()
    }

    fn is_slow(&self, kind: RequestKind, nanos: u64) -> bool {
        // A watch is a long poll, so its latency says nothing about the store.
        nanos >= self.threshold_ns.load(Ordering::Relaxed) && kind != RequestKind::Watch
    }

    /// Passes a line to the logging thread without waiting, or counts it as suppressed.
    #[cold]
    fn enqueue(&self, now: Instant, line: impl FnOnce() -> Line) {
        let mut limiter = self.limiter.lock();
        let Some(suppressed) = limiter.admit(now) else { return };
        let line = Line { suppressed, ..line() };
        let mut recent = self.recent.lock();
        if recent.len() == RECENT_LINES {
            recent.pop_front();
        }
        recent.push_back(line.clone());
        if self.queue.lock().as_ref().is_none_or(|queue| queue.try_send(line).is_err()) {
            // Count the dropped line, and the suppressed lines that it would have reported.
            limiter.suppressed += suppressed + 1;
        }
    }
}

/// The contents of one log line.
#[derive(Clone)]
struct Line {
    request: RequestSummary,
    outcome: RequestOutcome,
    timeline: Timeline,
    end: Instant,
    wall_ms: u64,
    client: Option<String>,
    followers: Vec<StoreId>,
    suppressed: u64,
}

impl Line {
    fn new(
        request: RequestSummary,
        outcome: RequestOutcome,
        mut timeline: Timeline,
        end: Instant,
    ) -> Self {
        timeline.enter(Stage::Execute, end);
        let (wall_ms, client, followers) = (clock::wall_ms(), None, Vec::new());
        Self { request, outcome, timeline, end, wall_ms, client, followers, suppressed: 0 }
    }

    fn to_wire(&self) -> SlowRequest {
        let stages = Stage::NAMED.into_iter().filter_map(|(stage, name)| {
            let us = self.timeline.spent(stage)?.as_micros() as u64;
            Some(StageTime { stage: name.to_owned(), us })
        });
        SlowRequest {
            at_ms: self.wall_ms,
            kind: self.request.kind.name().to_owned(),
            region_id: self.request.region.0,
            key: self.request.key.prefix().to_vec().into(),
            key_is_truncated: self.request.key.is_truncated(),
            outcome: self.outcome.name().to_owned(),
            client: self.client.clone().unwrap_or_default(),
            follower_store_ids: self.followers.iter().map(|store| store.0).collect(),
            total_us: self.end.since(self.request.arrival).as_micros() as u64,
            stages: stages.collect(),
        }
    }

    fn write(self) {
        let Self { request, outcome, timeline, end, client, followers, suppressed, .. } = self;
        let followers: Vec<String> = followers.iter().map(ToString::to_string).collect();
        let millis = |duration: Duration| duration.as_micros() as f64 / 1e3;
        let spent = |stage| timeline.spent(stage).map(millis);
        let span = tracing::warn_span!(
            target: TARGET,
            "request",
            kind = %request.kind.name(),
            region = (request.region != RegionId(0)).then_some(display(request.region)),
            key = request.key.text().map(display),
            outcome = %outcome.name(),
            client = client.map(display),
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
            follower = (!followers.is_empty()).then(|| display(followers.join(","))),
            suppressed = (suppressed > 0).then_some(suppressed),
            "slow request"
        );
    }
}

/// Returns `NAME@IP:PORT` with the name in the caller's certificate, or `IP:PORT` without one.
fn client_name(caller: &Caller) -> String {
    let address = caller.client_address();
    let name = match caller.principal() {
        Principal::Client(names) => names.first().map_or("", String::as_str),
        Principal::Node => NODE_NAME,
        Principal::Plain | Principal::LacksTls | Principal::LacksCertificate => {
            return address.to_string();
        }
    };
    format!("{}@{address}", log_field(&name.as_bytes()[..name.len().min(MAX_NAME_BYTES)]))
}

struct LineLimiter {
    bucket: TokenBucket,
    suppressed: u64,
}

impl LineLimiter {
    const NEW: Self = Self { bucket: TokenBucket::FULL, suppressed: 0 };

    /// If a line may be written, returns the number of lines suppressed since the previous one.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.bucket.tokens(LINE_RATE, now) < 1.0 {
            self.suppressed += 1;
            return None;
        }
        self.bucket.take(LINE_RATE, 1.0, now);
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;

    use super::*;

    #[test]
    fn a_full_queue_drops_lines_and_counts_them_in_the_next_line() {
        let (queue, lines) = crossbeam_channel::bounded(1);
        let log = SlowLog { queue: Mutex::new(Some(queue)), ..SlowLog::disabled() };
        let (key, arrival) = (LoggedKey::of(&RequestCmd::Get(Box::default())), Instant(0));
        let request = RequestSummary { kind: RequestKind::Get, region: RegionId(1), key, arrival };
        for (requests, suppressed) in [(4, 0), (1, 3), (1, 0)] {
            for _ in 0..requests {
                log.enqueue(arrival, || {
                    Line::new(request, RequestOutcome::Ok, Timeline::new(arrival), arrival)
                });
            }
            assert_eq!(lines.try_recv().map(|line| line.suppressed), Ok(suppressed));
        }
    }

    #[test]
    fn the_newest_lines_are_kept_even_if_they_cannot_be_written() {
        let log = SlowLog::disabled();
        let (key, arrival) = (LoggedKey::of(&RequestCmd::Get(Box::default())), Instant(0));
        for second in 1..=60 {
            let (region, end) = (RegionId(second), Instant::from_millis(second * 1_000));
            let request = RequestSummary { kind: RequestKind::Get, region, key, arrival };
            log.enqueue(end, || {
                Line::new(request, RequestOutcome::Ok, Timeline::new(arrival), end)
            });
        }
        let recent = log.recent();
        assert!(recent.iter().map(|it| it.region_id).eq(11..=60));
        assert_eq!(recent[0].stages, [StageTime { stage: "execute".into(), us: 11_000_000 }]);
    }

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
