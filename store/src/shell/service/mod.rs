//! The gRPC service for clients: takes each request from the wire to its response.
//!
//! * [`tikv`]: the gRPC methods.
//! * [`stream`]: `BatchCommands` streams, the hot path; [`throttle`]: pauses background clients.
//! * [`dispatch`]: starts a request, hands it to whatever it waits for, and resumes it.
//! * [`write_delay`]: passes writes through the write queue.
//! * [`read`]: executes the steps of reads that [`core::request`](crate::core::request) chooses.
//! * [`txn_runner`]: executes the steps of
//!   [`execution::txn_scheduler`](crate::core::execution::txn_scheduler).
//! * [`watchers`]: long polls for changes to raw keys; [`change_feed`]: changes to transactional
//!   keys.
//! * [`blocking_read`]: reads on blocking threads; [`disk_latency`]: decides when a cache miss
//!   needs such a thread.
//! * [`streamed`]: responses of any size, read while they are sent; [`delivery`]: the response body
//!   that sends them.
//! * [`forward`]: calls that a client addresses to another store.
//! * [`placement_calls`]: splits and reports that requests cause.
//! * [`slow_log`] and [`logged_key`]: the slow-request log.
//!
//! Every request gets a response: from the state machine, from Raft, from its timeout, or, if its
//! group is destroyed, from dropping its [`RequestToken`]. The response states one of three
//! outcomes: applied, definitely not applied, or unknown (`stale_command`).

mod blocking_read;
mod change_feed;
mod delivery;
mod disk_latency;
mod dispatch;
mod forward;
mod limits;
mod logged_key;
mod placement_calls;
mod read;
mod readers;
mod rust_client;
mod slow_log;
mod stream;
mod streamed;
#[cfg(test)]
pub(crate) mod testing;
mod throttle;
mod tikv;
mod txn_runner;
mod watchers;
mod write_delay;

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_consensus::shell::clock;
use quorate_engine::Engine;
use quorate_proto::RegionId;
use quorate_proto::wire::tikvpb::BatchCommandsEmptyResponse;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_server::listen::LivePermissions;
use tokio::runtime::Handle;

use crate::config::StoreLimitsConfig;
use crate::core::execution::change_feed::{ChangeFeeds, FeedLimits};
use crate::core::execution::result::RequestOutput;
use crate::core::execution::txn_scheduler::TxnRuntime;
use crate::core::request::access::after_revocation;
use crate::core::request::{route, to_wire};
use crate::core::state::placement_time::PlacementTime;
use crate::core::{ReadPath, RegionDirectory, RegionError};
use crate::shell::cluster::raft::Raft;
use crate::shell::cluster::services::ClusterServices;
use crate::shell::in_flight::budget::{InFlight, ResponseQuota};
use crate::shell::in_flight::response_accounting;
use crate::shell::in_flight::timeline::Timeline;
use crate::shell::in_flight::token::{RequestToken, WaitOutcome};
use crate::shell::process::fatal::FatalErrors;
use crate::shell::process::metrics::StoreMetrics;

pub(crate) use self::change_feed::{FeedGateway, FeedSourceService};
pub(crate) use self::delivery::Delivery;
pub(crate) use self::forward::StoreForwarding;
pub(crate) use self::readers::Readers;
#[cfg(test)]
pub(crate) use self::stream::BatchStream;
pub(crate) use self::tikv::TikvService;

use self::disk_latency::DiskLatency;
use self::dispatch::RequestProgress;
use self::limits::RequestLimits;
use self::logged_key::LoggedKey;
use self::placement_calls::PlacementCalls;
use self::slow_log::{RequestSummary, SlowLog};
use self::txn_runner::TxnWaker;
use self::watchers::Watchers;
use crate::shell::in_flight::token::Inbox;

/// Handles client requests. Shared by all connections of a store.
pub(crate) struct RequestHandler {
    reads: ReadPath,
    transactions: TxnRuntime<TxnWaker>,
    cluster: Arc<dyn ClusterServices>,
    placement_calls: PlacementCalls,
    directory: Arc<RegionDirectory>,
    raft: Arc<dyn Raft>,
    budget: Arc<InFlight>,
    metrics: Arc<StoreMetrics>,
    time: Arc<PlacementTime>,
    fatal: FatalErrors,
    pub(crate) limits: RequestLimits,
    pub(crate) slow_log: SlowLog,
    runtime: Handle,
    watchers: Watchers,
    pub(crate) feeds: ChangeFeeds,
    disk_latency: DiskLatency,
    pub(crate) readers: Arc<Readers>,
    shutdown_mode: AtomicU8,
    /// The result queues of open `BatchCommands` streams, used to wake them when the store stops.
    inboxes: Mutex<Vec<Weak<Inbox>>>,
}

/// Selects the batched streams that the store closes during shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamShutdown {
    /// None: the store is serving.
    Never = 0,
    /// Streams that have been idle for a moment. Active clients are redirected to the new leaders.
    Idle = 1,
    /// All streams: no further request is read.
    All = 2,
}

/// The dependencies of [`RequestHandler`].
pub(crate) struct HandlerDeps {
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
    pub(crate) fatal: FatalErrors,
    /// The request limits.
    pub(crate) limits: StoreLimitsConfig,
    /// Calls to placement and to other stores.
    pub(crate) cluster: Arc<dyn ClusterServices>,
    /// The network runtime, for spawned tasks. Scans and disk reads use its blocking threads.
    pub(crate) runtime: Handle,
}

impl RequestHandler {
    /// Creates the handler from its dependencies.
    pub(crate) fn new(deps: HandlerDeps) -> Arc<Self> {
        let HandlerDeps { directory, engine, raft, metrics, time, fatal, limits, runtime, .. } =
            deps;
        let reads = ReadPath::new(Arc::clone(&directory), Arc::clone(&engine));
        let concurrency = Arc::clone(reads.concurrency());
        let feed_limits = FeedLimits {
            index_bytes: limits.feed_index_bytes(),
            scan_bytes: change_feed::SCAN_BYTES,
        };
        Arc::new(Self {
            reads,
            feeds: ChangeFeeds::new(Arc::clone(&directory), Arc::clone(&engine), feed_limits),
            transactions: TxnRuntime::new(Arc::clone(&directory), engine, concurrency),
            cluster: deps.cluster,
            placement_calls: PlacementCalls::default(),
            directory,
            raft,
            budget: InFlight::new(limits.requests, limits.write_bytes, limits.answer_bytes),
            metrics,
            time,
            fatal,
            watchers: Watchers::new(limits.requests),
            disk_latency: DiskLatency::default(),
            readers: Arc::new(Readers::new(&limits)),
            limits: RequestLimits::new(&limits),
            slow_log: SlowLog::disabled(),
            runtime,
            shutdown_mode: AtomicU8::new(StreamShutdown::Never as u8),
            inboxes: Mutex::new(Vec::new()),
        })
    }

    /// Returns the state that all transactional requests share.
    pub(crate) fn transactions(&self) -> &TxnRuntime<TxnWaker> {
        &self.transactions
    }

    /// Returns the regions on this store.
    pub(crate) fn directory(&self) -> &Arc<RegionDirectory> {
        &self.directory
    }

    /// Returns the budget of in-flight requests and response memory.
    pub(crate) fn budget(&self) -> &Arc<InFlight> {
        &self.budget
    }

    /// Starts closing the streams that `shutdown_mode` selects. Each first completes its pending
    /// requests.
    pub(crate) fn close_streams(&self, shutdown_mode: StreamShutdown) {
        self.shutdown_mode.store(shutdown_mode as u8, Ordering::Release);
        for inbox in self.inboxes.lock().iter().filter_map(Weak::upgrade) {
            inbox.wake();
        }
    }

    fn shutdown_mode(&self) -> StreamShutdown {
        match self.shutdown_mode.load(Ordering::Acquire) {
            0 => StreamShutdown::Never,
            1 => StreamShutdown::Idle,
            // Only 0, 1 and 2 are ever stored.
            _ => StreamShutdown::All,
        }
    }

    fn new_inbox(&self) -> Arc<Inbox> {
        let inbox = Arc::new(Inbox::default());
        let mut inboxes = self.inboxes.lock();
        if inboxes.len() == inboxes.capacity() {
            // Prune closed streams, which keeps the list within twice the peak number of open ones.
            inboxes.retain(|inbox| inbox.strong_count() > 0);
        }
        inboxes.push(Arc::downgrade(&inbox));
        inbox
    }

    /// Calls [`Self::serve_unary`] as if from a new connection.
    #[cfg(test)]
    async fn call(self: &Arc<Self>, request: RequestCmd) -> ResponseCmd {
        self.serve_unary(&self.budget.quota(None), None, request).await
    }

    /// Serves one unary call until it completes or times out.
    async fn serve_unary(
        self: &Arc<Self>,
        quota: &ResponseQuota,
        mut permissions: Option<&mut LivePermissions>,
        request: RequestCmd,
    ) -> ResponseCmd {
        let start = clock::now();
        let revocations = permissions.as_mut().map_or(0, |permissions| permissions.revocations());
        let is_raw_v2 = route::is_raw_v2(&request);
        let (key, mut timeline) = (LoggedKey::of(&request), Timeline::new(start));
        let Some((kind, mut progress)) = self.begin(request, permissions.as_deref_mut(), start)
        else {
            // Only batched streams carry empty or unsupported requests.
            return ResponseCmd::Empty(BatchCommandsEmptyResponse::default());
        };
        let (mut deadline, mut has_reservation) = (None, false);
        let (mut streamed, mut last_region) = (None, RegionId(0));
        let (mut result, at) = loop {
            let (region, op) = match progress {
                RequestProgress::Done(result, at) => break (result, at),
                RequestProgress::Pending(region, op) => (region, op),
                RequestProgress::Streamed(response) => {
                    streamed = Some(response);
                    break (Ok(RequestOutput::Done), Some(clock::now()));
                }
            };
            last_region = region;
            if deadline.is_none()
                && !self.budget.has_capacity(usize::MAX)
                && !self.budget.has_headroom(op.bytes())
            {
                let busy =
                    RegionError::Busy("too many in-flight requests on this store; retry later");
                break (Err(busy.into()), None);
            }
            let until = tokio::time::Instant::now() + self.limits.timeout();
            let until = *deadline.get_or_insert(until);
            let (token, receiver) = RequestToken::for_call(self.budget.take_for(&op), timeline);
            self.dispatch(region, op, token, Some(quota));
            let outcome;
            (outcome, timeline) = match tokio::time::timeout_at(until, receiver).await {
                Ok(Ok(completion)) => completion,
                Ok(Err(_)) | Err(_) => (WaitOutcome::Lost, Timeline::unknown(start)),
            };
            has_reservation = matches!(outcome, WaitOutcome::Completed(_));
            progress = self.resume(kind, region, outcome, &mut timeline);
        };
        if permissions.as_mut().is_some_and(|it| it.revocations() != revocations) {
            result = after_revocation(kind, result);
        }
        if !has_reservation {
            self.budget.charge(&mut result, quota);
        }
        let summary = RequestSummary { kind, region: last_region, key, arrival: start };
        let caller = permissions.as_ref().map(|it| &it.caller);
        self.record_completion(&summary, caller, &result, &timeline, at);
        if let Some(response) = streamed.filter(|_| result.is_ok()) {
            response.send(None);
            // The client gets the streamed response instead of this placeholder. The placeholder is
            // an error, so it cannot be mistaken for the result.
            result = Err(RegionError::Busy("failed to stream a large response").into());
        }
        let mut response = to_wire(kind, result);
        if is_raw_v2 {
            route::round_raw_error(&mut response);
        }
        response_accounting::within_limit(kind, last_region, response)
    }
}

#[cfg(test)]
mod disk_tests;
#[cfg(test)]
mod limits_tests;
#[cfg(test)]
mod slow_client_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod throttle_tests;
#[cfg(test)]
mod tombstone_tests;
#[cfg(test)]
mod transactions_tests;
#[cfg(test)]
mod write_delay_tests;
