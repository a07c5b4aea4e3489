//! The placement leader's in-memory state and decisions, for one term.
//!
//! [`Leader`] is rebuilt from the replicated [`ClusterState`] after every election. The saved
//! region tree lets it serve *routes* (a region's range, replicas and leader) at once, store
//! reports complete the tree within seconds, and the replicated operators and *lifecycles* (the
//! progress of each joining or leaving member) resume where they were. It proposes nothing itself:
//! the caller polls [`Leader::to_save`] and [`Leader::to_propose`].
//!
//! The leader consists of parts, each of which owns its state and gets the rest as arguments:
//!
//! | Part | Owns |
//! |---|---|
//! | `journal` | events, and each region's recent decisions |
//! | `settings` | the settings, rules and quotas that are in effect |
//! | `reports` | what the stores have said: the region tree, loads and contacts |
//! | `damage` | disputed keys, and regions that have lost part of their history |
//! | `running` | the changes in progress: operators, member records and orders |
//! | `monitor` | the detectors of health |
//! | `rounds` | the checkers and schedulers, which choose what to change |
//! | `membership` | removals of stores, nodes' seats, and placement's own members |
//!
//! A part imports only from those above it in this table, and none sees [`Leader`], which passes
//! results between them and keeps their order. This file has the order of a tick, and `on_report`
//! that of a store's report. `requests` and `queries` hand each call to the part that answers it.

mod clock;
mod damage;
pub mod deadlocks;
mod facts;
pub mod ids;
mod journal;
mod membership;
mod monitor;
mod node_counts;
mod on_report;
pub mod oracle;
mod queries;
mod quorum;
pub mod quotas;
mod raft_progress;
mod reports;
mod requests;
mod rounds;
mod running;
mod settings;

use std::collections::BTreeSet;

use quorate_consensus::time::Instant;
use quorate_proto::{StoreId, Term};

use self::clock::TermClock;
use self::damage::{Disputes, ForkInputs, Forks};
use self::deadlocks::DeadlockDetector;
use self::facts::Facts;
use self::journal::Journal;
use self::membership::Membership;
use self::membership::store_removal::check_removals;
use self::monitor::HealthMonitor;
use self::reports::Reports;
use self::rounds::Rounds;
use self::running::RunningChanges;
use self::settings::{AppliedSettings, SettingsChange};
use crate::core::changes::operators::Order;
use crate::core::cluster::tree::SavedRegion;
use crate::core::replicated::command::Command;
use crate::core::replicated::state::ClusterState;
pub use damage::{CLAIM_GRACE, HISTORY_FORKED};
pub use journal::history;
pub use membership::drains;
pub use membership::placement_membership::PlacementGroupStep;
pub use membership::seats::Handover;
pub use membership::store::{RemovalOptions, RemoveRefusal, Replacement};
pub use monitor::{EVENT_SCAN_INTERVAL, StatusCounts, availability, health_scan, readiness, zones};
pub use node_counts::MAX_VOTERS;
pub use on_report::ReportEffects;
pub use raft_progress::{MemberProgress, RaftProgress};
pub use reports::SILENT;
pub use rounds::{REGIONS_PER_ROUND, SCHEDULE_INTERVAL};
pub use running::{MemberAction, PLACEMENT_GROUP, TransferRefusal, lifecycle_records};

/// The placement leader's unreplicated state for one term.
#[derive(Debug)]
pub struct Leader {
    clock: TermClock,
    journal: Journal,
    settings: AppliedSettings,
    reports: Reports,
    disputes: Disputes,
    forks: Forks,
    changes: RunningChanges,
    health: HealthMonitor,
    rounds: Rounds,
    membership: Membership,
    /// The wait-for graph of transactions.
    deadlocks: DeadlockDetector,
}

/// A [`Leader`] divided for one decision: what it has observed, and the parts that act on that.
struct Parts<'a> {
    facts: Facts<'a>,
    health: &'a HealthMonitor,
    journal: &'a mut Journal,
    changes: &'a mut RunningChanges,
    rounds: &'a mut Rounds,
    membership: &'a mut Membership,
}

impl Leader {
    /// Creates the leader of `term` from the replicated state.
    pub fn new(term: Term, state: &ClusterState, now: Instant) -> Self {
        let clock = TermClock::new(term, state, now);
        let mut leader = Self {
            clock,
            journal: Journal::new(term, state),
            settings: AppliedSettings::new(state),
            reports: Reports::new(state, clock.started()),
            disputes: Disputes::new(term),
            forks: Forks::default(),
            changes: RunningChanges::new(term, state, clock.started().now_ms),
            health: HealthMonitor::new(state, now),
            rounds: Rounds::new(now),
            membership: Membership::default(),
            deadlocks: DeadlockDetector::default(),
        };
        leader.apply_settings(state);
        leader.follow_alerts(state, now);
        leader
    }

    /// Advances running changes, expires overdue operators, and runs a step of the scheduling round
    /// and of the event scan if they are due. Returns the stores that have orders waiting.
    pub fn tick(&mut self, state: &ClusterState, now: Instant) -> BTreeSet<StoreId> {
        self.reports.tick(now);
        self.apply_settings(state);
        self.changes.expire_operators(&self.reports, self.time_ms(now));
        self.follow_alerts(state, now);
        self.cancel_in_disputed_regions(state, now);
        self.advance_changes(state, now);
        self.schedule(state, now);
        self.scan_for_events(state, now);
        self.changes.stores_with_orders(self.reports.tree(), self.time_ms(now))
    }

    /// Returns whether the last tick has left steps to the next, which should then follow soon.
    pub fn has_steps_left(&self) -> bool {
        self.rounds.is_running() || self.health.is_scanning()
    }

    /// Applies changed settings.
    pub(super) fn apply_settings(&mut self, state: &ClusterState) {
        match self.settings.update(state) {
            SettingsChange::None => return,
            SettingsChange::Settings => {}
            SettingsChange::Rules => self.changes.recheck_automatic_steps(),
        }
        self.reports.apply_settings(state.settings());
        self.changes.apply_settings(state.settings());
        self.rounds.apply_settings(state.settings());
        self.rounds.check_all_regions(self.reports.tree());
    }

    /// Applies changed settings, and returns a time on placement's clock since which they have not
    /// changed. That is the `now_ms` of the first call after their last change in this term.
    pub(super) fn date_settings(&mut self, state: &ClusterState, now_ms: u64) -> u64 {
        self.apply_settings(state);
        self.settings.date(now_ms)
    }

    /// Follows a change of the replicated quotas with events and region bounds. Returns whether
    /// there was one.
    pub fn follow_quotas(&mut self, state: &ClusterState, now: Instant) -> bool {
        let now_ms = self.time_ms(now);
        let has_changed = self.settings.update_quotas(state, now_ms, &mut self.journal);
        if has_changed {
            self.rounds.check_all_regions(self.reports.tree());
        }
        has_changed
    }

    /// Opens and closes the alerts of disputed keys as the event log says.
    pub(super) fn follow_alerts(&mut self, state: &ClusterState, now: Instant) {
        let now_ms = self.time_ms(now);
        self.disputes.follow_alerts(state, self.reports.tree(), now_ms, &mut self.journal);
    }

    /// Cancels the operators that placement had started before their regions became disputed.
    fn cancel_in_disputed_regions(&mut self, state: &ClusterState, now: Instant) {
        for id in self.changes.endangering_disputed_keys(&self.facts(state, now)) {
            // A joint configuration must be left first. This runs again before the next step.
            let _ = self.cancel(id, now);
        }
    }

    /// Advances the changes of the regions that were reported, and once per round all others.
    fn advance_changes(&mut self, state: &ClusterState, now: Instant) {
        let Parts { facts, health, journal, changes, rounds, .. } = self.parts(state, now);
        if rounds.is_due(now) {
            // Member records without a pending change are revisited only once per event scan.
            changes.mark_all_due(health.is_scan_due(now));
        }
        changes.advance_due(&facts, journal);
    }

    /// Runs a step of a scheduling round, if one is running or due.
    fn schedule(&mut self, state: &ClusterState, now: Instant) {
        if self.rounds.is_due(now) {
            self.reports.forget_silent_loads(now);
            let moment = self.clock.moment(now);
            self.health.observe_failed_transfers(&self.reports, self.changes.operators(), moment);
        } else if !self.rounds.is_running() {
            return;
        }
        let Parts { facts, health, journal, changes, rounds, .. } = self.parts(state, now);
        rounds.step(&facts, health, changes, journal);
    }

    /// Runs a step of the scan for events, if one is running or due.
    fn scan_for_events(&mut self, state: &ClusterState, now: Instant) {
        let moment = self.clock.moment(now);
        let Self { journal, settings, reports, forks, changes, health, .. } = self;
        if health.is_scan_due(now) {
            health.scan_for_events(
                reports,
                settings.policy(),
                changes.lifecycles(),
                state,
                moment,
                journal,
            );
            health.scan_for_slow_stores(reports, settings.policy(), state, moment, journal);
            forks.expire_claims(now);
            let inputs = ForkInputs { reports, moment };
            changes.queue_orders(forks.outrank_unknown_history(state, inputs));
        } else if health.is_scanning() {
            health.scan_regions(reports, changes.lifecycles(), state, moment, journal);
        }
    }

    /// Advances the placement group's membership change. Returns the next step once its member
    /// records are replicated.
    pub fn advance_placement_group(
        &mut self,
        state: &ClusterState,
        raft_progress: &RaftProgress,
        now: Instant,
    ) -> Option<PlacementGroupStep> {
        let group = self.placement_group(state, raft_progress);
        self.health.watch_members(&group, self.clock.time_ms(now), &mut self.journal);
        let Parts { facts, journal, changes, membership, .. } = self.parts(state, now);
        membership.advance_placement_group(&facts, changes, raft_progress, journal)
    }

    /// Makes the next change to the nodes' seats, and explains it in an event. Returns a command if
    /// the change needs one; do not call this again while that command is in flight.
    pub fn plan_seats(
        &mut self,
        state: &ClusterState,
        raft_progress: &RaftProgress,
        now: Instant,
    ) -> Option<Command> {
        let Parts { facts, journal, changes, membership, .. } = self.parts(state, now);
        membership.plan_seats(&facts, changes, raft_progress, journal)
    }

    /// Returns at most `limit` orders for a store and marks them as sent.
    pub fn orders_for(&mut self, store: StoreId, limit: usize, now: Instant) -> Vec<Order> {
        self.changes.take_orders(&self.reports, store, limit, self.clock.moment(now))
    }

    /// Returns the commands to propose now: changes to operators, lifecycles and events (a *plan*),
    /// completed store removals and unrecorded disputes. Call it regularly; a command that was lost
    /// is returned again.
    pub fn to_propose(&mut self, state: &ClusterState, now: Instant) -> Vec<Command> {
        let mut commands = Vec::new();
        let Parts { facts, journal, changes, .. } = self.parts(state, now);
        if let Some(plan) = changes.next_plan(&facts, journal) {
            commands = self.reports.routes_of(&plan, state);
            commands.push(Command::SavePlan(plan));
        }
        commands.extend(self.complete_store_removals(state, now));
        commands.extend(self.disputes.to_record());
        commands
    }

    /// Returns the commands that mark emptied stores as removed, and replaced ones as dead.
    fn complete_store_removals(&mut self, state: &ClusterState, now: Instant) -> Vec<Command> {
        let has_disputes = !self.disputed_keys(state).is_empty();
        let events = self.reports.update_saved_copies(state, has_disputes, self.clock.moment(now));
        self.journal.extend(events);
        let progress = check_removals(&self.facts(state, now), &self.health, &self.changes);
        for store in progress.not_empty {
            self.reports.require_fresh_report(store);
        }
        progress.commands
    }

    /// Records that one of the leader's proposals failed, so that it can be retried at once.
    pub fn on_proposal_failed(&mut self) {
        self.journal.on_plan_rejected();
    }

    /// Returns at most `limit` regions whose routes or sizes changed, and marks them as saved. If
    /// saving fails, pass them to [`Leader::mark_unsaved`].
    pub fn to_save(&mut self, limit: usize) -> Vec<SavedRegion> {
        self.reports.take_unsaved(limit)
    }

    /// Marks regions as unsaved again after a failed proposal.
    pub fn mark_unsaved(&mut self, regions: &[SavedRegion]) {
        self.reports.mark_unsaved(regions);
    }

    /// Adds the regions that were created or saved through the log since this term started, that
    /// is, the bootstrap regions.
    pub fn load_saved_regions(&mut self, state: &ClusterState) {
        self.reports.load_saved_regions(state);
        self.rounds.check_all_regions(self.reports.tree());
    }

    /// Sets [`Self::time_ms`] forward to placement's clock if that is more than a second ahead.
    pub fn catch_up(&mut self, clock_ms: u64, now: Instant) {
        self.clock.catch_up(clock_ms, now);
    }

    /// Stops the slow sweep over all regions for this term. Tests do that, because the sweep would
    /// hide a change that fails to make its region due.
    pub fn stop_slow_patrol(&mut self) {
        self.rounds.stop_slow_patrol();
    }

    fn facts<'a>(&'a self, state: &'a ClusterState, now: Instant) -> Facts<'a> {
        Facts::new(
            state,
            &self.reports,
            &self.settings,
            self.health.slow_stores(),
            &self.disputes,
            self.clock,
            now,
        )
    }

    fn parts<'a>(&'a mut self, state: &'a ClusterState, now: Instant) -> Parts<'a> {
        let Self {
            clock,
            journal,
            settings,
            reports,
            disputes,
            changes,
            health,
            rounds,
            membership,
            ..
        } = self;
        let facts =
            Facts::new(state, reports, settings, health.slow_stores(), disputes, *clock, now);
        Parts { facts, health, journal, changes, rounds, membership }
    }
}
