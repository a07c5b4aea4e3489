//! Detects large messages in transit on a lane (a connection to a store), so that their requests
//! are not sent again.
//!
//! On a slow link a large request or response takes longer than one attempt. A retry would only
//! queue another copy behind the first. While a transfer is in progress, the requests of the lane
//! therefore wait until the deadline of their operation. So they do while the store reports that
//! their writes are queued. The caller passes in the time.

use std::time::{Duration, Instant};

/// How long a transfer counts as in progress after the last sign of it.
const GRACE: Duration = Duration::from_secs(2);
/// Minimum growth in received bytes that indicates a partial response. Pings and health checks are
/// smaller.
const PARTIAL_BYTES: u64 = 1_024;

/// Detects whether a large message is in transit on a lane.
#[derive(Default)]
pub(super) struct TransferDetector {
    bytes: u64,
    messages: u64,
    until: Option<Instant>,
}

impl TransferDetector {
    /// Records the bytes and the complete messages received so far.
    pub(super) fn observe(&mut self, bytes: u64, messages: u64, now: Instant) {
        if messages == self.messages && bytes >= self.bytes + PARTIAL_BYTES {
            self.extend(now);
        }
        (self.bytes, self.messages) = (bytes, messages);
    }

    /// Ignores the first `bytes` received, because the pings of a long idle period add up.
    pub(super) fn skip_to(&mut self, bytes: u64) {
        self.bytes = bytes;
    }

    /// Records that a transfer is in progress at `now`.
    pub(super) fn extend(&mut self, now: Instant) {
        self.until = Some(now + GRACE);
    }

    /// Returns true if a transfer is in progress.
    pub(super) fn is_active(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_partial_responses_count_as_a_transfer() {
        let (mut transfer, now) = (TransferDetector::default(), Instant::now());
        transfer.observe(17, 0, now);
        transfer.observe(1_000_000, 50, now);
        assert!(!transfer.is_active(now), "a ping, then complete responses");
        transfer.observe(1_016_000, 50, now);
        assert!(transfer.is_active(now + GRACE / 2));
        transfer.observe(1_016_000, 50, now + GRACE / 2);
        assert!(!transfer.is_active(now + GRACE), "the transfer has stalled");
    }
}
