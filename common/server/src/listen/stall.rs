//! Detects a client that has stopped reading its responses.
//!
//! HTTP/2 cannot take back data that is queued for a client, so a server that needs the memory
//! closes such a connection.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The output that counts as progress. Pings and their responses amount to less.
const PROGRESS_BYTES: usize = 1 << 10;

/// Measures for how long the output of a connection, or of one call, has not moved.
#[derive(Debug, Default)]
pub struct StallDetector {
    /// While output waits for the client: the time of the last progress, and the bytes since.
    waiting: Mutex<Option<(Instant, usize)>>,
}

impl StallDetector {
    /// Records that the client has taken `bytes`, and that more output waits for it.
    pub fn record_output(&self, bytes: usize, now: Instant) {
        let mut waiting = self.waiting.lock();
        *waiting = Some(match *waiting {
            Some((since, taken)) if taken + bytes < PROGRESS_BYTES => (since, taken + bytes),
            Some(_) | None => (now, 0),
        });
    }

    /// Records that nothing waits for the client.
    pub fn record_idle(&self) {
        *self.waiting.lock() = None;
    }

    /// Returns for how long the client has made no progress.
    pub fn stalled_for(&self, now: Instant) -> Duration {
        self.waiting.lock().map_or(Duration::ZERO, |(since, _)| now.duration_since(since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_reader_makes_progress_and_one_that_only_answers_pings_does_not() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        for (bytes, stalled) in [(0, 20), (17, 20), (500, 2), (5_000, 0)] {
            let detector = StallDetector::default();
            (0..=20).for_each(|at| detector.record_output(bytes, start + at * second));
            assert_eq!(detector.stalled_for(start + 20 * second), stalled * second, "{bytes}");
            detector.record_idle();
            assert_eq!(detector.stalled_for(start + 60 * second), Duration::ZERO);
        }
    }
}
