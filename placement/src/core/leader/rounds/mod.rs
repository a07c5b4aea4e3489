//! Scheduling rounds, in which the checkers and schedulers choose what to change.
//!
//! A round begins every [`SCHEDULE_INTERVAL`], and takes one step per tick. It starts operators
//! through [`RunningChanges`], which carries them out.

mod load_splits;
mod patrol;
mod patrol_route;
mod settling;
mod view;

use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::RegionId;

use self::patrol::{PatrolInputs, Round};
use self::patrol_route::PatrolRoute;
use self::settling::Settling;
use super::facts::Facts;
use super::journal::Journal;
use super::monitor::HealthMonitor;
use super::running::RunningChanges;
use crate::core::changes::operators::{Operator, OperatorGoal};
use crate::core::cluster::tree::RegionTree;
use crate::core::replicated::settings::ClusterSettings;
use crate::core::scheduling::checker::Checkers;
use crate::core::scheduling::merge::ages::RegionAges;
use crate::core::scheduling::schedulers::{Schedulers, scatter};
pub use patrol_route::REGIONS_PER_ROUND;

/// Interval between two scheduling rounds.
pub const SCHEDULE_INTERVAL: Duration = Duration::from_millis(250);

/// The checkers and schedulers, and how far the current round has come.
#[derive(Debug)]
pub(crate) struct Rounds {
    schedulers: Schedulers,
    checkers: Checkers,
    ages: RegionAges,
    settling: Settling,
    patrol: PatrolRoute,
    /// The inputs with which the patrol's last pass began.
    patrol_inputs: PatrolInputs,
    /// The round that further ticks must continue.
    round: Option<Round>,
    /// When the next round is due.
    next_round: Instant,
}

impl Rounds {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            schedulers: Schedulers::default(),
            checkers: Checkers::default(),
            ages: RegionAges::default(),
            settling: Settling::new(now),
            patrol: PatrolRoute::default(),
            patrol_inputs: PatrolInputs::default(),
            round: None,
            next_round: now,
        }
    }

    pub(crate) fn schedulers(&self) -> &Schedulers {
        &self.schedulers
    }

    pub(crate) fn checkers(&self) -> &Checkers {
        &self.checkers
    }

    /// Returns whether a new round must begin.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        now >= self.next_round && self.round.is_none()
    }

    /// Returns whether a round has begun and not ended.
    pub(crate) fn is_running(&self) -> bool {
        self.round.is_some()
    }

    /// Runs one step of the current round, or of a new one.
    pub(crate) fn step(
        &mut self,
        facts: &Facts<'_>,
        health: &HealthMonitor,
        changes: &mut RunningChanges,
        journal: &mut Journal,
    ) {
        if !self.is_running() {
            self.next_round = facts.now + SCHEDULE_INTERVAL;
            self.observe_load_splits(facts, changes, journal);
        }
        if let Some(round) = self.step_round(facts, health, changes, journal) {
            self.observe_round(facts, health, changes, round.region_work);
        }
    }

    /// Pauses and resumes the checkers and schedulers as the settings say.
    pub(crate) fn apply_settings(&mut self, settings: &ClusterSettings) {
        let paused = settings.paused_schedulers();
        let names: Vec<&'static str> =
            self.schedulers.list().iter().map(|status| status.name).collect();
        for name in names {
            // Cannot fail: the name comes from the schedulers' own list.
            let _ = self.schedulers.set_paused(name, paused.contains(name));
        }
        self.checkers.set_paused(|name| paused.contains(name));
    }

    /// Has the checkers visit every region, after a change that could concern any of them.
    pub(crate) fn check_all_regions(&mut self, tree: &RegionTree) {
        self.patrol.start_pass(tree);
    }

    /// Stops the slow sweep over all regions.
    pub(crate) fn stop_slow_patrol(&mut self) {
        self.patrol.stop_sweep();
    }

    /// Notes a region that was not in the tree before.
    pub(crate) fn on_new_region(&mut self) {
        self.patrol.on_new_region();
    }

    /// Makes a region due for a check, because it was found or has lost its leader.
    pub(crate) fn on_region_changed(&mut self, region: RegionId) {
        self.patrol.on_change(region);
    }

    /// Handles a report of a region that the tree has taken over.
    pub(crate) fn on_region_reported(&mut self, tree: &RegionTree, region: RegionId, now_ms: u64) {
        if let Some(info) = tree.get(region) {
            self.ages.observe(info, now_ms);
        }
        self.patrol.on_change(region);
    }

    /// Forgets a region that has left the tree.
    pub(crate) fn forget(&mut self, region: RegionId) {
        self.ages.forget(region);
    }

    /// Notes that a user wants a region split, so that no scheduler moves it first.
    pub(crate) fn on_split_requested(&mut self, region: RegionId, now_ms: u64) {
        self.ages.record_split_request(region, now_ms);
    }

    /// Notes that a user's split has started, so that its parts are not merged again at once.
    pub(crate) fn on_split_started(
        &mut self,
        tree: &RegionTree,
        region: RegionId,
        goal: &OperatorGoal,
        now_ms: u64,
    ) {
        if let OperatorGoal::Split { keys } = goal
            && let Some(info) = tree.get(region)
        {
            self.ages.record_manual_split(info.region.range.clone(), keys, now_ms);
        }
    }

    /// Queues a region to be scattered with the others of `group`. Returns false if too many are
    /// queued.
    pub(crate) fn scatter(&mut self, region: RegionId, group: &str, now: Instant) -> bool {
        self.schedulers.scatter.request(region, group, now)
    }

    /// Notes that an operator was cancelled, so that its scheduler does not propose it again.
    pub(crate) fn on_cancelled(&mut self, operator: &Operator, now: Instant) {
        if operator.proposer == scatter::NAME {
            self.schedulers.scatter.cancel(operator.region, now);
        }
    }
}
