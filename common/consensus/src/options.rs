//! The settings of Raft groups, with their defaults.

use std::time::Duration;

use quorate_proto::limits::MAX_FRAME_BYTES;
use quorate_settings::ranges::{HOUR_MS, UNLIMITED};
use quorate_settings::settings;

/// Maximum of a setting in ticks. With the longest tick, an election timeout still fits into `u64`
/// nanoseconds.
const MAX_TICKS: u64 = 100_000;

settings! {
    /// Raft settings. They should be the same on all nodes of a cluster.
    #[derive(Eq)]
    pub struct RaftOptions in raft {
        /// length of a Raft tick, in milliseconds
        tick_ms: u64 = 100, in 1..=10_000;
        /// ticks between heartbeats of a group that is not quiescent
        heartbeat_ticks: usize = 1, in 1..=MAX_TICKS;
        /// ticks without a leader after which the first voter campaigns
        election_ticks: usize = 6, in 2..=MAX_TICKS;
        /// ticks between the election timeouts of successive voters
        // Election timeouts are not random: without a stagger, votes can split forever.
        election_stagger_ticks: usize = 2, in 1..=MAX_TICKS;
        /// duration of the leader lease, in milliseconds
        // It counts from the sending of a message that a quorum acknowledged.
        lease_ms: u64 = 400, in 0..=HOUR_MS;
        /// milliseconds after a leader's message during which a peer grants no vote
        // The promise also holds after a restart.
        vote_promise_ms: u64 = 600, in 0..=HOUR_MS;
        /// idle ticks after which a group becomes quiescent (0: never)
        sleep_after_ticks: u32 = 20, in 0..=u32::MAX as u64;
        /// milliseconds of silence after which a store is considered unreachable
        // The quiescent groups that it led then elect new leaders.
        node_silence_ms: u64 = 600, in 100..=HOUR_MS;
        /// maximum number of quiescent groups woken per tick
        wakes_per_tick: usize = 1_000, in 1..=UNLIMITED;
        /// maximum size of an append message, in bytes
        // Capped at 8 MiB.
        max_append_bytes: u64 = 512 * 1024, in (1 << 10)..=UNLIMITED;
        /// maximum number of in-flight append messages per follower
        // raft-rs allocates a buffer of this many entries for each follower.
        max_inflight: usize = 64, in 1..=65_536;
        /// maximum bytes of uncommitted proposals per group
        max_uncommitted_bytes: u64 = 64 * 1024 * 1024, in (1 << 10)..=UNLIMITED;
        /// maximum number of pending requests per group
        // Writes and ReadIndex reads count separately.
        max_pending: usize = 16_384, in 1..=UNLIMITED;
        /// maximum bytes of small commands batched into one log entry
        // Capped at 8 MiB.
        entry_bytes: usize = 256 * 1024, in 0..=UNLIMITED;
        /// entries replicated to all members that trigger log truncation
        // Entries that are truncated before their memtable is flushed never reach an SST file.
        truncate_entries: u64 = 64, in 1..=UNLIMITED;
        /// bytes replicated to all members that trigger log truncation
        truncate_bytes: u64 = 4 * 1024 * 1024, in 0..=UNLIMITED;
        /// maximum number of log entries retained for a lagging member
        max_log_entries: u64 = 16_384, in 1..=UNLIMITED;
        /// maximum bytes of log retained for a lagging member
        max_log_bytes: u64 = 64 * 1024 * 1024, in (1 << 10)..=UNLIMITED;
        /// timeout of a request in Raft, in milliseconds
        request_timeout_ms: u64 = 5_000, in 100..=HOUR_MS;
    }
}

/// Upper limit of every time setting, in milliseconds or ticks.
const MAX_TIME_SETTING: u64 = 3_600_000;

/// The two durations that make lease reads safe: during a leader's lease, no peer whose
/// acknowledgement it counted votes for another candidate. This must hold between any two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseTiming {
    /// See [`RaftOptions::lease_ms`].
    pub lease_ms: u64,
    /// See [`RaftOptions::vote_promise_ms`].
    pub vote_promise_ms: u64,
}

impl LeaseTiming {
    /// Returns true if the promise is at least 1.5 times the lease, which tolerates clock drift.
    fn is_safe(self) -> bool {
        self.vote_promise_ms.saturating_mul(2) >= self.lease_ms.saturating_mul(3)
    }

    /// Checks that each node's lease is safe with the other node's vote promise.
    ///
    /// # Errors
    /// Fails if either lease is unsafe. The message names the settings to change.
    pub fn check_compatible(self, theirs: LeaseTiming) -> Result<(), String> {
        let our_promise_their_lease = LeaseTiming { lease_ms: theirs.lease_ms, ..self };
        let their_promise_our_lease = LeaseTiming { lease_ms: self.lease_ms, ..theirs };
        if our_promise_their_lease.is_safe() && their_promise_our_lease.is_safe() {
            return Ok(());
        }
        Err(format!(
            "raft.lease_ms and raft.vote_promise_ms are {} and {} here, {} and {} at the caller: \
             reads could be stale; use equal values on all processes, and to raise them, raise \
             vote_promise_ms everywhere first",
            self.lease_ms, self.vote_promise_ms, theirs.lease_ms, theirs.vote_promise_ms
        ))
    }
}

impl RaftOptions {
    /// Returns the options that are compared when two nodes connect.
    pub fn lease_timing(&self) -> LeaseTiming {
        // 0.1.8 takes two zeros for the defaults. A promise of 1 ms permits no lease either.
        LeaseTiming { lease_ms: self.lease_ms, vote_promise_ms: self.vote_promise_ms.max(1) }
    }
    pub(crate) fn lease(&self) -> Duration {
        Duration::from_millis(self.lease_ms)
    }
    pub(crate) fn vote_promise(&self) -> Duration {
        Duration::from_millis(self.vote_promise_ms)
    }
    /// Returns the election timeout of the first voter to campaign.
    pub(crate) fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.tick_ms.saturating_mul(self.election_ticks as u64))
    }
    /// Returns the number of whole ticks in `duration`.
    pub(crate) fn ticks_in(&self, duration: Duration) -> usize {
        (duration.as_millis() as u64 / self.tick_ms.max(1)) as usize
    }
    pub(crate) fn node_silence(&self) -> Duration {
        Duration::from_millis(self.node_silence_ms)
    }
    /// Returns the maximum bytes of one group's entries that are applied in one batch.
    pub(crate) fn max_apply_bytes(&self) -> u64 {
        self.max_append_bytes * 4
    }
    pub(crate) fn request_timeout(&self) -> Duration {
        Duration::from_millis(self.request_timeout_ms)
    }

    /// Caps the message sizes at what every other node accepts.
    pub(crate) fn bounded(mut self) -> Self {
        const MAX: usize = MAX_FRAME_BYTES / 2;
        self.max_append_bytes = self.max_append_bytes.min(MAX as u64);
        self.entry_bytes = self.entry_bytes.min(MAX);
        self
    }

    /// Checks the settings and the constraints between them.
    ///
    /// # Errors
    /// Fails if a setting is invalid. The message names the setting to change.
    pub fn validate(&self) -> Result<(), String> {
        let time_settings = [
            ("tick_ms", self.tick_ms),
            ("lease_ms", self.lease_ms),
            ("vote_promise_ms", self.vote_promise_ms),
            ("node_silence_ms", self.node_silence_ms),
            ("request_timeout_ms", self.request_timeout_ms),
            ("election_ticks", self.election_ticks as u64),
        ];
        if let Some((name, value)) =
            time_settings.iter().find(|(_, value)| *value > MAX_TIME_SETTING)
        {
            return Err(format!("{name} is {value}; set it to {MAX_TIME_SETTING} or less"));
        }
        if self.tick_ms == 0 || self.heartbeat_ticks == 0 || self.max_inflight == 0 {
            return Err("tick_ms, heartbeat_ticks and max_inflight must be at least 1".into());
        }
        if self.election_ticks <= self.heartbeat_ticks {
            return Err(format!(
                "election_ticks ({}) must be greater than heartbeat_ticks ({})",
                self.election_ticks, self.heartbeat_ticks
            ));
        }
        if self.max_uncommitted_bytes < self.max_append_bytes {
            return Err(format!(
                "max_uncommitted_bytes ({}) must be at least max_append_bytes ({})",
                self.max_uncommitted_bytes, self.max_append_bytes
            ));
        }
        if !self.lease_timing().is_safe() {
            return Err(format!(
                "vote_promise_ms ({}) must be at least 1.5 times lease_ms ({})",
                self.vote_promise_ms, self.lease_ms
            ));
        }
        if self.tick_ms * (self.election_ticks as u64) < self.vote_promise_ms {
            return Err(format!(
                "election_ticks × tick_ms must be at least vote_promise_ms ({})",
                self.vote_promise_ms
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_without_leases_accept_each_other_and_no_unsafe_lease() {
        let default = RaftOptions::default();
        for vote_promise_ms in [0, 1, 500] {
            let options = RaftOptions { lease_ms: 0, vote_promise_ms, ..RaftOptions::default() };
            let timing = options.lease_timing();
            assert_eq!((options.validate(), timing.check_compatible(timing)), (Ok(()), Ok(())));
            assert!(default.lease_timing().check_compatible(timing).is_err());
        }
    }

    #[test]
    fn a_lease_needs_a_longer_vote_promise_on_both_nodes() {
        let lease_timing = |lease_ms, vote_promise_ms| LeaseTiming { lease_ms, vote_promise_ms };
        let ours = RaftOptions::default().lease_timing();
        assert_eq!(ours.check_compatible(ours), Ok(()));
        assert_eq!(ours.check_compatible(lease_timing(200, 900)), Ok(()));
        let message = ours.check_compatible(lease_timing(100, 300)).unwrap_err();
        assert!(
            message.contains("vote_promise_ms") && message.contains("300"),
            "the caller's vote promise is too short"
        );
        assert!(
            ours.check_compatible(lease_timing(600, 900)).is_err(),
            "the local vote promise is too short for the caller's lease"
        );
    }
}
