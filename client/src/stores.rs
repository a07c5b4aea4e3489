//! Stores: where each one listens, and the lanes to it.
//!
//! Addresses come from placement and are believed for a while (`moka`); while placement is away,
//! the last one that was known is used. A store that cannot be dialled, or has no word to say, is left
//! alone for a short, growing time, and dialled again behind the callers' backs: requests to it fail at
//! once instead of queueing behind a dead address.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use arc_swap::{ArcSwap, ArcSwapOption};
use moka::sync::Cache;
use parking_lot::Mutex;
use quorate_proto::{
    StoreId,
    limits::STREAM_WINDOW_BYTES,
    tls::{self, LinkActivity},
    wire::metapb,
};
use tokio::runtime::Handle;
use tonic::transport::{Channel, Endpoint};
use tracing::debug;

use crate::{ClientOptions, PlacementClient, lane::Lane, routers::Routers, standstill::answers};

/// Waits before a store is dialled again after the first failure, and at most.
const REDIAL_FIRST: Duration = Duration::from_millis(20);
const REDIAL_MOST: Duration = Duration::from_millis(500);
/// Requests of so many bytes have a lane of their own: small ones do not wait behind them.
const LARGE: usize = 1024 * 1024;
/// Large requests under way on one lane; the others wait here, where they cost nobody anything.
const LARGE_IN_FLIGHT: usize = 4;
/// Stores whose addresses are remembered.
const MAX_STORES: u64 = 10_000;

/// What the tasks behind the lanes share: addresses, who is down, how to dial.
pub(crate) struct StoreDirectory {
    options: ClientOptions,
    placement: PlacementClient,
    routers: Arc<Routers>,
    runtime: Handle,
    /// See [`Client::in_background`](crate::Client::in_background).
    pub(crate) background_percent: Option<u8>,
    fresh: Cache<StoreId, Arc<str>>,
    last_known: Mutex<BTreeMap<StoreId, Arc<str>>>,
    resting: Mutex<BTreeMap<StoreId, Rest>>,
}

/// A store that could not be dialled, or did not answer.
struct Rest {
    failures: u32,
    until: Instant,
    why: Arc<str>,
}

impl StoreDirectory {
    pub(crate) fn new(
        options: ClientOptions,
        placement: PlacementClient,
        routers: Arc<Routers>,
        runtime: Handle,
    ) -> Self {
        let fresh =
            Cache::builder().max_capacity(MAX_STORES).time_to_live(options.address_ttl).build();
        Self {
            options,
            placement,
            routers,
            runtime,
            background_percent: None,
            fresh,
            last_known: Mutex::default(),
            resting: Mutex::default(),
        }
    }

    /// Another one, whose lanes ask for that share.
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

    /// Where `store` listens: HOST:PORT.
    ///
    /// # Errors
    /// In words, where nobody knows.
    pub(crate) async fn address(&self, store: StoreId) -> Result<Arc<str>, String> {
        if let Some(address) = self.fresh.get(&store) {
            return Ok(address);
        }
        let deadline = Instant::now() + self.options.connect_timeout;
        match self.placement.store_until(store, deadline).await {
            Ok(found) if found.state() == metapb::StoreState::Tombstone => {
                Err(format!("{store} was removed from the cluster"))
            }
            Ok(found) => {
                let address: Arc<str> = Arc::from(bare(&found.address));
                self.fresh.insert(store, Arc::clone(&address));
                self.last_known.lock().insert(store, Arc::clone(&address));
                Ok(address)
            }
            Err(error) => self
                .last_known
                .lock()
                .get(&store)
                .cloned()
                .ok_or_else(|| format!("the address of {store} is not known: {error}")),
        }
    }

    /// Opens a connection on which somebody answers.
    pub(crate) async fn dial(
        &self,
        store: StoreId,
    ) -> Result<(Channel, Arc<LinkActivity>), String> {
        let address = self.address(store).await?;
        let within = self.options.connect_timeout;
        let endpoint = endpoint(&address, within, self.options.keepalive)
            .map_err(|why| format!("{store} has a bad address, {address}: {why}"))?;
        let dialer = self.placement.dialer();
        let connected = dialer.connect_monitored(&endpoint, self.options.keepalive).await;
        let (channel, activity) =
            connected.map_err(|why| format!("{store} at {address}: {why}"))?;
        match answers(&channel, within).await {
            true => Ok((channel, activity)),
            false => {
                Err(format!("{store} at {address}: connected, and no answer within {within:?}"))
            }
        }
    }

    /// A stream to `store` is open.
    pub(crate) fn opened(&self, store: StoreId) {
        if self.resting.lock().remove(&store).is_some() {
            self.routers.store_up(store);
        }
    }

    /// A stream to `store` could not be opened, or nobody answers on it: it rests.
    pub(crate) fn failed(&self, store: StoreId, why: &str) {
        self.fresh.invalidate(&store);
        let now = Instant::now();
        let why = Arc::from(why);
        let first = {
            let mut resting = self.resting.lock();
            let fresh = Rest { failures: 0, until: now, why: Arc::clone(&why) };
            let rest = resting.entry(store).or_insert(fresh);
            rest.until = now + (REDIAL_FIRST * (1 << rest.failures.min(5))).min(REDIAL_MOST);
            rest.failures += 1;
            rest.why = why;
            rest.failures == 1
        };
        if first {
            debug!(%store, "store is down");
            self.routers.store_down(store);
        }
    }

    /// Another store answers at the address of `store`: ask placement again.
    pub(crate) fn forget_address(&self, store: StoreId) {
        self.fresh.invalidate(&store);
    }

    /// Why `store` could not be reached last, and whether it is left alone for now. None where it
    /// answered since.
    fn trouble(&self, store: StoreId) -> Option<(Arc<str>, bool)> {
        let resting = self.resting.lock();
        resting.get(&store).map(|rest| (Arc::clone(&rest.why), Instant::now() < rest.until))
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
    /// For what is large.
    large: LaneSlot,
    next: AtomicUsize,
}

/// Room for one lane.
#[derive(Default)]
struct LaneSlot {
    lane: ArcSwapOption<Lane>,
    /// One to a store that was in trouble: it takes requests once it is open.
    opening: Mutex<Option<Arc<Lane>>>,
}

impl StoreLanes {
    pub(crate) fn new(directory: Arc<StoreDirectory>) -> Self {
        Self { directory, stores: ArcSwap::default() }
    }

    pub(crate) fn directory(&self) -> &StoreDirectory {
        &self.directory
    }

    /// A lane to `store` for a request of so many bytes, opened where there is none.
    ///
    /// # Errors
    /// In words, while the store cannot be reached.
    pub(crate) fn lane(&self, store: StoreId, bytes: usize) -> Result<Arc<Lane>, Arc<str>> {
        if let Some(lanes) = self.stores.load().get(&store) {
            return lanes.lane(store, bytes, &self.directory);
        }
        let slots = self.directory.options.connections_per_store.clamp(1, 64);
        let added = Arc::new(Lanes {
            slots: (0..slots).map(|_| LaneSlot::default()).collect(),
            large: LaneSlot::default(),
            next: AtomicUsize::new(0),
        });
        self.stores.rcu(|stores| {
            let mut stores = BTreeMap::clone(stores);
            stores.entry(store).or_insert_with(|| Arc::clone(&added));
            stores
        });
        match self.stores.load().get(&store) {
            Some(lanes) => lanes.lane(store, bytes, &self.directory),
            None => added.lane(store, bytes, &self.directory),
        }
    }

    /// Closes the lanes to `store`: it is not the store it was taken for.
    pub(crate) fn drop_lanes(&self, store: StoreId) {
        self.directory.forget_address(store);
        if let Some(lanes) = self.stores.load().get(&store) {
            lanes.close("another store answers at that address");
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
        directory: &Arc<StoreDirectory>,
    ) -> Result<Arc<Lane>, Arc<str>> {
        let in_flight = directory.options.max_in_flight.max(1);
        match self.slots.as_slice() {
            _ if bytes >= LARGE => {
                self.large.lane(store, in_flight.min(LARGE_IN_FLIGHT), directory)
            }
            [only] => only.lane(store, in_flight, directory),
            slots => slots[self.next.fetch_add(1, Ordering::Relaxed) % slots.len()]
                .lane(store, in_flight, directory),
        }
    }

    fn close(&self, reason: &str) {
        for slot in self.slots.iter().chain([&self.large]) {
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
        let usable = |lane: Option<Arc<Lane>>| lane.filter(|lane| lane.takes_requests());
        if let Some(lane) = usable(self.lane.load_full()) {
            return Ok(lane);
        }
        let mut opening = self.opening.lock();
        if let Some(lane) = usable(self.lane.load_full()) {
            return Ok(lane);
        }
        let trouble = directory.trouble(store);
        let lane = match (usable(opening.take()), &trouble) {
            (Some(lane), _) => lane,
            (None, Some((why, true))) => return Err(Arc::clone(why)),
            (None, Some((_, false)) | None) => Lane::open(store, in_flight, Arc::clone(directory)),
        };
        if let Some((why, _)) = trouble {
            // Nobody waits for a store that may not be back.
            *opening = Some(lane);
            return Err(why);
        }
        self.lane.store(Some(Arc::clone(&lane)));
        Ok(lane)
    }
}

/// An address without its scheme.
pub(crate) fn bare(address: &str) -> &str {
    let bare = address.strip_prefix("http://").or_else(|| address.strip_prefix("https://"));
    bare.unwrap_or(address).trim_end_matches('/')
}

/// How every connection of this client is set up: no delay, windows that large answers fit into,
/// probes that find a dead peer.
pub(crate) fn endpoint(
    address: &str,
    connect_timeout: Duration,
    keepalive: Duration,
) -> Result<Endpoint, tonic::transport::Error> {
    Ok(tls::endpoint(bare(address))?
        .user_agent(quorate_proto::USER_AGENT)?
        .connect_timeout(connect_timeout)
        .tcp_nodelay(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(16 * 1024 * 1024)
        .max_frame_size(256 * 1024)
        .http2_keep_alive_interval(keepalive)
        .keep_alive_timeout(keepalive)
        .keep_alive_while_idle(true))
}
