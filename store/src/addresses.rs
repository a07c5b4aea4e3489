//! What placement tells every store, kept in the engine: where the other stores and the members of
//! placement are, and which `cluster_version` holds. So a store that starts while placement is away
//! finds the others, one that starts after all members it was told of have been replaced finds
//! placement, and neither forgets which forms everybody knows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use prost::Message;
use quorate_consensus::engine::{Cf, Engine, EngineError, WriteBatch};
use quorate_consensus::node::Addresses;
use quorate_consensus::node::clock;
use quorate_proto::NodeId;
use quorate_proto::tls::Dialer;
use quorate_proto::wire::recovery::StoreSurvey;
use quorate_proto::wire::{metapb, pdpb};

/// Where the list lies in [`Cf::Meta`]: a letter of its own beside those of the cores' `keys`.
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

/// The stores of the cluster by id.
pub(crate) struct AddressBook {
    engine: Arc<dyn Engine>,
    dialer: Dialer,
    stores: RwLock<BTreeMap<NodeId, metapb::Store>>,
    placement: RwLock<Vec<String>>,
    version: AtomicU32,
    /// A leader of placement answers on the stream that is open.
    pub(crate) is_told: AtomicBool,
    id_floor: AtomicU64,
    time_ceiling_ms: AtomicU64,
    /// Held while the list of stores changes, so that no older one is written over a fence.
    changing: Mutex<()>,
}

impl AddressBook {
    /// The book as it was last written. One that cannot be parsed counts as empty: placement
    /// sends it again.
    ///
    /// # Errors
    /// The engine cannot be read.
    pub(crate) fn open(engine: Arc<dyn Engine>, dialer: Dialer) -> Result<Arc<Self>, EngineError> {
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
        Ok(Arc::new(Self {
            id_floor: number(ID_FLOOR)?,
            time_ceiling_ms: number(TIME_CEILING)?,
            changing: Mutex::default(),
            is_told: AtomicBool::new(false),
            engine,
            dialer,
            stores: RwLock::new(by_id(stored.stores)),
            placement: RwLock::new(placement.collect()),
            version: AtomicU32::new(version.map_or(0, u32::from_be_bytes)),
        }))
    }

    /// The cluster's version as it was last told; 0: never.
    pub(crate) fn version(&self) -> u32 {
        self.version.load(Ordering::Relaxed)
    }

    /// Takes over which version the cluster has, and keeps it. Blocks on the engine where it is new.
    ///
    /// # Errors
    /// The engine cannot be written: the process must stop.
    pub(crate) fn learn_version(&self, version: u32) -> Result<(), EngineError> {
        if self.version.swap(version, Ordering::Relaxed) == version {
            return Ok(());
        }
        let mut batch = WriteBatch::default();
        batch.put(Cf::Meta, VERSION, version.to_be_bytes().to_vec());
        crate::core::keys::require_version(self.engine.as_ref(), &mut batch, version)?;
        // Synced: a placement that is rebuilt from the stores has nobody else to ask.
        self.engine.write_synced(batch)
    }

    /// The members of placement as they were last named: `HOST:PORT` each.
    pub(crate) fn placement(&self) -> Vec<String> {
        self.placement.read().clone()
    }

    /// Takes over who the members of placement are, and keeps it. Blocks on the engine where
    /// something is new.
    ///
    /// # Errors
    /// The engine cannot be written: the process must stop.
    pub(crate) fn learn_placement(&self, members: Vec<String>) -> Result<(), EngineError> {
        if members.is_empty() || *self.placement.read() == members {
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

    /// Takes over what placement says, and keeps it. Blocks on the engine where something is new.
    ///
    /// # Errors
    /// The engine cannot be written: the process must stop.
    pub(crate) fn learn(&self, stores: Vec<metapb::Store>) -> Result<(), EngineError> {
        if stores.is_empty() {
            return Ok(());
        }
        let _changing = self.changing.lock();
        let mut stores = by_id(stores);
        stores
            .extend(by_id(self.stores.read().values().filter(|it| is_out(it)).cloned().collect()));
        self.keep(stores)
    }

    /// Listens to these stores no more, nor to a placement whose ids are below the floor. Durable.
    ///
    /// # Errors
    /// The engine cannot be written: the process must stop.
    pub(crate) fn fence(&self, lost: &[u64], id_floor: u64) -> Result<(), EngineError> {
        let _changing = self.changing.lock();
        let mut stores = self.stores.read().clone();
        for &id in lost {
            let store =
                stores.entry(NodeId(id)).or_insert(metapb::Store { id, ..Default::default() });
            store.set_state(metapb::StoreState::Tombstone);
        }
        self.keep(stores)?;
        self.raise(ID_FLOOR, &self.id_floor, id_floor)
    }

    /// True for a placement group with that last id in whose place another one was rebuilt.
    pub(crate) fn is_superseded(&self, last_id: u64) -> bool {
        last_id < self.id_floor.load(Ordering::Relaxed)
    }

    /// True where a restart would forget that placement's clock has come so far.
    pub(crate) fn is_ahead(&self, time_ms: u64) -> bool {
        time_ms > self.time_ceiling_ms.load(Ordering::Relaxed).max(clock::wall_ms() + AHEAD_MS)
    }

    /// Keeps placement's time where it [is ahead](Self::is_ahead). Blocks on the engine then.
    ///
    /// # Errors
    /// The engine cannot be written: the process must stop.
    pub(crate) fn learn_time(&self, time_ms: u64) -> Result<(), EngineError> {
        match self.is_ahead(time_ms) {
            true => self.raise(TIME_CEILING, &self.time_ceiling_ms, time_ms + AHEAD_MS),
            false => Ok(()),
        }
    }

    /// Adds what is kept here to a survey.
    pub(crate) fn complete(&self, survey: &mut StoreSurvey) {
        survey.hears_placement = self.is_told.load(Ordering::Relaxed);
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

    fn keep(&self, stores: BTreeMap<NodeId, metapb::Store>) -> Result<(), EngineError> {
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

impl Addresses for AddressBook {
    fn dialer(&self) -> Dialer {
        self.dialer.clone()
    }

    fn is_fenced(&self, node: NodeId) -> bool {
        self.stores.read().get(&node).is_some_and(is_out)
    }

    fn address(&self, node: NodeId) -> Option<String> {
        let stores = self.stores.read();
        let store = stores.get(&node).filter(|store| !is_out(store))?;
        let own = if store.peer_address.is_empty() { &store.address } else { &store.peer_address };
        (!own.is_empty()).then(|| own.clone())
    }
}

fn is_out(store: &metapb::Store) -> bool {
    store.state() == metapb::StoreState::Tombstone
}

fn by_id(stores: Vec<metapb::Store>) -> BTreeMap<NodeId, metapb::Store> {
    stores.into_iter().map(|store| (NodeId(store.id), store)).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use quorate_consensus::engine::MemoryEngine;

    use super::*;

    fn store(id: u64, address: &str, peer_address: &str) -> metapb::Store {
        metapb::Store {
            id,
            address: address.to_owned(),
            peer_address: peer_address.to_owned(),
            ..Default::default()
        }
    }

    #[test]
    fn addresses_survive_a_restart_and_an_empty_answer() {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let book = AddressBook::open(Arc::clone(&engine), Dialer::default()).unwrap();
        assert_eq!(book.address(NodeId(1)), None);
        book.learn(vec![store(1, "a:1", ""), store(2, "b:1", "b:2")]).unwrap();
        book.learn(Vec::new()).unwrap();

        let book = AddressBook::open(engine, Dialer::default()).unwrap();
        assert_eq!(book.address(NodeId(1)).as_deref(), Some("a:1"));
        assert_eq!(book.address(NodeId(2)).as_deref(), Some("b:2"), "peers have their own");
        book.learn(vec![store(1, "a:9", "")]).unwrap();
        assert_eq!(book.address(NodeId(1)).as_deref(), Some("a:9"));
        assert_eq!(book.address(NodeId(2)), None, "it has left");
    }

    #[test]
    fn the_members_of_placement_survive_a_restart() {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let book = AddressBook::open(Arc::clone(&engine), Dialer::default()).unwrap();
        assert_eq!(book.placement(), [""; 0]);
        book.learn_placement(vec!["a:1".to_owned(), "b:1".to_owned()]).unwrap();
        book.learn_placement(Vec::new()).unwrap();
        book.learn(vec![store(1, "c:1", "")]).unwrap();

        let book = AddressBook::open(Arc::clone(&engine), Dialer::default()).unwrap();
        assert_eq!(book.placement(), ["a:1", "b:1"]);
        assert_eq!(book.address(NodeId(1)).as_deref(), Some("c:1"));
        book.learn_placement(vec!["b:1".to_owned()]).unwrap();
        assert_eq!(
            AddressBook::open(engine, Dialer::default()).unwrap().placement(),
            ["b:1"],
            "one has left"
        );
    }

    #[test]
    fn the_version_of_the_cluster_survives_a_restart() {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let book = AddressBook::open(Arc::clone(&engine), Dialer::default()).unwrap();
        assert_eq!(book.version(), 0, "an older program did not keep it");
        book.learn_version(6).unwrap();
        assert_eq!(
            (book.version(), AddressBook::open(engine, Dialer::default()).unwrap().version()),
            (6, 6)
        );
    }
}
