//! What placement tells every store, kept in the engine: where the other stores and the members of
//! placement are, and which `cluster_version` holds. So a store that starts while placement is away
//! finds the others, one that starts after all members it was told of have been replaced finds
//! placement, and neither forgets which forms everybody knows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use prost::Message;
use quorate_consensus::engine::{Cf, Engine, EngineError, WriteBatch};
use quorate_proto::NodeId;
use quorate_proto::wire::metapb;
use quorate_proto::wire::placement::{JoinResponse, StoreOrders};
use quorate_proto::wire::recovery::StoreSurvey;
use quorate_wire::pdpb;

use super::{RegionDirectory, keys};

/// Where the list lies in [`Cf::Meta`]: a letter of its own beside those of [`keys`].
const STORES: &[u8] = b"s";
/// Where the members of placement lie.
const PLACEMENT: &[u8] = b"p";
/// Where the cluster's version lies: four bytes, big-endian.
const VERSION: &[u8] = b"v";
/// Where the first id of a rebuilt placement lies, and a time that placement's clock has not reached:
/// eight bytes each, big-endian.
const ID_FLOOR: &[u8] = b"floor";
const TIME_CEILING: &[u8] = b"time";
/// Placement's clock is written down only where it is further ahead of this machine's, and then as
/// seldom. A rebuilt placement skips more than that.
const AHEAD_MS: u64 = 10_000;

/// See the module.
pub struct KnownCluster {
    engine: Arc<dyn Engine>,
    stores: RwLock<BTreeMap<NodeId, metapb::Store>>,
    placement: RwLock<Vec<String>>,
    version: AtomicU32,
    id_floor: AtomicU64,
    time_ceiling_ms: AtomicU64,
    /// Held while the list of stores changes, so that no older one is written over a fence.
    changing: Mutex<()>,
}

/// What placement has said that is not kept yet.
#[derive(Debug)]
pub struct ClusterNews {
    stores: Vec<metapb::Store>,
    members: Vec<String>,
    version: u32,
    /// Placement's time, where a restart would forget that its clock has come so far.
    ahead_ms: Option<u64>,
}

impl KnownCluster {
    /// As it was last written. A list that cannot be parsed counts as empty: placement
    /// sends it again.
    ///
    /// # Errors
    /// The engine cannot be read.
    pub fn open(engine: Arc<dyn Engine>) -> Result<Self, EngineError> {
        let stored = match engine.get(Cf::Meta, STORES)? {
            Some(bytes) => pdpb::GetAllStoresResponse::decode(bytes).unwrap_or_else(|error| {
                tracing::warn!(%error, "the list of stores cannot be read; waiting for placement's");
                pdpb::GetAllStoresResponse::default()
            }),
            None => pdpb::GetAllStoresResponse::default(),
        };
        let members = match engine.get(Cf::Meta, PLACEMENT)? {
            Some(bytes) => pdpb::GetMembersResponse::decode(bytes).unwrap_or_else(|error| {
                tracing::warn!(%error, "the list of placement members cannot be read");
                pdpb::GetMembersResponse::default()
            }),
            None => pdpb::GetMembersResponse::default(),
        };
        let placement = members.members.into_iter().flat_map(|member| member.client_urls);
        let version = engine.get(Cf::Meta, VERSION)?;
        let version = version.and_then(|bytes| bytes.as_ref().try_into().ok());
        let number = |key| {
            let bytes = engine.get(Cf::Meta, key)?.and_then(|bytes| bytes.as_ref().try_into().ok());
            Ok::<_, EngineError>(AtomicU64::new(bytes.map_or(0, u64::from_be_bytes)))
        };
        Ok(Self {
            id_floor: number(ID_FLOOR)?,
            time_ceiling_ms: number(TIME_CEILING)?,
            changing: Mutex::default(),
            engine,
            stores: RwLock::new(by_id(stored.stores)),
            placement: RwLock::new(placement.collect()),
            version: AtomicU32::new(version.map_or(0, u32::from_be_bytes)),
        })
    }

    /// Takes over placement's answer to a join. The inner error: why that placement is not listened to.
    ///
    /// # Errors
    /// The engine cannot be written: the process must stop.
    pub fn joined(&self, answer: &JoinResponse) -> Result<Result<(), String>, EngineError> {
        if answer.last_id < self.id_floor.load(Ordering::Relaxed) {
            let why = "placement was rebuilt, and its former group answers: stop that";
            return Ok(Err(why.to_owned()));
        }
        self.learn_stores(answer.stores.clone()).map(Ok)
    }

    /// Takes out of `orders` what has to be [kept](Self::keep) before the agent hears them: an order may
    /// lead to a store that is new. Mostly there is nothing. `members`: those of placement, where they are
    /// known; `wall_ms`: this machine's clock.
    pub fn news(
        &self,
        orders: &mut StoreOrders,
        members: Vec<String>,
        wall_ms: u64,
    ) -> Option<ClusterNews> {
        let remembered_ms = self.time_ceiling_ms.load(Ordering::Relaxed).max(wall_ms + AHEAD_MS);
        let news = ClusterNews {
            stores: std::mem::take(&mut orders.stores),
            members,
            version: orders.cluster_version.unwrap_or(self.version()),
            ahead_ms: Some(orders.time_ms).filter(|time_ms| *time_ms > remembered_ms),
        };
        let is_new = news.ahead_ms.is_some()
            || !news.stores.is_empty()
            || self.are_other_members(&news.members)
            || news.version != self.version();
        is_new.then_some(news)
    }

    /// Makes the news durable, which blocks on the engine. Only then do requests get a new version's forms.
    ///
    /// # Errors
    /// The engine cannot be written: the process must stop.
    pub fn keep(&self, news: ClusterNews, directory: &RegionDirectory) -> Result<(), EngineError> {
        self.learn_stores(news.stores)?;
        if let Some(time_ms) = news.ahead_ms {
            self.raise(TIME_CEILING, &self.time_ceiling_ms, time_ms + AHEAD_MS)?;
        }
        self.learn_placement(news.members)?;
        self.learn_version(news.version)?;
        directory.learn_version(news.version);
        Ok(())
    }

    /// The cluster's version as it was last told; 0: never.
    pub fn version(&self) -> u32 {
        self.version.load(Ordering::Relaxed)
    }

    fn learn_version(&self, version: u32) -> Result<(), EngineError> {
        if self.version.swap(version, Ordering::Relaxed) == version {
            return Ok(());
        }
        let mut batch = WriteBatch::default();
        batch.put(Cf::Meta, VERSION, version.to_be_bytes().to_vec());
        keys::require_version(self.engine.as_ref(), &mut batch, version)?;
        // Synced: a placement that is rebuilt from the stores has nobody else to ask.
        self.engine.write_synced(batch)
    }

    /// The members of placement as they were last named: `HOST:PORT` each.
    pub fn placement(&self) -> Vec<String> {
        self.placement.read().clone()
    }

    fn are_other_members(&self, members: &[String]) -> bool {
        !members.is_empty() && *self.placement.read() != members
    }

    fn learn_placement(&self, members: Vec<String>) -> Result<(), EngineError> {
        if !self.are_other_members(&members) {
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
        tracing::info!(members = members.join(","), "keeps the placement members");
        *self.placement.write() = members;
        let mut batch = WriteBatch::default();
        batch.put(Cf::Meta, PLACEMENT, list.encode_to_vec());
        self.engine.write_synced(batch)
    }

    /// Who was out stays out.
    fn learn_stores(&self, stores: Vec<metapb::Store>) -> Result<(), EngineError> {
        if stores.is_empty() {
            return Ok(());
        }
        let _changing = self.changing.lock();
        let mut stores = by_id(stores);
        stores
            .extend(by_id(self.stores.read().values().filter(|it| is_out(it)).cloned().collect()));
        self.write_stores(stores)
    }

    /// Listens to these stores no more, nor to a placement whose ids are below the floor. Durable.
    ///
    /// # Errors
    /// The engine cannot be written: the process must stop.
    pub fn fence(&self, lost: &[u64], id_floor: u64) -> Result<(), EngineError> {
        let _changing = self.changing.lock();
        let mut stores = self.stores.read().clone();
        for &id in lost {
            let store =
                stores.entry(NodeId(id)).or_insert(metapb::Store { id, ..Default::default() });
            store.set_state(metapb::StoreState::Tombstone);
        }
        self.write_stores(stores)?;
        self.raise(ID_FLOOR, &self.id_floor, id_floor)
    }

    /// True for a store that is out for good: nothing that it says is taken.
    pub fn is_fenced(&self, node: NodeId) -> bool {
        self.stores.read().get(&node).is_some_and(is_out)
    }

    /// Where other stores reach that one.
    pub fn address(&self, node: NodeId) -> Option<String> {
        let stores = self.stores.read();
        let store = stores.get(&node).filter(|store| !is_out(store))?;
        let own = if store.peer_address.is_empty() { &store.address } else { &store.peer_address };
        (!own.is_empty()).then(|| own.clone())
    }

    /// Where that store serves requests of clients.
    pub fn client_address(&self, node: NodeId) -> Option<String> {
        let stores = self.stores.read();
        stores.get(&node).filter(|store| !is_out(store)).map(|store| store.address.clone())
    }

    /// Returns the store that clients know under `address`, unless it has left the cluster.
    pub fn store_at(&self, address: &str) -> Option<NodeId> {
        let stores = self.stores.read();
        stores.iter().find(|(_, it)| it.address == address && !is_out(it)).map(|(node, _)| *node)
    }

    /// Adds what is kept here to a survey.
    pub fn complete(&self, survey: &mut StoreSurvey) {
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
        // Synced: a placement that is rebuilt from the stores has nobody else to ask.
        self.engine.write_synced(batch)
    }
}

fn is_out(store: &metapb::Store) -> bool {
    store.state() == metapb::StoreState::Tombstone
}

fn by_id(stores: Vec<metapb::Store>) -> BTreeMap<NodeId, metapb::Store> {
    stores.into_iter().map(|store| (NodeId(store.id), store)).collect()
}
