//! A persistent cache of cluster metadata from placement: the addresses of stores and placement
//! members, and the `cluster_version`. With it, a store can reach other stores while placement is
//! down, find placement after all its configured members were replaced, and use the right formats.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use prost::Message;
use quorate_engine::{Cf, Engine, EngineError, WriteBatch};
use quorate_proto::wire::placement::{JoinResponse, QuotaList, StoreOrders};
use quorate_proto::wire::recovery::StoreSurvey;
use quorate_proto::wire::{metapb, pdpb};
use quorate_proto::{NodeId, RangeSet};

use super::directory::RegionDirectory;
use crate::core::format::keys;

/// Key of the store list in [`Cf::Meta`]. It must not collide with the prefixes in [`keys`].
const STORES: &[u8] = b"s";
/// Key of the placement member list.
const PLACEMENT: &[u8] = b"p";
/// Key of the cluster version: four bytes, big-endian.
pub const VERSION: &[u8] = b"v";
/// Key of the initial `last_id` of a placement group rebuilt by unsafe recovery: eight bytes,
/// big-endian. A group that reports a lower `last_id` predates the rebuild.
const ID_FLOOR: &[u8] = b"floor";
/// Key of an upper bound of placement's clock: eight bytes, big-endian.
const TIME_CEILING: &[u8] = b"time";
/// Placement's clock is persisted only if it is more than this far ahead of the local clock, and
/// then at most once per this interval. A smaller lead need not be persisted, because a rebuilt
/// placement starts more than this far ahead of every store's clock.
const CLOCK_MARGIN_MS: u64 = 10_000;

/// The store's persistent cache of cluster metadata.
pub struct ClusterCache {
    engine: Arc<dyn Engine>,
    stores: RwLock<BTreeMap<NodeId, metapb::Store>>,
    placement: RwLock<Vec<String>>,
    version: AtomicU32,
    /// The highest version that placement has reported or that a peer has required.
    required_version: AtomicU32,
    /// Serializes changes of the data directory's format.
    format_lock: Mutex<()>,
    /// The disputed keys in the last persisted response.
    disputes: Mutex<Option<RangeSet>>,
    id_floor: AtomicU64,
    time_ceiling_ms: AtomicU64,
    /// Serializes changes of the store list, so that a stale list cannot undo [`Self::fence`].
    store_list_lock: Mutex<()>,
}

/// Metadata from placement that has not been persisted yet.
#[derive(Debug)]
pub struct ClusterUpdate {
    stores: Vec<metapb::Store>,
    members: Vec<String>,
    version: u32,
    /// Placement's time, if it is so far ahead that it must be persisted.
    ahead_ms: Option<u64>,
    /// The disputed keys, if they have changed.
    disputes: Option<RangeSet>,
    quotas: Option<QuotaList>,
}

impl ClusterCache {
    /// Loads the cache. A list that cannot be parsed counts as empty, because placement resends it.
    ///
    /// # Errors
    /// The engine cannot be read.
    pub fn open(engine: Arc<dyn Engine>) -> Result<Self, EngineError> {
        let stored = match engine.get(Cf::Meta, STORES)? {
            Some(bytes) => pdpb::GetAllStoresResponse::decode(bytes).unwrap_or_else(|error| {
                tracing::warn!(%error, "cached store list is unreadable; waiting for placement");
                pdpb::GetAllStoresResponse::default()
            }),
            None => pdpb::GetAllStoresResponse::default(),
        };
        let members = match engine.get(Cf::Meta, PLACEMENT)? {
            Some(bytes) => pdpb::GetMembersResponse::decode(bytes).unwrap_or_else(|error| {
                tracing::warn!(%error, "cached placement member list is unreadable");
                pdpb::GetMembersResponse::default()
            }),
            None => pdpb::GetMembersResponse::default(),
        };
        let placement = members.members.into_iter().flat_map(|member| member.client_urls);
        let version = engine.get(Cf::Meta, VERSION)?;
        let version = version.and_then(|bytes| bytes.as_ref().try_into().ok());
        let version = version.map_or(0, u32::from_be_bytes);
        let format = keys::read_ident(engine.as_ref())?.map(|ident| ident.format);
        let number = |key| {
            let bytes = engine.get(Cf::Meta, key)?.and_then(|bytes| bytes.as_ref().try_into().ok());
            Ok::<_, EngineError>(AtomicU64::new(bytes.map_or(0, u64::from_be_bytes)))
        };
        Ok(Self {
            id_floor: number(ID_FLOOR)?,
            time_ceiling_ms: number(TIME_CEILING)?,
            store_list_lock: Mutex::default(),
            engine,
            stores: RwLock::new(by_id(stored.stores)),
            placement: RwLock::new(placement.collect()),
            version: AtomicU32::new(version),
            required_version: AtomicU32::new(version.max(format.unwrap_or(0))),
            format_lock: Mutex::default(),
            disputes: Mutex::default(),
        })
    }

    /// Processes placement's response to a join. The inner error means that the response came from
    /// a placement group that has since been rebuilt.
    ///
    /// # Errors
    /// The engine cannot be written: the process must stop.
    pub fn on_joined(&self, response: &JoinResponse) -> Result<Result<(), String>, EngineError> {
        if response.last_id < self.id_floor.load(Ordering::Relaxed) {
            let why = "placement was rebuilt, but its former group responded: stop the old members";
            return Ok(Err(why.to_owned()));
        }
        self.save_stores(response.stores.clone()).map(Ok)
    }

    /// Extracts the metadata that must be [persisted](Self::persist) before the store acts on the
    /// heartbeat response `orders`, which may name a new store. Returns `None` if nothing changed.
    /// `members` are placement's members, if known, and `wall_ms` is the local wall clock.
    pub fn pending_update(
        &self,
        orders: &mut StoreOrders,
        members: Vec<String>,
        wall_ms: u64,
    ) -> Option<ClusterUpdate> {
        let persist_above_ms =
            self.time_ceiling_ms.load(Ordering::Relaxed).max(wall_ms + CLOCK_MARGIN_MS);
        // Orders without a time are pushed between reports, and list no disputes.
        let disputes = (orders.time_ms > 0).then(|| RangeSet::from_bounds(&orders.disputed_bounds));
        let pending_update = ClusterUpdate {
            disputes: disputes.filter(|listed| self.disputes.lock().as_ref() != Some(listed)),
            stores: std::mem::take(&mut orders.stores),
            quotas: orders.quotas.take(),
            members,
            version: orders.cluster_version.unwrap_or(0),
            ahead_ms: Some(orders.time_ms).filter(|time_ms| *time_ms > persist_above_ms),
        };
        let is_new = pending_update.ahead_ms.is_some()
            || pending_update.disputes.is_some()
            || pending_update.quotas.is_some()
            || !pending_update.stores.is_empty()
            || self.members_changed(&pending_update.members)
            || pending_update.version > self.version();
        is_new.then_some(pending_update)
    }

    /// Persists an update, blocking on the engine. Requests may use the formats of a new cluster
    /// version only after that.
    ///
    /// # Errors
    /// The engine cannot be written: the process must stop.
    pub fn persist(
        &self,
        pending_update: ClusterUpdate,
        directory: &RegionDirectory,
    ) -> Result<(), EngineError> {
        if let Some(listed) = pending_update.disputes {
            directory.disputes().record(listed.clone());
            directory.disputes().persist(self.engine.as_ref())?;
            *self.disputes.lock() = Some(listed);
        }
        if let Some(quotas) = pending_update.quotas {
            directory.quotas().replace(&quotas, self.engine.as_ref())?;
        }
        self.save_stores(pending_update.stores)?;
        if let Some(time_ms) = pending_update.ahead_ms {
            self.raise(TIME_CEILING, &self.time_ceiling_ms, time_ms + CLOCK_MARGIN_MS)?;
        }
        self.save_placement(pending_update.members)?;
        self.raise_version(pending_update.version)?;
        directory.set_cluster_version(self.version());
        Ok(())
    }

    /// Returns the highest cluster version that is recorded, or 0 if there is none.
    pub fn version(&self) -> u32 {
        self.version.load(Ordering::Relaxed)
    }

    /// Returns the cluster version that a release must support to read this store's logs and data.
    pub fn required_version(&self) -> u32 {
        self.required_version.load(Ordering::Acquire)
    }

    /// Durably keeps releases that do not support `version` from opening the data directory.
    ///
    /// # Errors
    /// The engine cannot be written: the process must stop.
    pub fn require_version(&self, version: u32) -> Result<(), EngineError> {
        self.write_requiring(version, WriteBatch::new())
    }

    fn write_requiring(&self, version: u32, mut batch: WriteBatch) -> Result<(), EngineError> {
        let _guard = self.format_lock.lock();
        keys::require_version(self.engine.as_ref(), &mut batch, version)?;
        self.engine.write_synced(batch)?;
        self.required_version.fetch_max(version, Ordering::AcqRel);
        Ok(())
    }

    /// Durably records a higher cluster version. It ignores a lower one, which placement reports
    /// after a restore from an older copy, because the data may already use the newer formats.
    ///
    /// # Errors
    /// The engine cannot be written: the process must stop.
    pub fn raise_version(&self, version: u32) -> Result<(), EngineError> {
        if version <= self.version() {
            return Ok(());
        }
        let mut batch = WriteBatch::default();
        batch.put(Cf::Meta, VERSION, version.to_be_bytes().to_vec());
        // Fsync, because a rebuild of placement can recover this data only from the stores.
        self.write_requiring(version, batch)?;
        self.version.fetch_max(version, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the last known members of placement, each as `HOST:PORT`.
    pub fn placement(&self) -> Vec<String> {
        self.placement.read().clone()
    }

    fn members_changed(&self, members: &[String]) -> bool {
        !members.is_empty() && *self.placement.read() != members
    }

    fn save_placement(&self, members: Vec<String>) -> Result<(), EngineError> {
        if !self.members_changed(&members) {
            return Ok(());
        }
        let member = |url: &String| pdpb::Member {
            client_urls: vec![url.clone()],
            ..pdpb::Member::default()
        };
        let list = pdpb::GetMembersResponse {
            members: members.iter().map(member).collect(),
            ..pdpb::GetMembersResponse::default()
        };
        tracing::info!(members = members.join(","), "saving placement member list");
        *self.placement.write() = members;
        let mut batch = WriteBatch::default();
        batch.put(Cf::Meta, PLACEMENT, list.encode_to_vec());
        self.engine.write_synced(batch)
    }

    /// Saves the store list. Tombstoned stores stay tombstoned.
    fn save_stores(&self, stores: Vec<metapb::Store>) -> Result<(), EngineError> {
        if stores.is_empty() {
            return Ok(());
        }
        let _guard = self.store_list_lock.lock();
        let mut stores = by_id(stores);
        stores.extend(by_id(
            self.stores.read().values().filter(|it| is_tombstone(it)).cloned().collect(),
        ));
        self.write_stores(stores)
    }

    /// Durably marks the `lost` stores as tombstones, and rejects from now on any placement group
    /// whose last allocated id is below `id_floor`.
    ///
    /// # Errors
    /// The engine cannot be written: the process must stop.
    pub fn fence(&self, lost: &[u64], id_floor: u64) -> Result<(), EngineError> {
        let _guard = self.store_list_lock.lock();
        let mut stores = self.stores.read().clone();
        for &id in lost {
            let store =
                stores.entry(NodeId(id)).or_insert(metapb::Store { id, ..Default::default() });
            store.set_state(metapb::StoreState::Tombstone);
        }
        self.write_stores(stores)?;
        self.raise(ID_FLOOR, &self.id_floor, id_floor)
    }

    /// Returns true if the store is permanently removed, so that its messages must be ignored.
    pub fn is_fenced(&self, node: NodeId) -> bool {
        self.stores.read().get(&node).is_some_and(is_tombstone)
    }

    /// Returns a store's address for traffic between stores.
    pub fn address(&self, node: NodeId) -> Option<String> {
        let stores = self.stores.read();
        let store = stores.get(&node).filter(|store| !is_tombstone(store))?;
        let address =
            if store.peer_address.is_empty() { &store.address } else { &store.peer_address };
        (!address.is_empty()).then(|| address.clone())
    }

    /// Returns a store's address for client requests.
    pub fn client_address(&self, node: NodeId) -> Option<String> {
        let stores = self.stores.read();
        stores.get(&node).filter(|store| !is_tombstone(store)).map(|store| store.address.clone())
    }

    /// Returns the id, state and client address of every store.
    pub fn client_addresses(&self) -> Vec<metapb::Store> {
        let brief = |store: &metapb::Store| metapb::Store {
            id: store.id,
            address: store.address.clone(),
            state: store.state,
            node_state: store.node_state,
            ..metapb::Store::default()
        };
        self.stores.read().values().map(brief).collect()
    }

    /// Returns the store that clients know under `address`, unless it has left the cluster.
    pub fn store_at(&self, address: &str) -> Option<NodeId> {
        let stores = self.stores.read();
        stores
            .iter()
            .find(|(_, it)| it.address == address && !is_tombstone(it))
            .map(|(node, _)| *node)
    }

    /// Adds the cached metadata to the store's report for unsafe recovery.
    pub fn fill_survey(&self, survey: &mut StoreSurvey) {
        survey.stores = self.stores.read().values().cloned().collect();
        (survey.placement, survey.cluster_version) = (self.placement(), self.version());
        let ids = survey.stores.iter().map(|store| store.id).chain([survey.highest_id]);
        survey.highest_id = ids.fold(self.id_floor.load(Ordering::Relaxed), u64::max);
        survey.time_ms = survey.time_ms.max(self.time_ceiling_ms.load(Ordering::Relaxed));
    }

    fn raise(&self, key: &'static [u8], number: &AtomicU64, to: u64) -> Result<(), EngineError> {
        let raised = number.fetch_max(to, Ordering::Relaxed).max(to);
        let mut batch = WriteBatch::default();
        batch.put(Cf::Meta, key, raised.to_be_bytes().to_vec());
        self.engine.write_synced(batch)
    }

    fn write_stores(&self, stores: BTreeMap<NodeId, metapb::Store>) -> Result<(), EngineError> {
        if *self.stores.read() == stores {
            return Ok(());
        }
        let list = pdpb::GetAllStoresResponse {
            stores: stores.values().cloned().collect(),
            ..Default::default()
        };
        *self.stores.write() = stores;
        let mut batch = WriteBatch::default();
        batch.put(Cf::Meta, STORES, list.encode_to_vec());
        // Fsync, because a rebuild of placement can recover this data only from the stores.
        self.engine.write_synced(batch)
    }
}

fn is_tombstone(store: &metapb::Store) -> bool {
    store.state() == metapb::StoreState::Tombstone
}

fn by_id(stores: Vec<metapb::Store>) -> BTreeMap<NodeId, metapb::Store> {
    stores.into_iter().map(|store| (NodeId(store.id), store)).collect()
}
