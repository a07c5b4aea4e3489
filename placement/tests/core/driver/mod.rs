//! Tests of a whole placement member: its background tasks and its request handling.

mod belonging;
mod borders;
mod clients;
mod collect;
mod extremes;
mod keyspaces;
mod leading;
mod safe_points;
mod splits;
mod starting;
mod upgrade;
mod whereabouts;

use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::multi_raft::RaftRefusal;
use quorate_consensus::view::GroupView;
use quorate_placement::core::command::{CLUSTER_VERSION, Command, PlacementMember};
use quorate_placement::core::driver::applied::GROUP;
use quorate_placement::core::driver::{
    BEAT, CallStep, Certainty, DriverEffect, DriverEvent, DriverOptions, LeaderCall, LeaderRequest,
    LocalMember, Moment, PlacementDriver, PlacementRefusal, RaftOutcome,
};
use quorate_placement::core::state::ClusterState;
use quorate_proto::{NodeId, PeerId, Role, Term};

/// Milliseconds since the Unix epoch when a script begins.
const NOON: u64 = 1_700_000_000_000;

fn member(id: u64) -> PlacementMember {
    let (name, address) = (format!("placement-{id}"), format!("m{id}:1"));
    PlacementMember { id: NodeId(id), name, address, role: Role::Voter }
}

/// Member 1 of a group of three. Its proposals are applied at once, unless its log is stalled.
struct Bench {
    driver: PlacementDriver,
    state: ClusterState,
    view: Arc<GroupView>,
    at: Moment,
    /// The effects that it has emitted, other than proposals.
    effects: Vec<DriverEffect>,
    stands_still: bool,
    /// Proposals that are not yet applied.
    waiting: Vec<(u64, Command)>,
}

impl Bench {
    fn new(certainty: Certainty, data_id: u64) -> Self {
        Self::of_version(CLUSTER_VERSION, certainty, data_id)
    }

    fn of_version(version: u32, certainty: Certainty, data_id: u64) -> Self {
        let view = GroupView::new(GROUP, PeerId(1));
        let options = DriverOptions {
            cluster_id: 9,
            initial_stores: 1,
            replicas: 3,
            version,
            save_every: Duration::from_secs(2),
        };
        let local = LocalMember {
            me: member(1),
            fingerprint: 3,
            data_id,
            known_address: String::new(),
            seeds: Vec::new(),
            first: (1..=3).map(member).collect(),
            view: Arc::clone(&view),
            options,
        };
        let now = quorate_consensus::time::Instant::from_millis(1_000);
        Self {
            driver: PlacementDriver::new(Arc::new(local), certainty),
            state: ClusterState::default(),
            view,
            at: Moment { now, wall_ms: NOON },
            effects: Vec::new(),
            stands_still: false,
            waiting: Vec::new(),
        }
    }

    /// Returns a member that is the serving leader in `term`.
    fn leader(term: u64) -> Self {
        let mut bench = Self::new(Certainty::Known, 0);
        bench.elect(term);
        assert!(bench.driver.leads());
        bench
    }

    fn elect(&mut self, term: u64) {
        self.view.set_leader(Term(term), Some(PeerId(1)));
        self.happens(DriverEvent::LeaderChanged);
        self.pass(100);
    }

    fn happens(&mut self, event: DriverEvent) {
        let effects = self.driver.step(event, &self.state, self.at);
        self.carry_out(effects);
    }

    fn carry_out(&mut self, effects: Vec<DriverEffect>) {
        for effect in effects {
            match effect {
                DriverEffect::Propose(number, mut command) => {
                    self.waiting.push((number, Command::decode(&mut command).unwrap()));
                }
                effect => self.effects.push(effect),
            }
        }
        if !self.stands_still {
            for (number, command) in std::mem::take(&mut self.waiting) {
                let (answer, _) = self.state.apply(command);
                self.happens(DriverEvent::Ended(number, RaftOutcome::Applied(answer)));
            }
        }
    }

    /// Advances time by `millis`.
    fn pass(&mut self, millis: u64) {
        let end = self.at.wall_ms + millis;
        while self.at.wall_ms < end {
            self.at.now = self.at.now + BEAT;
            self.at.wall_ms += BEAT.as_millis() as u64;
            self.happens(DriverEvent::Tick(Vec::new()));
        }
    }

    /// Runs a request to completion, advancing time as needed.
    fn ask<R: LeaderRequest>(&mut self, request: R) -> Result<R::Answer, PlacementRefusal> {
        let mut call = LeaderCall::new(request, self.at.now);
        loop {
            let step = call.step(&mut self.driver, &self.state, self.at);
            let effects = self.driver.effects();
            self.carry_out(effects);
            match step {
                CallStep::Again => {}
                CallStep::ReadIndex if self.stands_still => {
                    call.ended(RaftOutcome::Refused(RaftRefusal::ReadTimedOut));
                }
                CallStep::ReadIndex => call.ended(RaftOutcome::ReadAt),
                CallStep::Propose(mut command) => {
                    let (answer, _) = self.state.apply(Command::decode(&mut command).unwrap());
                    call.ended(RaftOutcome::Applied(answer));
                }
                CallStep::Wait(pause) => self.pass(pause.as_millis() as u64),
                CallStep::End(result) => return result,
            }
        }
    }

    /// Takes the effects emitted since the last call.
    fn wanted(&mut self) -> Vec<DriverEffect> {
        std::mem::take(&mut self.effects)
    }
}
