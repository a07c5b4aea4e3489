//! Timestamps that strictly increase, across failovers and whatever the wall clock does.
//!
//! A timestamp is (physical milliseconds, logical counter of 18 bits), as TiKV's clients compute
//! it: `physical << 18 | logical`. The replicated state keeps a **ceiling**: no timestamp at or
//! above it has been handed out by anybody. A leader raises the ceiling some seconds ahead through
//! the log and hands out timestamps below it; the next leader starts at the ceiling it finds. So
//! two leaders never give the same timestamp, even if one does not know that it is none any more;
//! that answers also come in the order of real time is the leader lease's part, which the shell
//! checks (before and after).
//!
//! The wall clock is an input and only ever a hint. Where it is behind (it was corrected, or the leader
//! before had one that ran ahead) the physical part runs on by the monotonic clock, a little slower until
//! the wall clock has caught up: stores tell the age of what they have by this clock, so it must not
//! stand still. Where the wall clock runs beyond the ceiling, the physical part waits for the ceiling to
//! be raised. A moment that comes after a later one changes nothing.
//!
//! Absent on purpose: waiting. [`Oracle::allocate`] answers at once or says what is missing.

use quorate_consensus::time::Instant;
use thiserror::Error;

use super::driver::Moment;

/// Bits of the logical part.
pub const LOGICAL_BITS: u32 = 18;
/// Logical values of one millisecond. The greatest `count` of one request is one less.
pub const LOGICAL_PER_MS: u64 = 1 << LOGICAL_BITS;
/// How far ahead of the clock the ceiling is raised, in milliseconds: what a failover may skip,
/// and PD's own default.
pub const CEILING_AHEAD_MS: u64 = 3_000;

/// A clock that is ahead loses one part in so many: three seconds, as after a failover, in three minutes.
const SLOWER: u32 = 64;

/// The highest of the timestamps that one request got.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GrantedTimestamp {
    /// Milliseconds since the Unix epoch, roughly.
    pub physical_ms: u64,
    /// Below [`LOGICAL_PER_MS`].
    pub logical: u64,
}

impl GrantedTimestamp {
    /// As one number, the way clients compose it.
    pub fn composed(self) -> u64 {
        (self.physical_ms << LOGICAL_BITS) | self.logical
    }
}

/// Why there is no timestamp now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum NoTimestamp {
    /// The ceiling has been reached: raise it (see [`Oracle::wants`]), then ask again.
    #[error("timestamps wait for their ceiling to be raised; try again")]
    Ceiling,
    /// The request is beyond bounds.
    #[error("a request for timestamps asks for 1 to {max} of them, not {0}", max = LOGICAL_PER_MS - 1)]
    Count(u64),
}

/// Hands out timestamps for one term of leadership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Oracle {
    /// The last timestamp given lies in this millisecond, or none was given at or after it.
    physical_ms: u64,
    /// Next logical value of that millisecond.
    logical: u64,
    /// Exclusive bound of the physical part.
    ceiling_ms: u64,
    /// From where the physical part runs on while the wall clock is behind.
    from: (u64, Instant),
}

impl Oracle {
    /// For a leader whose first raise of the ceiling, in its own term, went from `previous_ms` to
    /// `ceiling_ms`. Everything below `previous_ms` may have been handed out.
    pub fn new(previous_ms: u64, ceiling_ms: u64, at: Moment) -> Self {
        let from = (previous_ms, at.now);
        let mut oracle = Self { physical_ms: previous_ms, logical: 0, ceiling_ms, from };
        oracle.advance(at);
        oracle
    }

    /// The ceiling a leader without an oracle proposes at `wall_ms`.
    pub fn first_ceiling(known_ceiling_ms: u64, wall_ms: u64) -> u64 {
        known_ceiling_ms.max(wall_ms) + CEILING_AHEAD_MS
    }

    /// `count` timestamps: those up to the returned one, all in its millisecond.
    ///
    /// # Errors
    /// [`NoTimestamp::Ceiling`] until the ceiling is raised, [`NoTimestamp::Count`] for a count
    /// that is 0 or does not fit into a millisecond.
    pub fn allocate(&mut self, count: u64, at: Moment) -> Result<GrantedTimestamp, NoTimestamp> {
        if count == 0 || count >= LOGICAL_PER_MS {
            return Err(NoTimestamp::Count(count));
        }
        let unused = (self.physical_ms, self.logical);
        self.advance(at);
        if self.logical + count > LOGICAL_PER_MS {
            self.physical_ms += 1;
            self.logical = 0;
        }
        if self.physical_ms >= self.ceiling_ms {
            return Err(NoTimestamp::Ceiling);
        }
        assert!((self.physical_ms, self.logical) >= unused, "a timestamp is given twice");
        self.logical += count;
        assert!(self.logical <= LOGICAL_PER_MS, "timestamps run into the next millisecond");
        Ok(GrantedTimestamp { physical_ms: self.physical_ms, logical: self.logical - 1 })
    }

    /// The clock that stores are told, in milliseconds since the Unix epoch: never backwards, also
    /// across leaders.
    pub fn clock_ms(&mut self, at: Moment) -> u64 {
        self.advance(at);
        self.physical_ms
    }

    /// The ceiling to propose now, if it is time for that: once half of what lay ahead is used.
    pub fn wants(&self, at: Moment) -> Option<u64> {
        let now = self.physical_at(at);
        (now + CEILING_AHEAD_MS / 2 >= self.ceiling_ms).then_some(now + CEILING_AHEAD_MS)
    }

    /// The ceiling was raised through the log.
    pub fn raised(&mut self, ceiling_ms: u64) {
        self.ceiling_ms = self.ceiling_ms.max(ceiling_ms);
    }

    /// The physical part then, if there were no ceiling.
    fn physical_at(&self, at: Moment) -> u64 {
        let (from_ms, since) = self.from;
        let passed = at.now.since(since);
        let runs_on = from_ms + (passed - passed / SLOWER).as_millis() as u64;
        at.wall_ms.max(runs_on).max(self.physical_ms)
    }

    fn advance(&mut self, at: Moment) {
        let now = self.physical_at(at);
        let allowed = now.min(self.ceiling_ms.saturating_sub(1));
        if allowed > self.physical_ms {
            self.physical_ms = allowed;
            self.logical = 0;
        }
        // The next leader begins at the ceiling.
        assert!(self.physical_ms <= self.ceiling_ms, "the clock has passed its ceiling");
        if now == at.wall_ms {
            self.from = (self.physical_ms, at.now);
        }
    }
}
