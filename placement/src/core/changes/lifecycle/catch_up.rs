//! Measures a learner's catch-up progress from successive reports of its group's leader.

use quorate_proto::LogIndex;

use super::group::{Group, MemberStatus};
use super::limits::LifecycleLimits;

/// Weight of the newest sample in the moving average of the rate.
const EWMA_WEIGHT: f64 = 0.5;

/// A learner's measured progress. It is not replicated: nothing observes the learner during a
/// placement failover, so the new leader measures from scratch. That takes
/// [`LifecycleLimits::stable_ms`] and restarts the stall timer. How long the learner has been ready
/// does survive a failover, because its replicated `MemberRecord` stores that.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CatchUpProgress {
    matched: LogIndex,
    applied: LogIndex,
    snapshot_bytes: u64,
    /// The last seen value of [`MemberStatus::queue_progress`], which changes as the snapshot queue
    /// drains.
    queue_progress: u64,
    /// False before the first report, which does not count as progress.
    observed: bool,
    /// When `matched` was last seen to grow, for the rate.
    sampled_ms: u64,
    /// The catch-up rate, in log entries per millisecond.
    rate: f64,
    /// When progress was last seen; initially the start of the measurement.
    progressed_ms: u64,
    /// When the learner last made progress or was fully caught up; the stall timer runs from here.
    /// A caught-up learner cannot make progress, but is not stalled.
    active_ms: u64,
    /// Whether the last report showed progress or a fully caught-up learner.
    is_progressing: bool,
    /// Since when all readiness conditions (see `unmet_condition`) have held.
    caught_up_since_ms: Option<u64>,
}

impl CatchUpProgress {
    /// Creates an empty measurement. The stall timer starts at `now_ms`.
    pub fn new(now_ms: u64) -> Self {
        Self {
            matched: LogIndex(0),
            applied: LogIndex(0),
            snapshot_bytes: 0,
            queue_progress: 0,
            observed: false,
            sampled_ms: now_ms,
            rate: 0.0,
            progressed_ms: now_ms,
            active_ms: now_ms,
            is_progressing: false,
            caught_up_since_ms: None,
        }
    }

    /// Returns the last index known to be durable on the learner.
    pub fn matched(&self) -> LogIndex {
        self.matched
    }

    /// Returns when progress was last seen.
    pub fn progressed_ms(&self) -> u64 {
        self.progressed_ms
    }

    /// Restarts the stall timer. Called when an existing learner, such as a standby, becomes a
    /// candidate for promotion.
    pub(super) fn restart(&mut self, now_ms: u64) {
        self.progressed_ms = now_ms;
        self.active_ms = now_ms;
    }

    /// Returns when the learner last made progress or was fully caught up.
    pub(super) fn active_ms(&self) -> u64 {
        self.active_ms
    }

    /// Returns whether the last report showed progress or a fully caught-up learner.
    pub(super) fn is_progressing(&self) -> bool {
        self.is_progressing
    }

    /// Updates the measurement from the leader's latest report.
    pub(super) fn observe(
        &mut self,
        member: &MemberStatus,
        group: &Group,
        limits: &LifecycleLimits,
        now_ms: u64,
    ) {
        let matched = member.matched.unwrap_or(self.matched);
        if matched > self.matched {
            // The jump from 0 to a snapshot's index says nothing about the rate.
            if self.matched.0 > 0 {
                let millis = now_ms.saturating_sub(self.sampled_ms).max(1);
                let measured = (matched.0 - self.matched.0) as f64 / millis as f64;
                self.rate = match self.rate {
                    0.0 => measured,
                    rate => rate * (1.0 - EWMA_WEIGHT) + measured * EWMA_WEIGHT,
                };
            }
            self.sampled_ms = now_ms;
        }
        let sent = member.snapshot_progress.map_or(0, |(sent, _)| sent);
        // While the snapshot is queued, movement of the queue counts as progress.
        let is_snapshot_queued = member.snapshot_progress.is_some_and(|(sent, _)| sent == 0);
        let applied = member.applied.unwrap_or(self.applied);
        let unapplied = group.unapplied(member);
        // A learner with an apply backlog is stalled unless it applies entries, even if its log
        // grows.
        let made_progress = match unapplied > limits.max_lag {
            true => applied > self.applied,
            false => matched > self.matched || applied > self.applied,
        };
        let has_advanced = made_progress
            || sent > self.snapshot_bytes
            || (is_snapshot_queued
                && self.observed
                && member.queue_progress != self.queue_progress);
        let is_caught_up = matched.0 > 0
            && matched >= group.last_index
            && unapplied == 0
            && member.snapshot_progress.is_none();
        self.is_progressing = is_caught_up || (self.observed && has_advanced);
        if has_advanced {
            self.progressed_ms = now_ms;
        }
        if has_advanced || is_caught_up {
            self.active_ms = now_ms;
        }
        self.matched = matched;
        self.applied = applied;
        self.snapshot_bytes = sent;
        self.queue_progress = member.queue_progress;
        self.observed = true;
        match self.unmet_condition(member, group, limits, now_ms) {
            None => {
                self.caught_up_since_ms.get_or_insert(now_ms);
            }
            Some(_) => self.caught_up_since_ms = None,
        }
    }

    /// Returns why the learner does not currently meet the readiness conditions, if it does not.
    fn unmet_condition(
        &self,
        member: &MemberStatus,
        group: &Group,
        limits: &LifecycleLimits,
        now_ms: u64,
    ) -> Option<String> {
        let (matched, last) = (self.matched.0, group.last_index.0);
        if member.silent_ms > limits.contact_ms {
            return Some(format!("no contact for {} ms", member.silent_ms));
        }
        if let Some((sent, total)) = member.snapshot_progress {
            return Some(format!("receiving a snapshot, {sent} of {total} bytes"));
        }
        if matched == 0 || last == 0 {
            return Some("its progress is not reported yet".to_owned());
        }
        let lag = last.saturating_sub(matched);
        if lag == 0 {
            return group.apply_lag(member, limits.max_lag);
        }
        let syncing = format!("match {matched} of {last}");
        if lag > limits.max_lag {
            return Some(syncing);
        }
        let stalled = now_ms.saturating_sub(self.active_ms) > limits.contact_ms;
        if self.rate <= 0.0 || stalled {
            return Some(syncing);
        }
        let catch_up_ms = lag as f64 / self.rate;
        if catch_up_ms >= limits.catch_up_ms as f64 {
            return Some(format!("{syncing}, needs {catch_up_ms:.0} ms to catch up"));
        }
        group.apply_lag(member, limits.max_lag)
    }

    /// Checks that the learner has met the readiness conditions for [`LifecycleLimits::stable_ms`].
    ///
    /// # Errors
    /// A description of the unmet condition.
    pub(super) fn check_ready(
        &self,
        member: &MemberStatus,
        group: &Group,
        limits: &LifecycleLimits,
        now_ms: u64,
    ) -> Result<(), String> {
        if let Some(why) = self.unmet_condition(member, group, limits, now_ms) {
            return Err(why);
        }
        let caught_up_ms = self.caught_up_since_ms.map_or(0, |since| now_ms.saturating_sub(since));
        if self.caught_up_since_ms.is_none() || caught_up_ms < limits.stable_ms {
            return Err(format!(
                "caught up for {caught_up_ms} of {} ms required",
                limits.stable_ms
            ));
        }
        Ok(())
    }

    /// Returns whether the learner lags, in its log or in applying, and has stalled for too long.
    pub(super) fn is_stalled(
        &self,
        member: &MemberStatus,
        group: &Group,
        limits: &LifecycleLimits,
        now_ms: u64,
    ) -> bool {
        let lacks_entries = self.matched.0 == 0 || self.matched < group.last_index;
        let behind = lacks_entries || group.unapplied(member) > 0;
        behind && now_ms.saturating_sub(self.active_ms) >= limits.stall_ms
    }
}
