//! The term of a leader, and its clock for deadlines.
//!
//! Store liveness and planning intervals use the monotonic clock. Deadlines and lifecycles outlive
//! a leader, so they use *placement time*, a clock that each leader starts at or above the previous
//! leader's *timestamp ceiling* (the replicated upper bound of timestamps).

use quorate_consensus::time::Instant;
use quorate_proto::Term;

use super::oracle::CEILING_AHEAD_MS;
use crate::core::replicated::state::ClusterState;

/// One moment, by both of the leader's clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    /// The monotonic time.
    pub(crate) now: Instant,
    /// The placement time.
    pub(crate) now_ms: u64,
}

/// Converts monotonic time into placement time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TermClock {
    term: Term,
    /// The start of the term, or the last time that the clock was set forward.
    started: Moment,
}

impl TermClock {
    /// Starts the clock of the leader of `term`.
    pub(crate) fn new(term: Term, state: &ClusterState, now: Instant) -> Self {
        // This leader has just raised the timestamp ceiling to at most `CEILING_AHEAD_MS` above
        // placement's clock. `catch_up` adds the rest.
        let now_ms = state.counters().time_ceiling_ms.saturating_sub(CEILING_AHEAD_MS);
        Self { term, started: Moment { now, now_ms } }
    }

    pub(crate) fn term(&self) -> Term {
        self.term
    }

    /// Returns the start of the term, or the last time that the clock was set forward.
    pub(crate) fn started(&self) -> Moment {
        self.started
    }

    /// Returns the placement time in milliseconds.
    pub(crate) fn time_ms(&self, now: Instant) -> u64 {
        let elapsed = now.since(self.started.now);
        self.started.now_ms + u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
    }

    pub(crate) fn moment(&self, now: Instant) -> Moment {
        Moment { now, now_ms: self.time_ms(now) }
    }

    /// Sets the clock forward to `clock_ms` if that is more than a second ahead.
    pub(crate) fn catch_up(&mut self, clock_ms: u64, now: Instant) {
        if clock_ms > self.time_ms(now) + 1_000 {
            self.started = Moment { now, now_ms: clock_ms };
        }
    }
}
