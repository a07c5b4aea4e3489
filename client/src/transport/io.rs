//! The boundary between the SDK's logic and the outside: time, randomness, tasks and requests.
//!
//! Routing, retries, batches, scans and transactions use nothing else, so they are deterministic
//! and the simulator runs them unchanged (`docs/simulator.md#clients`). [`Io`] is an enum and not a
//! trait object, so that a request on the network needs no allocation or indirect call here.

use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, Either, select},
};
use quorate_proto::alignment::Alignment;
use quorate_proto::wire::placement::{LocateRequest, LocateResponse};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{StoreId, Tso};
// These are fair and need no runtime, so deterministic code may use them.
pub(crate) use tokio::sync::{Mutex as AsyncMutex, Semaphore, watch::Sender as WatchSender};
use tracing::Span;

use super::{
    environment::Environment,
    lane::{AttemptDeadline, Outcome},
    stores::{StoreDirectory, StoreLanes},
};
use crate::{
    base::{
        entropy,
        error::{Error, Result},
        task,
        trace::traced,
    },
    placement::{PlacementClient, RegionInfo},
};

/// A client's access to the outside.
#[derive(Clone)]
pub(crate) enum Io {
    /// gRPC connections, the system's clocks and a Tokio runtime.
    Network {
        placement: PlacementClient,
        stores: Arc<StoreLanes>,
    },
    Simulated(Arc<dyn Environment>),
}

impl Io {
    #[inline]
    pub(crate) fn now(&self) -> Instant {
        match self {
            Self::Network { .. } => Instant::now(),
            Self::Simulated(environment) => environment.now(),
        }
    }

    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    pub(crate) fn wall_ms(&self) -> u64 {
        match self {
            Self::Network { .. } => {
                SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
            }
            Self::Simulated(environment) => environment.wall_ms(),
        }
    }

    pub(crate) fn random(&self) -> u64 {
        match self {
            Self::Network { .. } => entropy::random(),
            Self::Simulated(environment) => environment.random(),
        }
    }

    pub(crate) async fn sleep(&self, duration: Duration) {
        match self {
            Self::Network { .. } => tokio::time::sleep(duration).await,
            Self::Simulated(environment) => environment.sleep(duration).await,
        }
    }

    /// Returns the output of `future`, or `None` if `deadline` passes first.
    pub(crate) async fn timeout_at<F: Future>(
        &self,
        deadline: Instant,
        future: F,
    ) -> Option<F::Output> {
        let timer = self.sleep(deadline.saturating_duration_since(self.now()));
        match select(pin!(future), pin!(timer)).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }

    /// Fails if the runtime of the connections to the stores has shut down.
    #[inline]
    pub(crate) fn check_runtime(&self) -> Result<()> {
        match self {
            Self::Network { stores, .. } => stores.directory().runtime_watch.check(),
            Self::Simulated(_) => Ok(()),
        }
    }

    /// Runs `task` in the background.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        match self {
            Self::Network { stores, .. } => drop(stores.directory().runtime().spawn(task)),
            Self::Simulated(environment) => environment.spawn(Box::pin(task)),
        }
    }

    /// Runs `work` to its end even if the caller stops polling, and cancels it if the caller is
    /// dropped (see [`task`]). It starts at once, so concurrent calls keep their order.
    ///
    /// # Errors
    /// The client's runtime has shut down.
    pub(crate) async fn detach<T: Send + 'static>(
        &self,
        mut work: BoxFuture<'static, T>,
    ) -> Result<T> {
        if let Some(output) = (&mut work).now_or_never() {
            return Ok(output);
        }
        let (task, output) = task::with_output(traced(Span::current(), work));
        self.spawn(task);
        output.await.ok_or_else(Error::runtime_ended)
    }

    /// Sends one attempt of a request of about `bytes` bytes. The request is queued before this
    /// returns, so that the future does not have to hold it.
    #[inline]
    pub(crate) fn send(
        &self,
        store: StoreId,
        request: RequestCmd,
        bytes: usize,
        deadline: AttemptDeadline,
    ) -> impl Future<Output = Outcome> {
        Either::Right(match self {
            Self::Network { stores, .. } => {
                match stores.lane(store, bytes, super::command::is_relayed_write(&request)) {
                    Ok(lane) => match lane.send(request, bytes, deadline) {
                        Ok(queued) => {
                            return Either::Left(queued.map(|outcome| {
                                outcome.unwrap_or_else(|_| Outcome::runtime_ended())
                            }));
                        }
                        Err(deferred) => async move { lane.send_later(deferred).await }.boxed(),
                    },
                    Err(reason) => std::future::ready(Outcome::NotSent(reason)).boxed(),
                }
            }
            Self::Simulated(environment) => {
                let mut request = request;
                let timeout = deadline.operation.saturating_duration_since(environment.now());
                super::command::set_timeout(&mut request, timeout);
                environment.send(store, request, deadline.attempt).map(Outcome::from).boxed()
            }
        })
    }

    /// Starts to connect to `store`, unless it is connected.
    pub(crate) fn connect(&self, store: StoreId) {
        if let Self::Network { stores, .. } = self {
            drop(stores.lane(store, 0, false));
        }
    }

    /// Closes the connections to `store` and forgets its address.
    pub(crate) fn disconnect(&self, store: StoreId) {
        if let Self::Network { stores, .. } = self {
            stores.drop_lanes(store);
        }
    }

    /// Allocates `count` consecutive timestamps and returns the first.
    pub(crate) async fn timestamps(&self, count: u32, timeout: Duration) -> Result<Tso> {
        match self {
            Self::Network { placement, .. } => {
                Ok(Tso(placement.timestamps(count, false, timeout).await?.as_u64()))
            }
            Self::Simulated(environment) => environment.timestamps(count, timeout).await,
        }
    }

    /// Like [`Self::timestamps`], for commits with this `alignment`.
    pub(crate) async fn commit_timestamps(
        &self,
        count: u32,
        alignment: Alignment,
        timeout: Duration,
    ) -> Result<Tso> {
        let is_block = alignment.needs_block();
        match self {
            Self::Network { placement, .. } => {
                Ok(Tso(placement.timestamps(count, is_block, timeout).await?.as_u64()))
            }
            Self::Simulated(environment) if is_block => environment.block(count, timeout).await,
            Self::Simulated(environment) => environment.timestamps(count, timeout).await,
        }
    }

    /// Allocates a timestamp within the placement client's own deadline.
    pub(crate) async fn timestamp(&self) -> Result<Tso> {
        match self {
            Self::Network { placement, .. } => Ok(Tso(placement.timestamp().await?.as_u64())),
            Self::Simulated(environment) => {
                environment.timestamps(1, crate::base::options::DEFAULT_DEADLINE).await
            }
        }
    }

    /// Fails if the cluster serves below the lowest version that this client supports.
    pub(crate) async fn check_floor(
        &self,
        operation: &'static str,
        deadline: Instant,
    ) -> Result<()> {
        match self {
            Self::Network { placement, .. } => placement.check_floor(operation, deadline).await,
            Self::Simulated(_) => Ok(()),
        }
    }

    /// Looks up the region that contains `key`.
    pub(crate) async fn region(&self, key: Bytes, deadline: Instant) -> Result<RegionInfo> {
        match self {
            Self::Network { placement, .. } => placement.region_until(key, deadline).await,
            Self::Simulated(environment) => environment.region(key, deadline).await,
        }
    }

    /// Looks up the region that contains the keys just below `end`.
    pub(crate) async fn region_below(&self, end: Bytes, deadline: Instant) -> Result<RegionInfo> {
        match self {
            Self::Network { placement, .. } => placement.region_below_until(end, deadline).await,
            Self::Simulated(environment) => environment.region_below(end, deadline).await,
        }
    }

    /// Looks up at most `limit` regions, starting at `key`.
    pub(crate) async fn regions_from(
        &self,
        key: Bytes,
        limit: usize,
        deadline: Instant,
    ) -> Result<Vec<RegionInfo>> {
        match self {
            Self::Network { placement, .. } => {
                placement.regions_until(key, Bytes::new(), limit, deadline).await
            }
            Self::Simulated(environment) => environment.regions_from(key, limit, deadline).await,
        }
    }

    /// Returns the stores that may be asked for a region.
    pub(crate) fn known_stores(&self) -> Vec<StoreId> {
        match self {
            Self::Network { stores, .. } => stores.directory().addresses.serving_stores(),
            Self::Simulated(environment) => environment.known_stores(),
        }
    }

    /// Asks a store for a region. Returns `None` if there is no response by `deadline`.
    pub(crate) async fn locate(
        &self,
        store: StoreId,
        request: LocateRequest,
        deadline: Instant,
    ) -> Option<LocateResponse> {
        match self {
            Self::Network { stores, .. } => {
                let call = stores.directory().locate(store, request);
                let response = self.timeout_at(deadline, call).await.flatten();
                if response.is_none() {
                    // Only a lane records that a store is down, or up again.
                    self.connect(store);
                }
                response
            }
            Self::Simulated(environment) => environment.locate(store, request, deadline).await,
        }
    }

    /// Returns the placement client, for calls that are not simulated.
    pub(crate) fn placement(&self) -> &PlacementClient {
        self.network().0
    }

    /// Returns the stores' addresses and connections, for calls that are not simulated.
    pub(crate) fn directory(&self) -> &StoreDirectory {
        self.network().1.directory()
    }

    fn network(&self) -> (&PlacementClient, &StoreLanes) {
        match self {
            Self::Network { placement, stores } => (placement, stores),
            Self::Simulated(_) => panic!("a simulated client has no gRPC connections"),
        }
    }
}
