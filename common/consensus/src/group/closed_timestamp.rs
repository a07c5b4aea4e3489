//! The closed timestamp of a replica: the time up to which it has every acknowledged write.
//!
//! A leader with a valid lease attaches a claim to appends and heartbeats: "a replica that has
//! applied index `c` has every write acknowledged by time `t`", with `t` from placement's clock and
//! `c` the commit index. During the lease no other peer can acknowledge writes, so the claim stays
//! true even if the leader is later deposed. It takes effect on a replica once `c` is applied.

use std::collections::VecDeque;
use std::time::Duration;

use super::{GroupContext, RaftGroup};
use crate::time::Instant;

/// Maximum number of claims waiting for their index to be applied. A lagging replica keeps the
/// oldest ones.
const MAX_PENDING_CLAIMS: usize = 16;
/// A non-quiescent leader renews its lease and its claim at least this often, even without reads.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// A claim for a higher index is dropped if it follows the last waiting claim by less than this.
const MIN_CLAIM_GAP_MS: u64 = 50;

/// A leader's claim: a replica that has applied `commit` is up to date as of `time_ms`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct ClosedTimestampClaim {
    /// Placement's clock, in milliseconds since the Unix epoch. 0 means no claim.
    pub(crate) time_ms: u64,
    /// The index that must be applied.
    pub(crate) commit: u64,
}

/// Holds claims until their index is applied.
#[derive(Debug, Default)]
pub(super) struct ClosedTimestampTracker {
    /// This peer's current claim, if it is the leader.
    claim: ClosedTimestampClaim,
    waiting: VecDeque<(ClosedTimestampClaim, Instant)>,
}

impl ClosedTimestampTracker {
    /// Records a received claim.
    pub(super) fn receive(&mut self, claim: ClosedTimestampClaim, now: Instant) {
        if claim.time_ms == 0 {
            return;
        }
        match self.waiting.back_mut() {
            // An outdated claim that was reordered in transit.
            Some((last, _)) if claim.time_ms <= last.time_ms => {}
            Some((last, received_at)) if claim.commit <= last.commit => {
                last.time_ms = claim.time_ms;
                *received_at = now;
            }
            Some((last, _)) if claim.time_ms < last.time_ms + MIN_CLAIM_GAP_MS => {}
            Some(_) | None => {
                if self.waiting.len() < MAX_PENDING_CLAIMS {
                    self.waiting.push_back((claim, now));
                }
            }
        }
    }

    /// Removes the claims up to `index`. Returns the newest one's time, and when it was received.
    pub(super) fn take_applied(&mut self, index: u64) -> Option<(u64, Instant)> {
        let mut newest = None;
        while let Some((claim, received_at)) = self.waiting.front()
            && claim.commit <= index
        {
            newest = Some((claim.time_ms, *received_at));
            self.waiting.pop_front();
        }
        newest
    }
}

impl<T> RaftGroup<T> {
    /// Updates the leader's claim. Must be called before messages are sent.
    pub(super) fn make_claim(&mut self, context: &GroupContext<'_>) {
        let holds_lease = self.holds_lease(context);
        self.closed_timestamp.claim = ClosedTimestampClaim::default();
        if holds_lease && context.time_ms > 0 {
            let commit = self.raw_node.raft.raft_log.committed;
            let claim = ClosedTimestampClaim { time_ms: context.time_ms, commit };
            self.closed_timestamp.claim = claim;
            self.on_claim(claim, context.now);
        }
    }

    /// Returns the claim to attach to appends and heartbeats.
    pub(super) fn claim(&self) -> ClosedTimestampClaim {
        self.closed_timestamp.claim
    }

    pub(super) fn on_claim(&mut self, claim: ClosedTimestampClaim, now: Instant) {
        self.closed_timestamp.receive(claim, now);
        self.publish_closed_timestamp();
    }

    /// Publishes the newest claim whose index is applied.
    pub(super) fn publish_closed_timestamp(&mut self) {
        let applied = self.raw_node.store().applied_index();
        if let Some((time_ms, received_at)) = self.closed_timestamp.take_applied(applied) {
            self.view.set_closed_timestamp(time_ms, received_at);
        }
    }

    /// Renews the lease of a non-quiescent leader whose closed timestamp is old. Called once per
    /// tick.
    pub(super) fn renew_closed_timestamp(&mut self, context: &GroupContext<'_>) {
        let is_stale =
            || context.now.since(self.view.closed_timestamp().received_at) >= RENEW_INTERVAL;
        if context.time_ms > 0 && self.is_leader() && !self.quiescence.is_quiescent() && is_stale()
        {
            self.reads.request_renewal();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::from_millis(millis)
    }

    fn claim(time_ms: u64, commit: u64) -> ClosedTimestampClaim {
        ClosedTimestampClaim { time_ms, commit }
    }

    #[test]
    fn closed_timestamp_takes_effect_once_its_index_is_applied() {
        let mut tracker = ClosedTimestampTracker::default();
        tracker.receive(claim(1_000, 7), at(1));
        assert_eq!(tracker.take_applied(6), None);
        tracker.receive(claim(1_100, 9), at(2));
        tracker.receive(claim(1_200, 12), at(3));
        assert_eq!(tracker.take_applied(9), Some((1_100, at(2))));
        assert_eq!(tracker.take_applied(11), None);
        assert_eq!(tracker.take_applied(12), Some((1_200, at(3))));
        assert_eq!(tracker.take_applied(20), None, "each claim is returned once");
    }

    #[test]
    fn the_timestamp_advances_without_writes() {
        let mut tracker = ClosedTimestampTracker::default();
        tracker.receive(claim(1_000, 7), at(1));
        tracker.receive(claim(1_010, 7), at(2));
        assert_eq!(tracker.take_applied(7), Some((1_010, at(2))));
        tracker.receive(claim(1_020, 7), at(3));
        assert_eq!(tracker.take_applied(7), Some((1_020, at(3))));
        tracker.receive(claim(0, 7), at(4));
        assert_eq!(tracker.take_applied(7), None, "a leader without a lease closes no timestamp");
    }

    #[test]
    fn outdated_closed_timestamps_are_ignored() {
        let mut tracker = ClosedTimestampTracker::default();
        tracker.receive(claim(1_000, 7), at(1));
        tracker.receive(claim(900, 9), at(2));
        tracker.receive(claim(1_000, 3), at(3));
        assert_eq!(tracker.take_applied(8), Some((1_000, at(1))));
        assert_eq!(tracker.take_applied(9), None);
    }

    #[test]
    fn a_lagging_replica_catches_up_step_by_step() {
        let mut tracker = ClosedTimestampTracker::default();
        // Ten seconds of claims, while nothing is applied.
        for step in 0..1_000 {
            tracker.receive(claim(1_000 + step * 10, 10 + step), at(step));
        }
        let mut seen = Vec::new();
        for index in 10..1_010 {
            seen.extend(tracker.take_applied(index).map(|(time, _)| time));
        }
        assert_eq!(seen.len(), MAX_PENDING_CLAIMS);
        assert_eq!(seen[..3], [1_000, 1_050, 1_100]);
        tracker.receive(claim(20_000, 1_009), at(5_000));
        assert_eq!(tracker.take_applied(1_009), Some((20_000, at(5_000))));
    }
}
