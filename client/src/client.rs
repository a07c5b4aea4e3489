//! The client: what an application holds.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::{
    Peer, Region, RegionId, key,
    limits::{self, OutOfBounds},
    wire::{kvrpcpb, tikvpb::batch_commands_request::request::Cmd as Command},
};
use tokio::{runtime::Handle, sync::Semaphore};

use crate::{
    ClientOptions, Error, PlacementClient, PlacementOptions, ReadFrom, ReadOptions, Result,
    command::StoreResponse,
    execute::{Exchange, OperationKind, RegionLookup, RetryState},
    nearby::Nearby,
    once::Tickets,
    routers::Routers,
    stores::{StoreDirectory, StoreLanes},
};

/// A key and its value.
pub type KvPair = (Bytes, Bytes);

/// Questions to placement about regions that are not cached, at the same time.
const LEARNING: usize = 4;
/// Requests of watches that wait at the same time: half of what a store takes on one stream.
const POLLING: usize = 2_048;

/// A key-value client of one cluster. Cheap to clone; all clones share connections and caches.
///
/// It runs its connections on the tokio runtime it was connected on and must not outlive that.
///
/// # What a failure means
/// Calls are repeated until their deadline. Each write carries an id, so it is applied **once** however
/// often it is sent. Where one was sent and the deadline passes without an answer, it ends as
/// [`Error::Undetermined`]: it may have been applied, or may yet be. Below `cluster_version` 8 there are
/// no ids, and a write ends so as soon as its answer is lost.
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: Arc<Inner>,
}

/// Where a key lives.
#[derive(Clone, Debug)]
pub struct RegionRoute {
    /// The region that holds it.
    pub region: Region,
    /// The peer that leads it, as far as is known.
    pub leader: Peer,
    /// HOST:PORT of the leader's store.
    pub address: String,
}

/// How calls are made, and what all clones share.
#[derive(Clone)]
pub(crate) struct Inner {
    pub(crate) options: ClientOptions,
    /// Of reads that name none.
    pub(crate) reads: ReadOptions,
    pub(crate) has_operation_ids: bool,
    pub(crate) placement: PlacementClient,
    pub(crate) routers: Arc<Routers>,
    pub(crate) stores: Arc<StoreLanes>,
    pub(crate) learning: Arc<Semaphore>,
    pub(crate) polling: Arc<Semaphore>,
    pub(crate) refreshing: Arc<Refreshing>,
    pub(crate) nearby: Arc<Nearby>,
    pub(crate) tickets: Arc<Tickets>,
    turn: Arc<AtomicUsize>,
}

/// Regions that placement is being asked about, so that each is asked about once at a time.
#[derive(Default)]
pub(crate) struct Refreshing(Mutex<BTreeSet<RegionId>>);

/// Ends one question when dropped.
pub(crate) struct RefreshGuard<'a>(&'a Refreshing, RegionId);

impl Refreshing {
    /// None where somebody is asking already.
    pub(crate) fn start(&self, region: RegionId) -> Option<RefreshGuard<'_>> {
        // Made only once the lock is free again: dropping it takes the lock.
        let first = self.0.lock().insert(region);
        first.then(|| RefreshGuard(self, region))
    }
}

impl Drop for RefreshGuard<'_> {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

impl Inner {
    /// Spreads follower reads over the replicas.
    pub(crate) fn replica_turn(&self) -> usize {
        self.turn.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn read(&self, operation: &'static str, options: ReadOptions) -> RetryState {
        let allowed = options.deadline.unwrap_or(self.options.deadline);
        RetryState::new(operation, OperationKind::Read(options.from), allowed)
    }

    pub(crate) fn write(&self, operation: &'static str) -> RetryState {
        RetryState::new(operation, OperationKind::Write, self.options.deadline)
    }

    /// One request that fits any region which holds `key`.
    pub(crate) async fn single(
        &self,
        attempt: &mut RetryState,
        key: Bytes,
        make: impl Fn(kvrpcpb::Context) -> Command + Sync,
    ) -> Result<StoreResponse> {
        let place = RegionLookup::At(key);
        match self.exchange(attempt, &place, &|_, context| Some(make(context))).await? {
            Exchange::Answered(answer, _) => Ok(answer),
            Exchange::TooLarge(reason) => {
                Err(Error::Refused { operation: attempt.operation, reason })
            }
            Exchange::Moved => unreachable!("a request for one key fits every region"),
        }
    }
}

impl Client {
    /// Connects to the cluster whose placement members listen at `placement` (HOST:PORT each; one
    /// that answers is enough).
    ///
    /// # Errors
    /// [`Error::Unavailable`] where no member answers within the deadline,
    /// [`Error::WrongCluster`] where members of different clusters do, and
    /// [`Error::InvalidArgument`] for an address that is none.
    pub async fn connect(placement: &[String], options: ClientOptions) -> Result<Client> {
        Self::connect_with(crate::Dialer::default(), placement, options).await
    }

    /// [`Self::connect`] through a dialer, such as [`Dialer::tls`](crate::Dialer::tls).
    ///
    /// # Errors
    /// As there; [`Error::Refused`], at once, where one side does not accept the other's certificate.
    pub async fn connect_with(
        dialer: crate::Dialer,
        placement: &[String],
        options: ClientOptions,
    ) -> Result<Client> {
        let placement_options = PlacementOptions {
            deadline: options.deadline,
            connect_timeout: options.connect_timeout,
            keepalive: options.keepalive,
        };
        let placement =
            PlacementClient::connect_with(dialer, 0, placement, placement_options).await?;
        Self::with_placement(placement, options).await
    }

    /// A client on a placement client that is connected already. To be called on a tokio runtime.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] outside a tokio runtime.
    #[allow(clippy::unused_async)]
    pub async fn with_placement(
        placement: PlacementClient,
        options: ClientOptions,
    ) -> Result<Client> {
        let runtime = Handle::try_current().map_err(|_| {
            Error::InvalidArgument("a client has to be connected on a tokio runtime".to_owned())
        })?;
        let routers = Arc::new(Routers::default());
        let directory =
            StoreDirectory::new(options.clone(), placement.clone(), Arc::clone(&routers), runtime);
        Ok(Self {
            inner: Arc::new(Inner {
                polling: Semaphore::new((options.max_in_flight / 2).clamp(1, POLLING)).into(),
                options,
                reads: ReadOptions::default(),
                has_operation_ids: true,
                placement,
                routers,
                stores: StoreLanes::new(Arc::new(directory)).into(),
                learning: Semaphore::new(LEARNING).into(),
                refreshing: Arc::default(),
                nearby: Arc::default(),
                tickets: Tickets::new().into(),
                turn: Arc::default(),
            }),
        })
    }

    /// A clone whose calls may take so long, with their retries. Cheap enough for a single call.
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Client {
        self.with(|inner| inner.options.deadline = deadline)
    }

    /// A clone whose raw reads are answered by those replicas, unless a call names others.
    #[must_use]
    pub fn with_consistency(&self, from: ReadFrom) -> Client {
        self.with(|inner| inner.reads.from = from)
    }

    /// A clone that sends each write at most once, as to an older cluster: a little cheaper, and
    /// [`Error::Undetermined`] whenever an answer is lost.
    #[must_use]
    pub fn without_operation_ids(&self) -> Client {
        self.with(|inner| inner.has_operation_ids = false)
    }

    /// A clone for reads that can wait, such as long scans. While others use a store, that pauses between the
    /// clone's requests, so that they take `percent` (1 to 100) of the time of its cores. It has connections
    /// and routes of its own: make it once. Each connection has that share, and takes the others, and any
    /// write, for somebody else.
    #[must_use]
    pub fn in_background(&self, percent: u8) -> Client {
        // Routes know which stores are down, and only the lanes that found so take that back.
        let routers = Arc::<Routers>::default();
        let directory = self.inner.stores.directory();
        let directory = directory.in_background(percent.clamp(1, 100), Arc::clone(&routers));
        let stores = StoreLanes::new(Arc::new(directory)).into();
        self.with(|inner| {
            (inner.routers, inner.stores, inner.refreshing) = (routers, stores, Arc::default());
        })
    }

    pub(crate) fn with(&self, change: impl FnOnce(&mut Inner)) -> Client {
        let mut inner = Inner::clone(&self.inner);
        change(&mut inner);
        Client { inner: Arc::new(inner) }
    }

    /// Where `key` lives, from the cache where it is there.
    ///
    /// # Errors
    /// As [`Self::get`]; [`Error::Unavailable`] while the region has no leader that is known.
    pub async fn locate(&self, key: impl Into<Bytes>) -> Result<RegionRoute> {
        let key = key.into();
        check_end(&key)?;
        let mut attempt = self.inner.read("locate", ReadOptions::default());
        let (region, leader) = self.inner.find_leader(&mut attempt, key).await?;
        let address = self.inner.stores.directory().address(leader.store).await;
        let address = address
            .map_err(|last| Error::Unavailable { what: leader.store.to_string(), last })?
            .to_string();
        Ok(RegionRoute { region, leader, address })
    }

    /// The client of this cluster's placement.
    pub fn placement(&self) -> &PlacementClient {
        &self.inner.placement
    }

    /// The cluster's id; 0 until the cluster is bootstrapped.
    pub fn cluster_id(&self) -> u64 {
        self.inner.placement.cluster_id()
    }
}

/// How long an operation may take by default.
pub(crate) const DEFAULT_DEADLINE: Duration = Duration::from_secs(10);

pub(crate) fn check_key(key: &[u8]) -> Result<()> {
    limits::check_key(key).map_err(|why| invalid(key, why))
}

/// For the ends of ranges: empty, any key, or the first one behind any key, which is a byte longer.
pub(crate) fn check_end(key: &[u8]) -> Result<()> {
    limits::check_bound(key).map_err(|why| invalid(key, why))
}

pub(crate) fn check_pair(key: &[u8], value: &[u8]) -> Result<()> {
    check_key(key)?;
    limits::check_value(value).map_err(|why| invalid(key, why))
}

/// Names the key: there may be many.
fn invalid(key: &[u8], why: OutOfBounds) -> Error {
    let begin = key::display(&key[..key.len().min(64)]);
    Error::InvalidArgument(match key {
        [] => why.to_string(),
        _ => format!("{begin}: {why}"),
    })
}

/// An answer of another kind than the request: a broken server.
pub(crate) fn unexpected(attempt: &RetryState, answer: &StoreResponse) -> Error {
    let operation = attempt.operation;
    let reason = format!("the store answered as if to a {}; is it a store?", answer.kind());
    match attempt.kind {
        OperationKind::Read(_) => Error::Refused { operation, reason },
        // Whatever it did with it.
        OperationKind::Write | OperationKind::Transactional => {
            Error::Undetermined { operation, cause: reason }
        }
    }
}

#[cfg(test)]
mod refreshing_tests {
    use super::*;

    #[test]
    fn a_region_is_asked_about_once_at_a_time() {
        let refreshing = Refreshing::default();
        let asking = refreshing.start(RegionId(7));
        assert!(asking.is_some());
        assert!(refreshing.start(RegionId(7)).is_none());
        assert!(refreshing.start(RegionId(7)).is_none(), "a refusal does not end the question");
        assert!(refreshing.start(RegionId(8)).is_some());
        drop(asking);
        assert!(refreshing.start(RegionId(7)).is_some());
    }
}
