//! A mock cluster in tokio's paused time, with two regions that meet at the key `m`.
//!
//! Each message has a seeded delay, and a request arrives even if its sender has stopped waiting. A
//! cleanup can therefore overtake the request that it cleans up after.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use quorate_client::{
    Client, ClientOptions, RegionInfo, Result,
    simulation::{self, Environment, SendError, TxnLimits},
};
use quorate_proto::wire::change_feed::read_response::Result as ReadResult;
use quorate_proto::wire::change_feed::{Page, Position, ReadRequest};
use quorate_proto::wire::metapb;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{Region, StoreId, Tso, memcomparable};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use tokio::time::sleep;

use crate::mvcc::Mvcc;

#[derive(Clone)]
pub(crate) struct VirtualCluster {
    origin: Instant,
    state: Arc<Mutex<VirtualState>>,
}

pub(crate) struct VirtualState {
    pub(crate) mvcc: Mvcc,
    /// The stores and ids of the unreleased reservations.
    pub(crate) reservations: BTreeSet<(StoreId, u64)>,
    /// Where and when each request arrived that made or renewed one, and its TTL.
    pub(crate) reserve_requests: Vec<(StoreId, Instant, Duration)>,
    /// The further time that a store takes to respond to a request that it has executed.
    pub(crate) response_delays: BTreeMap<StoreId, Duration>,
    /// The stores on which a change feed is open.
    pub(crate) feeds: BTreeSet<u64>,
    random: SmallRng,
    last_timestamp: u64,
}

impl VirtualCluster {
    pub(crate) fn new(seed: u64) -> Self {
        let state = VirtualState {
            mvcc: Mvcc::default(),
            reservations: BTreeSet::new(),
            reserve_requests: Vec::new(),
            response_delays: BTreeMap::new(),
            feeds: BTreeSet::new(),
            random: SmallRng::seed_from_u64(seed),
            last_timestamp: 1 << 18,
        };
        Self { origin: tokio::time::Instant::now().into_std(), state: Arc::new(Mutex::new(state)) }
    }

    /// Returns a client that uses async commit for up to two keys.
    pub(crate) fn client(&self) -> Client {
        let limits = TxnLimits { async_keys: 2, ..TxnLimits::default() };
        simulation::client(Arc::new(self.clone()), ClientOptions::default(), limits)
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, VirtualState> {
        self.state.lock().unwrap()
    }

    /// Waits for the transfer of one message. One in four is slow.
    async fn transfer(&self) {
        let random = self.random();
        sleep(Duration::from_millis(if random.is_multiple_of(4) { 30 } else { 1 + random % 3 }))
            .await;
    }

    fn allocate(&self, count: u32) -> u64 {
        let (now, mut state) = (self.wall_ms() << 18, self.state());
        let first = now.max(state.last_timestamp + 1);
        state.last_timestamp = first + u64::from(count) - 1;
        first
    }

    fn serve(&self, store: StoreId, request: RequestCmd) -> ResponseCmd {
        let (fresh_ts, mut state) = (self.allocate(1), self.state());
        if let RequestCmd::ScanLock(scan) = &request
            && let Some(reservation) = &scan.reservation
        {
            if reservation.ttl_ms == 0 {
                state.reservations.remove(&(store, reservation.id));
            } else {
                state.reservations.insert((store, reservation.id));
                let ttl = Duration::from_millis(reservation.ttl_ms);
                state.reserve_requests.push((store, self.now(), ttl));
            }
            return ResponseCmd::ScanLock(Box::default());
        }
        state.mvcc.serve(request, fresh_ts)
    }
}

impl Environment for VirtualCluster {
    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }

    fn wall_ms(&self) -> u64 {
        1 + (self.now() - self.origin).as_millis() as u64
    }

    fn random(&self) -> u64 {
        self.state().random.random()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        sleep(duration).boxed()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn send(
        &self,
        store: StoreId,
        request: RequestCmd,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ResponseCmd, SendError>> {
        if deadline <= self.now() {
            return std::future::ready(Err(SendError::TimedOut)).boxed();
        }
        let cluster = self.clone();
        let exchange = tokio::spawn(async move {
            cluster.transfer().await;
            let response = cluster.serve(store, request);
            let delay = cluster.state().response_delays.get(&store).copied();
            if let Some(delay) = delay {
                sleep(delay).await;
            }
            cluster.transfer().await;
            response
        });
        exchange.map(|response| Ok(response.unwrap())).boxed()
    }

    fn timestamps(&self, count: u32, _: Duration) -> BoxFuture<'_, Result<Tso>> {
        self.transfer().map(move |()| Ok(Tso(self.allocate(count)))).boxed()
    }

    fn region(&self, key: Bytes, _: Instant) -> BoxFuture<'_, Result<RegionInfo>> {
        let (boundary, open) = (Bytes::from(memcomparable::encode(b"m")), Bytes::new());
        let (id, start_key, end_key) =
            if key < boundary { (1, open, boundary) } else { (2, boundary, open) };
        let region = Region::try_from(metapb::Region {
            id,
            start_key,
            end_key,
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
            peers: vec![metapb::Peer { id: 10 + id, store_id: id, ..Default::default() }],
        });
        let region = region.unwrap();
        self.transfer().map(|()| Ok(RegionInfo { leader: Some(region.peers[0]), region })).boxed()
    }

    fn region_below(&self, _: Bytes, _: Instant) -> BoxFuture<'_, Result<RegionInfo>> {
        panic!("no test scans in reverse");
    }

    fn read_feed(
        &self,
        request: ReadRequest,
        _: Instant,
    ) -> BoxFuture<'_, Result<ReadResult, SendError>> {
        match request.regions.is_empty() {
            true => self.state().feeds.remove(&request.store_id),
            false => self.state().feeds.insert(request.store_id),
        };
        let next = Some(Position { commit_ts: request.to_ts + 1, ..Position::default() });
        self.transfer().map(|()| Ok(ReadResult::Page(Page { next, ..Page::default() }))).boxed()
    }
}
