//! A `BatchCommands` stream: the hot path for client requests.
//!
//! One [`BatchStream`] handles both directions: when it is polled for the next outgoing message, it
//! also reads the incoming ones. There is no task or channel in between. A request is decoded and
//! started on the network thread, and lease reads complete in the same poll. All other requests
//! wait in a slot table until their result arrives in the stream's [`Inbox`].
//!
//! An outgoing message carries all responses that are ready at the time of the poll, and never
//! waits for more. A message without responses tells the SDK that its writes are waiting for their
//! turn, so that it does not resend them. A request that the client cancels is refused if it still
//! waits for its turn.
//!
//! Limits:
//! * While too many requests are in flight ([`InFlight`](crate::shell::in_flight::budget::InFlight)),
//!   the stream is not read, so HTTP/2 flow control applies backpressure. Decoded requests count
//!   even before they start.
//! * A stream that has run scans for [`SCAN_SLICE`] yields, because its thread also carries the
//!   heartbeats between stores.
//! * An outgoing message stays within the size that all clients can decode ([`MAX_ANSWER_BYTES`]).
//!   A single response that is larger gets a message of its own.
//! * Reads on blocking threads share their connection's response quota ([`ResponseQuota`]), so
//!   responses cannot pile up for a client that does not read.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::Stream;
use prost::Message;
use quorate_consensus::shell::clock;
use quorate_consensus::time::Instant;
use quorate_proto::RegionId;
use quorate_proto::limits::MAX_ANSWER_BYTES;
use quorate_proto::wire::tikvpb::batch_commands_request::Request;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::Response as WireResponse;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::wire::tikvpb::{
    BatchCommandsEmptyRequest, BatchCommandsEmptyResponse, BatchCommandsRequest,
    BatchCommandsResponse,
};
use quorate_server::listen::LivePermissions;
use slotmap::SlotMap;
use tonic::Status;

use super::dispatch::RequestProgress;
use super::logged_key::LoggedKey;
use super::slow_log::RequestSummary;
use super::throttle::StreamThrottle;
use super::{RequestHandler, StreamShutdown};
use crate::core::execution::result::RequestOutput;
use crate::core::request::access::after_revocation;
use crate::core::request::{refuse_unsupported, route, to_wire};
use crate::shell::in_flight::budget::{RequestPermit, ResponseQuota};
use crate::shell::in_flight::response_accounting;
use crate::shell::in_flight::timeline::Timeline;
use crate::shell::in_flight::token::{Completion, Inbox, RequestToken, SlotId, WaitOutcome};

/// An outgoing message is sent as soon as it has this many bytes.
const FLUSH_BYTES: usize = 256 * 1024;
/// An outgoing message is sent as soon as it has this many responses.
const FLUSH_RESPONSES: usize = 1_024;

/// Upper bound on the framing bytes of one response in a message.
const OVERHEAD: usize = 32;

/// During shutdown, a stream is closed after it has been idle for this long.
const LINGER: Duration = Duration::from_millis(100);

/// The longest interval between checks of the pending requests.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The time for which a stream may run scans on the network thread before it yields.
const SCAN_SLICE: Duration = Duration::from_millis(2);
/// A slice has at least this many scans, so that their responses can still share a message.
const MIN_SLICE_SCANS: u32 = 4;

/// The incoming messages.
type Inbound = Pin<Box<dyn Stream<Item = Result<BatchCommandsRequest, Status>> + Send>>;

/// A request that waits for its result.
#[derive(Debug, Clone, Copy)]
struct WaitingRequest {
    /// The id that the client assigned.
    request_id: u64,
    summary: RequestSummary,
    /// The number of permission revocations before the request was authorized. If it has changed on
    /// completion, the caller may have lost its permission meanwhile.
    revocations: u64,
    /// True for a raw API V2 client, whose region errors need memcomparable region boundaries.
    is_raw_v2: bool,
}

/// Both directions of one `BatchCommands` stream.
pub(crate) struct BatchStream {
    handler: Arc<RequestHandler>,
    inbound: Option<Inbound>,
    /// The requests of the current incoming message that have not started yet.
    requests: std::vec::IntoIter<Request>,
    /// The ids of `requests`.
    request_ids: std::vec::IntoIter<u64>,
    /// Counts `requests` against the budget.
    unstarted_permit: Option<RequestPermit>,
    /// The pending requests. A result that arrives after its request has timed out finds no entry,
    /// even if the slot has been reused.
    slots: SlotMap<SlotId, WaitingRequest>,
    inbox: Arc<Inbox>,
    outcomes: VecDeque<(SlotId, Completion)>,
    /// The connection's response memory quota.
    quota: ResponseQuota,
    permissions: Option<LivePermissions>,
    throttle: Option<StreamThrottle>,
    /// Responses that did not fit into the last message. Bounded by the number of slots.
    overflow: VecDeque<(u64, Option<ResponseCmd>)>,
    /// The timer of the next check for timed-out requests; `timer_armed` is true while it is set.
    deadline: Pin<Box<tokio::time::Sleep>>,
    timer_armed: bool,
    /// Whether the client is to be told that its writes are waiting.
    owes_notice: bool,
    /// Whether results have filled the last message, so that the next poll reads requests first.
    /// Otherwise requests and cancellations would grow stale in the transport while results keep
    /// arriving.
    is_input_due: bool,
    /// The number and the duration of the scans since the stream last yielded.
    slice: (u32, Duration),
    /// A task that ends once the runtime has polled its sockets and timers. Returning `Pending` once
    /// is not enough: tonic then sends what it has buffered, and polls again.
    yielding: Option<tokio::task::JoinHandle<()>>,
    /// The idle timer that closes the stream during shutdown.
    linger_timer: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl BatchStream {
    /// Creates a stream that serves `inbound`. Needs a Tokio runtime for its timer.
    pub(crate) fn new(
        handler: Arc<RequestHandler>,
        inbound: impl Stream<Item = Result<BatchCommandsRequest, Status>> + Send + 'static,
    ) -> Self {
        handler.metrics.streams.increment();
        let (inbox, quota) = (handler.new_inbox(), handler.budget.quota(None));
        Self {
            handler,
            inbound: Some(Box::pin(inbound)),
            requests: Vec::new().into_iter(),
            request_ids: Vec::new().into_iter(),
            unstarted_permit: None,
            slots: SlotMap::with_key(),
            inbox,
            outcomes: VecDeque::new(),
            quota,
            permissions: None,
            throttle: None,
            overflow: VecDeque::new(),
            deadline: Box::pin(tokio::time::sleep(Duration::ZERO)),
            timer_armed: false,
            owes_notice: false,
            is_input_due: false,
            slice: Default::default(),
            yielding: None,
            linger_timer: None,
        }
    }

    /// Sets the response quota to that of the stream's connection.
    pub(crate) fn with_quota(mut self, quota: ResponseQuota) -> Self {
        self.quota = quota;
        self
    }

    /// Authorizes each request against the caller's permissions.
    pub(crate) fn with_permissions(mut self, permissions: LivePermissions) -> Self {
        self.permissions = Some(permissions);
        self
    }

    /// Limits the stream to `percent` of the cores, if given, while foreground requests are served.
    pub(crate) fn with_background_share(mut self, percent: Option<u8>) -> Self {
        self.throttle = percent.map(|percent| StreamThrottle::new(&self.handler, percent));
        self
    }

    /// Resumes the requests whose results have arrived, and adds their responses to `out`.
    fn resume_completed(&mut self, cx: &mut Context<'_>, out: &mut OutgoingBatch) {
        if self.outcomes.is_empty() {
            self.inbox.take(&mut self.outcomes, cx.waker());
        }
        while out.has_capacity() {
            let Some((slot, completion)) = self.outcomes.pop_front() else { return };
            let Some(waiting) = self.slots.remove(slot) else { continue };
            self.resume(&waiting, completion, out);
        }
    }

    fn resume(
        &mut self,
        waiting: &WaitingRequest,
        (outcome, mut timeline): Completion,
        out: &mut OutgoingBatch,
    ) {
        let RequestSummary { kind, region, .. } = waiting.summary;
        let progress = self.handler.resume(kind, region, outcome, &mut timeline);
        self.handle_progress(waiting, &timeline, progress, out);
    }

    /// Adds a completed request's response to `out`, or dispatches a request that has to wait.
    fn handle_progress(
        &mut self,
        waiting: &WaitingRequest,
        timeline: &Timeline,
        progress: RequestProgress,
        out: &mut OutgoingBatch,
    ) {
        match progress {
            RequestProgress::Done(mut result, at) => {
                if self
                    .permissions
                    .as_mut()
                    .is_some_and(|it| it.revocations() != waiting.revocations)
                {
                    result = after_revocation(waiting.summary.kind, result);
                }
                let caller = self.permissions.as_ref().map(|it| &it.caller);
                self.handler.record_completion(&waiting.summary, caller, &result, timeline, at);
                let mut response = to_wire(waiting.summary.kind, result);
                if waiting.is_raw_v2 {
                    route::round_raw_error(&mut response);
                }
                let response = response_accounting::within_limit(
                    waiting.summary.kind,
                    waiting.summary.region,
                    response,
                );
                self.put(out, waiting.request_id, Some(response));
            }
            RequestProgress::Streamed(response) => {
                let (mut result, now) = (Ok(RequestOutput::Done), clock::now());
                if self
                    .permissions
                    .as_mut()
                    .is_some_and(|it| it.revocations() != waiting.revocations)
                {
                    result = after_revocation(waiting.summary.kind, result);
                }
                if result.is_err() {
                    return self.handle_progress(
                        waiting,
                        timeline,
                        RequestProgress::Done(result, Some(now)),
                        out,
                    );
                }
                let caller = self.permissions.as_ref().map(|it| &it.caller);
                self.handler.record_completion(
                    &waiting.summary,
                    caller,
                    &result,
                    timeline,
                    Some(now),
                );
                response.send(Some(waiting.request_id));
            }
            RequestProgress::Pending(region, op) => {
                let summary = RequestSummary { region, ..waiting.summary };
                let slot = self.slots.insert(WaitingRequest { summary, ..*waiting });
                let permit = self.handler.budget.take_for(&op);
                let token = RequestToken::for_stream(&self.inbox, slot, permit, *timeline);
                self.handler.dispatch(region, op, token, Some(&self.quota));
            }
        }
    }

    /// Adds a response to `out`, or keeps it for the next message if it does not fit.
    fn put(&mut self, out: &mut OutgoingBatch, request_id: u64, response: Option<ResponseCmd>) {
        self.overflow.extend(out.push(request_id, response));
    }

    /// Starts the decoded requests. Returns false if a limit keeps further requests from starting.
    fn begin(&mut self, out: &mut OutgoingBatch) -> bool {
        let mut now = None;
        loop {
            let (in_flight, budget) = (self.slots.len(), &self.handler.budget);
            let next_bytes = || self.requests.as_slice().first().map_or(0, Request::encoded_len);
            if !out.has_capacity()
                || self.yielding.is_some()
                || in_flight >= self.handler.limits.per_stream()
                || !(budget.has_capacity(in_flight) || budget.has_headroom(next_bytes()))
            {
                self.charge_unstarted();
                return false;
            }
            let next = self.requests.next().zip(self.request_ids.next());
            let Some((request, request_id)) = next else {
                self.unstarted_permit = None;
                return true;
            };
            // Read the clock once for all requests that arrived together.
            let now = *now.get_or_insert_with(clock::now);
            let is_scan = matches!(
                request.cmd,
                Some(RequestCmd::RawScan(_) | RequestCmd::RawBatchScan(_) | RequestCmd::Scan(_))
            );
            let scan_start = is_scan.then(clock::now);
            self.start_request(request, request_id, now, out);
            if let Some(start) = scan_start {
                self.charge_scan(clock::now().since(start));
            }
        }
    }

    fn charge_scan(&mut self, took: Duration) {
        self.slice = (self.slice.0 + 1, self.slice.1 + took);
        if self.slice.0 >= MIN_SLICE_SCANS && self.slice.1 >= SCAN_SLICE {
            self.slice = Default::default();
            self.yielding = Some(self.handler.runtime.spawn(tokio::task::yield_now()));
        }
    }

    /// Counts the decoded requests against the budget until all of them have started, because the
    /// requests that still wait may use much more memory than the started ones.
    fn charge_unstarted(&mut self) {
        let rest = self.requests.as_slice();
        if self.unstarted_permit.is_none() && !rest.is_empty() {
            let bytes = rest.iter().map(Request::encoded_len).sum();
            self.unstarted_permit = Some(self.handler.budget.take(bytes));
        }
    }

    fn start_request(
        &mut self,
        request: Request,
        request_id: u64,
        now: Instant,
        out: &mut OutgoingBatch,
    ) {
        // A keepalive or an unsupported command gets a response of the same kind. An unknown
        // command gets an empty response.
        let echo = match &request.cmd {
            Some(RequestCmd::Empty(BatchCommandsEmptyRequest { test_id, .. })) => {
                Some(ResponseCmd::Empty(BatchCommandsEmptyResponse { test_id: *test_id }))
            }
            Some(cmd) => refuse_unsupported(cmd),
            None => None,
        };
        let revocations = self.permissions.as_mut().map_or(0, LivePermissions::revocations);
        let Some(cmd) = request.cmd else { return self.put(out, request_id, echo) };
        let (is_raw_v2, key) = (route::is_raw_v2(&cmd), LoggedKey::of(&cmd));
        match self.handler.begin(cmd, self.permissions.as_mut(), now) {
            Some((kind, progress)) => {
                let summary = RequestSummary { kind, region: RegionId(0), key, arrival: now };
                let waiting = WaitingRequest { request_id, summary, revocations, is_raw_v2 };
                self.handle_progress(&waiting, &Timeline::new(now), progress, out);
            }
            None => self.put(out, request_id, echo),
        }
    }

    /// Reads the next incoming message. Returns true if there was one.
    fn receive(&mut self, cx: &mut Context<'_>) -> Result<bool, Status> {
        match self.handler.shutdown_mode() {
            StreamShutdown::Never => {}
            // Stop throttling, or a client with unread requests would appear idle.
            StreamShutdown::Idle => self.throttle = None,
            StreamShutdown::All => self.inbound = None,
        }
        let Some(inbound) = self.inbound.as_mut() else { return Ok(false) };
        if self.throttle.as_mut().is_some_and(|throttle| throttle.poll_ready(cx).is_pending()) {
            return Ok(false);
        }
        match inbound.as_mut().poll_next(cx) {
            Poll::Pending => Ok(false),
            Poll::Ready(None) => {
                self.inbound = None;
                Ok(false)
            }
            Poll::Ready(Some(Err(status))) => {
                self.inbound = None;
                Err(status)
            }
            Poll::Ready(Some(Ok(message))) => {
                self.linger_timer = None;
                self.handler.metrics.batches_in.add(1);
                if message.requests.len() != message.request_ids.len() {
                    self.inbound = None;
                    return Err(Status::invalid_argument(format!(
                        "{} requests with {} request_ids: send one id for each request",
                        message.requests.len(),
                        message.request_ids.len()
                    )));
                }
                self.cancel(message.cancelled_ids);
                if !message.requests.is_empty() {
                    self.throttle.iter_mut().for_each(StreamThrottle::on_request);
                }
                self.requests = message.requests.into_iter();
                self.request_ids = message.request_ids.into_iter();
                Ok(true)
            }
        }
    }

    /// Marks the pending requests with these ids as abandoned.
    fn cancel(&self, mut request_ids: Vec<u64>) {
        if request_ids.is_empty() {
            return;
        }
        request_ids.sort_unstable();
        let named =
            self.slots.iter().filter(|(_, it)| request_ids.binary_search(&it.request_id).is_ok());
        let mut cancelled = self.inbox.cancelled.lock();
        cancelled.retain(|slot| self.slots.contains_key(*slot));
        cancelled.extend(named.map(|(slot, _)| slot));
    }

    /// Returns true if the store is stopping and the client has been idle for [`LINGER`].
    ///
    /// Closing a stream while requests are in transit would leave their outcome unknown to the
    /// client. A client that has been redirected to the new leaders soon becomes idle.
    fn is_idle_during_shutdown(&mut self, cx: &mut Context<'_>) -> bool {
        if self.handler.shutdown_mode() == StreamShutdown::Never {
            return false;
        }
        let linger = self.linger_timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(LINGER)));
        linger.as_mut().poll(cx).is_ready()
    }

    /// Fails the requests that have timed out. Checks at least eight times per timeout period.
    fn expire(&mut self, cx: &mut Context<'_>, out: &mut OutgoingBatch) {
        let timeout = self.handler.limits.timeout();
        // The stream is not polled while a large response is sent. Requests whose results have
        // arrived meanwhile must not time out.
        while !self.slots.is_empty() && self.outcomes.is_empty() {
            if !self.timer_armed {
                let next = tokio::time::Instant::now() + CHECK_INTERVAL.min(timeout / 8);
                self.deadline.as_mut().reset(next);
                self.timer_armed = true;
            }
            if self.deadline.as_mut().poll(cx).is_pending() {
                return;
            }
            self.timer_armed = false;
            let (now, mut expired) = (clock::now(), Vec::new());
            let sdk = self.quota.outbox().map(|it| &it.origin).filter(|origin| origin.is_sdk);
            let writes = &self.handler.budget.writes;
            self.owes_notice =
                sdk.is_some_and(|it| writes.lock().is_moving_for(&it.id().connection, now));
            self.slots.retain(|_, waiting| {
                let is_expired = now.since(waiting.summary.arrival) >= timeout;
                expired.extend(is_expired.then_some(*waiting));
                !is_expired
            });
            for waiting in expired {
                let timeline = Timeline::unknown(waiting.summary.arrival);
                self.resume(&waiting, (WaitOutcome::Lost, timeline), out);
            }
        }
    }
}

impl Stream for BatchStream {
    type Item = Result<BatchCommandsResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if let Some(task) = &mut this.yielding {
            _ = ready!(Pin::new(task).poll(cx));
            this.yielding = None;
        }
        if std::mem::take(&mut this.owes_notice) {
            return Poll::Ready(Some(Ok(BatchCommandsResponse::default())));
        }
        let mut out = OutgoingBatch::default();
        while out.has_capacity() {
            let Some((request_id, response)) = this.overflow.pop_front() else { break };
            this.put(&mut out, request_id, response);
        }
        while this.is_input_due && this.begin(&mut out) && this.receive(cx)? {}
        let had_capacity = out.has_capacity();
        this.resume_completed(cx, &mut out);
        this.is_input_due = had_capacity && !out.has_capacity();
        this.expire(cx, &mut out);
        loop {
            this.resume_completed(cx, &mut out);
            if !this.begin(&mut out) || !this.receive(cx)? {
                break;
            }
        }
        // Arm the timer for the requests that have just started.
        this.expire(cx, &mut out);
        if !out.is_empty() {
            this.handler.metrics.batches_out.add(1);
            if let Some(throttle) = &mut this.throttle {
                let more = !this.slots.is_empty() || this.requests.len() > 0;
                throttle.on_responses(&this.handler, out.message.request_ids.len(), more);
            }
            return Poll::Ready(Some(Ok(out.message)));
        }
        if this.owes_notice || this.yielding.is_some() {
            cx.waker().wake_by_ref();
        }
        if !this.slots.is_empty() || this.requests.len() > 0 {
            return Poll::Pending;
        }
        if this.inbound.is_none() || this.is_idle_during_shutdown(cx) {
            Poll::Ready(None)
        } else {
            Poll::Pending
        }
    }
}

impl Drop for BatchStream {
    fn drop(&mut self) {
        self.inbox.close();
        self.handler.metrics.streams.decrement();
    }
}

/// The outgoing message that is being built.
#[derive(Default)]
struct OutgoingBatch {
    message: BatchCommandsResponse,
    bytes: usize,
}

impl OutgoingBatch {
    fn is_empty(&self) -> bool {
        self.message.request_ids.is_empty()
    }

    fn has_capacity(&self) -> bool {
        self.bytes < FLUSH_BYTES && self.message.request_ids.len() < FLUSH_RESPONSES
    }

    /// Adds a response, or returns it if the message would exceed the size that all clients can
    /// decode. The first response is always added, even if it exceeds that size;
    /// [`response_accounting::within_limit`] keeps it within the transport's higher limit.
    fn push(
        &mut self,
        request_id: u64,
        response: Option<ResponseCmd>,
    ) -> Option<(u64, Option<ResponseCmd>)> {
        let bytes = OVERHEAD + response.as_ref().map_or(0, ResponseCmd::encoded_len);
        if !self.is_empty() && self.bytes + bytes > MAX_ANSWER_BYTES {
            self.bytes = MAX_ANSWER_BYTES;
            return Some((request_id, response));
        }
        self.bytes += bytes;
        self.message.request_ids.push(request_id);
        self.message.responses.push(WireResponse { cmd: response });
        None
    }
}
