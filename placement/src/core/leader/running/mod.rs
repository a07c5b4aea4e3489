//! The changes that are in progress: operators, and the lifecycle of each joining or leaving member.
//!
//! A membership change starts as a [`MemberChange`] from a user, a checker or a scheduler.
//! [`RunningChanges::start_operator`] validates it and creates an operator with that
//! [`OperatorGoal`], and a [`MemberRecord`] for each affected member. Once both are replicated,
//! [`advance`] derives the next step from the group as last reported, and an [`Order`] carries it
//! to the store that leads the region, which proposes it.
//!
//! This part does not choose what to change. Users and the scheduling rounds do.

mod advance;
mod group;
mod learners;
pub mod lifecycle_records;
mod merge;
mod order_queue;
mod requests;
mod span_index;

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::{Epoch, PeerId, RegionId, Role, StoreId, Term};

use self::lifecycle_records::Lifecycles;
use self::order_queue::OrderQueue;
use super::clock::Moment;
use super::damage::stale_replicas::StoreOrder;
use super::facts::Facts;
use super::journal::Journal;
use super::reports::Reports;
use crate::core::changes::lifecycle::{MemberChange, MemberIntent, MemberRecord};
use crate::core::changes::limit::{LimitRates, StoreLimits};
use crate::core::changes::operators::{
    Operator, OperatorController, OperatorGoal, OperatorOutcome, Order, RunningOperator,
};
use crate::core::cluster::report::{OrderRefusal, ReceivedReport};
use crate::core::cluster::tree::{RegionStatus, RegionTree};
use crate::core::replicated::command::Plan;
use crate::core::replicated::settings::ClusterSettings;
use crate::core::replicated::state::ClusterState;
pub use requests::{MemberAction, TransferRefusal};

/// The id under which the placement group's lifecycle records are stored.
pub const PLACEMENT_GROUP: RegionId = RegionId(0);

/// The operators, the member records and the unsent orders.
#[derive(Debug)]
pub(crate) struct RunningChanges {
    operators: OperatorController,
    lifecycles: Lifecycles,
    limits: StoreLimits,
    /// Regions whose membership change or operator is advanced on the next tick.
    regions_to_advance: BTreeSet<RegionId>,
    /// Replicas whose stores were ordered to destroy them, with the epoch that excludes them.
    destroyed: BTreeMap<(RegionId, PeerId), Epoch>,
    orders: OrderQueue,
}

impl RunningChanges {
    /// Resumes the changes that earlier leaders have replicated.
    pub(crate) fn new(term: Term, state: &ClusterState, now_ms: u64) -> Self {
        let running = state.operators().values();
        let ended = state.ended_operators().iter();
        Self {
            operators: OperatorController::new(term, running, ended, now_ms),
            lifecycles: Lifecycles::new(state, now_ms),
            limits: StoreLimits::new(LimitRates::default()),
            regions_to_advance: BTreeSet::new(),
            destroyed: BTreeMap::new(),
            orders: OrderQueue::default(),
        }
    }

    pub(crate) fn operators(&self) -> &OperatorController {
        &self.operators
    }

    pub(crate) fn lifecycles(&self) -> &Lifecycles {
        &self.lifecycles
    }

    pub(crate) fn limits(&self) -> &StoreLimits {
        &self.limits
    }

    pub(crate) fn apply_settings(&mut self, settings: &ClusterSettings) {
        self.limits.set_rates(settings.limit_rates());
    }

    /// Withdraws the steps that no user has requested, so that each is checked against new rules.
    pub(crate) fn recheck_automatic_steps(&mut self) {
        self.regions_to_advance.extend(self.operators.withdraw_automatic_steps());
    }

    /// Ends the operators that are overdue, or whose regions no longer exist.
    pub(crate) fn expire_operators(&mut self, reports: &Reports, now_ms: u64) {
        let regions = self.operators.iter().map(|operator| operator.region);
        let gone: BTreeSet<RegionId> = regions.filter(|region| reports.is_gone(*region)).collect();
        self.operators.expire(|region| gone.contains(&region), now_ms);
    }

    /// Returns the operators that placement had started before their regions became disputed.
    pub(crate) fn endangering_disputed_keys(&self, facts: &Facts<'_>) -> Vec<u64> {
        if facts.disputes.is_empty(facts.state) {
            return Vec::new();
        }
        let is_unsafe = |operator: &&Operator| {
            !operator.is_requested() && facts.endangers_disputed(operator.region, &operator.goal)
        };
        self.operators.iter().filter(is_unsafe).map(|operator| operator.id).collect()
    }

    /// Makes a region due, so that its change is advanced on the next tick.
    pub(crate) fn mark_due(&mut self, region: RegionId) {
        self.regions_to_advance.insert(region);
    }

    /// Makes every region due that has an operator or a pending change. With `all_records`, any
    /// member record suffices, such as that of a standby learner.
    pub(crate) fn mark_all_due(&mut self, all_records: bool) {
        let groups = self.lifecycles.groups(|record| all_records || record.has_pending_change());
        self.regions_to_advance.extend(groups.filter(|group| *group != PLACEMENT_GROUP));
        self.regions_to_advance.extend(self.operators.iter().map(|operator| operator.region));
    }

    /// Advances the change of each region that is due by one step.
    pub(crate) fn advance_due(&mut self, facts: &Facts<'_>, journal: &mut Journal) {
        for region in std::mem::take(&mut self.regions_to_advance) {
            self.advance(facts, region, journal);
        }
    }

    /// Handles the start of a store's report. A full report follows a new connection, so the store
    /// may have missed its orders.
    pub(crate) fn on_report(&mut self, store: StoreId, report: &ReceivedReport) {
        self.limits.set_scale(store, report.stats.scale);
        if report.full {
            self.operators.mark_for_resend(store);
        }
    }

    /// Handles a report of a region that the tree has taken over.
    pub(crate) fn on_region_reported(&mut self, tree: &RegionTree, region: RegionId, now_ms: u64) {
        if let Some(info) = tree.get(region) {
            self.operators.observe(info, now_ms);
        }
        self.regions_to_advance.insert(region);
        self.regions_to_advance.extend(self.operators.sources_of(region));
    }

    /// Queues orders that no operator repeats.
    pub(crate) fn queue_orders(&mut self, orders: impl IntoIterator<Item = StoreOrder>) {
        for StoreOrder { store, order } in orders {
            self.orders.push(store, order);
        }
    }

    /// Returns the stores that have orders waiting.
    pub(crate) fn stores_with_orders(&self, tree: &RegionTree, now_ms: u64) -> BTreeSet<StoreId> {
        let mut stores = self.operators.stores_with_due_orders(tree, now_ms);
        stores.extend(self.orders.stores());
        stores
    }

    /// Returns at most `limit` orders for a store and marks them as sent.
    pub(crate) fn take_orders(
        &mut self,
        reports: &Reports,
        store: StoreId,
        limit: usize,
        moment: Moment,
    ) -> Vec<Order> {
        let mut orders =
            self.operators.take_due_orders(store, reports.tree(), limit, moment.now_ms);
        orders.extend(self.orders.take(reports, store, limit - orders.len(), moment.now));
        orders
    }

    /// Returns the plan that replicates the changed operators and records with the journal's events,
    /// unless nothing has changed or a plan is in flight.
    pub(crate) fn next_plan(&mut self, facts: &Facts<'_>, journal: &mut Journal) -> Option<Plan> {
        let changed_records = |limit| self.lifecycles.to_save(facts.state, limit);
        journal.next_plan(
            facts.state,
            &self.operators,
            changed_records,
            facts.slow_stores,
            facts.now_ms,
        )
    }

    /// Replaces the member records of the placement group. They are kept here because they are
    /// replicated in the same plans as those of the regions.
    pub(crate) fn set_placement_records(&mut self, records: Vec<MemberRecord>) {
        self.lifecycles.put(PLACEMENT_GROUP, records);
    }

    /// Returns an id for a change of the placement group, which has no operator.
    pub(crate) fn allocate_change_id(&mut self) -> u64 {
        self.operators.allocate_id()
    }

    /// Records that a store has refused an order, and aborts its operator if it cannot continue.
    pub(crate) fn on_order_refused(
        &mut self,
        tree: &RegionTree,
        refusal: &OrderRefusal,
        store: StoreId,
        now_ms: u64,
        journal: &mut Journal,
    ) {
        let OrderRefusal { operator, region, reason } = refusal;
        let what = format!("{store} did not carry out operator {operator}: {reason}");
        journal.record(*region, "store", what, now_ms);
        if let Some(region) = self.operators.record_refusal(*operator, reason, tree, now_ms) {
            let is_merging =
                self.operators.of(region).is_some_and(|it| it.goal.merge_target().is_some());
            if is_merging {
                return self.abort_merge(
                    tree,
                    region,
                    OperatorOutcome::Refused(reason.clone()),
                    now_ms,
                    journal,
                );
            }
            self.abort_operator(
                tree,
                region,
                OperatorOutcome::Refused(reason.clone()),
                now_ms,
                journal,
            );
        }
    }

    /// Returns the running operator with this id.
    pub(crate) fn operator(&self, id: u64) -> Option<&RunningOperator> {
        self.operators.running().find(|running| running.operator.id == id)
    }

    /// Returns the store of the second voter that leaves with the one that a removal names.
    pub(crate) fn removed_partner(&self, operator: &Operator) -> Option<StoreId> {
        let OperatorGoal::Members(MemberChange::Remove { from }) = operator.goal else {
            return None;
        };
        let mut records = self.lifecycles.of(operator.region).iter();
        let partner = records.find(|it| it.operator == operator.id && it.node != from)?;
        Some(partner.node.into())
    }

    /// Returns whether the repair of a lost voter preempts the region's operator. A scheduled move
    /// off a store that is not lost is aborted; an addition or a promotion continues after the
    /// repair. A user-requested move, another repair and a change that may have entered a joint
    /// configuration are never preempted.
    pub(crate) fn may_preempt(&self, info: &RegionStatus, lost: &BTreeSet<StoreId>) -> bool {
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
}
