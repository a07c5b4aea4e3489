//! One scheduling round: checkers patrol regions one by one, then schedulers see the whole cluster.

use std::collections::BTreeSet;

use quorate_consensus::time::Instant;
use quorate_proto::{RegionId, Role, StoreId};

use super::Leader;
use super::disputed_keys::DISPUTED;
use crate::core::changes::lifecycle::{MemberChange, MemberIntent};
use crate::core::changes::operators::{OperatorCandidate, OperatorGoal, OperatorOutcome};
use crate::core::cluster::stores::{PersistedStoreState, StoreInfo};
use crate::core::cluster::tree::RegionStatus;
use crate::core::replicated::state::ClusterState;
use crate::core::scheduling::checker::{CheckResult, Checker, merge, replica};
use crate::core::scheduling::schedulers::{SchedulerStatus, evict_leader, scatter};
use crate::core::scheduling::view::{ClusterView, Sources};

/// Regions checked per round. This covers ten thousand regions within two seconds.
pub const REGIONS_PER_ROUND: usize = 2_000;
/// Maximum number of (region, store) pairs evaluated per round: every store is a possible target
/// for each region that needs a repair. At this limit, the patrol continues in the next round.
const COMPARISONS_PER_ROUND: usize = 50_000;

impl Leader {
    pub(super) fn plan(&mut self, state: &ClusterState, now: Instant) {
        if self.operators.free_slots() == 0 {
            return;
        }
        let mut view = self.view(state, now);
        self.checkers.reclaims.update(&mut view, now);
        self.check_regions(state, &mut view, now);
        let capacity = self.operators.free_slots();
        if capacity > 0 {
            for candidate in self.schedulers.plan(&view, capacity, now) {
                self.start_candidate(state, candidate, now);
            }
            for (region, note) in self.schedulers.scatter.take_outcomes() {
                self.history.record(region, scatter::NAME, note, self.time_ms(now));
            }
        }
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
        view.disputed = self.disputed_regions(state);
        view.being_split = self.ages.being_split(now_ms).collect();
        view.add_backoffs = self.operators.failed_additions(now_ms);
        view.pinned_learners = self.pinned_learners();
        view.may_move = Self::supports_plans(state);
        view.cluster_version = state.cluster().map_or(0, |cluster| cluster.version);
        view
    }

    /// Starts the operator that a checker or scheduler proposed, and records the decision. Returns
    /// whether it started.
    fn start_candidate(
        &mut self,
        state: &ClusterState,
        candidate: OperatorCandidate,
        now: Instant,
    ) -> bool {
        let (region, by, goal) = (candidate.region, candidate.proposer, candidate.goal.clone());
        let description = format!("{goal}: {}", candidate.reason);
        let now_ms = self.time_ms(now);
        match self.start_operator(state, candidate, false, now) {
            Ok(_) => {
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

    fn check_regions(&mut self, state: &ClusterState, view: &mut ClusterView, now: Instant) {
        if !Self::supports_plans(state) {
            return;
        }
        let now_ms = self.time_ms(now);
        let merges_allowed = Self::supports_merges(state);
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
        let regions = self
            .tree
            .iter_after(self.patrol_cursor)
            .take(REGIONS_PER_ROUND)
            .cloned()
            .collect::<Vec<_>>();
        self.patrol_cursor = match regions.len() == REGIONS_PER_ROUND {
            true => regions.last().map_or(RegionId(0), |info| info.region.id),
            false => RegionId(0),
        };
        let mut comparisons = 0;
        for info in regions {
            let region = info.region.id;
            if comparisons >= COMPARISONS_PER_ROUND {
                self.patrol_cursor = RegionId(region.0 - 1);
                return;
            }
            let busy = view.busy.contains(&region);
            if busy && !self.may_preempt(&info, &lost) {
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
            let Some((checker, outcome)) = found else { continue };
            comparisons += view.stores.len();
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
                    if self.operators.free_slots() == 0 {
                        return;
                    }
                    let description = format!("{region} {}: {}", candidate.goal, candidate.reason);
                    let started = self.start_candidate(state, candidate.clone(), now);
                    self.checkers.record_action(checker, description, started);
                    if started {
                        if merge::is_colocating_move(&candidate) {
                            self.ages.record_move(&info);
                        }
                        view.begin(&candidate);
                    }
                }
            }
        }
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
