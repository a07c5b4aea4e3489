//! Estimates placement's clock from its last response plus the monotonic time elapsed since.
//!
//! Placement read its clock at some point between the request and the response. That gives a lower
//! bound and an upper bound on its current time.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_consensus::liveness::connectivity::PLACEMENT_LOST_AFTER;
use quorate_consensus::time::Instant;

/// Maximum number of requests whose send times are remembered.
const MAX_PENDING_REQUESTS: usize = 64;
/// Number of recent responses kept; the one with the least delay gives the lower bound. The window
/// is short because placement slows its clock down if it is ahead of wall time, and an old response
/// then gives too high a bound. Stores that kept such a response would disagree with newer stores
/// on the age of each other's closed timestamps.
const RECENT_SAMPLES: usize = 8;
/// The time in which a store that has lost placement transfers its leaders.
const HANDOVER_TIME: Duration = Duration::from_millis(300);
/// The shortest wait for a timestamp. Timestamps may be available before reports resume.
const MIN_TIMESTAMP_WAIT: Duration = Duration::from_secs(1);

/// Milliseconds since the Unix epoch by placement's clock.
#[derive(Debug, Default)]
pub struct PlacementTime {
    /// Lower bound of placement's time at the origin of this process's monotonic clock.
    origin_ms: AtomicU64,
    /// Upper bound of placement's time at that origin.
    latest_origin_ms: AtomicU64,
    /// When the last response arrived, by the monotonic clock.
    last_response: AtomicU64,
    /// The lower bound implied by each recent response.
    recent: Mutex<VecDeque<u64>>,
    /// Sequence numbers and send times of requests.
    requests: Mutex<VecDeque<(u64, Instant)>>,
}

impl PlacementTime {
    /// Records the send time of request `number`.
    pub fn on_request_sent(&self, number: u64, now: Instant) {
        let mut requests = self.requests.lock();
        if requests.len() == MAX_PENDING_REQUESTS {
            requests.pop_front();
        }
        requests.push_back((number, now));
    }

    /// Records that the response to request `number` arrived at `now` and carried `time_ms`.
    pub fn on_response(&self, number: u64, time_ms: u64, now: Instant) {
        self.last_response.store(now.0, Ordering::Relaxed);
        let earliest = time_ms.saturating_sub(now.0 / 1_000_000);
        let mut recent = self.recent.lock();
        if recent.len() == RECENT_SAMPLES {
            recent.pop_front();
        }
        recent.push_back(earliest);
        let best_estimate = recent.iter().copied().max().unwrap_or(earliest);
        self.origin_ms.store(best_estimate, Ordering::Relaxed);
        // If the number was reused and this finds an older request, the earlier send time only
        // loosens the upper bound.
        let requests = self.requests.lock();
        let sent = requests.iter().rev().find(|(known, _)| *known == number).map(|(_, sent)| *sent);
        if let Some(sent) = sent {
            // Use the newest response: placement's clock may have jumped ahead.
            let latest = (time_ms + 1).saturating_sub(sent.0 / 1_000_000);
            self.latest_origin_ms.store(latest, Ordering::Relaxed);
        }
    }

    /// Returns when the last response arrived, or zero before the first.
    pub fn last_response(&self) -> Instant {
        Instant(self.last_response.load(Ordering::Relaxed))
    }

    /// Returns when to stop waiting for a timestamp, unless placement responds to a report first.
    /// By then this store has handed over its leaders, so the client should retry on another one.
    pub fn timestamp_deadline(&self, requested_at: Instant) -> Instant {
        (self.last_response() + PLACEMENT_LOST_AFTER + HANDOVER_TIME)
            .max(requested_at + MIN_TIMESTAMP_WAIT)
    }

    /// Returns a lower bound of placement's time at `now`, or zero before the first response. The
    /// result can decrease while placement slows its clock down, so the state machine uses the
    /// maximum of this value and the time of the previous command.
    pub fn at(&self, now: Instant) -> u64 {
        match self.origin_ms.load(Ordering::Relaxed) {
            0 => 0,
            origin => origin + now.0 / 1_000_000,
        }
    }

    /// Returns an upper bound of placement's time at `now`, based on the last response, or zero
    /// before the first response.
    pub fn upper_bound_at(&self, now: Instant) -> u64 {
        match self.latest_origin_ms.load(Ordering::Relaxed) {
            0 => 0,
            origin => (origin + now.0 / 1_000_000).max(self.at(now)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_advances_monotonically_between_responses() {
        let time = PlacementTime::default();
        assert_eq!(time.at(Instant::from_millis(50)), 0, "placement has not responded yet");
        time.on_response(1, 1_000_000, Instant::from_millis(100));
        assert_eq!(time.at(Instant::from_millis(350)), 1_000_250);
        time.on_response(2, 1_000_100, Instant::from_millis(400));
        assert_eq!(time.at(Instant::from_millis(400)), 1_000_300, "a slow response is ignored");
        time.on_response(3, 2_000_000, Instant::from_millis(500));
        assert_eq!(time.at(Instant::from_millis(500)), 2_000_000);
    }

    #[test]
    fn a_timestamp_is_awaited_only_while_placement_responds() {
        let (time, at) = (PlacementTime::default(), Instant::from_millis);
        time.on_response(1, 1_000_000, at(10_000));
        assert_eq!(time.timestamp_deadline(at(10_500)), at(13_500));
        time.on_response(2, 1_003_000, at(13_000));
        assert_eq!(time.timestamp_deadline(at(10_500)), at(16_500));
        assert_eq!(time.timestamp_deadline(at(60_000)), at(61_000));
    }

    #[test]
    fn old_and_new_stores_agree_on_the_time() {
        let (old, new) = (PlacementTime::default(), PlacementTime::default());
        // After a failover, placement's clock is 3 s ahead and runs slow until that is corrected.
        for second in 0..300u64 {
            let now = Instant::from_millis(1_000 * second);
            let clock = 1_000_000 + 1_000 * second + 3_000 - (1_000 * second / 64).min(3_000);
            old.on_request_sent(second, now);
            old.on_response(second, clock, now);
            if second >= 290 {
                new.on_request_sent(second, now);
                new.on_response(second, clock, now);
            }
        }
        let now = Instant::from_millis(300_000);
        assert!(
            old.upper_bound_at(now) - new.at(now) < 10,
            "{} {}",
            old.upper_bound_at(now),
            new.at(now)
        );
    }

    #[test]
    fn bounds_enclose_the_placement_clock() {
        let time = PlacementTime::default();
        assert_eq!(
            time.upper_bound_at(Instant::from_millis(50)),
            0,
            "placement has not responded yet"
        );
        time.on_request_sent(1, Instant::from_millis(100));
        // Placement read its clock between 100 and 180.
        time.on_response(1, 1_000_000, Instant::from_millis(180));
        let now = Instant::from_millis(200);
        assert_eq!((time.at(now), time.upper_bound_at(now)), (1_000_020, 1_000_101));
        // The clock jumped ahead, and both bounds follow.
        time.on_request_sent(2, Instant::from_millis(300));
        time.on_response(2, 5_000_000, Instant::from_millis(310));
        let now = Instant::from_millis(310);
        assert_eq!((time.at(now), time.upper_bound_at(now)), (5_000_000, 5_000_011));
        // A response that matches no request updates only the lower bound.
        time.on_response(9, 5_000_500, Instant::from_millis(320));
        let now = Instant::from_millis(320);
        assert_eq!((time.at(now), time.upper_bound_at(now)), (5_000_500, 5_000_500));
    }
}
