//! The majority clock: the wall clock time that a majority of placement's voters agrees on
//! (`docs/design/placement.md#the-majority-clock`). The timestamp oracle follows it instead of the
//! local wall clock.
//!
//! It advances with the local monotonic clock. It is set forward only to a time that a majority of
//! the wall clocks has reached, and back only to a time that a majority has not passed. A minority
//! of wrong or missing clocks therefore cannot move it out of the range of the correct ones.
//!
//! Every member reads all clocks in *rounds*, so a new leader already has the time. Only readings
//! of the same round form a majority: clocks that are wrong one after the other never do.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::{NodeId, Role};

use super::{DriverEffect, PlacementDriver};
use crate::core::health::clocks::ClockOffset;
use crate::core::leader::oracle::{CEILING_AHEAD_MS, ClockReading};
use crate::core::replicated::state::ClusterState;

/// How long a round accepts responses, and the longest that a new leader waits for the time.
pub const ROUND_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between rounds while a new leader waits for the time.
const TAKEOVER_ROUND_INTERVAL: Duration = Duration::from_millis(40);
/// How long the remaining members get to respond if the first majority to respond disagrees.
const TIE_BREAK_TIMEOUT: Duration = Duration::from_millis(500);
/// A round is conclusive if it confines the time to an interval of this length.
const CONCLUSIVE_MS: u64 = 1_000;

/// A member's response to [`DriverEffect::ReadClocks`].
#[derive(Clone, Copy, Debug)]
pub struct MemberClock {
    /// The start of the round.
    pub round: Instant,
    /// The member that responded.
    pub member: NodeId,
    /// Its wall clock.
    pub wall_ms: u64,
}

/// One member's estimate of the majority's time.
#[derive(Debug, Default)]
pub(super) struct MajorityClock {
    /// The offset from the local monotonic clock, in milliseconds.
    offset_ms: Option<i64>,
    /// The readings of each open round, by its start.
    rounds: BTreeMap<Instant, BTreeMap<NodeId, ClockOffset>>,
    /// Whether this member's own clock is the majority.
    is_sole_voter: bool,
    /// Whether any round has been conclusive.
    is_synchronized: bool,
    /// When a majority first responded in one round.
    first_quorum_at: Option<Instant>,
    /// When this member, as the leader, first needed the time.
    first_needed_at: Option<Instant>,
}

/// Converts a reading of the local clocks to the majority's time.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClockCorrection {
    offset_ms: Option<i64>,
    is_sole_voter: bool,
}

impl ClockCorrection {
    /// See [`MajorityClock::read`].
    pub(super) fn apply(self, at: ClockReading) -> ClockReading {
        if self.is_sole_voter {
            return at;
        }
        let wall_ms = self.offset_ms.map_or(0, |offset_ms| ClockOffset::apply(offset_ms, at.now));
        ClockReading { wall_ms, ..at }
    }
}

impl MajorityClock {
    /// Replaces the local wall clock in `at` with the majority's, which is 0 while unknown.
    pub(super) fn read(&self, at: ClockReading) -> ClockReading {
        self.correction().apply(at)
    }

    /// Returns the current estimate, in a form that can be used without the driver.
    pub(super) fn correction(&self) -> ClockCorrection {
        ClockCorrection { offset_ms: self.offset_ms, is_sole_voter: self.is_sole_voter }
    }

    /// Returns the time at which a new leader starts, or `None` if it must wait for readings. Only
    /// a process that has just started can lack them. `ceiling_ms` is 0 in a new cluster.
    pub(super) fn start_term(&mut self, ceiling_ms: u64, at: ClockReading) -> Option<u64> {
        if !self.is_synchronized && !self.is_sole_voter {
            let waited = at.now.since(*self.first_needed_at.get_or_insert(at.now));
            let is_tied =
                self.first_quorum_at.is_some_and(|since| at.now.since(since) >= TIE_BREAK_TIMEOUT);
            if !is_tied && (waited < ROUND_TIMEOUT || ceiling_ms == 0) {
                return None;
            }
            // Without an agreement, continue where the previous leader stopped.
            let resume_ms =
                at.wall_ms.clamp(ceiling_ms.saturating_sub(CEILING_AHEAD_MS), ceiling_ms);
            self.offset_ms = self.offset_ms.max(Some(ClockOffset::at(resume_ms, at.now).min_ms));
        }
        Some(self.read(at).wall_ms)
    }

    /// Returns the latest reading of a member's clock, if it has responded in an open round.
    pub(super) fn latest(&self, member: NodeId) -> Option<ClockOffset> {
        self.rounds.values().rev().find_map(|readings| readings.get(&member).copied())
    }

    /// Records a reading. `configs` has the voters of both halves of a joint configuration.
    fn record(&mut self, response: MemberClock, configs: &[Vec<NodeId>; 2], now: Instant) {
        let MemberClock { round, member, wall_ms } = response;
        self.rounds.retain(|start, _| now.since(*start) <= ROUND_TIMEOUT);
        let Some(readings) = self.rounds.get_mut(&round) else { return };
        readings.insert(member, ClockOffset::between(wall_ms, round, now));
        let [Some(old), Some(new)] = configs.each_ref().map(|voters| median(voters, readings))
        else {
            return;
        };
        let (min_ms, max_ms) = (old.min_ms.min(new.min_ms), old.max_ms.max(new.max_ms));
        self.first_quorum_at.get_or_insert(now);
        self.is_synchronized |= min_ms.abs_diff(max_ms) <= CONCLUSIVE_MS;
        self.offset_ms = Some(self.offset_ms.unwrap_or(min_ms).min(max_ms).max(min_ms));
    }
}

impl PlacementDriver {
    /// Starts a round if one is due.
    pub(super) fn poll_clocks(&mut self, state: &ClusterState, at: ClockReading) {
        let me = self.local.me.id;
        let voters = self.local.members(state).filter(|member| member.votes());
        self.clock.is_sole_voter = voters.map(|member| member.id).eq([me]);
        let is_waiting =
            self.work.term.is_some() && self.session.is_none() && !self.clock.is_synchronized;
        let interval = if is_waiting { TAKEOVER_ROUND_INTERVAL } else { ROUND_INTERVAL };
        if self.clock.rounds.keys().next_back().is_some_and(|last| at.now.since(*last) < interval) {
            return;
        }
        self.clock.rounds.insert(at.now, BTreeMap::new());
        let own = MemberClock { round: at.now, member: me, wall_ms: at.wall_ms };
        self.record_clock(own, state, at.now);
        let others = self.local.members(state).filter(|member| member.id != me);
        let others = others.filter_map(|it| Some((it.id, self.address(it.id, state)?.to_owned())));
        let effect = DriverEffect::ReadClocks(at.now, others.collect());
        self.work.effects.push(effect);
    }

    pub(super) fn record_clock(&mut self, clock: MemberClock, state: &ClusterState, now: Instant) {
        let configs = [Role::DemotingVoter, Role::IncomingVoter].map(|role| {
            let members = self.local.members(state);
            members.filter(|it| [Role::Voter, role].contains(&it.role)).map(|it| it.id).collect()
        });
        self.clock.record(clock, &configs, now);
    }
}

/// Returns bounds of the median clock of `voters`, whatever the missing clocks show. Returns `None`
/// unless a majority has responded.
fn median(voters: &[NodeId], readings: &BTreeMap<NodeId, ClockOffset>) -> Option<ClockOffset> {
    let known = voters.iter().filter_map(|voter| readings.get(voter));
    let (mut lower, mut upper): (Vec<_>, Vec<_>) = known.map(|it| (it.min_ms, it.max_ms)).unzip();
    lower.sort_unstable_by(|a, b| b.cmp(a));
    upper.sort_unstable();
    let middle = voters.len() / 2;
    Some(ClockOffset { min_ms: *lower.get(middle)?, max_ms: *upper.get(middle)? })
}
