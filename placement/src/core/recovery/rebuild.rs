//! The state of a new placement group of one, from the stores and from what a former member had.
//!
//! A former member may have lagged, so the stores are heard in any case. Ids and timestamps go on above all
//! that anybody has seen, with a margin for those that were handed out and seen by nobody who is left.

use std::collections::{BTreeMap, BTreeSet};

use quorate_consensus::engine::{Engine, EngineError, MemoryEngine, Reader, WriteBatch};
use quorate_consensus::multi_raft::{ApplyTask, durable_entries, last_entry};
use quorate_proto::access::AccessRules;
use quorate_proto::wire::metapb;
use quorate_proto::wire::recovery::StoreSurvey;
use quorate_proto::{Region, StoreId, Term};

use crate::core::command::{Command, PlacementMember, SavedRegion, labels_from_wire};
use crate::core::driver::applied::{AppliedStatus, GROUP};
use crate::core::events::{ClusterEvent, News, Severity};
use crate::core::lifecycle::MemberState;
use crate::core::record::{self, StoredRecord};
use crate::core::state::{ClusterCounters, ClusterInfo, ClusterState, StoreInfo, StoreLife};

/// Ids that are skipped: as many as ten thousand leaders set aside.
pub const ID_MARGIN: u64 = 10_000_000;
/// Time that is skipped: ten times what a leader may be ahead of what it has told the stores.
pub const TIME_MARGIN_MS: u64 = 30_000;
/// Bytes of a former member's log that are applied at once.
const REPLAY_BYTES: usize = 1 << 20;

/// What is left of placement's state: nothing, by default.
#[derive(Debug, Default)]
pub struct PlacementRemains {
    state: ClusterState,
    records: Vec<StoredRecord>,
}

/// The state that the new group begins with.
#[derive(Debug)]
pub struct RebuiltPlacement {
    /// Its only member.
    pub member: PlacementMember,
    /// Id, version and replicas.
    pub cluster: ClusterInfo,
    /// Where ids and timestamps go on.
    pub counters: ClusterCounters,
    /// The newest that anybody has.
    pub roles: AccessRules,
    /// All of its records.
    pub batch: WriteBatch,
}

impl PlacementRemains {
    /// What a member had, with all of its log, committed or not; `None` where it has no cluster's state.
    ///
    /// # Errors
    /// The engine cannot be read, or a newer version wrote it.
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
        let records = lasting(&copy)?;
        Ok(state.cluster().is_some().then_some(Self { state, records }))
    }

    /// As the member had it.
    pub fn state(&self) -> &ClusterState {
        &self.state
    }

    /// Every store that the member or a surveyed store knows of. One that is out for anybody has left.
    pub fn stores(&self, surveys: &[StoreSurvey]) -> BTreeMap<StoreId, StoreInfo> {
        let known = self.state.stores().iter();
        let mut stores: BTreeMap<_, _> = known.map(|(id, it)| (*id, it.as_ref().clone())).collect();
        for survey in surveys {
            // Its list of stores may be older than its regions.
            let peers = survey.replicas.iter().flat_map(|it| &it.region).flat_map(|it| &it.peers);
            let named: BTreeSet<u64> =
                peers.map(|it| it.store_id).chain([survey.store_id]).collect();
            let named = named.into_iter().map(|id| metapb::Store { id, ..Default::default() });
            for told in survey.stores.iter().cloned().chain(named) {
                let store = stores.entry(StoreId(told.id)).or_insert_with(|| unknown(&told));
                if told.state() == metapb::StoreState::Tombstone {
                    store.life = StoreLife::Left;
                }
                if !told.address.is_empty() {
                    store.address = told.address;
                }
                if told.id == survey.store_id {
                    store.data_id = survey.data_id;
                }
            }
        }
        stores
    }

    /// The state of a group of `member` alone. Stores without a survey have left.
    ///
    /// # Errors
    /// A store has roles that cannot be read: without them, everybody would be let in.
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
        };
        let replicas = surveys.iter().flat_map(|survey| &survey.replicas);
        let regions = replicas.filter_map(|it| Region::try_from(it.region.clone()?).ok());
        let mut regions: Vec<Region> = regions.collect();
        regions.sort_by_key(|region| (region.epoch.version, region.epoch.conf_ver));
        // As many as any region has, so that no replica is removed for being one too many.
        let replicas = regions.iter().map(|region| region.voters().1 as u32).max().unwrap_or(3);
        let id = highest(|it| it.cluster_id, 0);
        let guessed = ClusterInfo { id, version: 1, initial_stores: 0, replicas };
        let mut cluster = self.state.cluster().unwrap_or(guessed);
        cluster.version =
            surveys.iter().map(|it| it.cluster_version).fold(cluster.version, u32::max);

        let mut batch = WriteBatch::new();
        self.records.iter().for_each(|record| record.put(&mut batch));
        let mut roles = self.state.roles().map(|own| own.as_ref().clone()).unwrap_or_default();
        let told = surveys.iter().flat_map(|it| &it.roles).max_by_key(|told| told.revision);
        if let Some(told) = told.filter(|told| told.revision > roles.revision()) {
            roles = AccessRules::try_from(told.clone())
                .map_err(|why| format!("the roles of a store cannot be read: {why}"))?;
            StoredRecord::Roles(roles.clone()).put(&mut batch);
        }
        let route = |region| SavedRegion { region, leader: None, term: Term(0), bytes: 0, keys: 0 };
        let routes = Command::SaveRegions(regions.into_iter().map(route).collect());
        batch.append(self.state.clone().apply(routes).1);
        for mut store in self.stores(surveys).into_values() {
            if surveys.iter().all(|survey| survey.store_id != store.id.0) {
                store.life = StoreLife::Left;
            } else if matches!(store.life, StoreLife::Leaving { dead: true, .. }) {
                // It answers: the member may have missed that it was taken back in.
                store.life = StoreLife::Active;
            }
            StoredRecord::Store(store).put(&mut batch);
        }
        let from = match self.state.cluster() {
            Some(_) => "a former member's folder",
            None => "the stores alone: its settings are the defaults, and keyspace names are lost",
        };
        let text = format!("placement was rebuilt from {from}");
        let news = News::new(Severity::Critical, "placement-recovered", text, time_ms);
        let sequence = self.state.events().last() + 1;
        let anew = [
            StoredRecord::Cluster(cluster),
            StoredRecord::Counters(counters),
            // The cluster has begun, and no store is to create its first regions again.
            StoredRecord::Initial(Vec::new()),
            StoredRecord::Member(member.clone()),
            StoredRecord::Event(ClusterEvent { sequence, news, term: Term(0), number: 0 }),
        ];
        anew.iter().for_each(|record| record.put(&mut batch));
        Ok(RebuiltPlacement { member, cluster, counters, roles, batch })
    }
}

/// The records that still hold: none about the former group, nor about what it had under way.
fn lasting(reader: &dyn Reader) -> Result<Vec<StoredRecord>, EngineError> {
    use StoredRecord as R;
    let mut kept = Vec::new();
    record::visit(reader, |mut record| {
        if let R::Lifecycle(region, records) = &mut record {
            records.retain(|it| *region != GROUP && it.state == MemberState::KeepAsLearner);
            if records.is_empty() {
                return;
            }
        }
        if !matches!(record, R::Member(_) | R::Candidate(_) | R::Operator(_) | R::Ended(..)) {
            kept.push(record);
        }
    })?;
    Ok(kept)
}

/// A store as others know it. It tells the rest when it joins again.
fn unknown(told: &metapb::Store) -> StoreInfo {
    StoreInfo {
        id: StoreId(told.id),
        address: String::new(),
        status_address: told.status_address.clone(),
        labels: labels_from_wire(told.labels.clone()),
        version: told.version.clone(),
        incarnation: 0,
        data_id: 0,
        life: StoreLife::Active,
    }
}
