//! The replicated state of placement: a state machine of commands.
//!
//! Invariants:
//! * Equal commands in equal order give equal states and equal records on every member; nothing
//!   here depends on a clock, on chance, or on what only a leader knows.
//! * An id, once handed out, is never handed out again; the ceiling of timestamps and the safe
//!   point only grow.
//! * A cluster gets its first regions once.
//!
//! The saved regions are the leader's region tree of some seconds ago, merged by the tree's own
//! rules; nothing is decided from them except where a new leader routes until stores report.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_consensus::engine::{EngineError, Reader, WriteBatch};
use quorate_proto::access::AccessRules;
use quorate_proto::{NodeId, Region, RegionId, StoreId, Tso};

use super::command::{Candidate, Command, CommandOutcome, PlacementMember, SavedRegion};
use super::ended::EndedOperators;
use super::events::EventLog;
use super::keyspaces::KeyspaceRegistry;
use super::lifecycle::MemberRecord;
use super::operators::Operator;
use super::record::{self, StoredRecord};
use super::safe_points::ServiceSafePoints;
use super::settings::ClusterSettings;
use super::tree::{RegionStatus, RegionTree};

mod founding;
mod join;
mod keyspaces;
mod members;
mod plans;
mod retention;
mod roles;

/// What a cluster is, once and for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterInfo {
    /// Drawn by the first leader; every process and client of the cluster names it.
    pub id: u64,
    /// The newest form of commands and records in use.
    pub version: u32,
    /// How many stores the first regions wait for; 0 where a recovery could not tell.
    pub initial_stores: u32,
    /// Wanted voters of a region.
    pub replicas: u32,
}

/// What only grows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterCounters {
    /// Largest id set aside so far, for whatever purpose.
    pub last_id: u64,
    /// No timestamp at or above it was handed out. Milliseconds since the Unix epoch.
    pub time_ceiling_ms: u64,
    /// Versions below it may be collected.
    pub safe_point: u64,
    /// Changes of the placement group's members so far.
    pub members_version: u64,
}

/// A stage of a store's life, as far as it must be remembered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreLife {
    /// It has its id, and has not reported yet.
    Joining,
    /// It has reported at least once.
    Active,
    /// Its replicas go elsewhere; it serves meanwhile.
    Leaving {
        /// It is said not to come back: nobody waits for it.
        dead: bool,
        /// Where its voters should go, where people have said so.
        to: Option<StoreId>,
    },
    /// It has no replicas any more, and its return is refused.
    Left,
}

impl StoreLife {
    /// True for one that is not to come back: its return is refused, and its replicas are replaced.
    pub fn is_gone(self) -> bool {
        matches!(self, StoreLife::Left | StoreLife::Leaving { dead: true, .. })
    }
}

/// A store of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreInfo {
    /// Never reused.
    pub id: StoreId,
    /// `HOST:PORT`; empty where another store has that address now.
    pub address: String,
    /// `HOST:PORT` of its status pages; may be empty.
    pub status_address: String,
    /// Where it stands.
    pub labels: BTreeMap<String, String>,
    /// Version of its program.
    pub version: String,
    /// Of its last start.
    pub incarnation: u64,
    /// Of its data folder.
    pub data_id: u64,
    /// How far it got.
    pub life: StoreLife,
}

/// The state. See the module.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterState {
    cluster: Option<ClusterInfo>,
    members: BTreeMap<NodeId, PlacementMember>,
    candidates: BTreeMap<NodeId, Candidate>,
    stores: BTreeMap<StoreId, Arc<StoreInfo>>,
    counters: ClusterCounters,
    initial: Option<Vec<Region>>,
    saved: RegionTree,
    operators: BTreeMap<u64, Operator>,
    ended: EndedOperators,
    lifecycles: BTreeMap<RegionId, Vec<MemberRecord>>,
    events: EventLog,
    roles: Arc<AccessRules>,
    keyspaces: KeyspaceRegistry,
    settings: ClusterSettings,
    txn_safe_point: Tso,
    services: ServiceSafePoints,
    stores_generation: u64,
    plans_generation: u64,
}

impl ClusterState {
    /// The state that the records describe; an empty one where there are none.
    ///
    /// # Errors
    /// The engine cannot be read, or holds what is no record of ours.
    pub fn load(reader: &dyn Reader) -> Result<Self, EngineError> {
        let mut state = ClusterState::default();
        record::visit(reader, |record| match record {
            StoredRecord::Cluster(cluster) => state.cluster = Some(cluster),
            StoredRecord::Counters(counters) => state.counters = counters,
            StoredRecord::Initial(regions) => state.initial = Some(regions),
            StoredRecord::Member(member) => {
                state.members.insert(member.id, member);
            }
            StoredRecord::Candidate(candidate) => {
                state.candidates.insert(candidate.id, candidate);
            }
            StoredRecord::Store(store) => {
                state.stores.insert(store.id, Arc::new(store));
            }
            StoredRecord::Region(saved) => {
                let _ = state.saved.offer(RegionStatus::from_saved(saved));
            }
            StoredRecord::Former(saved) => {
                state.saved.retire(RegionStatus::from_saved(saved).into());
            }
            StoredRecord::Operator(operator) => {
                state.operators.insert(operator.id, operator);
            }
            StoredRecord::Ended(number, ended) => state.ended.load(number, ended),
            StoredRecord::Lifecycle(region, records) => {
                state.lifecycles.insert(region, records);
            }
            StoredRecord::Roles(rules) => state.roles = Arc::new(rules),
            StoredRecord::Keyspace(entry) => state.keyspaces.insert(entry),
            StoredRecord::Event(event) => state.events.load(event),
            StoredRecord::Settings(settings) => state.settings = settings,
            StoredRecord::SafePoints(txn, services) => {
                (state.txn_safe_point, state.services) = (txn, services);
            }
        })?;
        Ok(state)
    }

    /// Takes over the state of a received snapshot.
    pub fn replace(&mut self, loaded: ClusterState) {
        let stores_generation = self.stores_generation + 1;
        let plans_generation = self.plans_generation + 1;
        *self = ClusterState { stores_generation, plans_generation, ..loaded };
    }

    /// Applies a command: the answer for its proposer, and the records to write.
    pub fn apply(&mut self, command: Command) -> (CommandOutcome, WriteBatch) {
        let mut batch = WriteBatch::new();
        let answer = match command {
            Command::Initialize { cluster_id, members, initial_stores, replicas, version } => {
                let cluster = ClusterInfo { id: cluster_id, version, initial_stores, replicas };
                self.initialize(cluster, members, &mut batch)
            }
            Command::JoinStore(joining) => match self.join(joining, &mut batch) {
                Ok(store) => CommandOutcome::Joined(store),
                Err(refusal) => CommandOutcome::JoinRefused(refusal),
            },
            Command::ActivateStore(store) => {
                self.activate(store, &mut batch);
                CommandOutcome::Done
            }
            Command::Bootstrap => CommandOutcome::Bootstrapped(self.bootstrap(&mut batch)),
            Command::AllocateIds { count } => {
                let first = self.take_ids(count, &mut batch);
                CommandOutcome::Ids { first, count }
            }
            Command::ExtendTime { ceiling_ms } => {
                let previous_ms = self.counters.time_ceiling_ms;
                self.counters.time_ceiling_ms = previous_ms.max(ceiling_ms);
                StoredRecord::Counters(self.counters).put(&mut batch);
                CommandOutcome::Time { previous_ms, ceiling_ms: self.counters.time_ceiling_ms }
            }
            Command::SaveRegions(regions) => {
                self.save_regions(regions, &mut batch);
                CommandOutcome::Done
            }
            Command::RaiseSafePoint(to) => self.raise_safe_point(to, &mut batch),
            Command::ChangeSafePoints(change) => self.change_safe_points(change, &mut batch),
            Command::ChangeStore { store, life } => {
                match self.change_life(store, life, &mut batch) {
                    Ok(()) => CommandOutcome::Done,
                    Err(words) => CommandOutcome::Refused(words),
                }
            }
            Command::ChangeRoles(change) => self.change_roles(&change, &mut batch),
            Command::ChangeKeyspace(change) => self.change_keyspace(&change, &mut batch),
            Command::SavePlan(plan) => {
                self.save_plan(plan, &mut batch);
                CommandOutcome::Done
            }
            Command::ChangeSettings(changes) => match self.change_settings(&changes, &mut batch) {
                Ok(()) => CommandOutcome::Done,
                Err(bad) => CommandOutcome::BadSetting(bad),
            },
            Command::JoinMember(joining) => match self.join_group(joining, &mut batch) {
                Ok(id) => CommandOutcome::MemberJoined(id),
                Err(refusal) => CommandOutcome::MemberRefused(refusal),
            },
            Command::ChangeMembers { version, members } => {
                self.change_members(version, &members, &mut batch)
            }
        };
        (answer, batch)
    }

    fn save_regions(&mut self, regions: Vec<SavedRegion>, batch: &mut WriteBatch) {
        for saved in regions {
            let id = saved.region.id;
            // A route that is older than what is saved is of no use to anybody.
            let offered = self.saved.offer(RegionStatus::from_saved(saved)).unwrap_or_default();
            for region in offered.evicted.into_iter().chain([id]) {
                match (self.saved.get(region), self.saved.former(region)) {
                    (Some(info), _) => StoredRecord::Region(info.to_saved()).put(batch),
                    (None, Some(info)) => StoredRecord::Former(info.to_saved()).put(batch),
                    (None, None) => {}
                }
            }
        }
        while let Some(region) = self.saved.forget_surplus() {
            record::delete_region(batch, region);
        }
    }

    fn take_ids(&mut self, count: u64, batch: &mut WriteBatch) -> u64 {
        let first = self.counters.last_id + 1;
        // An id that is given twice is two peers, or two processes, that vote as one.
        let last = self.counters.last_id.checked_add(count);
        self.counters.last_id = last.expect("ids do not begin anew");
        StoredRecord::Counters(self.counters).put(batch);
        first
    }

    /// What the cluster is, once it is something.
    pub fn cluster(&self) -> Option<ClusterInfo> {
        self.cluster
    }
    /// The placement group; empty until the cluster is initialised.
    pub fn members(&self) -> &BTreeMap<NodeId, PlacementMember> {
        &self.members
    }
    /// Those who asked to become members, and those who were.
    pub fn candidates(&self) -> &BTreeMap<NodeId, Candidate> {
        &self.candidates
    }
    /// All stores.
    pub fn stores(&self) -> &BTreeMap<StoreId, Arc<StoreInfo>> {
        &self.stores
    }
    /// Changes whenever a store does, on this member, since this process started.
    pub fn stores_generation(&self) -> u64 {
        self.stores_generation
    }
    /// What only grows.
    pub fn counters(&self) -> ClusterCounters {
        self.counters
    }
    /// The regions the cluster started with; `None` until it has.
    pub fn initial_regions(&self) -> Option<&[Region]> {
        self.initial.as_deref()
    }
    /// How many stores the first regions still wait for; 0 once they are made.
    pub fn missing_stores(&self) -> u32 {
        match (&self.initial, self.cluster) {
            (Some(_), _) => 0,
            (None, Some(cluster)) => {
                let joined = u32::try_from(self.founders().count()).unwrap_or(u32::MAX);
                cluster.initial_stores.max(1).saturating_sub(joined)
            }
            (None, None) => 1,
        }
    }
    /// Operators under way.
    pub fn operators(&self) -> &BTreeMap<u64, Operator> {
        &self.operators
    }
    /// Operators that ended last.
    pub fn ended(&self) -> &EndedOperators {
        &self.ended
    }
    /// Lifecycles of the groups that have any; `r0` is placement's own.
    pub fn lifecycles(&self) -> &BTreeMap<RegionId, Vec<MemberRecord>> {
        &self.lifecycles
    }
    /// What happened.
    pub fn events(&self) -> &EventLog {
        &self.events
    }
    /// What was changed from the defaults.
    pub fn settings(&self) -> &ClusterSettings {
        &self.settings
    }
    /// Changes whenever a plan was saved, on this member, since this process started.
    pub fn plans_generation(&self) -> u64 {
        self.plans_generation
    }
    /// Stores that the first regions may be on.
    fn founders(&self) -> impl Iterator<Item = StoreId> {
        let stays = |store: &&Arc<StoreInfo>| match store.life {
            StoreLife::Joining | StoreLife::Active => true,
            StoreLife::Leaving { .. } | StoreLife::Left => false,
        };
        self.stores.values().filter(stays).map(|store| store.id)
    }
    /// The routes written behind.
    pub fn saved_regions(&self) -> &RegionTree {
        &self.saved
    }
}
