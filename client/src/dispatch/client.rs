//! The [`Client`] handle and the state that its clones share.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::FutureExt as _;
use parking_lot::Mutex;
use quorate_proto::alignment::Alignment;
use quorate_proto::wire::kvrpcpb;
use quorate_proto::wire::raw::OperationId;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{KeyRange, Peer, Region, RegionId};
use tokio::runtime::Handle;

use super::{
    execute::{Exchange, OperationKind, RegionLookup, RetryState},
    undetermined::{TrackedCommit, UndeterminedCommits},
};
use crate::{
    base::{
        bytes::IntoBytes,
        error::{Error, Result},
        limits::{TxnLimits, check_bound},
        on_behalf::OnBehalf,
        options::{ClientOptions, Isolation, ReadFrom},
    },
    idempotency::OperationIdIssuer,
    placement::{PlacementClient, PlacementOptions},
    router::{replica_selector::ReplicaSelector, routers::Routers},
    transport::{
        command::StoreResponse,
        io::{Io, Semaphore, WatchSender},
        stores::{StoreDirectory, StoreLanes},
    },
};

/// A key and its value.
pub type KvPair = (Bytes, Bytes);

/// Maximum concurrent lookups of uncached regions.
const MAX_LOOKUPS: usize = 4;
/// Maximum lookups that still wait for placement after the stores have found their region.
const MAX_LATE_LOOKUPS: usize = 16;
/// Maximum concurrent rounds of change feeds that expect no changes.
const MAX_QUIET_ROUNDS: usize = 32;
/// Maximum concurrent watch polls: half of a store's request limit per stream.
const MAX_POLLS: usize = 2_048;

/// A key-value client of one cluster. Cheap to clone; all clones share connections and caches.
///
/// Its connections run on the tokio runtime on which it was created. Once that has shut down,
/// calls fail with [`Error::InvalidArgument`].
///
/// # Retries
/// Calls are retried until their deadline. Each write carries an operation id, so it is applied
/// **once** however often it is sent. If a write was sent and the deadline passes without a
/// response, it fails with [`Error::Undetermined`]: it may have been applied, or may still be.
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: Arc<Inner>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("options", &self.inner.options)
            .field("read_from", &self.inner.read_from)
            .field("isolation", &self.inner.isolation)
            .finish_non_exhaustive()
    }
}

/// The location of a key.
#[derive(Clone, Debug)]
pub struct RegionRoute {
    /// The region that contains the key.
    pub region: Region,
    /// The region's last known leader.
    pub leader: Peer,
    /// HOST:PORT of the leader's store.
    pub address: String,
}

/// A client's options and its handles to shared state.
#[derive(Clone)]
pub(crate) struct Inner {
    pub(crate) options: ClientOptions,
    /// See [`Client::with_consistency`].
    pub(crate) read_from: ReadFrom,
    /// See [`Client::until`].
    pub(crate) end: Option<Instant>,
    pub(crate) on_behalf: OnBehalf,
    /// See [`Client::ignoring_quotas`].
    pub(crate) ignores_quotas: bool,
    /// See [`Client::expecting_mismatch`].
    pub(crate) expects_mismatch: bool,
    pub(crate) has_operation_ids: bool,
    pub(crate) awaits_lock_release: bool,
    /// See [`with_operation_id`](crate::simulation::with_operation_id).
    pub(crate) fixed_operation_id: Option<Box<OperationId>>,
    pub(crate) isolation: Isolation,
    /// See [`Client::with_max_attempts`].
    pub(crate) max_attempts: u32,
    pub(crate) max_conflict_backoff: Duration,
    /// See [`Client::with_reservation`].
    pub(crate) reservation: Option<Arc<[KeyRange]>>,
    /// See [`Client::with_aligned_commits`].
    pub(crate) alignment: Alignment,
    pub(crate) txn_limits: TxnLimits,
    pub(crate) io: Io,
    pub(crate) routers: Arc<Routers>,
    pub(crate) lookup_permits: Arc<Semaphore>,
    pub(super) late_lookup_permits: Arc<Semaphore>,
    pub(crate) quiet_round_permits: Arc<Semaphore>,
    pub(crate) poll_permits: Arc<Semaphore>,
    pub(crate) pending_lookups: Arc<PendingLookups>,
    /// When placement last failed to serve a lookup in time, unless it has served one since.
    pub(super) placement_missed_at: Arc<Mutex<Option<Instant>>>,
    pub(crate) replica_selector: Arc<ReplicaSelector>,
    pub(crate) operation_ids: Arc<OperationIdIssuer>,
    pub(crate) undetermined: Arc<UndeterminedCommits>,
    /// See [`Client::track_commit`].
    pub(crate) tracked_commit: Option<Arc<Mutex<TrackedCommit>>>,
    /// Has one receiver for each running [cleanup](Self::spawn_cleanup).
    cleanups: WatchSender<()>,
    round_robin: Arc<AtomicUsize>,
}

/// Regions with a lookup in flight, which deduplicates concurrent lookups.
#[derive(Default)]
pub(crate) struct PendingLookups(Mutex<BTreeSet<RegionId>>);

/// Marks a lookup as finished when dropped.
pub(crate) struct LookupGuard<'a>(&'a PendingLookups, RegionId);

impl PendingLookups {
    /// Registers a lookup of `region`, or returns `None` if one is in flight.
    pub(crate) fn start(&self, region: RegionId) -> Option<LookupGuard<'_>> {
        // Create the guard after releasing the lock, because dropping it takes the lock.
        let first = self.0.lock().insert(region);
        first.then(|| LookupGuard(self, region))
    }
}

impl Drop for LookupGuard<'_> {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

impl Inner {
    /// Returns the next round-robin counter value, which spreads reads over the replicas.
    pub(crate) fn next_round_robin(&self) -> usize {
        self.round_robin.fetch_add(1, Ordering::Relaxed)
    }

    /// Runs `task`, which releases locks or a reservation, in the background.
    /// [`Client::finish_cleanups`] waits for it.
    pub(crate) fn spawn_cleanup(&self, task: impl Future<Output = ()> + Send + 'static) {
        let running = self.cleanups.subscribe();
        self.io.spawn(task.map(|()| drop(running)));
    }

    /// Returns the retry state for a raw read that starts now.
    pub(crate) fn read_retry_state(&self, operation: &'static str, from: ReadFrom) -> RetryState {
        RetryState::new(operation, OperationKind::Read(from), self.options.deadline, self.io.now())
            .until(self.end)
    }

    /// Returns the retry state for a raw write that starts now.
    pub(crate) fn write_retry_state(&self, operation: &'static str) -> RetryState {
        let mut state =
            RetryState::new(operation, OperationKind::Write, self.options.deadline, self.io.now())
                .until(self.end);
        state.named_operation_id.clone_from(&self.fixed_operation_id);
        state
    }

    /// Sends a single-key request to the region that contains `key`.
    pub(crate) async fn send_single_key(
        &self,
        attempt: &mut RetryState,
        key: Bytes,
        make: impl Fn(kvrpcpb::Context) -> RequestCmd + Sync,
    ) -> Result<StoreResponse> {
        let lookup = RegionLookup::At(key);
        match self.send_with_retry(attempt, &lookup, &|_, context| Some(make(context))).await? {
            Exchange::Response(response, _) => Ok(response),
            Exchange::TooLarge(reason) => {
                Err(Error::Refused { operation: attempt.operation, reason })
            }
            Exchange::Moved => unreachable!("a single-key request cannot span regions"),
        }
    }
}

impl Client {
    /// Connects to the cluster whose placement members listen at `placement` (HOST:PORT each). One
    /// reachable member is enough.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no member responds within the deadline,
    /// [`Error::WrongCluster`] if the members belong to different clusters, and
    /// [`Error::InvalidArgument`] if an address is invalid.
    pub async fn connect(placement: &[String], options: ClientOptions) -> Result<Client> {
        Self::connect_with(quorate_proto::tls::Dialer::default(), placement, options).await
    }

    /// Like [`Self::connect`], with a dialer such as [`Dialer::tls`](crate::Dialer::tls).
    ///
    /// # Errors
    /// As for [`Self::connect`], and [`Error::Refused`] at once if either side rejects the other's
    /// certificate.
    pub async fn connect_with(
        dialer: quorate_proto::tls::Dialer,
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

    /// Creates a client from a connected placement client. Must be called on a tokio runtime.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] outside a tokio runtime.
    #[allow(clippy::unused_async)]
    pub async fn with_placement(
        placement: PlacementClient,
        options: ClientOptions,
    ) -> Result<Client> {
        let runtime = Handle::try_current().map_err(|_| {
            Error::InvalidArgument("the client must be created on a tokio runtime".to_owned())
        })?;
        let options = options.clamped();
        let routers = Arc::new(Routers::default());
        let directory =
            StoreDirectory::new(options.clone(), placement.clone(), Arc::clone(&routers), runtime);
        let stores = StoreLanes::new(Arc::new(directory)).into();
        Ok(Self::new(Io::Network { placement, stores }, routers, options, TxnLimits::default()))
    }

    pub(crate) fn new(
        io: Io,
        routers: Arc<Routers>,
        options: ClientOptions,
        txn_limits: TxnLimits,
    ) -> Self {
        Self {
            inner: Arc::new(Inner {
                poll_permits: Semaphore::new((options.max_in_flight / 2).clamp(1, MAX_POLLS))
                    .into(),
                options,
                read_from: ReadFrom::default(),
                end: None,
                on_behalf: OnBehalf::default(),
                ignores_quotas: false,
                expects_mismatch: false,
                has_operation_ids: true,
                awaits_lock_release: false,
                fixed_operation_id: None,
                isolation: Isolation::default(),
                max_attempts: u32::MAX,
                reservation: None,
                max_conflict_backoff: Duration::MAX,
                alignment: Alignment::default(),
                txn_limits,
                routers,
                lookup_permits: Semaphore::new(MAX_LOOKUPS).into(),
                late_lookup_permits: Semaphore::new(MAX_LATE_LOOKUPS).into(),
                quiet_round_permits: Semaphore::new(MAX_QUIET_ROUNDS).into(),
                pending_lookups: Arc::default(),
                placement_missed_at: Arc::default(),
                replica_selector: Arc::default(),
                operation_ids: OperationIdIssuer::new(&io).into(),
                undetermined: Arc::default(),
                tracked_commit: None,
                cleanups: WatchSender::new(()),
                round_robin: Arc::default(),
                io,
            }),
        }
    }

    /// Returns a clone with another deadline per call, including retries. It is cheap enough to
    /// create for a single call.
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Client {
        self.clone_with(|inner| inner.options.deadline = deadline)
    }

    /// Returns a clone whose requests all time out at `end` at the latest. This is not a stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn until(&self, end: Option<Instant>) -> Client {
        self.clone_with(|inner| {
            inner.end = end;
            if let Io::Network { placement, .. } = &mut inner.io {
                *placement = placement.until(end);
            }
        })
    }

    /// Returns a clone whose transactional requests are made for `client`. This is not a stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn on_behalf_of(&self, client: OnBehalf) -> Client {
        self.clone_with(|inner| inner.on_behalf = client)
    }

    /// Returns the client for which this clone makes its requests. This is not a stable API.
    #[doc(hidden)]
    pub fn behalf(&self) -> &OnBehalf {
        &self.inner.on_behalf
    }

    /// Returns a clone whose writes no quota refuses, for restores. If the cluster has roles, that
    /// holds only for an admin. This is not a stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn ignoring_quotas(&self) -> Client {
        self.clone_with(|inner| inner.ignores_quotas = true)
    }

    /// Returns a clone whose atomic writes and sequences allocate no commit timestamps in advance.
    /// The store fetches them if the condition holds, so a mismatch wastes none. This is not a
    /// stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn expecting_mismatch(&self) -> Client {
        self.clone_with(|inner| inner.expects_mismatch = true)
    }

    /// Returns a clone whose raw reads go to the replicas that `from` selects.
    #[must_use]
    pub fn with_consistency(&self, from: ReadFrom) -> Client {
        self.clone_with(|inner| inner.read_from = from)
    }

    /// Returns a clone whose transactions have this isolation level. The default is
    /// [`Isolation::Serializable`]. It is cheap enough to create for a single transaction.
    #[must_use]
    pub fn with_isolation(&self, isolation: Isolation) -> Client {
        self.clone_with(|inner| inner.isolation = isolation)
    }

    /// Returns a clone whose [transactions](Self::transaction) make at most this many attempts, but
    /// at least one, and then return the last error. The time limit still applies.
    #[must_use]
    pub fn with_max_attempts(&self, attempts: u32) -> Client {
        self.clone_with(|inner| inner.max_attempts = attempts)
    }

    /// Returns a clone whose [transactions](Self::transaction) wait at most this long after a
    /// conflict, so that a starving one reserves its keys sooner. This is not a stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn with_max_conflict_backoff(&self, max: Duration) -> Client {
        self.clone_with(|inner| inner.max_conflict_backoff = max)
    }

    /// Returns a clone whose serializable [transactions](Self::transaction) reserve `ranges` from
    /// their first attempt, as if they were starving. They must write within the first range. This
    /// is not a stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn with_reservation(&self, ranges: Vec<KeyRange>) -> Client {
        self.clone_with(|inner| inner.reservation = Some(ranges.into()))
    }

    /// Returns a clone whose commit timestamps are multiples of 2^`shift`. No two aligned commits
    /// share a timestamp, so `timestamp >> shift` is a short, unique version number. A timestamp
    /// from after such a commit still sees it when rounded down. A `shift` of 0 turns this off.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if `shift` exceeds 11.
    pub fn with_aligned_commits(&self, shift: u32) -> Result<Client> {
        let alignment = Alignment::new(shift).ok_or_else(|| {
            let max = Alignment::MAX_SHIFT;
            Error::InvalidArgument(format!("the shift must be at most {max}, not {shift}"))
        })?;
        Ok(self.clone_with(|inner| inner.alignment = alignment))
    }

    /// Returns a clone that sends each write at most once, without an operation id. That is
    /// slightly cheaper, but every lost response becomes [`Error::Undetermined`].
    #[must_use]
    pub fn without_operation_ids(&self) -> Client {
        self.clone_with(|inner| inner.has_operation_ids = false)
    }

    /// Returns a clone whose commits return only after releasing their locks, which otherwise
    /// happens in the background. Use it in a program that exits right after a commit: the locks
    /// that it would leave behind can delay other clients for a few seconds.
    #[must_use]
    pub fn awaiting_lock_release(&self) -> Client {
        self.clone_with(|inner| inner.awaits_lock_release = true)
    }

    /// Waits until this client and its clones have released the locks and reservations of their
    /// ended or dropped transactions, or have given up on that. Call it before the program exits,
    /// with a timeout: it also waits for the reservation of a running transaction.
    pub async fn finish_cleanups(&self) {
        self.inner.cleanups.closed().await;
    }

    /// Returns a clone for low-priority reads, such as long scans. While a store has foreground
    /// load, it limits the clone's requests to `percent` (1 to 100) of its CPU time. The quota is
    /// per connection; other connections and all writes count as foreground load. The clone has its
    /// own connections and route cache, so create it once.
    #[must_use]
    pub fn in_background(&self, percent: u8) -> Client {
        // A route cache marks stores as down, and only its own connections clear that mark, so the
        // new connections need their own cache.
        let routers = Arc::<Routers>::default();
        let directory = self.inner.io.directory();
        let directory = directory.in_background(percent.clamp(1, 100), Arc::clone(&routers));
        let stores = StoreLanes::new(Arc::new(directory)).into();
        let io = Io::Network { placement: self.placement().clone(), stores };
        self.clone_with(|inner| {
            (inner.routers, inner.io, inner.pending_lookups) = (routers, io, Arc::default());
        })
    }

    /// Returns a clone with `change` applied to it.
    pub(crate) fn clone_with(&self, change: impl FnOnce(&mut Inner)) -> Client {
        let mut inner = Inner::clone(&self.inner);
        change(&mut inner);
        Client { inner: Arc::new(inner) }
    }

    /// Returns the region and leader of `key`, from the route cache if possible.
    ///
    /// # Errors
    /// As for [`Self::get`], and [`Error::Unavailable`] while the region has no known leader.
    pub async fn locate<K>(&self, key: impl IntoBytes<K>) -> Result<RegionRoute> {
        let key = key.into_owned_bytes();
        check_bound(&key)?;
        let mut attempt = self.inner.read_retry_state("locate", ReadFrom::Leader);
        let (region, leader) = self.inner.find_leader(&mut attempt, key).await?;
        let address = self.inner.io.directory().address(leader.store).await;
        let address = address
            .map_err(|last| Error::Unavailable { what: leader.store.to_string(), last })?
            .to_string();
        Ok(RegionRoute { region, leader, address })
    }

    /// Returns the placement client.
    pub fn placement(&self) -> &PlacementClient {
        self.inner.io.placement()
    }

    /// Returns the cluster id, which is 0 until the cluster is bootstrapped.
    pub fn cluster_id(&self) -> u64 {
        self.placement().cluster_id()
    }
}

/// Builds the error for a response of the wrong kind, which indicates a broken server.
pub(crate) fn unexpected_response(attempt: &RetryState, response: &StoreResponse) -> Error {
    let operation = attempt.operation;
    let reason = format!(
        "unexpected response type ({}); check that the address belongs to a store",
        response.kind()
    );
    match attempt.kind {
        OperationKind::Read(_) => Error::Refused { operation, reason },
        // The server may have applied the write.
        OperationKind::Write | OperationKind::Transactional => {
            Error::Undetermined { operation, cause: reason }
        }
    }
}

#[cfg(test)]
mod pending_lookups_tests {
    use super::*;

    #[test]
    fn concurrent_lookups_of_a_region_are_deduplicated() {
        let refreshing = PendingLookups::default();
        let first_lookup = refreshing.start(RegionId(7));
        assert!(first_lookup.is_some());
        assert!(refreshing.start(RegionId(7)).is_none());
        assert!(refreshing.start(RegionId(7)).is_none(), "a duplicate must not end the lookup");
        assert!(refreshing.start(RegionId(8)).is_some());
        drop(first_lookup);
        assert!(refreshing.start(RegionId(7)).is_some());
    }
}
