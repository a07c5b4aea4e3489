//! Serving clients: from a request on the wire to its answer.
//!
//! * [`service`]: the gRPC methods; [`stream`]: batched streams, the hot path; [`throttle`]: those
//!   of background clients.
//! * [`steps`]: carries out what [`core::serving`](crate::core::serving) decides, as far as a request
//!   gets in one thread.
//! * [`transactions`]: carries out the steps of [`core::transacting`](crate::core::transacting).
//! * [`watchers`]: requests that wait for changes.
//! * [`elsewhere`]: reading outside of the network thread; [`disk`]: when that is a help.
//! * [`streamed`]: responses of any size, read while they are sent; [`delivery`]: the response body
//!   that sends them.
//! * [`forward`]: calls that a client addresses to another store.
//! * [`token`]: how the answer of a request that had to wait finds its way back; [`slots`]: what
//!   waits on one stream.
//! * [`routes`]: calls to placement that requests cause.
//! * [`reply`]: how answers are counted, and the room that they take.
//!
//! Every request is answered: by the state machine, by raft, by its deadline, or, where its group
//! goes away, by the [`RequestToken`] that is dropped. Its answer says one of three things: done,
//! certainly not done, or (`stale_command`) that nobody can say.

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
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as Asked;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as Response;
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

/// What serving a request needs.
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
    /// Places for scans outside of the network thread, so that they do not take those of others.
    scans: Arc<Semaphore>,
    /// Permits to measure a streamed response. That takes long, so other scans do not queue behind it.
    measurements: Arc<Semaphore>,
    /// Places for reads of keys there.
    disk_reads: Arc<Semaphore>,
    ending: AtomicU8,
    /// Of the streams that are open, to wake them when the store stops.
    inboxes: Mutex<Vec<Weak<Inbox>>>,
}

/// Which batched streams end by themselves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamEnding {
    /// None: the store serves.
    Never = 0,
    /// Those whose client has been quiet for a moment. The others are told where to go.
    Quiet = 1,
    /// All of them: no further request is read.
    All = 2,
}

/// What serving is put together from.
pub(crate) struct Parts {
    /// The regions.
    pub(crate) directory: Arc<RegionDirectory>,
    /// Where reads look.
    pub(crate) engine: Arc<dyn Engine>,
    /// Where writes go.
    pub(crate) raft: Arc<dyn Raft>,
    /// What is counted.
    pub(crate) metrics: Arc<StoreMetrics>,
    /// What goes on commands.
    pub(crate) time: Arc<PlacementTime>,
    /// Who hears of a broken engine.
    pub(crate) fatal: Fatal,
    /// The bounds.
    pub(crate) limits: StoreLimitsConfig,
    /// Whom transactions ask.
    pub(crate) cluster: Arc<dyn ClusterServices>,
    /// Runs scans, and what waits for the disk, on its blocking threads.
    pub(crate) blocking: Handle,
}

impl Serving {
    /// Puts it together.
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

    /// The regions.
    pub(crate) fn directory(&self) -> &Arc<RegionDirectory> {
        &self.directory
    }

    /// What waits for an answer.
    pub(crate) fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    /// Streams end from now on: those that are quiet, or all once what they have is answered.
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
            // Only those of open streams are kept: as many as there are, twice over at most.
            inboxes.retain(|inbox| inbox.strong_count() > 0);
        }
        inboxes.push(Arc::downgrade(&inbox));
        inbox
    }

    /// [`Self::call_from`] a connection of its own.
    #[cfg(test)]
    async fn call(self: &Arc<Self>, asked: Asked) -> Response {
        self.call_from(&self.budget.lines(None), None, asked).await
    }

    /// Serves one call of a connection from beginning to end, or until its deadline.
    async fn call_from(
        self: &Arc<Self>,
        lines: &AnswerPlaces,
        mut from: Option<&mut LivePermissions>,
        asked: Asked,
    ) -> Response {
        let since = clock::now();
        let revocations = from.as_mut().map_or(0, |from| from.revocations());
        let is_raw_v2 = route::is_raw_v2(&asked);
        let Some((kind, mut progress)) = self.begin(asked, from.as_deref_mut(), since) else {
            // A call always asks for something.
            return Response::Empty(BatchCommandsEmptyResponse::default());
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
                let busy = RegionError::Busy("too many requests are under way on this store");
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
            // The outbox drops this stand-in. It is an error so that it could never pass for the result.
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
