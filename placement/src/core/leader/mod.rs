//! The placement leader's in-memory state and decisions, for one term.
//!
//! [`Leader`] is rebuilt from the replicated [`ClusterState`] after every election. The saved
//! region tree lets it serve *routes* (a region's range, replicas and leader) at once, store
//! reports complete the tree within seconds, and the replicated operators and *lifecycles* (the
//! progress of each joining or leaving member) resume where they were. It proposes nothing itself:
//! the caller polls [`Leader::to_save`] and [`Leader::to_propose`].
//!
//! A membership change starts as a [`MemberChange`] from a user, a checker or a scheduler.
//! [`Leader::start_operator`] validates it and creates an operator with that [`OperatorGoal`], and
//! a [`MemberRecord`] for each affected member. Once both are replicated, [`lifecycle::step`]
//! derives the next [`ConfChange`] from the group as last reported, and an [`Order`] carries it to
//! the store that leads the region, which proposes it. The placement group itself follows the same
//! lifecycle without operators or orders, because its leader is this process.
//!
//! The methods of [`Leader`] are grouped by subject:
//!
//! | Subject | File |
//! |---|---|
//! | Ticks, settings, and what to propose | `mod.rs` |
//! | Store reports | `reports.rs` |
//! | Regions whose replicas have lost part of their history | `forks.rs` |
//! | Regions whose replicas differ without a majority | `disputed_keys.rs`, `dispute_alerts.rs` |
//! | Destroying removed replicas, and other orders without an operator | `stale_replicas.rs` |
//! | Running the checkers and schedulers | `patrol.rs` |
//! | Which regions the checkers visit | `patrol_route.rs` |
//! | Whether they have anything left to do | `settling.rs` |
//! | Administrative requests for regions and replicas | `requests.rs` |
//! | Membership changes of a region | `advance.rs` |
//! | Why each learner exists | `learners.rs` |
//! | Membership changes of the placement group | `placement_membership.rs` |
//! | Reports, status and removal of nodes | `nodes.rs` |
//! | Which nodes run a placement member | `seats.rs` |
//! | Splits by load | `load_splits.rs` |
//! | Region merges | `merge.rs` |
//! | Requests to add, remove and replace stores | `store.rs` |
//! | Completing the removal of a store | `store_removal.rs` |
//! | Live voters, quorums and tolerated failures | `availability.rs` |
//! | Whether a zone may fail | `zones.rs` |
//! | Whether a process is ready | `readiness.rs` |
//! | Stores that are slow or keep failing | `slow_stores.rs` |
//! | Drained stores | `drains.rs` |
//! | Quotas | `quotas.rs` |
//! | Status counts | `health_scan.rs` |
//! | Region health and listings | `summary.rs` |
//! | Generating events | `event_scan.rs` |
//!
//! The other submodules each define one type of leader state, such as the timestamp [`oracle`].
//!
//! Store liveness and planning intervals use the monotonic clock. Deadlines and lifecycles outlive
//! a leader, so they use *placement time* ([`Leader::time_ms`]), a clock that each leader starts at
//! or above the previous leader's *timestamp ceiling* (the replicated upper bound of timestamps).
//!
//! [`MemberChange`]: crate::core::changes::lifecycle::MemberChange
//! [`MemberRecord`]: crate::core::changes::lifecycle::MemberRecord
//! [`ConfChange`]: crate::core::changes::lifecycle::ConfChange
//! [`lifecycle::step`]: crate::core::changes::lifecycle::step()
//! [`OperatorGoal`]: crate::core::changes::operators::OperatorGoal

mod advance;
pub mod availability;
pub mod deadlocks;
mod dispute_alerts;
mod disputed_keys;
pub mod drains;
mod event_scan;
mod forks;
pub mod health_scan;
pub mod history;
pub mod ids;
mod learners;
pub mod lifecycle_records;
mod load_splits;
mod merge;
mod nodes;
pub mod oracle;
mod patrol;
mod patrol_route;
mod placement_membership;
pub mod plan_batcher;
pub mod quotas;
mod raft_progress;
pub mod readiness;
mod reports;
mod requests;
mod seats;
mod settling;
mod slow_stores;
mod span_index;
mod stale_replicas;
mod store;
mod store_removal;
mod summary;
pub mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::limits::MAX_KEY_BYTES;
use quorate_proto::{Epoch, PeerId, RegionId, StoreId, Term, Tso};
use quorate_wire::phrase::Phrase;
use quorate_wire::placement::QuotaList;

use self::deadlocks::DeadlockDetector;
use self::dispute_alerts::DisputeAlerts;
use self::forks::Forks;
use self::history::DecisionHistory;
use self::lifecycle_records::Lifecycles;
use self::nodes::NodeContact;
use self::oracle::CEILING_AHEAD_MS;
use self::patrol::{PatrolInputs, Round};
use self::patrol_route::PatrolRoute;
use self::plan_batcher::PlanBatcher;
use self::settling::Settling;
use crate::core::changes::limit::{LimitRates, StoreLimits};
use crate::core::changes::operators::{OperatorController, Order};
use crate::core::cluster::events::{PendingEvent, Severity};
use crate::core::cluster::heat::TrafficWindows;
use crate::core::cluster::load::Loads;
use crate::core::cluster::policy::Policy;
use crate::core::cluster::stores::StoreContacts;
use crate::core::cluster::tree::{RegionTree, SavedRegion};
use crate::core::health::Health;
use crate::core::health::holes::Holes;
use crate::core::replicated::command::{Command, Plan};
use crate::core::replicated::settings::ClusterSettings;
use crate::core::replicated::state::ClusterState;
use crate::core::scheduling::checker::Checkers;
use crate::core::scheduling::merge::ages::RegionAges;
use crate::core::scheduling::schedulers::Schedulers;
pub use forks::{DISPUTE_GRACE, HISTORY_FORKED};
pub use patrol_route::REGIONS_PER_ROUND;
pub use placement_membership::{MAX_VOTERS, PLACEMENT_GROUP, PlacementGroupStep};
pub use raft_progress::{MemberProgress, RaftProgress};
pub use reports::ReportEffects;
pub use requests::{MemberAction, TransferRefusal};
pub use seats::Handover;
pub use store::{RemovalOptions, RemoveRefusal, Replacement};
pub use summary::StatusCounts;

/// Interval between two scheduling rounds.
pub const SCHEDULE_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between two scans for events.
pub const EVENT_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Limit on the total key bytes of the regions in one `SaveRegions` command.
const SAVED_KEY_BYTES: usize = 1 << 20;

/// The placement leader's unreplicated state for one term.
#[derive(Debug)]
pub struct Leader {
    term: Term,
    /// The start of the term, by the monotonic clock and in placement time.
    started: (Instant, u64),
    tree: RegionTree,
    stores: StoreContacts,
    node_contacts: BTreeMap<StoreId, NodeContact>,
    health: Health,
    operators: OperatorController,
    lifecycles: Lifecycles,
    batcher: PlanBatcher,
    history: DecisionHistory,
    schedulers: Schedulers,
    checkers: Checkers,
    settling: Settling,
    loads: Loads,
    traffic: TrafficWindows,
    ages: RegionAges,
    limits: StoreLimits,
    policy: Arc<Policy>,
    /// The settings and replica count from which `policy` and `limits` were built.
    applied_settings: Option<(ClusterSettings, u32)>,
    /// Regions whose changed routes have yet to be proposed.
    unsaved_routes: BTreeSet<RegionId>,
    /// Regions whose membership change or operator is advanced on the next tick.
    regions_to_advance: BTreeSet<RegionId>,
    /// Replicas whose stores were ordered to destroy them, with the epoch that excludes them.
    destroyed: BTreeMap<(RegionId, PeerId), Epoch>,
    /// Unsent orders that no operator repeats, by store.
    queued_orders: BTreeMap<StoreId, Vec<Order>>,
    pub(super) forks: Forks,
    alerts: DisputeAlerts,
    /// The quotas that the events and `policy` reflect.
    quotas: QuotaList,
    /// The cluster version as of the last tick.
    cluster_version: u32,
    /// Stores whose removal was approved but is not yet applied, with the time of approval.
    approved_removals: BTreeMap<StoreId, Instant>,
    /// A description of what the placement group's own membership change is waiting for.
    placement_wait_reason: String,
    /// The timestamp up to which all regions have resolved their locks, as of the last check.
    pub(super) resolved_ts: Tso,
    /// The wait-for graph of transactions.
    pub(super) deadlocks: DeadlockDetector,
    patrol: PatrolRoute,
    /// The inputs with which the patrol's last pass began.
    patrol_inputs: PatrolInputs,
    /// The scheduling round that further ticks must continue.
    round: Option<Round>,
    /// The event scan's cursor: the last region scanned.
    scan_cursor: RegionId,
    /// The steps that are left of the current event scan.
    scan_steps: u8,
    /// When the next scheduling round is due.
    next_plan: Instant,
    /// When the next event scan is due.
    next_scan: Instant,
}

impl Leader {
    /// Creates the leader of `term` from the replicated state.
    pub fn new(term: Term, state: &ClusterState, now: Instant) -> Self {
        let mut leader = Self::empty(term, state, now);
        leader.apply_settings(state);
        leader.follow_alerts(state, now);
        leader
    }

    fn empty(term: Term, state: &ClusterState, now: Instant) -> Self {
        // This leader has just raised the timestamp ceiling to at most `CEILING_AHEAD_MS` above
        // placement's clock. `catch_up` adds the rest.
        let now_ms = state.counters().time_ceiling_ms.saturating_sub(CEILING_AHEAD_MS);
        Self {
            term,
            started: (now, now_ms),
            tree: state.saved_regions().clone(),
            stores: StoreContacts::new(now),
            node_contacts: BTreeMap::new(),
            health: Health::new(state),
            operators: OperatorController::new(
                term,
                state.operators().values(),
                state.ended_operators().iter(),
                now_ms,
            ),
            lifecycles: Lifecycles::new(state, now_ms),
            batcher: PlanBatcher::new(term),
            history: DecisionHistory::from_state(state),
            schedulers: Schedulers::default(),
            checkers: Checkers::default(),
            settling: Settling::new(now),
            loads: Loads::default(),
            traffic: TrafficWindows::new(now_ms),
            ages: RegionAges::default(),
            limits: StoreLimits::new(LimitRates::default()),
            policy: Arc::new(Policy::of_replicas(3).expect("three is odd")),
            applied_settings: None,
            unsaved_routes: BTreeSet::new(),
            regions_to_advance: BTreeSet::new(),
            destroyed: BTreeMap::new(),
            queued_orders: BTreeMap::new(),
            forks: Forks::default(),
            alerts: DisputeAlerts::default(),
            quotas: state.quotas().clone(),
            cluster_version: 0,
            approved_removals: BTreeMap::new(),
            placement_wait_reason: String::new(),
            resolved_ts: Tso::ZERO,
            deadlocks: DeadlockDetector::default(),
            patrol: PatrolRoute::default(),
            patrol_inputs: PatrolInputs::default(),
            round: None,
            scan_cursor: RegionId(0),
            scan_steps: 0,
            next_plan: now,
            next_scan: now,
        }
    }

    /// Returns this leader's term.
    pub fn term(&self) -> Term {
        self.term
    }
    /// Returns the region tree.
    pub fn tree(&self) -> &RegionTree {
        &self.tree
    }
    /// Returns the key ranges that no known region covers.
    pub fn holes(&self) -> &Holes {
        &self.health.holes
    }
    /// Returns the store liveness tracker.
    pub fn stores(&self) -> &StoreContacts {
        &self.stores
    }
    /// Returns the operator controller.
    pub fn operators(&self) -> &OperatorController {
        &self.operators
    }
    /// Returns the member lifecycle records.
    pub fn lifecycles(&self) -> &Lifecycles {
        &self.lifecycles
    }
    /// Returns the recent scheduling decisions.
    pub fn history(&self) -> &DecisionHistory {
        &self.history
    }
    /// Returns the schedulers and their status.
    pub fn schedulers(&self) -> &Schedulers {
        &self.schedulers
    }
    /// Returns the checkers and their status.
    pub fn checkers(&self) -> &Checkers {
        &self.checkers
    }
    /// Returns the load of the regions and stores.
    pub fn loads(&self) -> &Loads {
        &self.loads
    }
    /// Returns *placement time*, the clock for deadlines, in milliseconds: the timestamp oracle's
    /// time at the start of this term, plus the monotonic time since then.
    ///
    /// This is not the oracle's clock (the docs' "placement's clock"), which runs slower than real
    /// time while it is ahead of the wall clock. Placement time never goes backwards within a term.
    /// A failover restarts it from the oracle's time, which is usually a step forward, but is a
    /// step back if the oracle has run slow for long enough.
    pub fn time_ms(&self, now: Instant) -> u64 {
        let (at, at_ms) = self.started;
        at_ms + u64::try_from(now.since(at).as_millis()).unwrap_or(u64::MAX)
    }

    /// Sets [`Self::time_ms`] forward to placement's clock if that is more than a second ahead.
    pub fn catch_up(&mut self, clock_ms: u64, now: Instant) {
        if clock_ms > self.time_ms(now) + 1_000 {
            self.started = (now, clock_ms);
        }
    }

    /// Adds the regions that were created or saved through the log since this term started, that
    /// is, the bootstrap regions.
    pub fn load_saved_regions(&mut self, state: &ClusterState) {
        for info in state.saved_regions().iter() {
            // An error means that the tree already has a newer version.
            let _ = self.tree.insert(info.as_ref().clone());
        }
        self.patrol.start_pass(&self.tree);
    }

    /// Advances running changes, expires overdue operators, and runs a step of the scheduling round
    /// and of the event scan if they are due. Returns the stores that have orders waiting.
    pub fn tick(&mut self, state: &ClusterState, now: Instant) -> BTreeSet<StoreId> {
        self.stores.tick(now);
        self.apply_settings(state);
        let now_ms = self.time_ms(now);
        let regions = self.operators.iter().map(|operator| operator.region);
        let gone: BTreeSet<RegionId> = regions.filter(|region| self.is_gone(*region)).collect();
        self.operators.expire(|region| gone.contains(&region), now_ms);
        self.follow_alerts(state, now);
        self.cancel_in_disputed_regions(state, now);
        let mut due = std::mem::take(&mut self.regions_to_advance);
        let is_round_due = now >= self.next_plan && self.round.is_none();
        if is_round_due {
            // Lifecycle records without a pending change are only revisited with the periodic event
            // scan.
            let all = now >= self.next_scan;
            let groups = self.lifecycles.groups(|record| all || record.has_pending_change());
            due.extend(groups.filter(|group| *group != PLACEMENT_GROUP));
            due.extend(self.operators.iter().map(|operator| operator.region));
        }
        for region in due {
            self.advance(state, region, now);
        }
        if is_round_due {
            self.next_plan = now + SCHEDULE_INTERVAL;
            self.loads.forget_silent_stores(now);
            self.observe_load_splits(now);
            self.observe_failed_transfers(state, now);
        }
        if (is_round_due || self.round.is_some())
            && let Some(round) = self.step_round(state, now)
        {
            self.observe_round(state, round.region_work, now);
        }
        if now >= self.next_scan {
            self.next_scan = now + EVENT_SCAN_INTERVAL;
            self.scan_for_events(state, now);
            self.scan_for_slow_stores(state, now);
            self.expire_disputes(now);
            self.outrank_unknown_history(state, now);
        } else if self.scan_steps > 0 {
            self.scan_regions(state, now);
        }
        let mut stores = self.operators.stores_with_due_orders(&self.tree, now_ms);
        stores.extend(self.queued_orders.keys());
        stores
    }

    /// Returns whether the last tick has left steps to the next, which should then follow soon.
    pub fn has_steps_left(&self) -> bool {
        self.round.is_some() || self.scan_steps > 0
    }

    /// Applies changed settings.
    pub(super) fn apply_settings(&mut self, state: &ClusterState) {
        self.cluster_version = state.cluster().map_or(0, |cluster| cluster.version);
        let replicas = state.cluster().map_or(3, |cluster| cluster.replicas);
        let settings = state.settings();
        let is_unchanged = self
            .applied_settings
            .as_ref()
            .is_some_and(|(known, number)| known == settings && *number == replicas);
        if is_unchanged {
            return;
        }
        self.stores.set_limits(
            Duration::from_millis(settings.store_suspect_ms()),
            Duration::from_millis(settings.store_down_ms()),
        );
        self.limits.set_rates(settings.limit_rates());
        // Settings were validated when they were set. A cluster created with an even number of
        // replicas uses the next lower odd number.
        let odd_replicas =
            if replicas.is_multiple_of(2) { replicas.saturating_sub(1).max(1) } else { replicas };
        if let Ok(policy) = settings.policy(odd_replicas.min(7)) {
            if policy.rules != self.policy.rules {
                self.regions_to_advance.extend(self.operators.withdraw_automatic_steps());
            }
            self.policy = Arc::new(Policy { quota_bounds: state.quota_bounds(), ..policy });
        }
        let paused = settings.paused_schedulers();
        let names: Vec<&'static str> =
            self.schedulers.list().iter().map(|status| status.name).collect();
        for name in names {
            // Cannot fail: the name comes from the schedulers' own list.
            let _ = self.schedulers.set_paused(name, paused.contains(name));
        }
        self.checkers.set_paused(|name| paused.contains(name));
        self.applied_settings = Some((settings.clone(), replicas));
        self.patrol.start_pass(&self.tree);
    }

    pub(super) fn emit(
        &mut self,
        severity: Severity,
        kind: &str,
        text: impl Into<Phrase>,
        region: RegionId,
        at_ms: u64,
    ) {
        self.batcher.emit(PendingEvent::new(severity, kind, text, at_ms).with_region(region));
    }

    /// Returns at most `limit` orders for a store and marks them as sent.
    pub fn orders_for(&mut self, store: StoreId, limit: usize, now: Instant) -> Vec<Order> {
        let now_ms = self.time_ms(now);
        let mut orders = self.operators.take_due_orders(store, &self.tree, limit, now_ms);
        orders.extend(self.take_queued_orders(store, limit - orders.len(), now));
        orders
    }

    /// Returns the commands to propose now: changes to operators, lifecycles and events (a
    /// [`Plan`]), completed store removals and unrecorded disputes. Call it regularly; a command
    /// that was lost is returned again.
    pub fn to_propose(&mut self, state: &ClusterState, now: Instant) -> Vec<Command> {
        if !Self::supports_plans(state) {
            return Vec::new();
        }
        let now_ms = self.time_ms(now);
        let slow = self.health.slow_stores.slow();
        let plan =
            self.batcher.next_plan(state, &self.operators, &mut self.lifecycles, slow, now_ms);
        let mut commands = Vec::new();
        if let Some(plan) = plan {
            commands = self.routes_of(&plan, state);
            commands.push(Command::SavePlan(plan));
        }
        commands.extend(self.complete_store_removals(state, now));
        commands.extend(self.alerts.to_record(state));
        commands
    }

    /// Returns the `SaveRegions` commands that must precede a [`Plan`] in the log, for two reasons.
    ///
    /// - A replica's lifecycle record is dropped once its region lists the replica, so a new
    ///   placement leader with the plan but an older route would not know of the replica at all.
    /// - A store may still hold an uninitialized replica that was removed from the source region of
    ///   a merge. After the merge the source sends no reports, so a new placement leader needs the
    ///   source's saved peer list to recognize that replica as stale and have it destroyed.
    fn routes_of(&self, plan: &Plan, state: &ClusterState) -> Vec<Command> {
        let saved = |region| state.saved_regions().get(region).map(|info| info.region.epoch);
        let merges = plan.operators.iter().filter(|it| it.goal.merge_target().is_some());
        let planned: BTreeSet<RegionId> =
            plan.lifecycles.iter().map(|it| it.0).chain(merges.map(|it| it.region)).collect();
        let routes: Vec<SavedRegion> = planned
            .into_iter()
            .filter_map(|region| self.tree.get(region))
            .filter(|info| saved(info.region.id) != Some(info.region.epoch))
            .map(|info| info.to_saved())
            .collect();
        let batches = routes.chunks(SAVED_KEY_BYTES / (2 * MAX_KEY_BYTES));
        batches.map(|batch| Command::SaveRegions(batch.to_vec())).collect()
    }

    /// Records that one of the leader's proposals failed, so that it can be retried at once.
    pub fn on_proposal_failed(&mut self) {
        self.batcher.on_rejected();
    }

    /// Returns at most `limit` regions whose routes or sizes changed, and marks them as saved. If
    /// saving fails, pass them to [`Leader::mark_unsaved`].
    pub fn to_save(&mut self, limit: usize) -> Vec<SavedRegion> {
        let (mut saved, mut key_bytes) = (Vec::new(), 0);
        while saved.len() < limit && key_bytes < SAVED_KEY_BYTES {
            let Some(id) = self.unsaved_routes.pop_first() else { break };
            // Include regions that have left the tree, as after a merge: the next leader needs
            // their last configuration.
            if let Some(info) = self.tree.get(id).or_else(|| self.tree.former(id)) {
                key_bytes += info.region.range.start.len() + info.region.range.end.len();
                saved.push(info.to_saved());
            }
        }
        saved
    }

    /// Marks regions as unsaved again after a failed proposal.
    pub fn mark_unsaved(&mut self, regions: &[SavedRegion]) {
        self.unsaved_routes.extend(regions.iter().map(|saved| saved.region.id));
    }
}
