//! A lane is one connection to a store, with one `BatchCommands` stream.
//!
//! All callers share one queue ([`queue::LaneQueue`]), whose lock is held for tens of nanoseconds.
//! The connection's own task polls the outgoing half ([`outbound`]), which batches all queued
//! requests into one message. It never delays a message to fill it, except that it yields once to
//! other runnable tasks if there are several callers. One task ([`drive`]) handles responses and
//! deadlines. Requests have no timers of their own: expired ones are removed every
//! [`SWEEP_INTERVAL`]. A lane without requests has no timer at all.
//!
//! A lane lives as long as its connection. When the connection breaks, each request fails with an
//! [`Outcome`] that states whether it was sent, and the next request to that store opens a new
//! lane.
//!
//! If the store denies access to the stream, the pending requests fail without a retry.

use std::{
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use futures::{future::BoxFuture, task::AtomicWaker};
use parking_lot::Mutex;
use quorate_proto::StoreId;
use quorate_proto::limits::BACKGROUND_PERCENT;
use quorate_proto::wire::tikvpb::BatchCommandsResponse;
use quorate_proto::wire::tikvpb::batch_commands_request::Request;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::wire::tikvpb::tikv_client::TikvClient;
use tokio::{
    sync::{Notify, oneshot},
    time::{MissedTickBehavior, interval, timeout_at},
};
use tonic::{Code, Streaming};
use tracing::{debug, info};

use super::{command::StoreResponse, region_error::RegionError, stores::StoreDirectory};
use crate::{
    base::{error::RUNTIME_ENDED, options::ClientOptions},
    connection::{grpc::status_message, link::Link, path::PathHealth},
};

mod outbound;
mod queue;
#[cfg(test)]
mod tests;
mod transfer;

pub(crate) use self::queue::AttemptDeadline;
use self::queue::{LaneLimits, LaneRequest, NotQueued, SendState};
use self::transfer::TransferDetector;

/// Interval between checks for expired requests, and thus the precision of deadlines.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum bytes of requests per message. A single request may be larger.
const MESSAGE_BYTES: usize = 768 * 1024;
/// Maximum size of a message from a store, which may hold several maximum-size responses.
const DECODE_BYTES: usize = 128 * 1024 * 1024;

/// The result of sending a request.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The store responded.
    Response(StoreResponse),
    /// The request was certainly never sent.
    NotSent(Arc<str>),
    /// The request was sent, and the connection broke before the response arrived.
    Lost(Arc<str>),
    /// The deadline passed.
    Expired {
        /// True if the request had been sent.
        sent: bool,
    },
}

impl Outcome {
    /// Returns the outcome for a dropped reply channel, which happens only at runtime shutdown.
    pub(crate) fn runtime_ended() -> Self {
        Self::Lost(Arc::from(RUNTIME_ENDED))
    }
}

/// A request that could not be queued immediately.
pub(crate) enum DeferredRequest {
    /// The request cannot be retried, and the store may have failed while the lane was idle.
    Unconfirmed(Link, LaneRequest<Request, ReplySender>, oneshot::Receiver<Outcome>),
    /// The queue is full or closed.
    Refused(NotQueued<Request, ReplySender>, oneshot::Receiver<Outcome>),
}

type ReplySender = oneshot::Sender<Outcome>;

/// One batching connection to a store.
pub(crate) struct Lane {
    queue: Mutex<queue::LaneQueue<Request, ReplySender>>,
    /// Wakes the outgoing half.
    send_waker: AtomicWaker,
    /// Restarts the sweeps of an idle lane.
    sweep_wanted: Notify,
    /// Wakes callers that wait for space in a full queue.
    queue_space: Notify,
    /// The reason that the lane was closed.
    close_reason: OnceLock<Arc<str>>,
    /// The reason that the lane accepts no new requests. In-flight requests still complete.
    retire_reason: OnceLock<Arc<str>>,
    /// Number of messages received.
    messages_received: AtomicU64,
    /// The connection, once it is open.
    link: OnceLock<Link>,
    transfer: Mutex<TransferDetector>,
}

impl Lane {
    fn new(options: &ClientOptions, in_flight: usize) -> Self {
        let limits = LaneLimits {
            max_queued: options.max_queued.max(1),
            in_flight,
            max_batch_requests: options.batch_requests.max(1),
            bytes: MESSAGE_BYTES,
        };
        Self {
            queue: Mutex::new(queue::LaneQueue::new(limits)),
            send_waker: AtomicWaker::new(),
            sweep_wanted: Notify::new(),
            queue_space: Notify::new(),
            close_reason: OnceLock::new(),
            retire_reason: OnceLock::new(),
            messages_received: AtomicU64::new(0),
            link: OnceLock::new(),
            transfer: Mutex::default(),
        }
    }

    /// Opens a connection to `store` on the Tokio runtime of the `StoreDirectory`, with at most
    /// `in_flight` requests in flight. Requests can be queued before the connection is established.
    pub(crate) fn open(
        store: StoreId,
        in_flight: usize,
        directory: Arc<StoreDirectory>,
    ) -> Arc<Self> {
        let lane = Arc::new(Self::new(directory.options(), in_flight));
        let runtime = directory.runtime().clone();
        let guard = ShutdownGuard { lane: Arc::clone(&lane), is_armed: true };
        runtime.spawn(async move {
            drive(Arc::clone(&guard.lane), store, directory).await;
            guard.disarm();
        });
        lane
    }

    /// Queues a request of about `bytes` bytes. Its outcome arrives by `deadline`. A request that
    /// cannot be queued immediately is returned, to be passed to [`Self::send_later`].
    pub(crate) fn send(
        &self,
        command: RequestCmd,
        bytes: usize,
        deadline: AttemptDeadline,
    ) -> Result<oneshot::Receiver<Outcome>, Box<DeferredRequest>> {
        let (reply, outcome) = oneshot::channel();
        let command = Request { cmd: Some(command) };
        let request = LaneRequest { command, bytes, deadline, reply };
        if !deadline.allows_retry()
            && let Some(link) = self.link.get().filter(|link| link.is_stale())
        {
            return Err(Box::new(DeferredRequest::Unconfirmed(link.clone(), request, outcome)));
        }
        match self.push(request) {
            Ok(()) => Ok(outcome),
            Err(refused) => Err(Box::new(DeferredRequest::Refused(refused, outcome))),
        }
    }

    /// Runs the slow path of [`Self::send`]: probes the store first, or waits for space in the
    /// queue.
    pub(crate) fn send_later(&self, deferred: Box<DeferredRequest>) -> BoxFuture<'_, Outcome> {
        Box::pin(async move {
            let (mut refused, outcome) = match *deferred {
                DeferredRequest::Unconfirmed(link, request, outcome) => {
                    match timeout_at(request.deadline.attempt.into(), link.confirm()).await {
                        Ok(Ok(())) => {}
                        Ok(Err(why)) => return Outcome::NotSent(Arc::from(why)),
                        Err(_) => return Outcome::Expired { sent: false },
                    }
                    match self.push(request) {
                        Ok(()) => {
                            return outcome.await.unwrap_or_else(|_| Outcome::runtime_ended());
                        }
                        Err(refused) => (refused, outcome),
                    }
                }
                DeferredRequest::Refused(refused, outcome) => (refused, outcome),
            };
            loop {
                let call = match refused {
                    NotQueued::Closed(_) => return Outcome::NotSent(self.reason()),
                    NotQueued::Full(call) => call,
                };
                let deadline = call.deadline.attempt;
                let mut queue_space = pin!(self.queue_space.notified());
                queue_space.as_mut().enable();
                match self.push(call) {
                    Ok(()) => return outcome.await.unwrap_or_else(|_| Outcome::runtime_ended()),
                    Err(again) => refused = again,
                }
                let is_full = matches!(refused, NotQueued::Full(_));
                if is_full && timeout_at(deadline.into(), queue_space).await.is_err() {
                    return Outcome::Expired { sent: false };
                }
            }
        })
    }

    /// Stops accepting requests and fails all pending ones.
    pub(crate) fn close(&self, reason: &str) {
        let reason = self.close_reason.get_or_init(|| Arc::from(reason));
        let pending = self.queue.lock().close();
        self.fail_requests(pending, reason);
        self.send_waker.wake();
        self.sweep_wanted.notify_one();
    }

    /// Stops accepting requests and fails the unsent ones, so that they can be retried elsewhere.
    pub(crate) fn retire(&self, reason: &str) {
        let reason = self.retire_reason.get_or_init(|| Arc::from(reason));
        let queued = self.queue.lock().retire();
        self.fail_requests(queued, reason);
    }

    /// Fails the given requests and wakes the callers that wait for queue space.
    fn fail_requests(&self, callers: Vec<(ReplySender, SendState)>, reason: &Arc<str>) {
        for (reply, send_state) in callers {
            // The caller may have cancelled.
            let _ = reply.send(match send_state {
                SendState::NotSent => Outcome::NotSent(Arc::clone(reason)),
                SendState::Sent => Outcome::Lost(Arc::clone(reason)),
            });
        }
        self.queue_space.notify_waiters();
    }

    /// Returns true if the lane is closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.close_reason.get().is_some()
    }

    /// Waits until an idle lane gets a request or is closed, or its link becomes unusable.
    async fn until_sweep_wanted(&self, link: &Link) {
        tokio::select! {
            () = self.sweep_wanted.notified() => {}
            () = link.until(|state| !state.is_usable()) => {}
        }
        self.transfer.lock().skip_to(link.received());
    }

    /// Retires the lane if its link is unusable, and closes it after its last request.
    fn check_link(&self, store: StoreId, directory: &StoreDirectory) {
        let Some(link) = self.link.get() else { return };
        if link.take_upload_progress() {
            self.transfer.lock().extend(Instant::now());
        }
        let state = link.state();
        if state.health == PathHealth::Silent {
            if self.accepts_requests() {
                let why = format!("{store} does not respond, although its connection is open");
                info!(%store, "store is unresponsive; sending it no new requests");
                // Mark the store as down first, so that retries do not wait for a new connection.
                directory.record_failure(store, &why);
                self.retire(&why);
            }
            // Requests that cannot be retried stay pending, because the store may resume.
            let retryable = self.queue.lock().take_retryable();
            self.fail_requests(retryable, &self.reason());
        } else if state.is_retired {
            self.retire("the connection is being replaced");
        }
        if self.queue.lock().in_flight() > 0 {
            link.mark_used();
        } else if !self.accepts_requests() {
            self.close(&self.reason());
        }
    }

    /// Returns true unless the lane is closed or retired.
    pub(crate) fn accepts_requests(&self) -> bool {
        !self.is_closed() && self.retire_reason.get().is_none()
    }

    fn reason(&self) -> Arc<str> {
        let reason = self.close_reason.get().or(self.retire_reason.get());
        reason.cloned().unwrap_or_else(|| Arc::from("the connection is closed"))
    }

    #[allow(clippy::result_large_err)] // The error returns the rejected request.
    fn push(
        &self,
        call: LaneRequest<Request, ReplySender>,
    ) -> Result<(), NotQueued<Request, ReplySender>> {
        let was_empty = self.queue.lock().push(call)?;
        if was_empty {
            self.link.get().into_iter().for_each(Link::mark_used);
            self.send_waker.wake();
            self.sweep_wanted.notify_one();
        }
        Ok(())
    }

    /// Delivers each response in `message` to its caller.
    fn deliver(&self, message: BatchCommandsResponse) {
        self.messages_received.fetch_add(1, Ordering::Relaxed);
        if message.responses.is_empty() {
            // The store has queued this lane's writes, and its queue is moving.
            self.transfer.lock().extend(Instant::now());
        }
        let mut ready = Vec::with_capacity(message.responses.len());
        let can_send_more = {
            let mut queue = self.queue.lock();
            for (response, id) in message.responses.into_iter().zip(message.request_ids) {
                let response = response.cmd.map_or(StoreResponse::Unsupported, StoreResponse::from);
                if has_read_data(&response) {
                    queue.record_read(id);
                }
                ready.extend(queue.complete(id).map(|reply| (reply, response)));
            }
            queue.can_send()
        };
        for (reply, result) in ready {
            let _ = reply.send(Outcome::Response(result));
        }
        if can_send_more {
            self.send_waker.wake();
        }
    }

    /// Fails the requests whose deadline has passed, and tells the store of those and of cancelled
    /// ones.
    fn expire_requests(&self, now: Instant) {
        let received = self.link.get().map_or(0, Link::received);
        let mut transfer = self.transfer.lock();
        transfer.observe(received, self.messages_received.load(Ordering::Relaxed), now);
        let mut queue = self.queue.lock();
        queue.cancel(ReplySender::is_closed);
        let expired = queue.expire(now, transfer.is_active(now));
        let can_send = queue.can_send();
        drop((queue, transfer));
        if can_send {
            self.send_waker.wake();
        }
        if !expired.is_empty() {
            self.queue_space.notify_waiters();
        }
        for (reply, send_state) in expired {
            let _ = reply.send(Outcome::Expired { sent: send_state == SendState::Sent });
        }
    }

    /// Closes the lane of a server that has no such stream, and so executed none of the requests.
    /// Even a write that must not be repeated can then be sent to another store.
    fn close_as_unsent(&self, reason: &str) {
        let reason = self.close_reason.get_or_init(|| Arc::from(reason));
        let pending = self.queue.lock().close();
        let unsent = pending.into_iter().map(|(reply, _)| (reply, SendState::NotSent)).collect();
        self.fail_requests(unsent, reason);
        self.send_waker.wake();
    }

    /// Closes the lane and fails all pending requests permanently. The store denied access to the
    /// stream, so it executed none of them.
    fn deny(&self, reason: &str) {
        self.close_reason.get_or_init(|| Arc::from(reason));
        let pending = self.queue.lock().close();
        for (reply, _) in pending {
            let error = Box::new(RegionError::Permanent(reason.to_owned()));
            // The caller may have cancelled.
            let _ = reply.send(Outcome::Response(StoreResponse::Refused(error)));
        }
        self.queue_space.notify_waiters();
        self.send_waker.wake();
    }
}

/// Returns true for the result of a get, a batch get or a scan.
fn has_read_data(response: &StoreResponse) -> bool {
    match response {
        StoreResponse::Value(_) | StoreResponse::Pairs(_) => true,
        StoreResponse::Transactional(response) => {
            matches!(
                **response,
                ResponseCmd::Get(_) | ResponseCmd::BatchGet(_) | ResponseCmd::Scan(_)
            )
        }
        StoreResponse::Done
        | StoreResponse::Other(_)
        | StoreResponse::Unsupported
        | StoreResponse::Refused(_)
        | StoreResponse::Failed(_) => false,
    }
}

/// Closes a lane if the runtime drops its task, without which no request would expire.
struct ShutdownGuard {
    lane: Arc<Lane>,
    is_armed: bool,
}

impl ShutdownGuard {
    fn disarm(mut self) {
        self.is_armed = false;
    }
}

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        if self.is_armed {
            self.lane.close(RUNTIME_ENDED);
        }
    }
}

/// Connects a lane, then receives responses and expires requests until it closes.
async fn drive(lane: Arc<Lane>, store: StoreId, directory: Arc<StoreDirectory>) {
    let mut sweep = interval(SWEEP_INTERVAL);
    sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (link, mut stream) = {
        let mut opening = pin!(open(&lane, store, &directory));
        loop {
            tokio::select! {
                opened = &mut opening => match opened {
                    Ok(Some(opened)) => break opened,
                    Ok(None) => return,
                    Err(reason) => {
                        debug!(%store, %reason, "cannot open a stream");
                        directory.record_failure(store, &reason);
                        lane.close(&reason);
                        return;
                    }
                },
                _ = sweep.tick() => {
                    lane.check_link(store, &directory);
                    lane.expire_requests(Instant::now());
                    if lane.is_closed() {
                        return;
                    }
                }
            }
        }
    };
    directory.record_success(store);
    let mut is_idle = false;
    let reason = loop {
        tokio::select! {
            biased;
            message = stream.message() => match message {
                Ok(Some(message)) => lane.deliver(message),
                Ok(None) => break format!("{store} ended the stream"),
                Err(status) => break format!("connection to {store} lost: {}", status_message(&status)),
            },
            _ = sweep.tick(), if !is_idle => {
                lane.check_link(store, &directory);
                lane.expire_requests(Instant::now());
                if lane.is_closed() {
                    return;
                }
                is_idle = lane.queue.lock().is_empty();
            }
            () = lane.until_sweep_wanted(&link), if is_idle => {
                is_idle = false;
                sweep.reset();
            }
        }
    };
    info!(%store, %reason, "stream closed");
    lane.close(&reason);
    link.retire();
}

/// Connects and opens the stream. Returns `None` if the server rejects the stream, in which case
/// the lane is already closed.
async fn open(
    lane: &Arc<Lane>,
    store: StoreId,
    directory: &Arc<StoreDirectory>,
) -> Result<Option<(Link, Streaming<BatchCommandsResponse>)>, String> {
    let link = directory.dial_lane(store).await?;
    let link = lane.link.get_or_init(|| link).clone();
    let _pending = link.begin_call();
    let mut client = TikvClient::new(link.passive())
        .max_decoding_message_size(DECODE_BYTES)
        .max_encoding_message_size(DECODE_BYTES);
    let mut requests = tonic::Request::new(outbound::Outbound::new(Arc::clone(lane)));
    if let Some(percent) = directory.background_percent {
        requests.metadata_mut().insert(BACKGROUND_PERCENT, u32::from(percent).into());
    }
    match client.batch_commands(requests).await {
        Ok(response) => {
            let uptime = response.metadata().get(quorate_proto::identity::UPTIME_HEADER);
            let uptime_ms = uptime.and_then(|value| value.to_str().ok()?.parse().ok());
            directory.record_uptime(Duration::from_millis(uptime_ms.unwrap_or(0)));
            Ok(Some((link, response.into_inner())))
        }
        // The address may now belong to a server that is not a store.
        Err(status) if status.code() == Code::Unimplemented => {
            let reason = format!("{store} refused the stream: {}", status_message(&status));
            directory.record_failure(store, &reason);
            lane.close_as_unsent(&reason);
            Ok(None)
        }
        // `Unauthenticated` is retried: during a certificate rotation, another store may accept.
        Err(status) if status.code() == Code::PermissionDenied => {
            directory.record_success(store);
            lane.deny(&status_message(&status));
            Ok(None)
        }
        Err(status) => Err(format!("{store} refused the stream: {}", status_message(&status))),
    }
}
