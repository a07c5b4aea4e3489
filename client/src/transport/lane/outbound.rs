//! The outgoing half of a lane (a connection to a store), which batches queued requests into
//! messages.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Instant,
};

use futures::Stream;
use quorate_proto::wire::tikvpb::BatchCommandsRequest;
use quorate_proto::wire::tikvpb::batch_commands_request::Request;

use super::{AttemptDeadline, Lane};
use crate::transport::command::set_timeout;

/// The stream of outgoing messages, polled by the connection's own task.
pub(super) struct Outbound {
    lane: Arc<Lane>,
    /// True if the stream has already yielded to other tasks since the last message.
    yielded: bool,
    /// Number of requests in the last message.
    last_batch_len: usize,
}

impl Outbound {
    pub(super) fn new(lane: Arc<Lane>) -> Self {
        Self { lane, yielded: false, last_batch_len: 0 }
    }
}

impl Stream for Outbound {
    type Item = BatchCommandsRequest;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        this.lane.send_waker.register(context.waker());
        if this.lane.is_closed() {
            return Poll::Ready(None);
        }
        let (mut requests, mut request_ids, cancelled_ids);
        {
            let mut queue = this.lane.queue.lock();
            if !queue.can_send() {
                this.yielded = false;
                return Poll::Pending;
            }
            // With several callers, those woken by the same response are about to send too. Yield
            // once, so that one message carries all their requests.
            if !this.yielded && (this.last_batch_len > 1 || queue.in_flight() > 0) {
                this.yielded = true;
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            let max = queue.next_batch_len();
            (requests, request_ids) = (Vec::with_capacity(max), Vec::with_capacity(max));
            let now = Instant::now();
            let take = |mut request: Request, deadline: AttemptDeadline| {
                if let Some(command) = &mut request.cmd {
                    set_timeout(command, deadline.operation.saturating_duration_since(now));
                }
                requests.push(request);
            };
            queue.drain(|reply| reply.is_closed(), take, &mut request_ids);
            cancelled_ids = queue.take_cancelled();
        }
        this.yielded = false;
        this.last_batch_len = request_ids.len();
        this.lane.queue_space.notify_waiters();
        if request_ids.is_empty() && cancelled_ids.is_empty() {
            // All drained requests were cancelled, so poll again.
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(Some(BatchCommandsRequest { requests, request_ids, cancelled_ids }))
    }
}
