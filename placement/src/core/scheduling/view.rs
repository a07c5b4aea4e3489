//! A snapshot of the cluster for scheduling.
//!
//! This is the input of checkers and schedulers. Building it takes time linear in the number of
//! stores: it shares the region tree and the loads. Both are copy-on-write, so drop the view before
//! the next store report updates them.
//!
//! [`ExpectedCounts`] counts a store's leaders, replicas, bytes and load **as they will be once
//! all running operators finish**, so that a repeated round does not repeat a move. After starting
//! an operator, add it to the view with [`ClusterView::begin`] before scheduling continues.
//!
//! The sentinel region (the empty last region) is excluded from all lists and counts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_consensus::time::Instant;
use quorate_proto::{RegionId, Role, StoreId};

use super::disk::{Disk, disks_of};
use crate::core::changes::lifecycle::{MemberChange, ReplicaRole};
use crate::core::changes::limit::{LimitKind, LimitRates, StoreLimits, cost};
use crate::core::changes::operators::{OperatorCandidate, OperatorGoal};
use crate::core::cluster::labels::{Location, LocationInterner};
use crate::core::cluster::load::{Loads, RegionEstimate, RegionLoads, StoreLoad};
use crate::core::cluster::policy::Policy;
use crate::core::cluster::report::StoreStats;
use crate::core::cluster::rule::fit::{Labels, fills_slot};
use crate::core::cluster::rule::{RegionRules, Rule, RuleRole};
use crate::core::cluster::slow_stores::SlowStore;
use crate::core::cluster::stores::{StoreContacts, StoreInfo, StoreState};
use crate::core::cluster::tree::{RegionStatus, RegionTree};

/// A region, as a scheduler sees it.
#[derive(Clone, Copy, Debug)]
pub struct RegionView<'a> {
    /// Its last reported status.
    pub info: &'a Arc<RegionStatus>,
    /// Its load; `None` if it is idle.
    pub load: Option<&'a RegionEstimate>,
}

/// A store, as a scheduler sees it.
#[derive(Clone, Debug)]
pub struct StoreView {
    /// Its replicated record, with its address and labels.
    pub store: Arc<StoreInfo>,
    /// Its current state.
    pub state: StoreState,
    /// Whether it has reported all regions that it leads. Until then its leader count is unknown.
    pub fully_reported: bool,
    /// Whether it is shutting down and transferring its leaders away by itself.
    pub stopping: bool,
    /// Set if it has a slow disk or keeps failing. It then keeps its replicas but no leaders.
    pub slow: Option<SlowStore>,
    /// Whether a user has drained it. It then keeps its replicas but no leaders.
    pub drained: bool,
    /// Whether overload has made a recent transfer to it fail. Balancing then gives it no leaders.
    pub too_busy_to_lead: bool,
    /// Whether it has stopped responding, which shows long before its state changes.
    pub silent: bool,
    /// Its latest statistics; zeros if it has sent none.
    pub stats: StoreStats,
    /// Its disk.
    pub disk: Disk,
    /// Its current load.
    pub load: StoreLoad,
    /// Whether the load of the regions that it leads is known.
    pub is_measured: bool,
    /// Its location among the failure domains.
    pub location: Location,
}

impl StoreView {
    /// Returns whether it gets a replica only if a repair has no better store.
    pub fn is_avoided(&self) -> bool {
        self.silent || self.slow.is_some() || self.drained
    }

    /// Returns whether leaders and replicas may be moved to and from this store.
    pub fn is_eligible(&self) -> bool {
        self.state == StoreState::Up && self.fully_reported && !self.stopping
    }
}

/// A store's expected counts once all running operators finish.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ExpectedCounts {
    /// Number of regions that it leads.
    pub leaders: usize,
    /// Number of replicas.
    pub replicas: usize,
    /// Total size of those replicas.
    pub bytes: u64,
    /// The load that they cause.
    pub load: StoreLoad,
    /// Number of running operators that add a replica to it.
    pub incoming: usize,
    /// Total size of the replicas that running operators add.
    pub incoming_bytes: u64,
    /// Total size of the replicas that running operators remove.
    pub outgoing_bytes: u64,
    /// How many of its replicas are learners.
    pub learners: usize,
    /// Total size of the learners.
    pub learner_bytes: u64,
    /// Store limit tokens left for adding replicas; a full-size region costs one.
    pub addition_tokens: f64,
    /// Store limit tokens left for removing replicas.
    pub removal_tokens: f64,
}

impl ExpectedCounts {
    /// Returns the number and the total size of the replicas in a role.
    pub fn in_role(&self, role: RuleRole) -> (usize, u64) {
        match role {
            RuleRole::Learners => (self.learners, self.learner_bytes),
            RuleRole::Voters => (
                self.replicas.saturating_sub(self.learners),
                self.bytes.saturating_sub(self.learner_bytes),
            ),
        }
    }
}

/// The expected counts of all stores.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExpectedStoreCounts {
    stores: BTreeMap<StoreId, ExpectedCounts>,
    loads: RegionLoads,
}

impl ExpectedStoreCounts {
    /// Returns a store's expected counts; zeros for an unknown store.
    pub fn of(&self, store: StoreId) -> ExpectedCounts {
        self.stores.get(&store).copied().unwrap_or_default()
    }

    fn change(&mut self, store: StoreId, change: impl FnOnce(&mut ExpectedCounts)) {
        if let Some(expected) = self.stores.get_mut(&store) {
            change(expected);
        }
    }

    /// Returns a part of a region's load; zero if the region is idle.
    fn cost(&self, info: &RegionStatus, of: impl Fn(&RegionEstimate) -> StoreLoad) -> StoreLoad {
        self.loads.get(info.region.id).map(of).unwrap_or_default()
    }

    /// Adds the effects of an operator that have not been reported yet.
    fn add_expected(&mut self, info: &RegionStatus, goal: &OperatorGoal) {
        let is_led_by =
            |store| info.leader_reported && info.leader.is_some_and(|leader| leader.store == store);
        match goal {
            OperatorGoal::TransferLeader { from, to } => {
                if is_led_by(*from) {
                    let cost = self.cost(info, |load| load.leader_cost(*to));
                    self.change(*from, |expected| {
                        expected.leaders = expected.leaders.saturating_sub(1);
                        expected.load.add(&cost, -1.0);
                    });
                    self.change(*to, |expected| {
                        expected.leaders += 1;
                        expected.load.add(&cost, 1.0);
                    });
                }
            }
            OperatorGoal::Members(change) => {
                let (from, to) = goal.moves_replica();
                self.change_learners(info, change, from, to);
                if let Some(from) = from {
                    self.remove_replica(info, from);
                    if is_led_by(from) && to.is_some() {
                        // The new leader is not known yet.
                        self.change(from, |expected| {
                            expected.leaders = expected.leaders.saturating_sub(1)
                        });
                    }
                }
                if let Some(to) = to {
                    self.add_replica(info, to);
                }
            }
            // The source's replicas disappear, but their bytes stay on the same stores.
            OperatorGoal::MergeInto { .. } => {
                for peer in &info.region.peers {
                    self.change(peer.store, |expected| {
                        expected.replicas = expected.replicas.saturating_sub(1);
                        let is_learner = usize::from(peer.role == Role::Learner);
                        expected.learners = expected.learners.saturating_sub(is_learner);
                    });
                    if is_led_by(peer.store) {
                        self.change(peer.store, |expected| {
                            expected.leaders = expected.leaders.saturating_sub(1);
                        });
                    }
                }
            }
            OperatorGoal::Split { .. }
            | OperatorGoal::SplitByLoad { .. }
            | OperatorGoal::LeaveJoint
            | OperatorGoal::RollBackMerge { .. } => {}
        }
    }

    /// Counts the replicas on `from` and `to` in the roles that they have after `change`. A voter
    /// that moves is a learner first on its new store, and then on its old one.
    fn change_learners(
        &mut self,
        info: &RegionStatus,
        change: &MemberChange,
        from: Option<StoreId>,
        to: Option<StoreId>,
    ) {
        let peers = [from, to].map(|store| info.region.peer_on(store?));
        for peer in peers.iter().flatten().filter(|peer| peer.role == Role::Learner) {
            self.change(peer.store, |expected| {
                expected.learners = expected.learners.saturating_sub(1);
                expected.learner_bytes = expected.learner_bytes.saturating_sub(info.stats.bytes);
            });
        }
        let will_vote = matches!(change, MemberChange::Add { role: ReplicaRole::Standard, .. })
            || peers.iter().flatten().any(|peer| peer.role != Role::Learner);
        if let Some(to) = to.filter(|_| !will_vote) {
            self.change(to, |expected| {
                expected.learners += 1;
                expected.learner_bytes = expected.learner_bytes.saturating_add(info.stats.bytes);
            });
        }
    }

    fn add_replica(&mut self, info: &RegionStatus, to: StoreId) {
        let is_new = info.region.peer_on(to).is_none();
        let cost = self.cost(info, RegionEstimate::replica_cost);
        self.change(to, |expected| {
            expected.incoming += 1;
            expected.incoming_bytes = expected.incoming_bytes.saturating_add(info.stats.bytes);
            if is_new {
                expected.replicas += 1;
                expected.bytes += info.stats.bytes;
                expected.load.add(&cost, 1.0);
            }
        });
    }

    fn remove_replica(&mut self, info: &RegionStatus, from: StoreId) {
        if info.region.peer_on(from).is_some() {
            let cost = self.cost(info, |load| load.cost_on(from));
            self.change(from, |expected| {
                expected.replicas = expected.replicas.saturating_sub(1);
                expected.bytes = expected.bytes.saturating_sub(info.stats.bytes);
                expected.outgoing_bytes = expected.outgoing_bytes.saturating_add(info.stats.bytes);
                expected.load.add(&cost, -1.0);
            });
        }
    }

    /// Deducts the tokens that a new operator costs.
    fn consume_tokens(&mut self, info: &RegionStatus, goal: &OperatorGoal) {
        let cost = cost(info.stats.bytes);
        let (from, to) = goal.moves_replica();
        if let Some(from) = from {
            self.change(from, |expected| expected.removal_tokens -= cost);
        }
        if let Some(to) = to {
            self.change(to, |expected| expected.addition_tokens -= cost);
        }
    }

    /// Accounts for an operator that is about to start.
    pub fn begin(&mut self, info: &RegionStatus, goal: &OperatorGoal) {
        self.add_expected(info, goal);
        self.consume_tokens(info, goal);
    }
}

/// A snapshot of the stores, regions and running operators.
#[derive(Clone, Debug)]
pub struct ClusterView {
    /// All stores.
    pub stores: BTreeMap<StoreId, StoreView>,
    /// Each store's expected counts.
    pub expected_counts: ExpectedStoreCounts,
    /// The index of the outermost location label (such as zone, then rack) in which any two stores
    /// differ, or `MAX_LEVELS` if none differ.
    pub widest_level: usize,
    tree: RegionTree,
    /// Regions that must be skipped because an operator is running or has just failed.
    pub busy: BTreeSet<RegionId>,
    /// Regions whose leader a user has recently chosen. Balancing leaves them alone.
    pub held_leaders: BTreeSet<RegionId>,
    /// Regions that a user is splitting, which balancing would delay.
    pub being_split: BTreeSet<RegionId>,
    /// The regions whose replicas differ without a majority. Only evictions move their leaders.
    pub disputed: BTreeSet<RegionId>,
    /// The (region, store) pairs that are in backoff after a failure to add a replica, with the
    /// number of consecutive failures and the remaining milliseconds.
    pub add_backoffs: BTreeMap<(RegionId, StoreId), (u32, u64)>,
    /// The learners that an administrator has placed or held. Only repairs move them.
    pub pinned_learners: BTreeSet<(RegionId, StoreId)>,
    /// Number of running leader transfers.
    pub transfers: usize,
    /// Number of running replica moves.
    pub moves: usize,
    /// Number of running merges.
    pub merges: usize,
    /// The scheduling policy.
    pub policy: Arc<Policy>,
    /// The store limits.
    pub rates: LimitRates,
}

/// The inputs from which a view is built.
#[derive(Clone, Copy, Debug)]
pub struct Sources<'a> {
    /// The region tree.
    pub tree: &'a RegionTree,
    /// The replicated records of all stores.
    pub stores: &'a BTreeMap<StoreId, Arc<StoreInfo>>,
    /// The liveness of the stores.
    pub contacts: &'a StoreContacts,
    /// The load of the regions and stores.
    pub loads: &'a Loads,
    /// The stores' token buckets for adding and removing replicas.
    pub limits: &'a StoreLimits,
    /// The scheduling policy.
    pub policy: &'a Arc<Policy>,
}

impl ClusterView {
    /// Builds the view. `running` lists the running operators, and `busy` the regions that must
    /// be skipped.
    pub fn of<'a>(
        sources: Sources<'_>,
        running: impl Iterator<Item = (RegionId, &'a OperatorGoal)>,
        busy: BTreeSet<RegionId>,
        now: Instant,
    ) -> Self {
        let mut view = ClusterView {
            stores: BTreeMap::new(),
            expected_counts: ExpectedStoreCounts {
                stores: BTreeMap::new(),
                loads: sources.loads.regions().clone(),
            },
            widest_level: 0,
            tree: sources.tree.clone(),
            busy,
            held_leaders: BTreeSet::new(),
            being_split: BTreeSet::new(),
            disputed: BTreeSet::new(),
            add_backoffs: BTreeMap::new(),
            pinned_learners: BTreeSet::new(),
            transfers: 0,
            moves: 0,
            merges: 0,
            policy: Arc::clone(sources.policy),
            rates: sources.limits.rates(),
        };
        view.add_stores(&sources, now);
        for (region, goal) in running {
            view.transfers += usize::from(matches!(goal, OperatorGoal::TransferLeader { .. }));
            view.moves += usize::from(goal.moves_replica() != (None, None));
            view.merges += usize::from(matches!(goal, OperatorGoal::MergeInto { .. }));
            if let Some(region) = view.region(region) {
                let info = Arc::clone(region.info);
                view.expected_counts.add_expected(&info, goal);
            }
        }
        view
    }

    fn add_stores(&mut self, sources: &Sources<'_>, now: Instant) {
        let mut map = LocationInterner::new(&sources.policy.levels);
        for store in sources.stores.values() {
            let contact = sources.contacts.last(store.id);
            let stats = contact.map(|contact| contact.stats).unwrap_or_default();
            let regions = sources.tree.store(store.id);
            let expected = ExpectedCounts {
                leaders: regions.map_or(0, |regions| regions.led_regions.len()),
                replicas: regions.map_or(0, |regions| regions.replicas.len()),
                bytes: regions.map_or(0, |regions| regions.bytes),
                load: sources.loads.of_store(store.id),
                incoming: 0,
                incoming_bytes: 0,
                outgoing_bytes: 0,
                learners: regions.map_or(0, |regions| regions.learners as usize),
                learner_bytes: regions.map_or(0, |regions| regions.learner_bytes),
                addition_tokens: sources.limits.tokens(store.id, LimitKind::Addition, now),
                removal_tokens: sources.limits.tokens(store.id, LimitKind::Removal, now),
            };
            self.expected_counts.stores.insert(store.id, expected);
            self.stores.insert(
                store.id,
                StoreView {
                    store: Arc::clone(store),
                    state: sources.contacts.state(store, now),
                    fully_reported: contact.is_some_and(|contact| contact.has_full_report),
                    stopping: stats.stopping,
                    slow: None,
                    drained: false,
                    too_busy_to_lead: false,
                    silent: sources.contacts.is_silent(store.id, now),
                    stats,
                    disk: Disk::default(),
                    load: expected.load,
                    is_measured: sources.loads.has_load_of(store.id),
                    location: map.locate(sources.policy.hosts.labels_of(store)),
                },
            );
        }
        self.widest_level = map.widest_level();
        let is_out = |state| matches!(state, StoreState::Down | StoreState::Left);
        let in_service = self.stores.iter().filter(|(_, store)| !is_out(store.state));
        let disks = disks_of(&in_service.map(|(id, store)| (*id, &store.stats)).collect());
        for (id, disk) in disks {
            self.stores.entry(id).and_modify(|store| store.disk = disk);
        }
    }

    /// Returns the region tree, which includes the sentinel.
    pub fn tree(&self) -> &RegionTree {
        &self.tree
    }

    /// Returns the region with this id.
    pub fn region(&self, id: RegionId) -> Option<RegionView<'_>> {
        self.with_load(self.tree.get(id)?)
    }

    /// Iterates over all regions in id order. This takes linear time, so a scheduling round must
    /// not call it.
    pub fn regions(&self) -> impl Iterator<Item = RegionView<'_>> {
        self.tree.iter().filter_map(|info| self.with_load(info))
    }

    /// Iterates over the regions that a store leads, in id order.
    pub fn led_by(&self, store: StoreId) -> impl Iterator<Item = RegionView<'_>> {
        self.tree.led_by(store).filter_map(|info| self.with_load(info))
    }

    /// Returns the load of the regions.
    pub fn loads(&self) -> &RegionLoads {
        &self.expected_counts.loads
    }

    fn with_load<'a>(&'a self, info: &'a Arc<RegionStatus>) -> Option<RegionView<'a>> {
        let load = self.loads().get(info.region.id);
        (!info.is_sentinel()).then_some(RegionView { info, load })
    }

    /// Returns the placement rules of all keys of a region.
    pub fn region_rules(&self, info: &RegionStatus) -> RegionRules<'_> {
        self.policy.rules.of_region(&info.region)
    }

    /// Returns the placement rules whose slots a region's replicas fill.
    pub fn rules_of(&self, info: &RegionStatus) -> &[Rule] {
        self.region_rules(info).leading()
    }

    /// Returns whether the rules of all keys of a region allow a replica in `role` on a store.
    pub fn allows(&self, info: &RegionStatus, role: RuleRole, store: StoreId) -> bool {
        self.labels_of(store).is_some_and(|labels| self.region_rules(info).allow(role, labels))
    }

    /// Returns whether a replica in `role` on a store is allowed, and would fill an open slot. The
    /// replica on `replacing` is treated as removed.
    pub fn suits(
        &self,
        info: &RegionStatus,
        role: RuleRole,
        store: StoreId,
        replacing: Option<StoreId>,
    ) -> bool {
        let rules = self.region_rules(info);
        let others = info.region.peers.iter().filter(|peer| Some(peer.store) != replacing);
        // If all keys have the same rules, a store that fills a slot is also allowed.
        fills_slot(rules.leading(), role, others, store, self)
            && (!rules.are_mixed() || self.allows(info, role, store))
    }

    /// Returns the number of replicas that a store will have, scaled up to the largest disk.
    pub fn replicas_for_disk(&self, store: StoreId) -> u64 {
        let weight = self.stores.get(&store).map_or(1.0, |store| store.disk.weight);
        (self.expected_counts.of(store).replicas as f64 / weight) as u64
    }

    /// Accounts for the removal of a replica that its operator's goal does not name: the second of
    /// a pair of voters.
    pub fn expect_removal(&mut self, region: RegionId, from: StoreId) {
        if let Some(region) = self.region(region) {
            let info = Arc::clone(region.info);
            self.expected_counts.remove_replica(&info, from);
        }
    }

    /// Returns a store's location; an unknown store has no labels.
    pub fn location(&self, store: StoreId) -> Location {
        self.stores.get(&store).map(|store| store.location).unwrap_or_default()
    }

    /// Accounts for an operator that has just started, so that later decisions see it.
    pub fn begin(&mut self, candidate: &OperatorCandidate) {
        if let Some(region) = self.region(candidate.region) {
            let info = Arc::clone(region.info);
            self.expected_counts.begin(&info, &candidate.goal);
        }
        if let OperatorGoal::MergeInto { target, .. } = &candidate.goal {
            self.busy.insert(*target);
            self.merges += 1;
        }
        self.busy.insert(candidate.region);
    }
}

impl Labels for ClusterView {
    fn labels_of(&self, store: StoreId) -> Option<&BTreeMap<String, String>> {
        self.stores.get(&store).map(|view| &view.store.labels)
    }
}
