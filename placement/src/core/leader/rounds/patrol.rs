//! One scheduling round: checkers patrol regions one by one, then schedulers see the whole cluster.
//! A long round is cut into steps, because timestamps wait for each.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_proto::{StoreId, phrase};

use super::Rounds;
use super::settling::region_work;
use crate::core::changes::operators::{OperatorCandidate, OperatorOutcome};
use crate::core::cluster::events::Severity;
use crate::core::cluster::stores::{PersistedStoreState, StoreInfo, StoreState};
use crate::core::cluster::tree::{RegionStatus, RegionTree};
use crate::core::leader::damage::DISPUTED;
use crate::core::leader::facts::Facts;
use crate::core::leader::journal::Journal;
use crate::core::leader::monitor::HealthMonitor;
use crate::core::leader::node_counts::shrink_roles;
use crate::core::leader::running::RunningChanges;
use crate::core::scheduling::checker::{CheckResult, Checker, merge, replica, rescue};
use crate::core::scheduling::filter::could_be_better_isolated;
use crate::core::scheduling::schedulers::{SchedulerStatus, evict_leader, scatter};
use crate::core::scheduling::view::ClusterView;

/// Maximum number of (region, store) pairs evaluated per round: every store is a possible target
/// for each region that needs a repair. At this limit, the patrol continues in the next round.
const COMPARISONS_PER_ROUND: usize = 50_000;
/// The work after which a step ends, as a number of such comparisons.
const STEP_WORK: usize = 10_000;
/// The work of checking a healthy region, in the same unit.
const CHECK_WORK: usize = 25;

/// A round that has begun.
#[derive(Debug, Default)]
pub(super) struct Round {
    comparisons: usize,
    /// Why the checkers and schedulers skip one of the round's regions for now.
    pub(super) region_work: Option<String>,
}

/// What can make a region need a repair or a merge although it has not changed. The settings and
/// quotas can too, and so can a disk that is short of room.
#[derive(Debug, Default, PartialEq)]
pub(super) struct PatrolInputs {
    /// Each store's record, its state, whether it is lost, and its split thresholds.
    stores: Vec<(Arc<StoreInfo>, StoreState, bool, [u64; 2])>,
    shrink_roles: Option<(StoreId, StoreId)>,
    /// A raise can change the hosts of the stores.
    cluster_version: u32,
}

impl Rounds {
    /// Runs one step of the current round, or of a new one. Returns the round if it has ended.
    pub(super) fn step_round(
        &mut self,
        facts: &Facts<'_>,
        health: &HealthMonitor,
        changes: &mut RunningChanges,
        journal: &mut Journal,
    ) -> Option<Round> {
        let begun = self.round.take();
        if changes.operators().free_slots() == 0 {
            self.patrol.end_round();
            return Some(begun.unwrap_or_default());
        }
        let mut view = self.view(facts, health, changes);
        self.checkers.reclaims.update(&mut view, facts.now);
        let mut round = begun.unwrap_or_else(|| self.begin_round(facts, &view));
        let work = self.check_regions(facts, changes, &mut view, &mut round, journal);
        if self.patrol.is_in_round() || work >= STEP_WORK / 2 {
            self.round = Some(round);
            return None;
        }
        let capacity = changes.operators().free_slots();
        if capacity > 0 {
            for candidate in self.schedulers.plan(&view, capacity, facts.now) {
                self.start_candidate(facts, changes, &view, candidate, journal);
            }
            for (region, note) in self.schedulers.scatter.take_outcomes() {
                journal.record(region, scatter::NAME, note, facts.now_ms);
            }
        }
        Some(round)
    }

    fn begin_round(&mut self, facts: &Facts<'_>, view: &ClusterView) -> Round {
        let stores = view.stores.values().map(|it| {
            let limits = [it.stats.split_bytes, it.stats.split_keys];
            (Arc::clone(&it.store), it.state, facts.stores.is_lost(&it.store, facts.now), limits)
        });
        let inputs = PatrolInputs {
            stores: stores.collect(),
            shrink_roles: shrink_roles(facts.state),
            cluster_version: facts.state.cluster().map_or(0, |cluster| cluster.version),
        };
        if inputs != self.patrol_inputs
            || (self.checkers.reclaims.has_shortage() && self.patrol.is_complete())
        {
            self.patrol_inputs = inputs;
            self.patrol.start_pass(facts.tree);
        }
        self.patrol.begin_round(facts.tree, facts.now_ms);
        Round::default()
    }

    /// Starts the operator that a checker or scheduler proposed, and records the decision. Returns
    /// whether it started.
    fn start_candidate(
        &mut self,
        facts: &Facts<'_>,
        changes: &mut RunningChanges,
        view: &ClusterView,
        candidate: OperatorCandidate,
        journal: &mut Journal,
    ) -> bool {
        let region = candidate.region;
        let by = candidate.proposer;
        let goal = candidate.goal.clone();
        let description = format!("{goal}: {}", candidate.reason);
        match changes.start_operator(facts, Some(view), candidate, false, journal) {
            Ok(_) => {
                if let (rescue::NAME, (Some(from), Some(to))) = (by, goal.moves_replica()) {
                    let cause = if self.checkers.is_paused(Checker::Boundary) {
                        ", because split-checker is paused"
                    } else {
                        ""
                    };
                    let text = phrase![
                        region,
                        " replaces its lost voter on ",
                        from,
                        " with one on ",
                        to,
                        ", which suits only some of its placement rules: no store suits all, and \
                         the region cannot split at their bounds",
                        cause
                    ];
                    journal.emit(Severity::Warning, "rule-overridden", text, region, facts.now_ms);
                }
                journal.record(region, by, description, facts.now_ms);
                true
            }
            Err(refused) => {
                journal.record(
                    region,
                    by,
                    format!("{description}; not started: {refused}"),
                    facts.now_ms,
                );
                false
            }
        }
    }

    /// Checks the regions of one step, and returns its work.
    fn check_regions(
        &mut self,
        facts: &Facts<'_>,
        changes: &mut RunningChanges,
        view: &mut ClusterView,
        round: &mut Round,
        journal: &mut Journal,
    ) -> usize {
        if !self.patrol.is_in_round() {
            return 0;
        }
        let merges_allowed =
            !self.checkers.is_paused(Checker::Merge) && !facts.policy.are_rules_lost;
        let stores_where = |predicate: &dyn Fn(&StoreInfo) -> bool| -> BTreeSet<StoreId> {
            facts
                .state
                .stores()
                .values()
                .filter(|store| predicate(store))
                .map(|store| store.id)
                .collect()
        };
        let lost = stores_where(&|store| facts.stores.is_lost(store, facts.now));
        let silent = stores_where(&|store| facts.stores.is_silent(store.id, facts.now));
        let leaving = stores_where(&|store| {
            matches!(store.persisted_state, PersistedStoreState::Leaving { .. })
                && !lost.contains(&store.id)
        });
        let shrink_roles = shrink_roles(facts.state);
        let evicting = self.stores_being_evicted(facts.tree, view, &leaving);
        let mut work = 0;
        while work < STEP_WORK {
            if round.comparisons >= COMPARISONS_PER_ROUND || changes.operators().free_slots() == 0 {
                self.patrol.end_round();
            }
            let Some(info) = self.patrol.next(facts.tree).cloned() else { break };
            work += CHECK_WORK;
            self.checkers.checked_regions += 1;
            let region = info.region.id;
            let busy = view.busy.contains(&info.region.id);
            // The outcome for such a region can change without a report.
            if busy
                || !info.is_steady()
                || !changes.lifecycles().of(region).is_empty()
                || could_be_better_isolated(view, &info)
            {
                self.patrol.revisit_at(region, facts.now_ms, facts.now_ms);
            }
            round.region_work = round.region_work.take().or_else(|| region_work(facts, &info));
            if busy && !changes.may_preempt(&info, &lost) {
                continue;
            }
            // If the repair would preempt an operator, plan it with the member lifecycle records as
            // they would be after that operator is aborted.
            let preempted = changes.operators().of(region);
            let records = preempted.map(|it| {
                changes.records_after_abort(&info, it, &OperatorOutcome::Superseded, facts.now_ms)
            });
            let ctx = replica::ReplicaContext {
                view,
                lost: &lost,
                silent: &silent,
                leaving: &leaving,
                evicting: &evicting,
                shrink_roles,
                may_split: !self.checkers.is_paused(Checker::Boundary)
                    && !changes.operators().has_failed_to_split(region),
                records: records.as_deref().unwrap_or(changes.lifecycles().of(region)),
            };
            let has_pending_change = |region| changes.has_pending_change(region);
            let merging = merge::MergeContext {
                view,
                tree: facts.tree,
                ages: &self.ages,
                load_split: &self.schedulers.load_split,
                has_pending_change: &has_pending_change,
                now_ms: facts.now_ms,
            };
            let may_merge =
                merges_allowed && !busy && view.merges < view.policy.merge.max_concurrent;
            let found = self.checkers.check(ctx, may_merge.then_some(merging), &info);
            let merges_from = || merge::earliest_ms(merging, &info).filter(|_| merges_allowed);
            if let Some(at_ms) = found.is_some().then_some(facts.now_ms).or_else(merges_from) {
                self.patrol.revisit_at(region, at_ms, facts.now_ms);
            }
            let Some((checker, outcome)) = found else { continue };
            round.comparisons += view.stores.len();
            work += view.stores.len();
            if busy && checker != Checker::Replica {
                continue;
            }
            match outcome {
                CheckResult::Healthy => {}
                // No repair is possible, so let the running operator continue.
                CheckResult::Blocked(_) if busy => {}
                CheckResult::Blocked(why) => {
                    self.checkers.record_action(checker, format!("{region}: {why}"), false);
                    journal.record(region, checker.name(), why, facts.now_ms);
                }
                CheckResult::Repair(it) if facts.endangers_disputed(it.region, &it.goal) => {
                    journal.record(region, checker.name(), DISPUTED.to_owned(), facts.now_ms);
                }
                CheckResult::Repair(candidate) => {
                    if busy {
                        let why = "replacing a voter on a lost store has priority".to_owned();
                        journal.record(region, candidate.proposer, why, facts.now_ms);
                        changes.abort_operator(
                            facts.tree,
                            region,
                            OperatorOutcome::Superseded,
                            facts.now_ms,
                            journal,
                        );
                    }
                    let description = format!("{region} {}: {}", candidate.goal, candidate.reason);
                    let started =
                        self.start_candidate(facts, changes, view, candidate.clone(), journal);
                    self.checkers.record_action(checker, description, started);
                    if started {
                        if merge::is_colocating_move(&candidate) {
                            self.ages.record_move(&info);
                        }
                        view.begin(&candidate);
                        let operator = changes.operators().of(region);
                        if let Some(partner) = operator.and_then(|it| changes.removed_partner(it)) {
                            view.expect_removal(region, partner);
                        }
                    }
                }
            }
        }
        work
    }

    /// Returns the leaving stores that still have a leader for the evict-leader scheduler to move.
    fn stores_being_evicted(
        &self,
        tree: &RegionTree,
        view: &ClusterView,
        leaving: &BTreeSet<StoreId>,
    ) -> BTreeSet<StoreId> {
        let is_active_eviction =
            |status: &SchedulerStatus| status.name == evict_leader::NAME && !status.paused;
        if leaving.is_empty() || !self.schedulers.list().iter().any(is_active_eviction) {
            return BTreeSet::new();
        }
        let has_target = |info: &RegionStatus, from: StoreId| {
            info.region.peers.iter().any(|peer| {
                peer.store != from
                    && info.can_lead_on(peer.store)
                    && view.stores.get(&peer.store).is_some_and(|it| it.is_eligible() && !it.silent)
            })
        };
        let has_movable_leader = |from: &StoreId| {
            tree.led_by(*from).any(|info| !info.is_sentinel() && has_target(info, *from))
        };
        leaving.iter().copied().filter(has_movable_leader).collect()
    }
}
