//! The timestamp oracle (TSO): strictly increasing timestamps, across failovers and clock jumps.
//!
//! A timestamp consists of physical milliseconds and an 18-bit logical counter, which TiKV's
//! clients compose as `physical << 18 | logical`. The replicated state holds a **ceiling**: no
//! leader has issued a timestamp at or above it. A leader raises the ceiling a few seconds ahead
//! through the log and issues timestamps below it; the next leader starts at the ceiling. Two
//! leaders therefore never issue the same timestamp, even if one does not know that it is deposed.
//! Real-time ordering also needs the leader lease, which is checked before and after allocation.
//!
//! The oracle's wall clock is the [majority clock](crate::core::driver::majority_clock).
//!
//! The wall clock is only a hint. If it is behind (it was stepped back, or the previous leader's
//! clock ran ahead), the physical part advances by the monotonic clock, slightly slowed, until the
//! wall clock catches up. It must not stand still, because stores measure the age of their data by
//! it. If the wall clock passes the ceiling, the physical part waits for the ceiling to be raised.
//! A clock reading that is older than a previous one has no effect.
//!
//! [`TimestampOracle::allocate`] never blocks: it returns a timestamp or an error at once.

use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::alignment::BLOCK_TIMESTAMPS;
use quorate_proto::history::{OVERFLOW_START, tagged_range};
use thiserror::Error;

/// Number of bits in the logical part.
pub const LOGICAL_BITS: u32 = 18;
/// Number of logical values per millisecond. One request may ask for at most one fewer.
pub const LOGICAL_PER_MS: u64 = 1 << LOGICAL_BITS;
/// How far ahead of the clock the ceiling is raised, in milliseconds. A failover may skip this much
/// time. It is also PD's default.
pub const CEILING_AHEAD_MS: u64 = 3_000;

/// The least distance by which the ceiling is raised ahead of the clock, in milliseconds. An
/// election after a failure takes about as long.
const MIN_HEADROOM_MS: u64 = 500;

/// While the oracle is ahead of the wall clock, it runs 1/64 slower. The three seconds that a
/// failover can add are thus absorbed in about three minutes.
const SLOWDOWN_DIVISOR: u32 = 64;

/// How far allocations may drive the physical part ahead of the clocks before large requests wait.
const MAX_BORROWED_MS: u64 = 50;
/// The smallest request that is throttled.
const THROTTLED_COUNT: u64 = 1_024;

/// The logical values of a millisecond that all eras may use. The few tagged ones do not count.
const SUPPLY_PER_MS: u64 = LOGICAL_PER_MS - OVERFLOW_START;
/// The period over which the use of that supply is measured.
const USAGE_PERIOD: Duration = Duration::from_secs(1);

/// A reading of both clocks.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClockReading {
    /// The monotonic clock.
    pub now: Instant,
    /// Milliseconds since the Unix epoch by a wall clock, which may jump.
    pub wall_ms: u64,
}

/// The highest timestamp granted to one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GrantedTimestamp {
    /// Approximate milliseconds since the Unix epoch.
    pub physical_ms: u64,
    /// The logical counter, below [`LOGICAL_PER_MS`].
    pub logical: u64,
    /// The composed end of the last [block](BLOCK_TIMESTAMPS) up to this request. A leader's first
    /// request stands for the blocks of its predecessors.
    pub last_block: u64,
}

impl GrantedTimestamp {
    /// Returns the timestamp as one number, as clients compose it.
    pub fn composed(self) -> u64 {
        (self.physical_ms << LOGICAL_BITS) | self.logical
    }
}

/// The reason why no timestamp could be allocated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum TimestampError {
    /// The ceiling has been reached. Raise it (see [`TimestampOracle::next_ceiling`]) and retry.
    #[error("reserved timestamps are used up until a higher limit is replicated; try again")]
    Ceiling,
    /// The requested count is out of range.
    #[error("the timestamp count must be 1 to {max}, not {0}", max = LOGICAL_PER_MS - 1)]
    Count(u64),
}

/// Issues timestamps for one term of leadership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimestampOracle {
    /// The current millisecond. No timestamp was issued in a later one.
    physical_ms: u64,
    /// The next logical value in that millisecond.
    logical: u64,
    /// Exclusive upper bound of the physical part.
    ceiling_ms: u64,
    /// The reference point from which the physical part advances while the wall clock is behind.
    anchor: (u64, Instant),
    /// When this oracle was created.
    started: Instant,
    /// The tag of the current era, which selects the logical values (`docs/design/damage.md#eras`).
    tag: Option<u32>,
    /// See [`GrantedTimestamp::last_block`].
    last_block: Option<u64>,
    usage: Usage,
}

/// Measures which share of the timestamps that time supplies is used up.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Usage {
    period_start: Instant,
    /// The timestamps that were allocated in this period, or skipped because a request did not fit.
    used: u64,
    previous_percent: u32,
}

impl Usage {
    fn add(&mut self, count: u64, now: Instant) {
        if now.since(self.period_start) >= USAGE_PERIOD {
            *self = Self { period_start: now, used: 0, previous_percent: self.percent(now) };
        }
        self.used += count;
    }

    /// Returns the percentage in the last period that has ended.
    fn percent(&self, now: Instant) -> u32 {
        let age = now.since(self.period_start);
        if age < USAGE_PERIOD {
            return self.previous_percent;
        }
        let supply = age.as_millis() as u64 * SUPPLY_PER_MS;
        (self.used * 100 / supply).min(100) as u32
    }
}

impl TimestampOracle {
    /// Creates the oracle for a leader that has raised the ceiling from `previous_ms` to
    /// `ceiling_ms` in its own term. Any timestamp below `previous_ms` may have been issued.
    pub fn new(previous_ms: u64, ceiling_ms: u64, at: ClockReading) -> Self {
        let anchor = (previous_ms, at.now);
        let mut oracle = Self {
            physical_ms: previous_ms,
            logical: 0,
            ceiling_ms,
            anchor,
            started: at.now,
            tag: None,
            last_block: None,
            usage: Usage { period_start: at.now, used: 0, previous_percent: 0 },
        };
        oracle.advance(at);
        oracle
    }

    /// Returns the ceiling that a leader proposes at `wall_ms` before it has an oracle.
    pub fn first_ceiling(known_ceiling_ms: u64, wall_ms: u64) -> u64 {
        let start_ms = known_ceiling_ms.max(wall_ms);
        start_ms + headroom_ms(start_ms - wall_ms, Duration::ZERO)
    }

    /// Allocates `count` consecutive timestamps within one millisecond and returns the highest.
    ///
    /// # Errors
    /// [`TimestampError::Ceiling`] until the ceiling is raised, [`TimestampError::Count`] for a
    /// count that is 0 or does not fit into a millisecond.
    pub fn allocate(
        &mut self,
        count: u64,
        at: ClockReading,
    ) -> Result<GrantedTimestamp, TimestampError> {
        if count == 0 || count >= LOGICAL_PER_MS {
            return Err(TimestampError::Count(count));
        }
        let first_unissued = (self.physical_ms, self.logical);
        self.advance(at);
        if self.logical + count > LOGICAL_PER_MS {
            self.usage.add((LOGICAL_PER_MS - self.logical).min(SUPPLY_PER_MS), at.now);
            self.physical_ms += 1;
            self.logical = 0;
        }
        if self.physical_ms >= self.ceiling_ms {
            return Err(TimestampError::Ceiling);
        }
        assert!(
            (self.physical_ms, self.logical) >= first_unissued,
            "a timestamp would be issued twice"
        );
        self.logical = self.first_logical(count) + count;
        assert!(self.logical <= LOGICAL_PER_MS, "the logical counter overflowed");
        self.usage.add(count, at.now);
        let (physical_ms, logical) = (self.physical_ms, self.logical - 1);
        self.last_block.take_if(|_| count >= BLOCK_TIMESTAMPS.into());
        let last_block = *self.last_block.get_or_insert((physical_ms << LOGICAL_BITS) | logical);
        Ok(GrantedTimestamp { physical_ms, logical, last_block })
    }

    /// Like [`Self::allocate`], but the request counts as a block whatever its size.
    ///
    /// # Errors
    /// As [`Self::allocate`].
    pub fn allocate_block(
        &mut self,
        count: u64,
        at: ClockReading,
    ) -> Result<GrantedTimestamp, TimestampError> {
        let granted = self.allocate(count, at)?;
        self.last_block = Some(granted.composed());
        Ok(GrantedTimestamp { last_block: granted.composed(), ..granted })
    }

    /// Returns whether any timestamp has been allocated.
    pub fn has_issued(&self) -> bool {
        self.last_block.is_some()
    }

    /// Returns the percentage of the last second's timestamps that was used up. At 100, requests
    /// for blocks wait.
    pub fn used_percent(&self, now: Instant) -> u32 {
        self.usage.percent(now)
    }

    /// Returns the clock that is sent to stores, in milliseconds since the Unix epoch. It never
    /// goes backwards, even across leaders.
    pub fn clock_ms(&mut self, at: ClockReading) -> u64 {
        self.advance(at);
        self.physical_ms
    }

    /// Returns how long a request for `count` timestamps should wait. Each exhausted millisecond
    /// advances the physical part, so large requests could otherwise drive it ahead without bound.
    pub fn throttle(&self, count: u64, at: ClockReading) -> Duration {
        let excess_ms = self.physical_ms.saturating_sub(self.clocks_at(at) + MAX_BORROWED_MS);
        Duration::from_millis(if count < THROTTLED_COUNT { 0 } else { excess_ms })
    }

    /// Returns a new ceiling to propose, once half of the headroom is used.
    pub fn next_ceiling(&self, at: ClockReading) -> Option<u64> {
        let now = self.physical_at(at);
        let headroom_ms = headroom_ms(now - at.wall_ms, at.now.since(self.started));
        (now + headroom_ms / 2 >= self.ceiling_ms).then_some(now + headroom_ms)
    }

    /// Records that a higher ceiling has been replicated.
    pub fn set_ceiling(&mut self, ceiling_ms: u64) {
        self.ceiling_ms = self.ceiling_ms.max(ceiling_ms);
    }

    /// Sets the tag of the timestamps that are allocated from now on.
    pub fn set_tag(&mut self, tag: Option<u32>) {
        self.tag = tag;
    }

    /// Returns the first of `count` logical values, which must fit into the current millisecond.
    fn first_logical(&self, count: u64) -> u64 {
        let Some(tagged) = self.tag.map(tagged_range) else { return self.logical };
        match self.logical.max(tagged.start) {
            first if first + count <= tagged.end => first,
            _ => self.logical.max(OVERFLOW_START.min(LOGICAL_PER_MS - count)),
        }
    }

    /// Returns the physical part at `at`, ignoring the ceiling.
    fn physical_at(&self, at: ClockReading) -> u64 {
        self.clocks_at(at).max(self.physical_ms)
    }

    /// Returns the physical part that the clocks alone would give.
    fn clocks_at(&self, at: ClockReading) -> u64 {
        let (from_ms, since) = self.anchor;
        let passed = at.now.since(since);
        let monotonic_ms = from_ms + (passed - passed / SLOWDOWN_DIVISOR).as_millis() as u64;
        at.wall_ms.max(monotonic_ms)
    }

    fn advance(&mut self, at: ClockReading) {
        let now = self.physical_at(at);
        let allowed = now.min(self.ceiling_ms.saturating_sub(1));
        if allowed > self.physical_ms {
            self.physical_ms = allowed;
            self.logical = 0;
        }
        // The next leader starts at the ceiling, so this one must not pass it.
        assert!(self.physical_ms <= self.ceiling_ms, "the physical time exceeds the ceiling");
        if now == at.wall_ms {
            self.anchor = (self.physical_ms, at.now);
        }
    }
}

/// Returns how far to raise the ceiling above a clock that is `lead_ms` ahead of the wall clock.
///
/// The next leader skips the headroom, so repeated elections would add up to any lead. Beyond the
/// lead of two failovers, a leader therefore reserves only the minimum, plus the time that it has
/// lost by running slower for `term_age`.
fn headroom_ms(lead_ms: u64, term_age: Duration) -> u64 {
    let absorbed_ms = (term_age / SLOWDOWN_DIVISOR).as_millis() as u64;
    let allowed_ms = (2 * CEILING_AHEAD_MS).saturating_sub(lead_ms);
    allowed_ms.max(MIN_HEADROOM_MS + absorbed_ms).min(CEILING_AHEAD_MS)
}
