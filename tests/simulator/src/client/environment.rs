//! The [`Environment`] in which the SDK's [`Client`] runs: virtual time and the simulated network.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::channel::{mpsc, oneshot};
use futures::future::{BoxFuture, pending};
use parking_lot::Mutex;
use quorate_client::simulation::{self, Environment, SendError, TxnLimits};
use quorate_client::{Client, ClientOptions, Error, Isolation, RegionInfo, Result};
use quorate_proto::wire::change_feed::read_response::Result as ReadResult;
use quorate_proto::wire::change_feed::{ReadRequest, Retry, WaitRequest};
use quorate_proto::wire::placement::{LocateRequest, LocateResponse};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{StoreId, Tso};

use super::api_v2;
use super::host::{IoRequest, REQUEST_TIMEOUT, SimHandle};
use super::validation::ValidationFaults;
use crate::clock::WALL_MS;
use crate::event_queue::MS;
use crate::messages::{Body, PdReply, PdRequest};
use crate::mutant::Mutant;

/// The lock TTL in milliseconds, beyond the transaction's current age.
pub(crate) const TTL_MS: u64 = 300;
/// How long a long poll of a change feed lasts.
const LONG_POLL_TIMEOUT: u64 = 5_000 * MS;
/// No region boundary in a run is longer.
const MAX_BOUNDARY_BYTES: usize = 64;

/// The connections of one SDK client.
pub(crate) struct SdkEnvironment {
    sim: SimHandle,
    /// Stands for virtual time 0. The SDK uses only differences between instants.
    origin: Instant,
    last_block: AtomicU64,
    known_stores: Mutex<BTreeSet<StoreId>>,
    pub(crate) faults: Mutex<ClientFaults>,
    pub(crate) observed: Mutex<Observations>,
}

/// The faults of a client and its connections.
#[derive(Default)]
pub(crate) struct ClientFaults {
    /// The only store that the client can reach.
    pub(crate) pinned_to: Option<StoreId>,
    /// Whether the next connection attempt fails, so that the client tries another replica.
    pub(crate) fails_to_connect: bool,
    /// Whether a feed usually keeps its routes to a store that does not respond, so that reads also
    /// reach a leader that was deposed while it was paused.
    pub(crate) keeps_feed_routes: bool,
    /// Whether prewrites are always sent at once.
    pub(crate) is_prompt: bool,
    /// Set if the client runs serializable transactions.
    pub(crate) validation: Option<ValidationFaults>,
    /// Receives the client's tasks, if they are paused and killed with its process.
    pub(crate) spawner: Option<mpsc::UnboundedSender<BoxFuture<'static, ()>>>,
    /// How many more requests the client sends to stores before it crashes.
    requests_left: Option<u64>,
    /// Dropped at the crash.
    alive: Option<oneshot::Sender<()>>,
}

/// What the checks need to know about responses, and the SDK does not return.
#[derive(Default)]
pub(crate) struct Observations {
    /// The last stale read had to see all writes acknowledged before this virtual time.
    pub(crate) fresh_as_of: Option<u64>,
    /// The start and commit timestamps of the last one-phase commit.
    pub(crate) one_phase_commit: Option<(u64, u64)>,
}

impl SdkEnvironment {
    pub(crate) fn new(sim: &SimHandle) -> Arc<Self> {
        let (faults, observed, last_block, known_stores) = Default::default();
        Arc::new(Self {
            sim: sim.clone(),
            origin: Instant::now(),
            faults,
            observed,
            last_block,
            known_stores,
        })
    }

    /// Creates a client whose timeouts and thresholds suit a run of seconds with a few keys.
    pub(crate) fn client(self: &Arc<Self>) -> Client {
        self.client_with_timeout(REQUEST_TIMEOUT)
    }

    /// Like [`Self::client`], with the given timeout per attempt.
    pub(crate) fn client_with_timeout(self: &Arc<Self>, timeout: u64) -> Client {
        let options = ClientOptions {
            deadline: Duration::from_secs(5),
            read_attempt: Duration::from_nanos(timeout),
            scan_page: if self.sim.once_in(3) { 3 } else { 1_024 },
            ..ClientOptions::default()
        };
        let async_keys = self.sim.random_below(4) as usize + 1;
        let limits = TxnLimits { lock_ttl: Duration::from_millis(TTL_MS), async_keys };
        // The workloads that check serializability ask for it.
        simulation::client(self.clone(), options, limits).with_isolation(Isolation::Snapshot)
    }

    /// Lets only `requests` more requests reach the stores. The result completes at the next one.
    pub(crate) fn crash_after(&self, requests: u64) -> oneshot::Receiver<()> {
        let (alive, crash) = oneshot::channel();
        let mut faults = self.faults.lock();
        (faults.requests_left, faults.alive) = (Some(requests), Some(alive));
        crash
    }

    /// Counts a request, and returns false if the client has crashed before sending it.
    fn survives_request(&self) -> bool {
        let mut faults = self.faults.lock();
        if faults.requests_left == Some(0) {
            faults.alive = None;
            return false;
        }
        faults.requests_left = faults.requests_left.map(|left| left - 1);
        true
    }

    fn can_connect(&self, store: StoreId) -> bool {
        let mut faults = self.faults.lock();
        !std::mem::take(&mut faults.fails_to_connect)
            && faults.pinned_to.is_none_or(|only| only == store)
    }

    fn virtual_time(&self, instant: Instant) -> u64 {
        (instant - self.origin).as_nanos() as u64
    }

    /// Sends a request, with the [`ValidationFaults`] of a serializable client.
    async fn alter_and_exchange(
        &self,
        store: StoreId,
        mut request: RequestCmd,
        until: u64,
    ) -> Result<ResponseCmd, SendError> {
        let mutant = self.faults.lock().validation.as_mut().map(|faults| {
            faults.alter(&mut request, &self.sim);
            faults.mutant
        });
        let (Some(mutant), RequestCmd::Commit(commit)) = (mutant, &request) else {
            return self.exchange(store, request, until).await;
        };
        let mut commit = commit.clone();
        if self.sim.once_in(3) {
            // Let others read and write between the validation and the commit.
            self.sim.sleep(self.sim.random_below(TTL_MS)).await;
        }
        let response = self.exchange(store, request, until).await?;
        if let ResponseCmd::Commit(done) = &response
            && done.error.as_ref().is_some_and(|error| error.commit_ts_expired.is_some())
        {
            self.sim.count("pushes after a validation");
            if mutant == Some(Mutant::PushedCommitNotValidated) {
                commit.commit_version = self.sim.timestamp().await;
                return self.exchange(store, RequestCmd::Commit(commit), until).await;
            }
        }
        Ok(response)
    }

    async fn exchange(
        &self,
        store: StoreId,
        mut request: RequestCmd,
        until: u64,
    ) -> Result<ResponseCmd, SendError> {
        if !self.survives_request() {
            return pending().await;
        }
        if !self.can_connect(store) {
            self.sim.sleep(15).await;
            return Err(SendError::Unreachable);
        }
        let mut one_phase = None;
        if let RequestCmd::Prewrite(prewrite) = &request {
            one_phase = Some((prewrite.start_version, prewrite.min_commit_ts));
            if !self.faults.lock().is_prompt && self.sim.once_in(4) {
                // Let reads pass a proposed commit timestamp, or secondaries pass their primary.
                self.sim.sleep(self.sim.random_below(TTL_MS)).await;
            }
        }
        let is_v2 = !self.sim.once_in(4) && api_v2::convert_request(&mut request);
        let timeout = until.saturating_sub(self.sim.now());
        let mut response = match self.sim.io(IoRequest::Store(store, request.into()), timeout).await
        {
            Some(Body::KvResponse { response, .. }) => *response.ok_or(SendError::Unreachable)?,
            Some(Body::StaleResponse { response, fresh_as_of, .. }) => {
                self.observed.lock().fresh_as_of = Some(fresh_as_of);
                *response
            }
            Some(other) => panic!("unexpected response from a store: {other:?}"),
            None if self.sim.once_in(4) => return Err(SendError::Disconnected),
            None => return Err(SendError::TimedOut),
        };
        if is_v2 {
            self.sim.count("API V2 requests");
            api_v2::convert_response(&mut response);
        }
        if let (Some((start, proposed)), ResponseCmd::Prewrite(done)) = (one_phase, &response)
            && done.one_pc_commit_ts > 0
        {
            self.observed.lock().one_phase_commit = Some((start, done.one_pc_commit_ts));
            self.sim.state().client_commit_ts_used += u64::from(done.one_pc_commit_ts == proposed);
        }
        Ok(response)
    }

    fn allocate(&self, request: PdRequest, timeout: Duration) -> BoxFuture<'_, Result<Tso>> {
        let until = self.sim.now() + timeout.as_nanos() as u64;
        Box::pin(async move {
            let granted = self.sim.timestamps_and_block(request, until).await;
            let (first, last_block) = granted.ok_or_else(placement_unavailable)?;
            self.last_block.fetch_max(last_block, Ordering::Relaxed);
            Ok(Tso(first))
        })
    }
}

impl Environment for SdkEnvironment {
    fn now(&self) -> Instant {
        self.origin + Duration::from_nanos(self.sim.now())
    }

    fn wall_ms(&self) -> u64 {
        WALL_MS + self.sim.now() / MS
    }

    fn random(&self) -> u64 {
        self.sim.random_below(u64::MAX)
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        Box::pin(
            async move { drop(self.sim.io(IoRequest::Sleep, duration.as_nanos() as u64).await) },
        )
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        let spawner = self.faults.lock().spawner.clone();
        match spawner {
            Some(spawner) => drop(spawner.unbounded_send(task)),
            None => self.sim.spawn(task),
        }
    }

    fn send(
        &self,
        store: StoreId,
        request: RequestCmd,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ResponseCmd, SendError>> {
        Box::pin(self.alter_and_exchange(store, request, self.virtual_time(deadline)))
    }

    fn timestamps(&self, count: u32, timeout: Duration) -> BoxFuture<'_, Result<Tso>> {
        self.allocate(PdRequest::Timestamps(count), timeout)
    }

    fn block(&self, count: u32, timeout: Duration) -> BoxFuture<'_, Result<Tso>> {
        self.allocate(PdRequest::Block(count), timeout)
    }

    fn last_block(&self) -> Tso {
        Tso(self.last_block.load(Ordering::Relaxed))
    }

    fn region(&self, key: Bytes, deadline: Instant) -> BoxFuture<'_, Result<RegionInfo>> {
        Box::pin(async move {
            let parse = |reply| if let PdReply::Region(found) = reply { found } else { None };
            let found =
                self.sim.ask_placement(PdRequest::Region(key), self.virtual_time(deadline), parse);
            let (region, leader) = found.await.ok_or_else(placement_unavailable)?;
            self.known_stores.lock().extend(region.peers.iter().map(|peer| peer.store));
            Ok(RegionInfo { region, leader })
        })
    }

    fn region_below(&self, end: Bytes, deadline: Instant) -> BoxFuture<'_, Result<RegionInfo>> {
        let mut key = end.to_vec();
        let last = key.pop();
        if last != Some(0) {
            key.extend(last.map(|byte| byte - 1));
            key.resize(MAX_BOUNDARY_BYTES, 0xff);
        }
        self.region(key.into(), deadline)
    }

    fn known_stores(&self) -> Vec<StoreId> {
        self.known_stores.lock().iter().copied().collect()
    }

    fn locate(
        &self,
        store: StoreId,
        request: LocateRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Option<LocateResponse>> {
        Box::pin(async move {
            let timeout = self.virtual_time(deadline).saturating_sub(self.sim.now());
            let body = self.sim.io(IoRequest::Locate(store, request.into()), timeout).await?;
            let Body::LocateResponse { response, .. } = body else { return None };
            self.known_stores.lock().extend(response.stores.iter().map(|it| StoreId(it.id)));
            if response.leader.is_some_and(|leader| leader.store_id == store.0) {
                self.sim.count("routes from stores");
            }
            Some(*response)
        })
    }

    fn read_feed(
        &self,
        request: ReadRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ReadResult, SendError>> {
        Box::pin(async move {
            if self.faults.lock().requests_left == Some(0) {
                return pending().await;
            }
            // The upper limit stands for the health checks, which end a call to a silent store.
            let timeout =
                self.virtual_time(deadline).saturating_sub(self.sim.now()).min(REQUEST_TIMEOUT);
            match self.sim.io(IoRequest::Feed(request.into()), timeout).await {
                Some(Body::FeedResponse { result, .. }) => Ok(*result),
                Some(_) => Err(SendError::Unreachable),
                None if self.faults.lock().keeps_feed_routes && !self.sim.once_in(6) => {
                    Ok(ReadResult::Retry(Retry::default()))
                }
                None => Err(SendError::TimedOut),
            }
        })
    }

    fn wait_for_feed(&self, store: StoreId, request: WaitRequest) -> BoxFuture<'_, ()> {
        let poll = IoRequest::FeedWait(store, request.into());
        Box::pin(async move { drop(self.sim.io(poll, LONG_POLL_TIMEOUT).await) })
    }
}

fn placement_unavailable() -> Error {
    Error::Unavailable { what: "placement".to_owned(), last: "no response in time".to_owned() }
}
