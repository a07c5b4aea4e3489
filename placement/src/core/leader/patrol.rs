//! One scheduling round: checkers patrol regions one by one, then schedulers see the whole cluster.
//! A long round is cut into steps, because timestamps wait for each.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_consensus::time::Instant;
use quorate_proto::{Role, StoreId};
use quorate_wire::phrase;

use super::Leader;
use super::disputed_keys::DISPUTED;
use crate::core::changes::lifecycle::{MemberChange, MemberIntent};
use crate::core::changes::operators::{Operator, OperatorCandidate, OperatorGoal, OperatorOutcome};
use crate::core::cluster::events::Severity;
use crate::core::cluster::stores::{PersistedStoreState, StoreInfo, StoreState};
use crate::core::cluster::tree::RegionStatus;
use crate::core::replicated::state::ClusterState;
use crate::core::scheduling::checker::{CheckResult, Checker, merge, replica, rescue};
use crate::core::scheduling::filter::could_be_better_isolated;
use crate::core::scheduling::schedulers::{SchedulerStatus, evict_leader, scatter};
use crate::core::scheduling::view::{ClusterView, Sources};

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
    cluster_version: u32,
}

impl Leader {
    /// Stops the slow sweep over all regions for this term. Tests do that, because the sweep would
    /// hide a change that fails to make its region due.
    pub fn stop_slow_patrol(&mut self) {
        self.patrol.stop_sweep();
    }

    /// Runs one step of the current round, or of a new one. Returns the round if it has ended.
    pub(super) fn step_round(&mut self, state: &ClusterState, now: Instant) -> Option<Round> {
        let begun = self.round.take();
        if self.operators.free_slots() == 0 {
            self.patrol.end_round();
            return Some(begun.unwrap_or_default());
        }
        let mut view = self.view(state, now);
        self.checkers.reclaims.update(&mut view, now);
        let mut round = begun.unwrap_or_else(|| self.begin_round(state, &view, now));
        let work = self.check_regions(state, &mut view, &mut round, now);
        if self.patrol.is_in_round() || work >= STEP_WORK / 2 {
            self.round = Some(round);
            return None;
        }
        let capacity = self.operators.free_slots();
        if capacity > 0 {
            for candidate in self.schedulers.plan(&view, capacity, now) {
                self.start_candidate(state, &view, candidate, now);
            }
            for (region, note) in self.schedulers.scatter.take_outcomes() {
                self.history.record(region, scatter::NAME, note, self.time_ms(now));
            }
        }
        Some(round)
    }

    fn begin_round(&mut self, state: &ClusterState, view: &ClusterView, now: Instant) -> Round {
        let stores = view.stores.values().map(|it| {
            let limits = [it.stats.split_bytes, it.stats.split_keys];
            (Arc::clone(&it.store), it.state, self.stores.is_lost(&it.store, now), limits)
        });
        let inputs = PatrolInputs {
            stores: stores.collect(),
            shrink_roles: super::nodes::shrink_roles(state),
            cluster_version: view.cluster_version,
        };
        if inputs != self.patrol_inputs
            || (self.checkers.reclaims.has_shortage() && self.patrol.is_complete())
        {
            self.patrol_inputs = inputs;
            self.patrol.start_pass(&self.tree);
        }
        self.patrol.begin_round(&self.tree, self.time_ms(now));
        Round::default()
    }

    /// Builds the cluster view that checkers and schedulers plan from.
    pub fn view(&self, state: &ClusterState, now: Instant) -> ClusterView {
        let sources = Sources {
            tree: &self.tree,
            stores: state.stores(),
            contacts: &self.stores,
            loads: &self.loads,
            limits: &self.limits,
            policy: &self.policy,
        };
        let running = self.operators.iter().map(|operator| (operator.region, &operator.goal));
        let now_ms = self.time_ms(now);
        let mut view = ClusterView::of(sources, running, self.operators.busy_regions(now_ms), now);
        for (id, store) in &mut view.stores {
            store.slow = self.slow_stores().get(id).copied();
            store.too_busy_to_lead = self.health.faults.is_too_busy_to_lead(*id, now);
            store.drained =
                state.drained_stores().contains(id) && !store.store.persisted_state.is_gone();
        }
        for (range, store) in state.held_leaders(now_ms) {
            let held =
                self.tree.overlapping(&range).filter(|it| it.reported_leader() == Some(store));
            view.held_leaders.extend(held.map(|info| info.region.id));
        }
        for operator in self.operators.iter() {
            if let Some(partner) = self.removed_partner(operator) {
                view.expect_removal(operator.region, partner);
            }
        }
        view.disputed = self.disputed_regions(state);
        view.being_split = self.ages.being_split(now_ms).collect();
        view.add_backoffs = self.operators.failed_additions(now_ms);
        view.pinned_learners = self.pinned_learners();
        view.may_move = Self::supports_plans(state);
        view.cluster_version = state.cluster().map_or(0, |cluster| cluster.version);
        view
    }

    /// Returns the store of the second voter that leaves with the one that a removal names.
    fn removed_partner(&self, operator: &Operator) -> Option<StoreId> {
        let OperatorGoal::Members(MemberChange::Remove { from }) = operator.goal else {
            return None;
        };
        let mut records = self.lifecycles.of(operator.region).iter();
        let partner = records.find(|it| it.operator == operator.id && it.node != from)?;
        Some(partner.node.into())
    }

    /// Starts the operator that a checker or scheduler proposed, and records the decision. Returns
    /// whether it started.
    fn start_candidate(
        &mut self,
        state: &ClusterState,
        view: &ClusterView,
        candidate: OperatorCandidate,
        now: Instant,
    ) -> bool {
        let (region, by, goal) = (candidate.region, candidate.proposer, candidate.goal.clone());
        let description = format!("{goal}: {}", candidate.reason);
        let now_ms = self.time_ms(now);
        match self.start_with_view(state, Some(view), candidate, false, now) {
            Ok(_) => {
                if let (rescue::NAME, (Some(from), Some(to))) = (by, goal.moves_replica()) {
                    let cause = match self.checkers.is_paused(Checker::Boundary) {
                        true => ", because split-checker is paused",
                        false => "",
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
                    self.emit(Severity::Warning, "rule-overridden", text, region, now_ms);
                }
                self.history.record(region, by, description, now_ms);
                true
            }
            Err(refused) => {
                self.history.record(
                    region,
                    by,
                    format!("{description}; not started: {refused}"),
                    now_ms,
                );
                false
            }
        }
    }

    /// Checks the regions of one step, and returns its work.
    fn check_regions(
        &mut self,
        state: &ClusterState,
        view: &mut ClusterView,
        round: &mut Round,
        now: Instant,
    ) -> usize {
        if !self.patrol.is_in_round() {
            return 0;
        }
        let now_ms = self.time_ms(now);
        let merges_allowed =
            Self::supports_merges(state) && !self.checkers.is_paused(Checker::Merge);
        let stores_where = |predicate: &dyn Fn(&StoreInfo) -> bool| -> BTreeSet<StoreId> {
            state.stores().values().filter(|store| predicate(store)).map(|store| store.id).collect()
        };
        let lost = stores_where(&|store| self.stores.is_lost(store, now));
        let silent = stores_where(&|store| self.is_silent(store.id, now));
        let leaving = stores_where(&|store| {
            matches!(store.persisted_state, PersistedStoreState::Leaving { .. })
                && !lost.contains(&store.id)
        });
        let shrink_roles = super::nodes::shrink_roles(state);
        let evicting = self.stores_being_evicted(view, &leaving);
        let mut work = 0;
        while work < STEP_WORK {
            if round.comparisons >= COMPARISONS_PER_ROUND || self.operators.free_slots() == 0 {
                self.patrol.end_round();
            }
            let Some(info) = self.patrol.next(&self.tree).cloned() else { break };
            work += CHECK_WORK;
            self.checkers.checked_regions += 1;
            let (region, busy) = (info.region.id, view.busy.contains(&info.region.id));
            // The outcome for such a region can change without a report.
            if busy
                || !info.is_steady()
                || !self.lifecycles.of(region).is_empty()
                || could_be_better_isolated(view, &info)
            {
                self.patrol.revisit_at(region, now_ms, now_ms);
            }
            round.region_work =
                round.region_work.take().or_else(|| self.region_work(state, &info, now));
            if !Self::supports_plans(state) || (busy && !self.may_preempt(&info, &lost)) {
                continue;
            }
            // If the repair would preempt an operator, plan it with the member lifecycle records as
            // they would be after that operator is aborted.
            let preempted = self.operators.of(region);
            let records = preempted.map(|it| {
                self.records_after_abort(&info, it, &OperatorOutcome::Superseded, now_ms)
            });
            let ctx = replica::ReplicaContext {
                view,
                lost: &lost,
                silent: &silent,
                leaving: &leaving,
                evicting: &evicting,
                shrink_roles,
                may_split: !self.checkers.is_paused(Checker::Boundary)
                    && !self.operators.has_failed_to_split(region),
                records: records.as_deref().unwrap_or(self.lifecycles.of(region)),
            };
            let has_pending_change = |region| self.has_pending_change(region);
            let merging = merge::MergeContext {
                view,
                tree: &self.tree,
                ages: &self.ages,
                load_split: &self.schedulers.load_split,
                has_pending_change: &has_pending_change,
                now_ms,
            };
            let may_merge =
                merges_allowed && !busy && view.merges < view.policy.merge.max_concurrent;
            let found = self.checkers.check(ctx, may_merge.then_some(merging), &info);
            let merges_from = || merge::earliest_ms(merging, &info).filter(|_| merges_allowed);
            if let Some(at_ms) = found.is_some().then_some(now_ms).or_else(merges_from) {
                self.patrol.revisit_at(region, at_ms, now_ms);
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
                    self.history.record(region, checker.name(), why, now_ms);
                }
                CheckResult::Repair(it) if self.endangers_disputed(state, it.region, &it.goal) => {
                    self.history.record(region, checker.name(), DISPUTED.to_owned(), now_ms);
                }
                CheckResult::Repair(candidate) => {
                    if busy {
                        let why = "replacing a voter on a lost store has priority".to_owned();
                        self.history.record(region, candidate.proposer, why, now_ms);
                        self.abort_operator(region, OperatorOutcome::Superseded, now_ms);
                    }
                    let description = format!("{region} {}: {}", candidate.goal, candidate.reason);
                    let started = self.start_candidate(state, view, candidate.clone(), now);
                    self.checkers.record_action(checker, description, started);
                    if started {
                        if merge::is_colocating_move(&candidate) {
                            self.ages.record_move(&info);
                        }
                        view.begin(&candidate);
                        let operator = self.operators.of(region);
                        if let Some(partner) = operator.and_then(|it| self.removed_partner(it)) {
                            view.expect_removal(region, partner);
                        }
                    }
                }
            }
        }
        work
    }

    /// Returns whether the repair of a lost voter preempts the region's operator. A scheduled move
    /// off a store that is not lost is aborted; an addition or a promotion continues after the
    /// repair. A user-requested move, another repair and a change that may have entered a joint
    /// configuration are never preempted.
    fn may_preempt(&self, info: &RegionStatus, lost: &BTreeSet<StoreId>) -> bool {
        let region = info.region.id;
        let Some(operator) = self.operators.of(region) else { return false };
        let is_lost = |store: StoreId| lost.contains(&store);
        // A move off a lost store is a repair and is not preempted. Otherwise, with two lost
        // voters, each repair would abort the other at every patrol.
        let from = operator.goal.moves_replica().0;
        let only_improves = !operator.is_requested() && from.is_some_and(|from| !is_lost(from));
        let adds_or_promotes = matches!(
            operator.goal,
            OperatorGoal::Members(MemberChange::Add { .. } | MemberChange::Promote { .. })
        );
        let is_being_removed = |store: StoreId| {
            let records = self.lifecycles.of(region).iter();
            let mut on_store = records.filter(|record| StoreId::from(record.node) == store);
            on_store.any(|record| matches!(record.intent, MemberIntent::Leave { .. }))
        };
        let mut voters = info.region.peers.iter().filter(|peer| peer.role == Role::Voter);
        (only_improves || adds_or_promotes)
            && !info.is_joint()
            && !self.operators.may_enter_joint(region)
            && voters.any(|peer| is_lost(peer.store) && !is_being_removed(peer.store))
    }

    /// Returns the leaving stores that still have a leader for the evict-leader scheduler to move.
    fn stores_being_evicted(
        &self,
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
            self.tree.led_by(*from).any(|info| !info.is_sentinel() && has_target(info, *from))
        };
        leaving.iter().copied().filter(has_movable_leader).collect()
    }
}
