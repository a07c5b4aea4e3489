//! Tests of a whole placement member: its background tasks and its request handling.

mod addresses;
mod backups;
mod clients;
mod clocks;
mod extremes;
mod floor;
mod founding;
mod gc;
mod history;
mod issuer;
mod key_lookup;
mod keyspaces;
mod leadership;
mod membership_check;
mod once;
mod rules;
mod safe_points;
mod splits;
mod startup;
mod upgrade;

use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::api::RaftRefusal;
use quorate_consensus::view::GroupView;
use quorate_placement::core::driver::applied::GROUP;
use quorate_placement::core::driver::majority_clock::MemberClock;
use quorate_placement::core::driver::requests::once::{AdminChange, Once};
use quorate_placement::core::driver::{
    CallStep, DriverEffect, DriverEvent, DriverOptions, LeaderCall, LeaderRequest, LocalMember,
    MembershipStatus, PlacementDriver, PlacementRefusal, RaftOutcome, TICK_INTERVAL,
};
use quorate_placement::core::leader::oracle::ClockReading;
use quorate_placement::core::replicated::command::{Command, PlacementMember};
use quorate_placement::core::replicated::state::ClusterState;
use quorate_proto::version::{FLOOR_VERSION, KNOWN_VERSION};
use quorate_proto::{NodeId, PeerId, Role, Term};

/// Milliseconds since the Unix epoch when a test begins.
const START_MS: u64 = 1_700_000_000_000;

fn member(id: u64) -> PlacementMember {
    let (name, address) = (format!("placement-{id}"), format!("m{id}:1"));
    PlacementMember { id: NodeId(id), name, address, role: Role::Voter }
}

/// The wall clock of a member.
#[derive(Clone, Copy, Debug)]
enum TestClock {
    /// Ahead of the true time by this many milliseconds.
    Ahead(i64),
    Down,
}

/// Member 1 of a group of three. Its proposals are applied at once, unless its log is stalled.
struct TestMember {
    driver: PlacementDriver,
    state: ClusterState,
    view: Arc<GroupView>,
    /// The true time.
    clock: ClockReading,
    wall_clocks: [TestClock; 3],
    /// The effects that it has emitted, other than proposals.
    effects: Vec<DriverEffect>,
    log_stalled: bool,
    /// Proposals that are not yet applied.
    pending_proposals: Vec<(u64, Command)>,
}

impl TestMember {
    fn new(membership: MembershipStatus, data_id: u64) -> Self {
        Self::of_version(KNOWN_VERSION, membership, data_id)
    }

    fn of_version(version: u32, membership: MembershipStatus, data_id: u64) -> Self {
        Self::with_store(None, version, membership, data_id)
    }

    fn with_store(
        own_store: Option<String>,
        version: u32,
        membership: MembershipStatus,
        data_id: u64,
    ) -> Self {
        let view = GroupView::new(GROUP, PeerId(1));
        let options = DriverOptions {
            cluster_id: 9,
            initial_stores: 1,
            replicas: 3,
            version,
            save_interval: Duration::from_secs(2),
        };
        let local = LocalMember {
            own_store,
            me: member(1),
            fingerprint: 3,
            data_id,
            known_address: String::new(),
            claimed_addresses: Vec::new(),
            seeds: Vec::new(),
            initial_members: (1..=3).map(member).collect(),
            view: Arc::clone(&view),
            options,
        };
        let now = quorate_consensus::time::Instant::from_millis(1_000);
        Self {
            driver: PlacementDriver::new(Arc::new(local), membership),
            state: ClusterState::default(),
            view,
            clock: ClockReading { now, wall_ms: START_MS },
            wall_clocks: [TestClock::Ahead(0); 3],
            effects: Vec::new(),
            log_stalled: false,
            pending_proposals: Vec::new(),
        }
    }

    /// Returns a member that is the serving leader in `term`.
    fn leader(term: u64) -> Self {
        let mut node = Self::new(MembershipStatus::NoCheckNeeded, 0);
        node.elect(term);
        assert!(node.driver.is_leader());
        node
    }

    /// Returns the serving leader of a cluster at the floor version.
    fn leader_at_floor() -> Self {
        let mut node = Self::of_version(FLOOR_VERSION, MembershipStatus::NoCheckNeeded, 0);
        node.elect(6);
        node
    }

    fn elect(&mut self, term: u64) {
        self.view.set_leader(Term(term), Some(PeerId(1)));
        self.deliver(DriverEvent::LeaderChanged);
        self.advance(100);
    }

    fn local_clock(&self) -> ClockReading {
        let TestClock::Ahead(ms) = self.wall_clocks[0] else { panic!("member 1 has no clock") };
        ClockReading { wall_ms: self.clock.wall_ms.saturating_add_signed(ms), ..self.clock }
    }

    fn respond_with_clock(&mut self, round: quorate_consensus::time::Instant, member: NodeId) {
        let wall_ms = match self.wall_clocks.get(member.0 as usize - 1) {
            Some(TestClock::Ahead(ms)) => self.clock.wall_ms.saturating_add_signed(*ms),
            Some(TestClock::Down) | None => return,
        };
        self.deliver(DriverEvent::ClockRead(MemberClock { round, member, wall_ms }));
    }

    fn deliver(&mut self, event: DriverEvent) {
        let effects = self.driver.step(event, &self.state, self.local_clock());
        self.execute(effects);
    }

    fn execute(&mut self, effects: Vec<DriverEffect>) {
        for effect in effects {
            match effect {
                DriverEffect::Propose(number, mut entry) => {
                    // The driver ignores the results of an entry's later commands.
                    while !entry.is_empty() {
                        self.pending_proposals.push((number, Command::decode(&mut entry).unwrap()));
                    }
                }
                DriverEffect::ReadClocks(round, members) => {
                    members.iter().for_each(|(member, _)| self.respond_with_clock(round, *member));
                }
                effect => self.effects.push(effect),
            }
        }
        if !self.log_stalled {
            self.apply_pending();
        }
    }

    fn apply_pending(&mut self) {
        for (number, command) in std::mem::take(&mut self.pending_proposals) {
            let (response, _) = self.state.apply(command);
            self.deliver(DriverEvent::ProposalResult(number, RaftOutcome::Applied(response)));
        }
    }

    /// Advances time by `millis`.
    fn advance(&mut self, millis: u64) {
        let end = self.clock.wall_ms + millis;
        while self.clock.wall_ms < end {
            self.clock.now = self.clock.now + TICK_INTERVAL;
            self.clock.wall_ms += TICK_INTERVAL.as_millis() as u64;
            self.deliver(DriverEvent::Tick(Vec::new()));
        }
    }

    /// Runs a request to completion, advancing time as needed.
    fn request<R: LeaderRequest>(&mut self, request: R) -> Result<R::Response, PlacementRefusal> {
        self.request_with(request, |_| {})
    }

    /// Runs an administrative change without an id.
    fn change<C: AdminChange>(&mut self, change: C) -> Result<C::Response, PlacementRefusal> {
        self.request(Once::from(change))
    }

    /// Like [`Self::request`], but calls `on_wait` each time that the request has to wait.
    fn request_with<R: LeaderRequest>(
        &mut self,
        request: R,
        mut on_wait: impl FnMut(&mut Self),
    ) -> Result<R::Response, PlacementRefusal> {
        let mut call = LeaderCall::new(request, self.clock.now);
        loop {
            let at = self.local_clock();
            let step = call.step(&mut self.driver, &self.state, at);
            let effects = self.driver.take_effects();
            self.execute(effects);
            match step {
                CallStep::Again => {}
                CallStep::ReadIndex if self.log_stalled => {
                    call.raft_result(RaftOutcome::Refused(RaftRefusal::ReadTimedOut));
                }
                CallStep::ReadIndex => call.raft_result(RaftOutcome::ReadAt),
                CallStep::Propose(mut command) => {
                    let (response, _) = self.state.apply(Command::decode(&mut command).unwrap());
                    call.raft_result(RaftOutcome::Applied(response));
                }
                CallStep::Wait(pause) => {
                    on_wait(self);
                    self.advance(pause.as_millis() as u64);
                }
                CallStep::Done(result) => return result,
            }
        }
    }

    /// Takes the effects emitted since the last call.
    fn take_effects(&mut self) -> Vec<DriverEffect> {
        std::mem::take(&mut self.effects)
    }
}
