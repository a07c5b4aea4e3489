//! What waits to be sent to one process on one plane.
//!
//! An outbox is bounded. When it is full, or its link is down, the newest messages are dropped
//! and counted, and the groups are told that the process is unreachable: Raft sends again.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::Stream;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use quorate_proto::limits::MAX_FRAME_BYTES;
use quorate_proto::wire::peer::{Beat, Envelope, Frame};

/// Messages kept while the link is up.
const CAPACITY: usize = 16_384;
/// Bytes kept while the link is up.
const CAPACITY_BYTES: usize = 64 * 1024 * 1024;
/// Messages kept while the link is down: enough for the votes of a start.
const CAPACITY_DOWN: usize = 4_096;
/// Bytes put into one frame.
const FRAME_BYTES: usize = MAX_FRAME_BYTES / 4;
/// Beyond, its receiver refuses it. Only its last message can make it larger than [`FRAME_BYTES`], and
/// the groups keep each of them far smaller.
pub(super) const MOST_BYTES: usize = MAX_FRAME_BYTES * 2;

#[derive(Default)]
struct EnvelopeQueue {
    envelopes: Vec<Envelope>,
    bytes: usize,
    beat: Option<Beat>,
    up: bool,
    closed: bool,
}

/// See the module.
#[derive(Default)]
pub(super) struct Outbox {
    queue: Mutex<EnvelopeQueue>,
    waker: AtomicWaker,
}

/// Roughly the bytes of a message on the wire.
pub(super) fn size_of(envelope: &Envelope) -> usize {
    64 + envelope.entries.iter().map(|entry| entry.data.len() + 24).sum::<usize>()
}

impl Outbox {
    /// Queues messages; returns how many were dropped.
    pub(super) fn push(&self, envelopes: impl IntoIterator<Item = Envelope>) -> usize {
        let mut dropped = 0;
        {
            let mut queue = self.queue.lock();
            let capacity = if queue.up { CAPACITY } else { CAPACITY_DOWN };
            let envelopes = envelopes.into_iter();
            queue.envelopes.reserve(envelopes.size_hint().0.min(capacity));
            for envelope in envelopes {
                let size = size_of(&envelope);
                if queue.envelopes.len() >= capacity || queue.bytes + size > CAPACITY_BYTES {
                    dropped += 1;
                    continue;
                }
                queue.bytes += size;
                queue.envelopes.push(envelope);
            }
        }
        self.waker.wake();
        dropped
    }

    /// Sets the beat to send next; an older one that has not left is replaced.
    pub(super) fn beat(&self, beat: Beat) {
        self.queue.lock().beat = Some(beat);
        self.waker.wake();
    }

    /// The link is up or down. Going down drops what is queued; returns how much that was.
    pub(super) fn set_up(&self, up: bool) -> usize {
        let mut queue = self.queue.lock();
        let was_up = std::mem::replace(&mut queue.up, up);
        if was_up && !up {
            queue.bytes = 0;
            queue.beat = None;
            return std::mem::take(&mut queue.envelopes).len();
        }
        0
    }

    /// No more frames: streams of this outbox end.
    pub(super) fn close(&self) {
        self.queue.lock().closed = true;
        self.waker.wake();
    }

    /// True once [`Outbox::close`] was called.
    pub(super) fn is_closed(&self) -> bool {
        self.queue.lock().closed
    }

    fn take(&self) -> NextFrame {
        let mut queue = self.queue.lock();
        if queue.envelopes.is_empty() && queue.beat.is_none() {
            return if queue.closed { NextFrame::Closed } else { NextFrame::Empty };
        }
        let mut frame = Frame { beat: queue.beat.take(), ..Frame::default() };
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
            // As they were counted when they came: that costs nothing here.
            assert!(bytes <= MOST_BYTES, "a frame of {bytes} bytes is refused by its receiver");
            queue.bytes -= bytes;
            let rest = queue.envelopes.split_off(count);
            frame.envelopes = std::mem::replace(&mut queue.envelopes, rest);
        }
        NextFrame::Frame(frame)
    }
}

enum NextFrame {
    Frame(Frame),
    Empty,
    Closed,
}

/// The frames of an outbox, as a gRPC client stream: the handshake first.
pub(super) struct Frames {
    pub(super) outbox: Arc<Outbox>,
    pub(super) first: Option<Frame>,
    pub(super) counters: Arc<super::NodeCounters>,
}

impl Stream for Frames {
    type Item = Frame;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Frame>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(first));
        }
        let mut taken = self.outbox.take();
        if matches!(taken, NextFrame::Empty) {
            self.outbox.waker.register(context.waker());
            taken = self.outbox.take();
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
#[allow(clippy::unwrap_used)]
mod tests;
