//! The addresses of the stores.
//!
//! An address comes from placement and is cached with a TTL (`moka`). The client also keeps the last
//! known address of every store, including those that it has never used, as a fallback while
//! placement is down. Stores then add to that list.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use moka::sync::Cache;
use parking_lot::Mutex;
use quorate_proto::StoreId;
use quorate_proto::wire::metapb::{self, NodeState, StoreState};
use tokio::runtime::Handle;

use crate::{
    base::options::ClientOptions, connection::grpc::strip_scheme, placement::PlacementClient,
};

/// How long a lookup waits for placement before it uses a fallback.
pub(crate) const PLACEMENT_HEAD_START: Duration = Duration::from_millis(200);
/// Capacity of the address cache.
const MAX_STORES: u64 = 10_000;

/// Resolves store ids to HOST:PORT.
pub(crate) struct StoreAddresses {
    placement: PlacementClient,
    runtime: Handle,
    timeout: Duration,
    /// The addresses that placement has confirmed recently, and that have not failed since.
    confirmed: Cache<StoreId, Arc<str>>,
    last_known: Mutex<BTreeMap<StoreId, KnownStore>>,
}

struct KnownStore {
    address: Arc<str>,
    /// Whether the store is leaving or has left. It may have been declared lost, and still run
    /// replicas that a recovery has replaced.
    is_leaving: bool,
}

impl From<&metapb::Store> for KnownStore {
    fn from(store: &metapb::Store) -> Self {
        let is_leaving =
            store.state() != StoreState::Up || store.node_state() == NodeState::Removing;
        Self { address: Arc::from(strip_scheme(&store.address)), is_leaving }
    }
}

impl StoreAddresses {
    pub(super) fn new(
        options: &ClientOptions,
        placement: PlacementClient,
        runtime: Handle,
    ) -> Arc<Self> {
        let confirmed =
            Cache::builder().max_capacity(MAX_STORES).time_to_live(options.address_ttl).build();
        let timeout = options.connect_timeout;
        Arc::new(Self { placement, runtime, timeout, confirmed, last_known: Mutex::default() })
    }

    /// Returns the address of `store`.
    ///
    /// # Errors
    /// Returns a message if the address is unknown or the store was removed.
    pub(crate) async fn resolve(self: &Arc<Self>, store: StoreId) -> Result<Arc<str>, String> {
        if let Some(address) = self.confirmed.get(&store) {
            return Ok(address);
        }
        let has_fallback = self.last_known.lock().get(&store).is_some_and(|it| !it.is_leaving);
        // As a task, the lookup also completes if placement is slower than its head start.
        let mut lookup = self.runtime.spawn(Arc::clone(self).fetch(store));
        let result = match tokio::time::timeout(PLACEMENT_HEAD_START, &mut lookup).await {
            Ok(result) => result.ok(),
            Err(_) if has_fallback => None,
            Err(_) => lookup.await.ok(),
        };
        result.unwrap_or_else(|| self.fallback(store, "placement does not respond"))
    }

    /// Asks placement for one address, or for all if the store is new to this client.
    async fn fetch(self: Arc<Self>, store: StoreId) -> Result<Arc<str>, String> {
        let deadline = Instant::now() + self.timeout;
        let is_known = self.last_known.lock().contains_key(&store);
        let listed = match is_known {
            true => self.placement.store_until(store, deadline).await.map(|found| vec![found]),
            false => self.placement.stores_until(deadline).await,
        };
        let listed = match listed {
            Ok(listed) => listed,
            Err(error) => return self.fallback(store, &error.to_string()),
        };
        self.last_known
            .lock()
            .extend(listed.iter().map(|it| (StoreId(it.id), KnownStore::from(it))));
        match listed.iter().find(|it| it.id == store.0) {
            None => Err(format!("{store} is not in the cluster")),
            Some(found) if found.state() == StoreState::Tombstone => {
                Err(format!("{store} was removed from the cluster"))
            }
            Some(found) => {
                let address = KnownStore::from(found).address;
                self.confirmed.insert(store, Arc::clone(&address));
                Ok(address)
            }
        }
    }

    fn fallback(&self, store: StoreId, why: &str) -> Result<Arc<str>, String> {
        let address = self.last_known.lock().get(&store).map(|it| Arc::clone(&it.address));
        address.ok_or_else(|| format!("the address of {store} is not known: {why}"))
    }

    /// Makes the next call of [`Self::resolve`] ask placement, because `store` may have moved.
    pub(super) fn invalidate(&self, store: StoreId) {
        self.confirmed.invalidate(&store);
    }

    /// Adds a store's list to the fallback. That list may be older than this client's, so it
    /// replaces an address only if that `has_failed`.
    pub(super) fn learn(&self, stores: &[metapb::Store], has_failed: impl Fn(StoreId) -> bool) {
        for store in stores {
            let (id, listed) = (StoreId(store.id), KnownStore::from(store));
            let replaces = !listed.is_leaving && has_failed(id);
            let mut last_known = self.last_known.lock();
            let known = last_known.entry(id).or_insert_with(|| store.into());
            known.is_leaving |= listed.is_leaving;
            if replaces {
                known.address = listed.address;
            }
        }
    }

    /// Returns the known stores that are not leaving.
    pub(super) fn serving_stores(&self) -> Vec<StoreId> {
        self.last_known.lock().iter().filter(|(_, it)| !it.is_leaving).map(|(id, _)| *id).collect()
    }
}
