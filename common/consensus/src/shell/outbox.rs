//! The queue of outgoing messages for one node and one of its connections (`Plane`).
//!
//! An outbox is bounded. If it is full, the newest messages are dropped and counted, and the node
//! is reported unreachable so that Raft resends them. A link failure drops all queued messages.
//!
//! An outbox also tracks whether its connection is pinged, because it must end its stream between
//! two frames if that is to change (see [`Keepalive`]).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::Stream;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use quorate_proto::limits::MAX_FRAME_BYTES;
use quorate_proto::wire::peer::{Beat, Envelope, Frame};
use tokio::sync::Notify;

/// Maximum number of queued messages while the link is up.
const CAPACITY: usize = 16_384;
/// Maximum queued bytes.
const CAPACITY_BYTES: usize = 64 * 1024 * 1024;
/// Maximum number of queued messages while the link is down: enough for the elections at startup.
const CAPACITY_WHILE_DOWN: usize = 4_096;
/// Target size of a frame in bytes.
const FRAME_BYTES: usize = MAX_FRAME_BYTES / 4;
/// Maximum frame size that a receiver accepts. A frame exceeds [`FRAME_BYTES`] by at most one
/// message, and Raft groups limit the size of their messages so that the sum stays below this.
pub(super) const MAX_ACCEPTED_FRAME_BYTES: usize = MAX_FRAME_BYTES * 2;

/// Whether a connection is checked by HTTP/2 pings, which cannot be turned off while it is open.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Keepalive {
    #[default]
    Pinged,
    /// The stream ends once the queue is drained, and loses no message.
    Retiring,
    /// Like `Retiring`, but the next connection opens at once.
    Reopening,
    /// Liveness heartbeats check the connection, until it fails.
    Unpinged,
}

#[derive(Default)]
struct EnvelopeQueue {
    envelopes: Vec<Envelope>,
    bytes: usize,
    heartbeat: Option<Beat>,
    up: bool,
    /// Number of connections that have failed.
    failures: u64,
    closed: bool,
    keepalive: Keepalive,
}

impl EnvelopeQueue {
    fn is_retiring(&self) -> bool {
        matches!(self.keepalive, Keepalive::Retiring | Keepalive::Reopening)
    }

    fn is_empty(&self) -> bool {
        self.envelopes.is_empty() && self.heartbeat.is_none()
    }
}

/// A bounded queue of messages, drained in frames by one link.
#[derive(Default)]
pub(super) struct Outbox {
    queue: Mutex<EnvelopeQueue>,
    waker: AtomicWaker,
    failed: Notify,
    aborted: Notify,
}

/// Estimates the encoded size of a message in bytes.
pub(super) fn size_of(envelope: &Envelope) -> usize {
    64 + envelope.entries.iter().map(|entry| entry.data.len() + 24).sum::<usize>()
}

impl Outbox {
    /// Queues messages; returns how many were dropped.
    pub(super) fn push(&self, mut envelopes: Vec<Envelope>) -> usize {
        let offered = envelopes.len();
        let mut queue = self.queue.lock();
        let capacity = if queue.up { CAPACITY } else { CAPACITY_WHILE_DOWN };
        envelopes.truncate(capacity.saturating_sub(queue.envelopes.len()));
        envelopes.retain(|envelope| {
            let bytes = queue.bytes + size_of(envelope);
            if bytes <= CAPACITY_BYTES {
                queue.bytes = bytes;
            }
            bytes <= CAPACITY_BYTES
        });
        let dropped = offered - envelopes.len();
        match queue.envelopes.is_empty() {
            true => queue.envelopes = envelopes,
            false => queue.envelopes.append(&mut envelopes),
        }
        drop(queue);
        self.waker.wake();
        dropped
    }

    /// Sets the next heartbeat to send, replacing an unsent one.
    pub(super) fn set_heartbeat(&self, heartbeat: Beat) {
        self.queue.lock().heartbeat = Some(heartbeat);
        self.waker.wake();
    }

    /// Sets the link state. Going down drops the queued messages; returns their number.
    pub(super) fn set_link_up(&self, up: bool) -> usize {
        let mut queue = self.queue.lock();
        let was_up = std::mem::replace(&mut queue.up, up);
        if was_up && !up {
            queue.bytes = 0;
            queue.heartbeat = None;
            queue.failures += 1;
            queue.keepalive = Keepalive::Pinged;
            if !queue.closed {
                self.failed.notify_waiters();
            }
            return std::mem::take(&mut queue.envelopes).len();
        }
        0
    }

    /// Returns true while the link is connected.
    pub(super) fn is_link_up(&self) -> bool {
        self.queue.lock().up
    }

    /// Waits until the link next goes down, other than by [`Outbox::close`].
    pub(super) async fn next_failure(&self) {
        self.failed.notified().await;
    }

    /// Ends the stream of a pinged connection once the queue is drained. Returns true if there is
    /// such a connection.
    pub(super) fn retire(&self) -> bool {
        let mut queue = self.queue.lock();
        let is_pinged = queue.up && queue.keepalive == Keepalive::Pinged;
        if is_pinged {
            queue.keepalive = Keepalive::Retiring;
            self.waker.wake();
        }
        is_pinged
    }

    /// Opens the successor of a [retired](Outbox::retire) connection before it has a message.
    pub(super) fn reopen(&self) {
        let mut queue = self.queue.lock();
        if queue.keepalive == Keepalive::Retiring {
            queue.keepalive = Keepalive::Reopening;
            self.waker.wake();
        }
    }

    /// Returns false unless the stream was asked to [retire](Outbox::retire). Otherwise records
    /// whether the next connection `is_pinged`, and if so waits until it is needed. Returns false if
    /// the outbox is closed first.
    pub(super) async fn resume(&self, is_pinged: bool) -> bool {
        std::future::poll_fn(|context| {
            self.waker.register(context.waker());
            let mut queue = self.queue.lock();
            if !queue.is_retiring() || (queue.closed && queue.is_empty()) {
                return Poll::Ready(false);
            }
            if is_pinged && queue.is_empty() && queue.keepalive == Keepalive::Retiring {
                return Poll::Pending;
            }
            queue.keepalive = if is_pinged { Keepalive::Pinged } else { Keepalive::Unpinged };
            Poll::Ready(true)
        })
        .await
    }

    /// Returns true if the current or next connection is checked only by liveness heartbeats.
    pub(super) fn is_unpinged(&self) -> bool {
        self.queue.lock().keepalive == Keepalive::Unpinged
    }

    /// Fails the current connection.
    pub(super) fn abort(&self) {
        self.aborted.notify_waiters();
    }

    /// Waits for the next call of [`Outbox::abort`].
    pub(super) async fn next_abort(&self) {
        self.aborted.notified().await;
    }

    /// Returns the number of the current connection.
    pub(super) fn connection(&self) -> u64 {
        self.queue.lock().failures
    }

    /// Closes the outbox. Its stream ends once the queue is drained.
    pub(super) fn close(&self) {
        self.queue.lock().closed = true;
        self.waker.wake();
    }

    /// Returns true once [`Outbox::close`] was called.
    pub(super) fn is_closed(&self) -> bool {
        self.queue.lock().closed
    }

    fn take(&self, connection: u64) -> NextFrame {
        let mut queue = self.queue.lock();
        if connection != queue.failures {
            return NextFrame::Closed;
        }
        if queue.is_empty() {
            let has_ended = queue.closed || queue.is_retiring();
            return if has_ended { NextFrame::Closed } else { NextFrame::Empty };
        }
        let mut frame = Frame { beat: queue.heartbeat.take(), ..Frame::default() };
        if queue.bytes <= FRAME_BYTES {
            queue.bytes = 0;
            frame.envelopes = std::mem::take(&mut queue.envelopes);
        } else {
            let mut bytes = 0;
            let mut count = 0;
            for envelope in &queue.envelopes {
                bytes += size_of(envelope);
                count += 1;
                if bytes >= FRAME_BYTES {
                    break;
                }
            }
            // `bytes` is the size estimate that was computed anyway, so the check is free.
            assert!(
                bytes <= MAX_ACCEPTED_FRAME_BYTES,
                "a frame of {bytes} bytes exceeds the receiver's limit"
            );
            queue.bytes -= bytes;
            let rest = queue.envelopes.split_off(count);
            frame.envelopes = std::mem::replace(&mut queue.envelopes, rest);
        }
        NextFrame::Frame(frame)
    }
}

#[allow(clippy::large_enum_variant)] // A box would cost every frame an allocation.
enum NextFrame {
    Frame(Frame),
    Empty,
    Closed,
}

/// The frames of an outbox, as a gRPC client stream: the handshake first.
pub(super) struct Frames {
    pub(super) outbox: Arc<Outbox>,
    /// The stream ends once this connection is replaced, so that it takes no further messages.
    pub(super) connection: u64,
    pub(super) first: Option<Frame>,
    pub(super) counters: Arc<super::NodeCounters>,
}

impl Stream for Frames {
    type Item = Frame;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Frame>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(first));
        }
        let mut taken = self.outbox.take(self.connection);
        if matches!(taken, NextFrame::Empty) {
            self.outbox.waker.register(context.waker());
            taken = self.outbox.take(self.connection);
        }
        match taken {
            NextFrame::Frame(frame) => {
                self.counters.frames_sent.add(1);
                self.counters.messages_sent.add(frame.envelopes.len() as u64);
                Poll::Ready(Some(frame))
            }
            NextFrame::Empty => Poll::Pending,
            NextFrame::Closed => Poll::Ready(None),
        }
    }
}

#[cfg(test)]
#[path = "outbox_tests.rs"]
mod tests;
