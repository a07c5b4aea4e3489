//! Placement's replicated state machine.
//!
//! Invariants:
//! * The same commands in the same order yield the same state and records on every member. Nothing
//!   here depends on a clock, on randomness, or on what only the leader knows.
//! * That also holds between releases, and for the entries of every earlier release (`replay.rs`).
//! * An id is never allocated twice. The TSO's upper bound and the GC safe point never decrease.
//! * The first regions are created exactly once.
//!
//! The saved regions are a copy of the leader's region tree that lags by a few seconds. A new
//! leader uses them only to route requests until the stores report.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_engine::{EngineError, Reader, WriteBatch};
use quorate_proto::access::AccessRules;
use quorate_proto::history::TimestampHistory;
use quorate_proto::version::{Feature, allows};
use quorate_proto::wire::access::PasswordList;
use quorate_proto::wire::placement::QuotaList;
use quorate_proto::{NodeId, RangeSet, Region, RegionId, StoreId, Tso};

use super::command::{Command, CommandOutcome, MemberCandidate, PlacementMember};
use super::operator_history::EndedOperators;
use super::record::{self, StoredRecord};
use super::settings::ClusterSettings;
use crate::core::changes::lifecycle::MemberRecord;
use crate::core::changes::operators::Operator;
use crate::core::cluster::events::EventLog;
use crate::core::cluster::keyspaces::KeyspaceRegistry;
use crate::core::cluster::nodes::NodeInfo;
use crate::core::cluster::safe_points::ServiceSafePoints;
use crate::core::cluster::slow_stores::SlowStores;
use crate::core::cluster::stores::{PersistedStoreState, StoreInfo};
use crate::core::cluster::tree::{RegionStatus, RegionTree, SavedRegion};

mod bootstrap;
mod configuration;
mod disputed_keys;
mod history;
mod join;
mod keyspaces;
mod leader_choices;
mod members;
mod nodes;
mod passwords;
mod plans;
pub mod quotas;
pub mod receipts;
mod replay;
mod roles;
mod rules;
mod safe_points;

/// The cluster's identity and basic configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterInfo {
    /// Random id chosen by the first leader. Every process and client sends it with its requests.
    pub id: u64,
    /// The cluster version: the newest format of commands and records in use.
    pub version: u32,
    /// Number of stores required to create the first regions; 0 if unknown after a recovery.
    pub initial_stores: u32,
    /// Desired number of voters per region.
    pub replicas: u32,
}

/// The cluster's monotonic counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterCounters {
    /// The highest id reserved so far, for any purpose.
    pub last_id: u64,
    /// No timestamp at or above this was issued. Milliseconds since the Unix epoch.
    pub time_ceiling_ms: u64,
    /// The GC safe point: versions that no read at or after it needs may be collected.
    pub safe_point: u64,
    /// Number of membership changes of the placement group so far.
    pub members_version: u64,
    /// The epoch version that every region must reach to outrank the history that an accepted copy
    /// of placement lacks; 0 if no member has accepted one.
    pub min_epoch_version: u64,
}

/// Placement's replicated state, which is identical on every member.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterState {
    cluster: Option<ClusterInfo>,
    members: BTreeMap<NodeId, PlacementMember>,
    candidates: BTreeMap<NodeId, MemberCandidate>,
    stores: BTreeMap<StoreId, Arc<StoreInfo>>,
    nodes: BTreeMap<StoreId, NodeInfo>,
    counters: ClusterCounters,
    history: TimestampHistory,
    initial_regions: Option<Vec<Region>>,
    saved_regions: RegionTree,
    operators: BTreeMap<u64, Operator>,
    ended_operators: EndedOperators,
    lifecycles: BTreeMap<RegionId, Vec<MemberRecord>>,
    events: EventLog,
    receipts: receipts::Receipts,
    roles: Arc<AccessRules>,
    passwords: PasswordList,
    quotas: QuotaList,
    keyspaces: KeyspaceRegistry,
    settings: ClusterSettings,
    slow_stores: SlowStores,
    leader_choices: leader_choices::LeaderChoices,
    disputed_keys: RangeSet,
    txn_safe_point: Tso,
    service_safe_points: ServiceSafePoints,
    stores_generation: u64,
    plans_generation: u64,
}

impl ClusterState {
    /// Loads the state from the stored records. Returns an empty state if there are none.
    ///
    /// # Errors
    /// If the engine cannot be read, or holds an invalid record.
    pub fn load(reader: &dyn Reader) -> Result<Self, EngineError> {
        let mut state = ClusterState::default();
        record::visit(reader, |record| match record {
            StoredRecord::Cluster(cluster) => state.cluster = Some(cluster),
            StoredRecord::Counters(counters) => state.counters = counters,
            StoredRecord::History(history) => state.history = history,
            StoredRecord::InitialRegions(regions) => state.initial_regions = Some(regions),
            StoredRecord::Member(member) => {
                state.members.insert(member.id, member);
            }
            StoredRecord::Candidate(candidate) => {
                state.candidates.insert(candidate.id, candidate);
            }
            StoredRecord::Store(store) => {
                state.stores.insert(store.id, Arc::new(store));
            }
            StoredRecord::Node(node) => {
                state.nodes.insert(node.store, node);
            }
            StoredRecord::Region(saved) => {
                let _ = state.saved_regions.insert(RegionStatus::from_saved(saved));
            }
            StoredRecord::FormerRegion(saved) => {
                state.saved_regions.retire(RegionStatus::from_saved(saved).into());
            }
            StoredRecord::Operator(operator) => {
                state.operators.insert(operator.id, operator);
            }
            StoredRecord::EndedOperator(number, ended) => state.ended_operators.load(number, ended),
            StoredRecord::Lifecycle(region, records) => {
                state.lifecycles.insert(region, records);
            }
            StoredRecord::Roles(rules) => state.roles = Arc::new(rules),
            StoredRecord::Passwords(list) => state.passwords = list,
            StoredRecord::Quotas(list) => state.quotas = list,
            StoredRecord::Keyspace(entry) => state.keyspaces.insert(entry),
            StoredRecord::Event(event) => state.events.load(event),
            StoredRecord::Receipt(receipt) => state.receipts.load(receipt),
            StoredRecord::Settings(settings) => state.settings = settings,
            StoredRecord::LeaderChoices(choices) => state.leader_choices = choices.into(),
            StoredRecord::DisputedKeys(keys) => state.load_disputed_keys(&keys),
            StoredRecord::SlowStores(stores) => state.slow_stores = stores,
            StoredRecord::SafePoints(txn, services) => {
                (state.txn_safe_point, state.service_safe_points) = (txn, services);
            }
        })?;
        Ok(state)
    }

    /// Replaces the state with that of a received snapshot.
    pub fn replace(&mut self, loaded: ClusterState) {
        let stores_generation = self.stores_generation + 1;
        let plans_generation = self.plans_generation + 1;
        *self = ClusterState { stores_generation, plans_generation, ..loaded };
    }

    /// Applies a command. Returns the result for its proposer and the records to write.
    pub fn apply(&mut self, command: Command) -> (CommandOutcome, WriteBatch) {
        let mut batch = WriteBatch::new();
        let response = match command {
            Command::Initialize { cluster_id, members, initial_stores, replicas, version } => {
                let cluster = ClusterInfo { id: cluster_id, version, initial_stores, replicas };
                self.initialize(cluster, members, &mut batch)
            }
            Command::JoinStore(request) => match self.join(request, &mut batch) {
                Ok(store) => CommandOutcome::Joined(store),
                Err(refusal) => CommandOutcome::JoinRefused(refusal),
            },
            Command::ActivateStore(store) => {
                self.activate(store, &mut batch);
                CommandOutcome::Done
            }
            Command::RegisterNode(node) => self.register_node(node, &mut batch),
            Command::OfferSeat(offer) => self.offer_seat(offer, &mut batch),
            Command::Bootstrap => CommandOutcome::Bootstrapped(self.bootstrap(&mut batch)),
            Command::AllocateIds { count } => {
                let first = self.take_ids(count, &mut batch);
                CommandOutcome::Ids { first, count }
            }
            Command::ExtendTime { ceiling_ms } => self.extend_time(0, ceiling_ms, &mut batch),
            Command::BeginEra(era) => self.begin_era(era, &mut batch),
            Command::SaveRegions(regions) => {
                self.save_regions(regions, &mut batch);
                CommandOutcome::Done
            }
            Command::RaiseSafePoint(to) => self.raise_safe_point(to, &mut batch),
            Command::ChangeSafePoints(change) => self.change_safe_points(change, &mut batch),
            Command::ChangeStore { store, persisted_state } => {
                match self.change_store_state(store, persisted_state, &mut batch) {
                    Ok(()) => CommandOutcome::Done,
                    Err(message) => CommandOutcome::Refused(message),
                }
            }
            Command::ChangeRoles(change) => self.change_roles(&change, &mut batch),
            Command::ChangePassword(password) => self.change_password(password, &mut batch),
            Command::UpdateQuotas(update) => self.update_quotas(update, &mut batch),
            Command::ChangeKeyspace(change) => self.change_keyspace(&change, &mut batch),
            Command::SavePlan(plan) => {
                self.save_plan(plan, &mut batch);
                CommandOutcome::Done
            }
            Command::ChangeSettings(changes) => match self.change_settings(&changes, &mut batch) {
                Ok(()) => CommandOutcome::Done,
                Err(error) => CommandOutcome::BadSetting(error),
            },
            Command::DrainStore(drain) => self.drain_store(drain, &mut batch),
            Command::DisputeKeys(keys) => self.dispute_keys(keys, &mut batch),
            Command::HoldLeader(hold) => self.hold_leader(hold, &mut batch),
            Command::PauseScheduler(pause) => return self.apply(self.pause_as_setting(&pause)),
            Command::ApplyOnce(receipt, command) => {
                self.apply_once(receipt, command.map(|command| *command), &mut batch)
            }
            Command::JoinMember(request) if self.refuses_move(&request) => {
                CommandOutcome::Refused("a member cannot change its address".to_owned())
            }
            Command::JoinMember(request) => match self.join_group(request, &mut batch) {
                Ok(id) => {
                    self.accept_seat(id, &mut batch);
                    CommandOutcome::MemberJoined(id)
                }
                Err(refusal) => CommandOutcome::MemberRefused(refusal),
            },
            Command::ChangeMembers { version, members } => {
                self.change_members(version, &members, &mut batch)
            }
        };
        (response, batch)
    }

    fn save_regions(&mut self, regions: Vec<SavedRegion>, batch: &mut WriteBatch) {
        for saved in regions {
            let id = saved.region.id;
            // A region descriptor that is older than the saved one is ignored.
            let insertion =
                self.saved_regions.insert(RegionStatus::from_saved(saved)).unwrap_or_default();
            for region in insertion.evicted.into_iter().chain([id]) {
                match (self.saved_regions.get(region), self.saved_regions.former(region)) {
                    (Some(info), _) => StoredRecord::Region(info.to_saved()).put(batch),
                    (None, Some(info)) => StoredRecord::FormerRegion(info.to_saved()).put(batch),
                    (None, None) => {}
                }
            }
        }
        while let Some(region) = self.saved_regions.evict_oldest_former() {
            record::delete_region(batch, region);
        }
    }

    fn take_ids(&mut self, count: u64, batch: &mut WriteBatch) -> u64 {
        let first = self.counters.last_id + 1;
        // A reused id would let two peers, or two processes, vote as one.
        let last = self.counters.last_id.checked_add(count);
        self.counters.last_id = last.expect("the id counter overflowed");
        StoredRecord::Counters(self.counters).put(batch);
        first
    }

    /// Returns the cluster's identity, or `None` until it is initialized.
    pub fn cluster(&self) -> Option<ClusterInfo> {
        self.cluster
    }
    /// Returns true if the cluster is initialized and its version allows `feature`.
    pub fn allows(&self, feature: Feature) -> bool {
        self.cluster.is_some_and(|cluster| allows(cluster.version, feature))
    }
    /// Returns the members of the placement group; empty until the cluster is initialized.
    pub fn members(&self) -> &BTreeMap<NodeId, PlacementMember> {
        &self.members
    }
    /// Returns the processes that requested membership, and the former members.
    pub fn candidates(&self) -> &BTreeMap<NodeId, MemberCandidate> {
        &self.candidates
    }
    /// Returns all stores, including removed ones.
    pub fn stores(&self) -> &BTreeMap<StoreId, Arc<StoreInfo>> {
        &self.stores
    }
    /// Returns a process-local counter that changes whenever a store's record does.
    pub fn stores_generation(&self) -> u64 {
        self.stores_generation
    }
    /// Returns the stores whose disks are slow.
    pub fn slow_stores(&self) -> &SlowStores {
        &self.slow_stores
    }
    /// Returns the monotonic counters.
    pub fn counters(&self) -> ClusterCounters {
        self.counters
    }
    /// Returns the cluster's first regions; `None` before bootstrap.
    pub fn initial_regions(&self) -> Option<&[Region]> {
        self.initial_regions.as_deref()
    }
    /// Returns how many more stores must join before bootstrap; 0 afterwards.
    pub fn missing_stores(&self) -> u32 {
        match (&self.initial_regions, self.cluster) {
            (Some(_), _) => 0,
            (None, Some(cluster)) => {
                let joined = u32::try_from(self.bootstrap_stores().count()).unwrap_or(u32::MAX);
                cluster.initial_stores.max(1).saturating_sub(joined)
            }
            (None, None) => 1,
        }
    }
    /// Returns the running operators, by id.
    pub fn operators(&self) -> &BTreeMap<u64, Operator> {
        &self.operators
    }
    /// Returns the most recently ended operators.
    pub fn ended_operators(&self) -> &EndedOperators {
        &self.ended_operators
    }
    /// Returns the records of members in transition (such as joining or leaving), by Raft group.
    /// Region id 0 is the placement group.
    pub fn lifecycles(&self) -> &BTreeMap<RegionId, Vec<MemberRecord>> {
        &self.lifecycles
    }
    /// Returns the event log.
    pub fn events(&self) -> &EventLog {
        &self.events
    }
    /// Returns the cluster settings.
    pub fn settings(&self) -> &ClusterSettings {
        &self.settings
    }
    /// Returns a process-local counter that changes whenever a `SavePlan` command is applied.
    pub fn plans_generation(&self) -> u64 {
        self.plans_generation
    }
    /// Iterates over the stores that may host the first regions.
    fn bootstrap_stores(&self) -> impl Iterator<Item = StoreId> {
        let is_in_service = |store: &&Arc<StoreInfo>| match store.persisted_state {
            PersistedStoreState::Joining | PersistedStoreState::Active => true,
            PersistedStoreState::Leaving { .. } | PersistedStoreState::Left => false,
        };
        self.stores.values().filter(is_in_service).map(|store| store.id)
    }
    /// Returns the asynchronously saved region descriptors and leaders.
    pub fn saved_regions(&self) -> &RegionTree {
        &self.saved_regions
    }
}
