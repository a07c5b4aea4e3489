//! The members' wall clocks: the calls that read them, and the invariant that placement's clock
//! runs ahead of elapsed time only as far as a majority of them has been.

use std::collections::BTreeMap;

use quorate_consensus::time::Instant;
use quorate_placement::core::driver::DriverEvent;
use quorate_placement::core::driver::majority_clock::MemberClock;
use quorate_placement::core::leader::oracle::{CEILING_AHEAD_MS, ClockReading};
use quorate_proto::{NodeId, Role};

use super::MemberRole;
use crate::event_queue::MS;
use crate::messages::Body;
use crate::mutant::Mutant;
use crate::process::role::Host;
use crate::random::LinkLane;

/// A message of the `Clock.ReadWall` call.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ClockMessage {
    Request(Instant),
    Response(MemberClock),
}

/// The furthest that wall clocks have been ahead of the elapsed time, in milliseconds.
#[derive(Debug, Default)]
pub(crate) struct ClockPeaks {
    members: BTreeMap<NodeId, u64>,
    majority: u64,
}

impl MemberRole {
    pub(super) fn read_clocks(&self, host: &Host<'_>) -> ClockReading {
        ClockReading { now: host.now, wall_ms: self.wall_offset + host.now.0 / MS }
    }

    pub(crate) fn step_wall_clock(&mut self, step_ms: i64) {
        self.wall_offset = self.wall_offset.saturating_add_signed(step_ms);
    }

    pub(super) fn request_clocks(
        &self,
        round: Instant,
        to: &[(NodeId, String)],
        host: &mut Host<'_>,
    ) {
        self.check_time(host);
        for (member, _) in to {
            let body = Body::Clock(ClockMessage::Request(round));
            host.cx.send(host.node, *member, LinkLane::Clocks, body);
        }
    }

    pub(crate) fn on_clock_message(
        &mut self,
        from: NodeId,
        message: ClockMessage,
        host: &mut Host<'_>,
    ) {
        self.check_time(host);
        let wall_ms = self.read_clocks(host).wall_ms;
        match message {
            ClockMessage::Request(round) => {
                let clock = MemberClock { round, member: host.node, wall_ms };
                let body = Body::Clock(ClockMessage::Response(clock));
                host.cx.send(host.node, from, LinkLane::Clocks, body);
            }
            ClockMessage::Response(mut clock) => {
                // Ignoring the ceiling has an effect only if successive leaders differ in time.
                if host.cx.has_mutant(Mutant::OwnWallClockTrusted)
                    || host.cx.has_mutant(Mutant::TimestampsBeyondCeiling)
                {
                    clock.wall_ms = wall_ms;
                }
                self.step_driver(DriverEvent::ClockRead(clock), host);
            }
        }
    }

    /// Records this member's wall clock, and checks the timestamp ceiling that it has applied.
    pub(super) fn check_time(&self, host: &mut Host<'_>) {
        // By the fastest monotonic clock that the run allows.
        let elapsed_ms = host.cx.now() / MS * host.cx.settings.rates.1 / 1_000_000;
        let own = self.read_clocks(host).wall_ms - elapsed_ms;
        let peaks = &mut host.cx.checks.clock_peaks;
        peaks.members.entry(host.node).and_modify(|it| *it = own.max(*it)).or_insert(own);
        let members = self.driver.local().members(&self.state);
        let voters = members.filter(|it| matches!(it.role, Role::Voter | Role::IncomingVoter));
        let mut clocks = Vec::from_iter(voters.map(|it| peaks.members.get(&it.id).copied()));
        clocks.sort_unstable_by(|a, b| b.cmp(a));
        let median = clocks.get(clocks.len() / 2).copied().flatten();
        peaks.majority = peaks.majority.max(median.unwrap_or(0));

        // Each leader starts at its predecessor's ceiling.
        let limit_ms = peaks.majority + elapsed_ms + (self.view.term().0 + 1) * CEILING_AHEAD_MS;
        let excess_ms = self.state.counters().time_ceiling_ms.saturating_sub(limit_ms);
        if excess_ms > 0
            && self.driver.is_leader()
            && !host.cx.has_mutant(Mutant::TimestampsBeyondCeiling)
        {
            host.cx.checks.fail(|| {
                format!("placement's clock is {excess_ms} ms ahead of a majority of the clocks")
            });
        }
    }
}
