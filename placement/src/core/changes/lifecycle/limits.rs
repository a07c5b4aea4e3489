//! The timeouts and thresholds of the member lifecycle, in which a member joins a Raft group as a
//! learner, becomes *ready* (caught up), and is promoted to voter. Each is a cluster setting.

use crate::core::cluster::policy::FULL_REGION_BYTES;

/// The lifecycle's timeouts (in milliseconds) and thresholds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LifecycleLimits {
    /// Timeout for a joining member to appear in the applied configuration.
    pub join_ms: u64,
    /// How long a ready learner waits for a second one. Learners are promoted in pairs to keep the
    /// number of voters odd.
    pub pairing_ms: u64,
    /// How long a ready learner waits for promotion before it becomes a standby learner, which
    /// keeps replicating until a voter is needed.
    pub promotion_ms: u64,
    /// A lagging learner becomes a standby after this long without progress. Each snapshot chunk
    /// counts as progress, so the total time allowed for a snapshot scales with its size and rate.
    pub stall_ms: u64,
    /// A learner is removed after this long without contact.
    pub zombie_ms: u64,
    /// A ready learner must be able to catch up within this time at its measured rate.
    pub catch_up_ms: u64,
    /// Maximum number of entries that a ready learner may lack, whatever its rate, and of committed
    /// entries that it may have left to apply. At most [`MAX_LAG`].
    pub max_lag: u64,
    /// A ready learner must have responded within this time.
    pub contact_ms: u64,
    /// How long all readiness conditions must hold before a learner counts as ready.
    pub stable_ms: u64,
}

impl LifecycleLimits {
    /// Shortens `stable_ms` for a region of `bytes` bytes, to a tenth for an empty one. The wait
    /// lets a store absorb the snapshot that it has just ingested, which takes less for less data.
    #[must_use]
    pub fn scaled_to(self, bytes: u64) -> Self {
        let scaled = self.stable_ms * bytes.min(FULL_REGION_BYTES) / FULL_REGION_BYTES;
        Self { stable_ms: scaled.max(self.stable_ms / 10), ..self }
    }
}

impl Default for LifecycleLimits {
    /// `catch_up_ms` is the minimum Raft election timeout. Stores report every second, so a
    /// `stable_ms` of two seconds covers two reports.
    fn default() -> Self {
        Self {
            join_ms: 30_000,
            pairing_ms: 120_000,
            promotion_ms: 300_000,
            stall_ms: 60_000,
            zombie_ms: 600_000,
            catch_up_ms: 600,
            max_lag: MAX_LAG,
            contact_ms: 5_000,
            stable_ms: 2_000,
        }
    }
}

/// A group's leader refuses to promote a learner that lags by more entries than this, in its log or
/// in applying ([`quorate_consensus::members::MAX_BEHIND`]), so no such learner counts as ready.
pub const MAX_LAG: u64 = quorate_consensus::members::MAX_BEHIND;

/// Minimum time for which a removed member's record is kept, so that a late configuration change
/// that adds the member back is detected and undone.
pub(super) const REMOVED_RETENTION_MS: u64 = 600_000;
