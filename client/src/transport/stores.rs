//! The connections (lanes) to each store.
//!
//! If a store is unreachable or unresponsive, the client reconnects in the background with
//! exponential backoff. Meanwhile, requests to it fail immediately instead of queueing for a dead
//! address.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use arc_swap::{ArcSwap, ArcSwapOption};
use parking_lot::Mutex;
use quorate_proto::StoreId;
use quorate_proto::backoff::Backoff;
use quorate_proto::identity::Recipient;
use quorate_proto::wire::placement::locator_client::LocatorClient;
use quorate_proto::wire::placement::{LocateRequest, LocateResponse};
use tokio::{runtime::Handle, sync::OnceCell};
use tracing::debug;

use super::{addresses::StoreAddresses, lane::Lane, long_polls::LongPolls};
use crate::{
    base::options::ClientOptions,
    connection::{
        link::{Connector, Link},
        runtime::RuntimeWatch,
    },
    placement::PlacementClient,
    router::routers::Routers,
};

/// The delay before reconnecting to a store.
const RECONNECT_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
/// Requests of at least this many bytes use a separate lane, so that they do not block small ones.
const LARGE_REQUEST_BYTES: usize = 1024 * 1024;
/// Maximum large requests in flight per lane. Others wait in the client, where they cost the store
/// nothing.
const LARGE_IN_FLIGHT: usize = 4;

/// State shared by all lanes: store addresses, reconnect backoffs and connection options.
pub(crate) struct StoreDirectory {
    options: ClientOptions,
    placement: PlacementClient,
    routers: Arc<Routers>,
    runtime: Handle,
    pub(super) runtime_watch: RuntimeWatch,
    /// See [`Client::in_background`](crate::Client::in_background).
    pub(crate) background_percent: Option<u8>,
    pub(super) addresses: Arc<StoreAddresses>,
    backoffs: Mutex<BTreeMap<StoreId, ReconnectBackoff>>,
    /// The numbered connections that change feeds share. Only long polls use those after the first.
    channels: Mutex<BTreeMap<(StoreId, usize), ChannelSlot>>,
    pub(super) long_polls: LongPolls,
    opened_lanes: AtomicUsize,
    last_store_start: Mutex<Option<Instant>>,
}

type ChannelSlot = Arc<OnceCell<Link>>;

/// The reconnect backoff of an unreachable or unresponsive store.
struct ReconnectBackoff {
    failures: u32,
    until: Instant,
    reason: Arc<str>,
}

impl StoreDirectory {
    pub(crate) fn new(
        options: ClientOptions,
        placement: PlacementClient,
        routers: Arc<Routers>,
        runtime: Handle,
    ) -> Self {
        let addresses = StoreAddresses::new(&options, placement.clone(), runtime.clone());
        Self {
            options,
            placement,
            routers,
            runtime_watch: RuntimeWatch::new(&runtime),
            runtime,
            background_percent: None,
            addresses,
            backoffs: Mutex::default(),
            channels: Mutex::default(),
            long_polls: LongPolls::default(),
            opened_lanes: AtomicUsize::new(0),
            last_store_start: Mutex::default(),
        }
    }

    /// Creates a separate `StoreDirectory` whose lanes ask a store under foreground load to limit
    /// them to `percent` of its CPU time.
    pub(crate) fn in_background(&self, percent: u8, routers: Arc<Routers>) -> Self {
        let (options, placement) = (self.options.clone(), self.placement.clone());
        let plain = Self::new(options, placement, routers, self.runtime.clone());
        Self { background_percent: Some(percent), ..plain }
    }

    pub(crate) fn options(&self) -> &ClientOptions {
        &self.options
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Returns HOST:PORT of `store`.
    ///
    /// # Errors
    /// Returns a message if the address is unknown or the store was removed.
    pub(crate) async fn address(&self, store: StoreId) -> Result<Arc<str>, String> {
        self.addresses.resolve(store).await
    }

    /// Asks `store` for a region, and learns the addresses that it knows. Returns `None` if the call
    /// fails.
    pub(super) async fn locate(
        &self,
        store: StoreId,
        request: LocateRequest,
    ) -> Option<LocateResponse> {
        let response = LocatorClient::new(self.channel(store, 0).await.ok()?).locate(request).await;
        if response.is_err() {
            self.forget_channel(store);
        }
        let response = response.ok()?.into_inner();
        self.addresses.learn(&response.stores, |store| self.last_failure(store).is_some());
        Some(response)
    }

    /// Opens a connection to `store`, if necessary through a relay.
    pub(crate) async fn dial(&self, store: StoreId) -> Result<Link, String> {
        self.connect(store, false).await
    }

    /// Like [`Self::dial`], for a lane. Requests wait for the first attempt, so it ends when the
    /// direct path fails: the store is probably down, and they must fail over.
    pub(crate) async fn dial_lane(&self, store: StoreId) -> Result<Link, String> {
        self.connect(store, self.last_failure(store).is_none()).await
    }

    async fn connect(&self, store: StoreId, fails_fast: bool) -> Result<Link, String> {
        let address = self.address(store).await?;
        let ClientOptions { connect_timeout, keepalive, .. } = self.options;
        let dialer = self.placement.dialer().clone();
        let connector =
            Connector { keepalive, fails_fast, ..Connector::new(dialer, connect_timeout) };
        let connector = connector.expecting(Recipient::store(self.placement.cluster_id(), store));
        let connected = self.placement.open_link(connector, &address).await;
        // The store may have moved.
        let connected = connected.inspect_err(|_| self.addresses.invalidate(store));
        connected.map_err(|why| format!("{store} at {address}: {why}"))
    }

    /// Returns a shared connection to `store` for calls that use no lane, and opens it if needed.
    pub(crate) async fn channel(&self, store: StoreId, number: usize) -> Result<Link, String> {
        let slot = {
            let mut channels = self.channels.lock();
            let slot = channels.entry((store, number)).or_default();
            if slot.get().is_some_and(|link| !link.is_usable()) {
                *slot = Arc::default();
            }
            Arc::clone(slot)
        };
        let open = || async {
            match self.last_failure(store) {
                // Fail fast until a lane has reconnected.
                Some((why, _)) => Err(why.to_string()),
                None => self.dial(store).await,
            }
        };
        slot.get_or_try_init(open).await.cloned()
    }

    /// Makes the first [channel](Self::channel) reconnect, because `store` may have a new address.
    pub(crate) fn forget_channel(&self, store: StoreId) {
        self.channels.lock().remove(&(store, 0));
    }

    /// Returns the number of lanes that have connected. A lane counts before its first response.
    pub(crate) fn opened_lanes(&self) -> usize {
        self.opened_lanes.load(Ordering::Relaxed)
    }

    /// Returns a time by which the processes of all opened lanes were serving.
    pub(crate) fn last_store_start(&self) -> Option<Instant> {
        *self.last_store_start.lock()
    }

    /// Records for how long the process of a new lane has been serving; zero if that is unknown.
    pub(super) fn record_uptime(&self, uptime: Duration) {
        let mut last = self.last_store_start.lock();
        *last = (*last).max(Instant::now().checked_sub(uptime));
    }

    /// Records that `store` responded to an attempt to open a `BatchCommands` stream, and clears
    /// its backoff.
    pub(crate) fn record_success(&self, store: StoreId) {
        self.opened_lanes.fetch_add(1, Ordering::Relaxed);
        if self.backoffs.lock().remove(&store).is_some() {
            self.routers.store_up(store);
        }
    }

    /// Records that `store` is unreachable or unresponsive, and extends its backoff.
    pub(crate) fn record_failure(&self, store: StoreId, why: &str) {
        self.addresses.invalidate(store);
        let now = Instant::now();
        let why = Arc::from(why);
        let first = {
            let mut backoffs = self.backoffs.lock();
            let initial = ReconnectBackoff { failures: 0, until: now, reason: Arc::clone(&why) };
            let backoff = backoffs.entry(store).or_insert(initial);
            backoff.until = now + RECONNECT_BACKOFF.delay(backoff.failures);
            backoff.failures += 1;
            backoff.reason = why;
            backoff.failures == 1
        };
        if first {
            debug!(%store, "store is down");
            self.routers.store_down(store);
        }
    }

    /// Evicts the cached address of `store`, which now belongs to another store.
    pub(crate) fn forget_address(&self, store: StoreId) {
        self.addresses.invalidate(store);
        self.forget_channel(store);
    }

    /// Returns the last connection error of `store` and whether its backoff is still running, or
    /// `None` if it has responded since.
    fn last_failure(&self, store: StoreId) -> Option<(Arc<str>, bool)> {
        let backoffs = self.backoffs.lock();
        backoffs
            .get(&store)
            .map(|backoff| (Arc::clone(&backoff.reason), Instant::now() < backoff.until))
    }
}

/// All lanes of a client.
pub(crate) struct StoreLanes {
    directory: Arc<StoreDirectory>,
    stores: ArcSwap<BTreeMap<StoreId, Arc<Lanes>>>,
}

/// The lanes to one store.
struct Lanes {
    slots: Vec<LaneSlot>,
    /// The lane for large requests.
    large: LaneSlot,
    /// The lane for the large writes of a gateway's clients. All of them are sent at once, because
    /// the gateway bounds their memory, and only the store can order them fairly.
    relayed: LaneSlot,
    next: AtomicUsize,
}

/// Holds one lane, which is replaced after a failure.
#[derive(Default)]
struct LaneSlot {
    lane: ArcSwapOption<Lane>,
    /// A reconnect in progress. The lane gets requests only after its stream is open.
    opening: Mutex<Option<Arc<Lane>>>,
}

impl StoreLanes {
    pub(crate) fn new(directory: Arc<StoreDirectory>) -> Self {
        Self { directory, stores: ArcSwap::default() }
    }

    pub(crate) fn directory(&self) -> &StoreDirectory {
        &self.directory
    }

    /// Returns a lane to `store` for a request of `bytes` bytes, and opens one if necessary.
    ///
    /// # Errors
    /// Returns a message while the store is unreachable.
    pub(crate) fn lane(
        &self,
        store: StoreId,
        bytes: usize,
        is_relayed: bool,
    ) -> Result<Arc<Lane>, Arc<str>> {
        if let Some(lanes) = self.stores.load().get(&store) {
            return lanes.lane(store, bytes, is_relayed, &self.directory);
        }
        let slots = self.directory.options.connections_per_store.clamp(1, 64);
        let added = Arc::new(Lanes {
            slots: (0..slots).map(|_| LaneSlot::default()).collect(),
            large: LaneSlot::default(),
            relayed: LaneSlot::default(),
            next: AtomicUsize::new(0),
        });
        self.stores.rcu(|stores| {
            let mut stores = BTreeMap::clone(stores);
            stores.entry(store).or_insert_with(|| Arc::clone(&added));
            stores
        });
        match self.stores.load().get(&store) {
            Some(lanes) => lanes.lane(store, bytes, is_relayed, &self.directory),
            None => added.lane(store, bytes, is_relayed, &self.directory),
        }
    }

    /// Closes the lanes to `store`, because its address now belongs to another store.
    pub(crate) fn drop_lanes(&self, store: StoreId) {
        self.directory.forget_address(store);
        if let Some(lanes) = self.stores.load().get(&store) {
            lanes.close("the address now belongs to another store");
        }
    }
}

impl Drop for StoreLanes {
    fn drop(&mut self) {
        for lanes in self.stores.load().values() {
            lanes.close("the client was dropped");
        }
    }
}

impl Lanes {
    fn lane(
        &self,
        store: StoreId,
        bytes: usize,
        is_relayed: bool,
        directory: &Arc<StoreDirectory>,
    ) -> Result<Arc<Lane>, Arc<str>> {
        let in_flight = directory.options.max_in_flight.max(1);
        match self.slots.as_slice() {
            _ if bytes >= LARGE_REQUEST_BYTES && is_relayed => {
                self.relayed.lane(store, in_flight, directory)
            }
            _ if bytes >= LARGE_REQUEST_BYTES => {
                self.large.lane(store, in_flight.min(LARGE_IN_FLIGHT), directory)
            }
            [only] => only.lane(store, in_flight, directory),
            slots => slots[self.next.fetch_add(1, Ordering::Relaxed) % slots.len()]
                .lane(store, in_flight, directory),
        }
    }

    fn close(&self, reason: &str) {
        for slot in self.slots.iter().chain([&self.large, &self.relayed]) {
            let lanes = [slot.lane.swap(None), slot.opening.lock().take()];
            lanes.iter().flatten().for_each(|lane| lane.close(reason));
        }
    }
}

impl LaneSlot {
    fn lane(
        &self,
        store: StoreId,
        in_flight: usize,
        directory: &Arc<StoreDirectory>,
    ) -> Result<Arc<Lane>, Arc<str>> {
        let usable = |lane: Option<Arc<Lane>>| lane.filter(|lane| lane.accepts_requests());
        if let Some(lane) = usable(self.lane.load_full()) {
            return Ok(lane);
        }
        let mut opening = self.opening.lock();
        if let Some(lane) = usable(self.lane.load_full()) {
            return Ok(lane);
        }
        let last_failure = directory.last_failure(store);
        let lane = match (usable(opening.take()), &last_failure) {
            (Some(lane), _) => lane,
            (None, Some((why, true))) => return Err(Arc::clone(why)),
            (None, Some((_, false)) | None) => Lane::open(store, in_flight, Arc::clone(directory)),
        };
        if let Some((why, _)) = last_failure {
            // Fail fast while reconnecting, because the store may still be down.
            *opening = Some(lane);
            return Err(why);
        }
        self.lane.store(Some(Arc::clone(&lane)));
        Ok(lane)
    }
}
