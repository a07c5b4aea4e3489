//! The leader lease, during which the leader serves reads without a quorum round trip.
//!
//! The lease runs from the time the leader *sent* something that a quorum then acknowledged: a
//! ReadIndex round, or entries of this term that have committed. Each acknowledging follower grants
//! no votes for [`RaftOptions::vote_promise`](crate::options::RaftOptions) after that contact.
//! The promise is at least 1.5 times the lease, which tolerates a leader's clock that runs up to a
//! third slower than the follower's. Process pauses are safe too, because readers check the lease
//! again after reading.
//!
//! Membership changes do not affect the lease. Any quorums of two consecutive configurations
//! intersect, so a leader elected under the next one needs the vote of a peer that has promised.
//! A second membership change takes effect only once a quorum of the voters has acknowledged its
//! log entry. Those voters did so after the lease began, so they have promised too. A leader never
//! proposes the change that makes it a learner, but it can commit one that its predecessor
//! proposed. It then holds no lease and confirms no read, because a sole remaining voter elects
//! itself despite its promise.
//!
//! The lease is suspended while a command that changes the region (a split or merge) is in flight,
//! because a new leader elsewhere may apply the change first. It is forfeited for the rest of the
//! term once a leadership transfer sends `MsgTimeoutNow`, because peers vote for the transfer's
//! target despite their promise.
//!
//! The liveness heartbeats between nodes (*store support*) normally extend the lease without any
//! message of the group (see `support.rs`). The group renews the lease itself only if that support
//! is missing or late.

use std::collections::VecDeque;
use std::time::Duration;

use crate::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct LeaderLease {
    /// The latest send time of something that a quorum has acknowledged.
    renewed_at: Option<Instant>,
    /// The last index and the send time of each proposed batch that is not committed yet.
    proposed: VecDeque<(u64, Instant)>,
    suspended_until_applied: u64,
    is_forfeited: bool,
}

impl LeaderLease {
    /// Records that entries up to `index` are about to be sent.
    pub(crate) fn on_proposed(&mut self, index: u64, now: Instant) {
        // An out-of-order entry would extend the lease from a time that no quorum confirmed.
        assert!(
            self.proposed.back().is_none_or(|(last, _)| *last <= index),
            "the leader's last proposed index decreased"
        );
        self.proposed.push_back((index, now));
    }

    /// Extends the lease from the send time of the entries committed up to `index`.
    pub(crate) fn on_committed(&mut self, index: u64) {
        while let Some(&(proposed, sent)) = self.proposed.front() {
            if proposed > index {
                break;
            }
            self.extend(sent);
            self.proposed.pop_front();
        }
    }

    /// Extends the lease from the send time of a ReadIndex round that a quorum confirmed.
    pub(crate) fn on_read_confirmed(&mut self, sent: Instant) {
        self.extend(sent);
    }

    fn extend(&mut self, sent: Instant) {
        self.renewed_at = self.renewed_at.max(Some(sent));
    }

    /// Suspends the lease until the region-changing command at `index` is applied.
    pub(crate) fn suspend(&mut self, index: u64) {
        self.suspended_until_applied = self.suspended_until_applied.max(index);
    }

    /// Returns true if a region-changing command is not applied yet.
    pub(crate) fn is_suspended(&self, applied: u64) -> bool {
        applied < self.suspended_until_applied
    }

    /// Forfeits the lease for the rest of the term, because of a leadership transfer.
    pub(crate) fn forfeit(&mut self) {
        self.is_forfeited = true;
    }

    /// Returns true if the lease is neither forfeited nor suspended at this applied index.
    pub(crate) fn is_usable(&self, applied: u64) -> bool {
        !self.is_forfeited && !self.is_suspended(applied)
    }

    /// Returns the expiry of a lease of this length; zero if it was never renewed.
    pub(crate) fn expires_at(&self, length: Duration) -> Instant {
        self.renewed_at.map(|at| at + length).unwrap_or_default()
    }
}
