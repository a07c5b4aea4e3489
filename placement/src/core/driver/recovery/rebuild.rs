//! Rebuilds the state of a new single-member placement group from the stores and, if available, a
//! former member's data.
//!
//! A former member may have lagged, so the stores are always *surveyed*: asked for their replicas
//! and their knowledge of the cluster. Ids and timestamps resume above the highest value seen
//! anywhere, plus a margin for those that no survivor has seen.

use std::collections::{BTreeMap, BTreeSet};

use quorate_consensus::api::ApplyTask;
use quorate_consensus::multi_raft::{durable_entries, last_entry};
use quorate_engine::{Engine, EngineError, MemoryEngine, Reader, WriteBatch};
use quorate_proto::access::AccessRules;
use quorate_proto::wire::metapb;
use quorate_proto::wire::recovery::StoreSurvey;
use quorate_proto::{Region, StoreId, Term, Tso};

use crate::core::changes::lifecycle::MemberState;
use crate::core::cluster::events::{ClusterEvent, PendingEvent, Severity};
use crate::core::cluster::safe_points::{ServiceSafePoint, ServiceSafePoints};
use crate::core::cluster::stores::{PersistedStoreState, StoreInfo};
use crate::core::cluster::tree::SavedRegion;
use crate::core::driver::applied::{AppliedStatus, GROUP};
use crate::core::replicated::command::{Command, PlacementMember, labels_from_wire};
use crate::core::replicated::record::{self, StoredRecord};
use crate::core::replicated::settings::{ClusterSettings, usable_replicas};
use crate::core::replicated::state::{ClusterCounters, ClusterInfo, ClusterState};

/// Number of ids that the rebuilt group skips, in case the old group allocated ids that no survivor
/// has seen. It covers the id batches that ten thousand successive placement leaders would reserve.
pub const ID_MARGIN: u64 = 10_000_000;
/// Milliseconds that the rebuilt group's timestamps skip: ten times the maximum by which issued
/// timestamps can exceed the last clock reading that the leader sent to the stores.
pub const TIME_MARGIN_MS: u64 = 30_000;
/// The name of the GC hold of a group that was rebuilt from the stores alone.
const REBUILD_HOLD: &str = "placement-rebuilt";
/// The duration of that hold: the time that an operator has to restore the retention, and services
/// to set their own holds again.
const REBUILD_HOLD_MS: u64 = 24 * 3_600_000;
/// Bytes of a former member's log that are replayed per batch.
const REPLAY_BYTES: usize = 1 << 20;

/// The surviving part of placement's state; empty by default.
#[derive(Debug, Default)]
pub struct SurvivingState {
    state: ClusterState,
    records: Vec<StoredRecord>,
}

/// The initial state of the rebuilt placement group.
#[derive(Debug)]
pub struct RebuiltPlacement {
    /// The new group's only member.
    pub member: PlacementMember,
    /// The cluster's id, version and replica count.
    pub cluster: ClusterInfo,
    /// The values at which ids and timestamps resume.
    pub counters: ClusterCounters,
    /// The newest access rules found on the former member or any store.
    pub roles: AccessRules,
    /// The name of the GC hold that the rebuild has set, if any.
    pub gc_hold: Option<&'static str>,
    /// The writes for all records of the new state.
    pub batch: WriteBatch,
}

impl SurvivingState {
    /// Reads a former member's state and replays its whole log, committed or not. Returns `None` if
    /// it holds no cluster state.
    ///
    /// # Errors
    /// If the engine cannot be read, or a newer version wrote it.
    pub fn read(engine: &dyn Engine) -> Result<Option<Self>, EngineError> {
        let Some((mut applied, mut state)) = AppliedStatus::load(engine)? else { return Ok(None) };
        let (copy, mut batch) = (MemoryEngine::new(), WriteBatch::new());
        record::visit(engine, |record| record.put(&mut batch))?;
        copy.write_synced(batch)?;
        let last = last_entry(engine, GROUP)?.unwrap_or_default();
        while applied.index < last {
            let entries = durable_entries::<()>(engine, GROUP, applied.index, last, REPLAY_BYTES)?;
            let changes = applied.apply(&mut state, vec![ApplyTask { group: GROUP, entries }])?;
            copy.write_synced(changes.batch)?;
        }
        let records = valid_records(&copy)?;
        Ok(state.cluster().is_some().then_some(Self { state, records }))
    }

    /// Returns the former member's state.
    pub fn state(&self) -> &ClusterState {
        &self.state
    }

    /// Returns every store known to the former member or a surveyed store. A store counts as
    /// removed if any source reports it as removed.
    pub fn stores(&self, surveys: &[StoreSurvey]) -> BTreeMap<StoreId, StoreInfo> {
        let known = self.state.stores().iter();
        let mut stores: BTreeMap<_, _> = known.map(|(id, it)| (*id, it.as_ref().clone())).collect();
        for survey in surveys {
            // Include the stores of all peers: the surveyed store's list of stores may be outdated
            // and lack some that its regions already name.
            let peers = survey.replicas.iter().flat_map(|it| &it.region).flat_map(|it| &it.peers);
            let peer_stores: BTreeSet<u64> =
                peers.map(|it| it.store_id).chain([survey.store_id]).collect();
            let peer_stores =
                peer_stores.into_iter().map(|id| metapb::Store { id, ..Default::default() });
            for reported in survey.stores.iter().cloned().chain(peer_stores) {
                let store = stores
                    .entry(StoreId(reported.id))
                    .or_insert_with(|| store_from_report(&reported));
                if reported.state() == metapb::StoreState::Tombstone {
                    store.persisted_state = PersistedStoreState::Left;
                }
                if !reported.address.is_empty() {
                    store.address = reported.address;
                }
                if reported.id == survey.store_id {
                    store.data_id = survey.data_id;
                }
            }
        }
        stores
    }

    /// Builds the state of a group with only `member`. Stores without a survey count as removed.
    ///
    /// # Errors
    /// If a store's access rules cannot be read; dropping them would grant access to everyone.
    pub fn rebuild(
        &self,
        surveys: &[StoreSurvey],
        member: PlacementMember,
    ) -> Result<RebuiltPlacement, String> {
        let highest = |of: fn(&StoreSurvey) -> u64, own| surveys.iter().map(of).fold(own, u64::max);
        let before = self.state.counters();
        let time_ms = highest(|it| it.time_ms, before.time_ceiling_ms);
        let counters = ClusterCounters {
            last_id: highest(|it| it.highest_id, before.last_id) + ID_MARGIN,
            time_ceiling_ms: time_ms + TIME_MARGIN_MS,
            safe_point: highest(|it| it.safe_point, before.safe_point),
            members_version: 0,
            min_epoch_version: before.min_epoch_version,
        };
        let replicas = surveys.iter().flat_map(|survey| &survey.replicas);
        let regions = replicas.filter_map(|it| Region::try_from(it.region.clone()?).ok());
        let mut regions: Vec<Region> = regions.collect();
        regions.sort_by_key(|region| (region.epoch.version, region.epoch.conf_ver));
        // Use the highest voter count of any region. It can be even during a membership change, and
        // every later change of a setting would be refused with such a number.
        let voters = regions.iter().map(|region| region.voters().1 as u32).max().unwrap_or(3);
        let replicas = usable_replicas(voters);
        let id = highest(|it| it.cluster_id, 0);
        let guessed = ClusterInfo { id, version: 1, initial_stores: 0, replicas };
        let mut cluster = self.state.cluster().unwrap_or(guessed);
        cluster.version =
            surveys.iter().map(|it| it.cluster_version).fold(cluster.version, u32::max);

        let mut batch = WriteBatch::new();
        self.records.iter().for_each(|record| record.put(&mut batch));
        let mut roles = self.state.roles().map(|own| own.as_ref().clone()).unwrap_or_default();
        let reported =
            surveys.iter().flat_map(|it| &it.roles).max_by_key(|reported| reported.revision);
        if let Some(reported) = reported.filter(|reported| reported.revision > roles.revision()) {
            roles = AccessRules::try_from(reported.clone())
                .map_err(|why| format!("a store's access rules cannot be read: {why}"))?;
            StoredRecord::Roles(roles.clone()).put(&mut batch);
        }
        let route = |region| SavedRegion { region, leader: None, term: Term(0), bytes: 0, keys: 0 };
        let routes = Command::SaveRegions(regions.into_iter().map(route).collect());
        batch.append(self.state.clone().apply(routes).1);
        for mut store in self.stores(surveys).into_values() {
            if surveys.iter().all(|survey| survey.store_id != store.id.0) {
                store.persisted_state = PersistedStoreState::Left;
                // The record may come from a join that never committed. Its sender has no id and no
                // data, and must be able to join as a new store.
                store.data_id = 0;
            } else if matches!(
                store.persisted_state,
                PersistedStoreState::Leaving { dead: true, .. }
            ) {
                // The store responded to the survey, so its removal may have been cancelled without
                // the former member learning of it.
                store.persisted_state = PersistedStoreState::Active;
            }
            StoredRecord::Store(store).put(&mut batch);
        }
        // The stores know neither the retention nor the holds. With the defaults, GC would remove the
        // versions that those have kept, before anyone could set them again.
        let holds_gc = self.state.cluster().is_none() && counters.safe_point != 0;
        if holds_gc {
            let safe_point = Tso(counters.safe_point);
            let until_ms = time_ms + REBUILD_HOLD_MS;
            let hold = ServiceSafePoint { safe_point, until_ms, owner: None };
            let holds = ServiceSafePoints([(REBUILD_HOLD.to_owned(), hold)].into());
            StoredRecord::SafePoints(safe_point, holds).put(&mut batch);
        }
        if self.state.cluster().is_none() {
            StoredRecord::Settings(ClusterSettings::lost()).put(&mut batch);
        }
        let from = match self.state.cluster() {
            Some(_) => "a former member's data directory",
            None => "the stores alone: its settings are the defaults, and keyspace names are lost",
        };
        let text = format!("placement was rebuilt from {from}");
        let content = PendingEvent::new(Severity::Critical, "placement-recovered", text, time_ms);
        let sequence = self.state.events().last() + 1;
        let new_records = [
            StoredRecord::Cluster(cluster),
            StoredRecord::Counters(counters),
            // The cluster is bootstrapped, so no store may create the first regions again.
            StoredRecord::InitialRegions(Vec::new()),
            StoredRecord::Member(member.clone()),
            StoredRecord::Event(ClusterEvent { sequence, content, term: Term(0), number: 0 }),
        ];
        new_records.iter().for_each(|record| record.put(&mut batch));
        let gc_hold = holds_gc.then_some(REBUILD_HOLD);
        Ok(RebuiltPlacement { member, cluster, counters, roles, gc_hold, batch })
    }
}

/// Returns the records that remain valid after the rebuild. Omits the old placement group's current
/// and former members, requests to join that group, operators, and membership changes in progress.
/// Also omits receipts and the eras of timestamps, which may be incomplete, so a rebuild forks the
/// history.
fn valid_records(reader: &dyn Reader) -> Result<Vec<StoredRecord>, EngineError> {
    use StoredRecord as R;
    let mut kept = Vec::new();
    record::visit(reader, |mut record| {
        if let R::Lifecycle(region, records) = &mut record {
            records.retain(|it| *region != GROUP && it.state == MemberState::KeepAsLearner);
            if records.is_empty() {
                return;
            }
        }
        if !matches!(
            record,
            R::Member(_)
                | R::Candidate(_)
                | R::Node(_)
                | R::Operator(_)
                | R::EndedOperator(..)
                | R::History(_)
                | R::Receipt(_)
        ) {
            kept.push(record);
        }
    })?;
    Ok(kept)
}

/// Builds a store's record from other stores' reports. The store fills in the rest when it rejoins.
fn store_from_report(reported: &metapb::Store) -> StoreInfo {
    StoreInfo {
        id: StoreId(reported.id),
        address: String::new(),
        has_moved: false,
        status_address: reported.status_address.clone(),
        labels: labels_from_wire(reported.labels.clone()),
        version: reported.version.clone(),
        incarnation: 0,
        data_id: 0,
        persisted_state: PersistedStoreState::Active,
    }
}
