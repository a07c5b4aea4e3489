//! The gRPC service for clients: takes each request from the wire to its response.
//!
//! * [`service`]: the gRPC methods.
//! * [`stream`]: `BatchCommands` streams, the hot path; [`throttle`]: pauses background clients.
//! * [`steps`]: executes the steps that [`core::serving`](crate::core::serving) chooses, until a
//!   request completes or has to wait.
//! * [`transactions`]: executes the steps of [`core::transacting`](crate::core::transacting).
//! * [`watchers`]: long polls for changes to watched keys.
//! * [`elsewhere`]: reads on blocking threads; [`disk`]: decides when a cache miss needs one.
//! * [`streamed`]: responses of any size, read while they are sent; [`delivery`]: the response body
//!   that sends them.
//! * [`forward`]: calls that a client addresses to another store.
//! * [`token`]: returns the result of a pending request to its stream or call; [`slots`]: the
//!   pending requests of one stream.
//! * [`routes`]: calls to placement that requests cause.
//! * [`reply`]: classifies responses for metrics, and accounts for their memory.
//!
//! Every request gets a response: from the state machine, from Raft, from its timeout, or, if its
//! group is destroyed, from dropping its [`RequestToken`]. The response states one of three
//! outcomes: applied, definitely not applied, or unknown (`stale_command`).

mod delivery;
mod disk;
mod elsewhere;
mod forward;
mod limits;
mod reply;
mod routes;
mod service;
mod slots;
mod steps;
mod stream;
mod streamed;
mod throttle;
mod token;
mod transactions;
mod watchers;

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_consensus::engine::Engine;
use quorate_consensus::node::clock;
use quorate_consensus::node::listen::LivePermissions;
use quorate_proto::RegionId;
use quorate_wire::tikvpb::BatchCommandsEmptyResponse;
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use crate::budget::{AnswerPlaces, Budget};
use crate::config::StoreLimitsConfig;
use crate::core::serving::{RequestOutput, access::after_revocation, route, to_wire};
use crate::core::transacting::Transactions;
use crate::core::{ReadPath, RegionDirectory, RegionError};
use crate::fatal::Fatal;
use crate::metrics::StoreMetrics;
use crate::placement_time::PlacementTime;
use crate::raft::Raft;

pub(crate) use self::delivery::Delivery;
pub(crate) use self::forward::Forwarding;
pub(crate) use self::service::TikvService;
#[cfg(test)]
pub(crate) use self::stream::BatchStream;
pub(crate) use self::token::{ApplyNotifier, RequestToken, WaitOutcome};
pub(crate) use self::transactions::ClusterServices;

use self::disk::Disk;
use self::limits::RequestLimits;
use self::routes::PlacementCalls;
use self::steps::RequestProgress;
use self::token::Inbox;
use self::transactions::Called;
use self::watchers::Watchers;

/// Handles client requests. Shared by all connections of a store.
pub(crate) struct Serving {
    reads: ReadPath,
    transactions: Transactions<Called>,
    cluster: Arc<dyn ClusterServices>,
    placement_calls: PlacementCalls,
    directory: Arc<RegionDirectory>,
    raft: Arc<dyn Raft>,
    budget: Arc<Budget>,
    metrics: Arc<StoreMetrics>,
    time: Arc<PlacementTime>,
    fatal: Fatal,
    pub(crate) limits: RequestLimits,
    blocking: Handle,
    watchers: Watchers,
    disk: Disk,
    /// Permits for scans on blocking threads. Separate, so that scans cannot starve point reads.
    scans: Arc<Semaphore>,
    /// Permits to measure a streamed response. That takes long, so other scans do not queue behind
    /// it.
    measurements: Arc<Semaphore>,
    /// Permits for point reads on blocking threads.
    disk_reads: Arc<Semaphore>,
    ending: AtomicU8,
    /// The inboxes of open streams, which are woken when the store stops.
    inboxes: Mutex<Vec<Weak<Inbox>>>,
}

/// Selects the batched streams that the store closes during shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamEnding {
    /// None: the store is serving.
    Never = 0,
    /// Streams that have been idle for a moment. Active clients are redirected to the new leaders.
    Quiet = 1,
    /// All streams: no further request is read.
    All = 2,
}

/// The dependencies of [`Serving`].
pub(crate) struct Parts {
    /// The regions on this store.
    pub(crate) directory: Arc<RegionDirectory>,
    /// The engine that serves reads.
    pub(crate) engine: Arc<dyn Engine>,
    /// The Raft node that replicates writes.
    pub(crate) raft: Arc<dyn Raft>,
    /// The store's metrics.
    pub(crate) metrics: Arc<StoreMetrics>,
    /// The estimate of placement's clock, used to timestamp commands.
    pub(crate) time: Arc<PlacementTime>,
    /// Receives fatal engine errors.
    pub(crate) fatal: Fatal,
    /// The request limits.
    pub(crate) limits: StoreLimitsConfig,
    /// Calls to placement and to other stores.
    pub(crate) cluster: Arc<dyn ClusterServices>,
    /// The runtime for spawned tasks. Scans and disk reads run on its blocking threads.
    pub(crate) blocking: Handle,
}

impl Serving {
    /// Creates the handler from its dependencies.
    pub(crate) fn new(parts: Parts) -> Arc<Self> {
        let Parts { directory, engine, raft, metrics, time, fatal, limits, blocking, .. } = parts;
        let reads = ReadPath::new(Arc::clone(&directory), Arc::clone(&engine));
        let published = Arc::clone(reads.published());
        Arc::new(Self {
            reads,
            transactions: Transactions::new(Arc::clone(&directory), engine, published),
            cluster: parts.cluster,
            placement_calls: PlacementCalls::default(),
            directory,
            raft,
            budget: Budget::new(limits.requests, limits.write_bytes, limits.answer_bytes),
            metrics,
            time,
            fatal,
            watchers: Watchers::new(limits.requests),
            disk: Disk::default(),
            scans: Arc::new(Semaphore::new(limits.concurrent_scans)),
            measurements: Arc::new(Semaphore::new(limits.concurrent_scans)),
            disk_reads: Arc::new(Semaphore::new(limits.concurrent_disk_reads)),
            limits: RequestLimits::new(&limits),
            blocking,
            ending: AtomicU8::new(StreamEnding::Never as u8),
            inboxes: Mutex::new(Vec::new()),
        })
    }

    /// Returns the regions on this store.
    pub(crate) fn directory(&self) -> &Arc<RegionDirectory> {
        &self.directory
    }

    /// Returns the budget of in-flight requests and response memory.
    pub(crate) fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    /// Starts closing the streams that `ending` selects. Each first completes its pending requests.
    pub(crate) fn end_streams(&self, ending: StreamEnding) {
        self.ending.store(ending as u8, Ordering::Release);
        for inbox in self.inboxes.lock().iter().filter_map(Weak::upgrade) {
            inbox.wake();
        }
    }

    fn ending(&self) -> StreamEnding {
        match self.ending.load(Ordering::Acquire) {
            0 => StreamEnding::Never,
            1 => StreamEnding::Quiet,
            // Only these three are ever stored.
            _ => StreamEnding::All,
        }
    }

    fn new_inbox(&self) -> Arc<Inbox> {
        let inbox = Arc::new(Inbox::default());
        let mut inboxes = self.inboxes.lock();
        if inboxes.len() == inboxes.capacity() {
            // Prune closed streams, which keeps the list within twice the number of open ones.
            inboxes.retain(|inbox| inbox.strong_count() > 0);
        }
        inboxes.push(Arc::downgrade(&inbox));
        inbox
    }

    /// Calls [`Self::call_from`] as if from a new connection.
    #[cfg(test)]
    async fn call(self: &Arc<Self>, asked: RequestCmd) -> ResponseCmd {
        self.call_from(&self.budget.lines(None), None, asked).await
    }

    /// Serves one unary call until it completes or times out.
    async fn call_from(
        self: &Arc<Self>,
        lines: &AnswerPlaces,
        mut from: Option<&mut LivePermissions>,
        asked: RequestCmd,
    ) -> ResponseCmd {
        let since = clock::now();
        let revocations = from.as_mut().map_or(0, |from| from.revocations());
        let is_raw_v2 = route::is_raw_v2(&asked);
        let Some((kind, mut progress)) = self.begin(asked, from.as_deref_mut(), since) else {
            // Only batched streams carry empty or unsupported requests.
            return ResponseCmd::Empty(BatchCommandsEmptyResponse::default());
        };
        let (mut deadline, mut holds_room) = (None, false);
        let (mut streamed, mut last_region) = (None, RegionId(0));
        let (mut answer, at) = loop {
            let (region, errand) = match progress {
                RequestProgress::Ended(answer, at) => break (answer, at),
                RequestProgress::Waits(region, errand) => (region, errand),
                RequestProgress::Streamed(response) => {
                    streamed = Some(response);
                    break (Ok(RequestOutput::Done), Some(clock::now()));
                }
            };
            last_region = region;
            if deadline.is_none() && !self.budget.has_room(usize::MAX) {
                let busy =
                    RegionError::Busy("too many in-flight requests on this store; retry later");
                break (Err(busy.into()), None);
            }
            let until = tokio::time::Instant::now() + self.limits.timeout();
            let until = *deadline.get_or_insert(until);
            let (token, verdict) = RequestToken::for_call(self.budget.take(errand.bytes()));
            self.send(region, errand, token, Some(lines));
            let verdict = match tokio::time::timeout_at(until, verdict).await {
                Ok(Ok(verdict)) => verdict,
                Ok(Err(_)) | Err(_) => WaitOutcome::Lost,
            };
            holds_room = matches!(verdict, WaitOutcome::Read(_));
            progress = self.resume(kind, region, verdict);
        };
        if from.is_some_and(|from| from.revocations() != revocations) {
            answer = after_revocation(kind, answer);
        }
        if !holds_room {
            self.budget.charge(&mut answer, lines);
        }
        self.metrics.ended(kind, reply::outcome(&answer), at.map(|at| at.since(since)));
        if let Some(response) = streamed.filter(|_| answer.is_ok()) {
            response.send(None);
            // The outbox drops this placeholder. It is an error, so it cannot be mistaken for the
            // result.
            answer = Err(RegionError::Busy("a large response was lost").into());
        }
        let mut response = to_wire(kind, answer);
        if is_raw_v2 {
            route::round_raw_error(&mut response);
        }
        reply::within_limit(kind, last_region, response)
    }
}

#[cfg(test)]
mod bounds_tests;
#[cfg(test)]
mod brief_tests;
#[cfg(test)]
mod disk_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod throttle_tests;
#[cfg(test)]
mod transactions_tests;
#[cfg(test)]
mod unread_tests;
