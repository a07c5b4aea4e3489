//! The request queue of one connection: unsent requests and requests in flight.
//!
//! The queue does no IO. Time is an argument, and the reply type is generic. For the safety of
//! write retries, [`LaneQueue::close`] and [`LaneQueue::expire`] report whether each request was
//! ever handed to the connection ([`SendState`]).

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use slotmap::{DefaultKey, Key as _, KeyData, SlotMap};

/// How long a request keeps waiting after the store has served a read that was sent before it.
const READ_GRACE: Duration = Duration::from_secs(1);

/// A queued request.
pub(crate) struct LaneRequest<C, R> {
    pub(crate) command: C,
    /// Approximate encoded size.
    pub(crate) bytes: usize,
    pub(crate) deadline: AttemptDeadline,
    /// The destination of the response.
    pub(crate) reply: R,
}

/// A request that awaits its response.
struct SentRequest<R> {
    /// Its position among all requests that the connection has sent.
    number: u64,
    deadline: AttemptDeadline,
    /// Until when it counts as queued in the store.
    waits_until: Option<Instant>,
    reply: R,
}

/// When a request expires.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AttemptDeadline {
    /// The deadline of this attempt.
    pub(crate) attempt: Instant,
    /// The deadline of the operation, including retries. It replaces `attempt` while a large
    /// message is in transit on the connection, or the store reports that its writes are queued.
    pub(crate) operation: Instant,
}

impl AttemptDeadline {
    /// Returns true if the operation allows another attempt after this one.
    pub(crate) fn allows_retry(self) -> bool {
        self.attempt < self.operation
    }

    fn has_passed(self, now: Instant, is_transferring: bool) -> bool {
        now >= if is_transferring { self.operation } else { self.attempt }
    }
}

/// Whether a request that will get no response was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendState {
    /// Never handed to the connection, so certainly not applied.
    NotSent,
    /// Handed to the connection, so the outcome is unknown.
    Sent,
}

/// The limits of a queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LaneLimits {
    /// Maximum requests waiting to be sent.
    pub(crate) max_queued: usize,
    /// Maximum requests awaiting a response.
    pub(crate) in_flight: usize,
    /// Maximum requests per message.
    pub(crate) max_batch_requests: usize,
    /// Maximum bytes per message. A single request may be larger.
    pub(crate) bytes: usize,
}

/// The reason that a request was not queued, with the rejected request.
pub(crate) enum NotQueued<C, R> {
    /// The queue is full.
    Full(LaneRequest<C, R>),
    /// The connection is closed.
    Closed(LaneRequest<C, R>),
}

/// The unsent and in-flight requests of one connection.
pub(crate) struct LaneQueue<C, R> {
    limits: LaneLimits,
    queue: VecDeque<LaneRequest<C, R>>,
    /// The requests in flight. A key is the request's id on the wire. It includes the slot's
    /// generation, so a late or duplicate response cannot match a newer request.
    sent: SlotMap<DefaultKey, SentRequest<R>>,
    sent_count: u64,
    /// The lowest number among the reads that were served since the last check for expiry.
    first_served_read: Option<u64>,
    /// The ids of sent requests that are no longer awaited, until the store is told.
    cancelled: Vec<u64>,
    closed: bool,
}

impl<C, R> LaneQueue<C, R> {
    pub(crate) fn new(limits: LaneLimits) -> Self {
        Self {
            limits,
            queue: VecDeque::new(),
            sent: SlotMap::new(),
            sent_count: 0,
            first_served_read: None,
            cancelled: Vec::new(),
            closed: false,
        }
    }

    /// Queues a request. Returns true if the queue was empty, in which case the sender must be
    /// woken.
    #[allow(clippy::result_large_err)] // The error returns the rejected request.
    pub(crate) fn push(&mut self, request: LaneRequest<C, R>) -> Result<bool, NotQueued<C, R>> {
        if self.closed {
            return Err(NotQueued::Closed(request));
        }
        if self.queue.len() >= self.limits.max_queued {
            return Err(NotQueued::Full(request));
        }
        let was_empty = self.queue.is_empty();
        self.queue.push_back(request);
        Ok(was_empty)
    }

    /// Takes the requests for one message and marks them as in flight. Requests whose caller has
    /// cancelled are dropped unsent.
    pub(crate) fn drain(
        &mut self,
        abandoned: impl Fn(&R) -> bool,
        mut take: impl FnMut(C, AttemptDeadline),
        ids: &mut Vec<u64>,
    ) {
        let mut bytes = 0;
        while let Some(request) = self.queue.front() {
            if ids.len() >= self.limits.max_batch_requests
                || self.sent.len() >= self.limits.in_flight
                || (!ids.is_empty() && bytes + request.bytes > self.limits.bytes)
            {
                break;
            }
            let Some(request) = self.queue.pop_front() else { break };
            if abandoned(&request.reply) {
                continue;
            }
            bytes += request.bytes;
            self.sent_count += 1;
            let LaneRequest { command, deadline, reply, .. } = request;
            let sent = SentRequest { number: self.sent_count, deadline, waits_until: None, reply };
            ids.push(self.sent.insert(sent).data().as_ffi());
            take(command, deadline);
        }
    }

    /// Records that the response to `id` has the result of a read. Later requests are then probably
    /// queued in the store, and another attempt would only move them to the end of that queue.
    pub(crate) fn record_read(&mut self, id: u64) {
        let number = self.sent.get(KeyData::from_ffi(id).into()).map(|sent| sent.number);
        self.first_served_read = self.first_served_read.into_iter().chain(number).min();
    }

    /// Removes the in-flight requests whose caller has cancelled.
    pub(crate) fn cancel(&mut self, abandoned: impl Fn(&R) -> bool) {
        self.take_sent(|sent| abandoned(&sent.reply));
    }

    /// Takes the ids of the requests that were given up after they had been sent.
    pub(crate) fn take_cancelled(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.cancelled)
    }

    /// Removes the in-flight request `id` and returns its reply handle, or `None` if it is unknown
    /// or has expired.
    pub(crate) fn complete(&mut self, id: u64) -> Option<R> {
        let key = KeyData::from_ffi(id);
        // `from_ffi` rounds an invalid generation to a valid one, which may be in use.
        if key.as_ffi() != id {
            return None;
        }
        self.sent.remove(key.into()).map(|sent| sent.reply)
    }

    /// Removes and returns every request whose deadline has passed.
    pub(crate) fn expire(&mut self, now: Instant, is_transferring: bool) -> Vec<(R, SendState)> {
        if let Some(served) = self.first_served_read.take() {
            for sent in self.sent.values_mut().filter(|sent| sent.number > served) {
                sent.waits_until = Some(now + READ_GRACE);
            }
        }
        let mut expired = Vec::new();
        if self.queue.iter().any(|request| request.deadline.has_passed(now, is_transferring)) {
            let (late, waiting): (VecDeque<_>, VecDeque<_>) = self
                .queue
                .drain(..)
                .partition(|request| request.deadline.has_passed(now, is_transferring));
            self.queue = waiting;
            expired.extend(late.into_iter().map(|request| (request.reply, SendState::NotSent)));
        }
        expired.extend(self.take_sent(|sent| {
            sent.deadline.has_passed(now, is_transferring || sent.waits_until > Some(now))
        }));
        expired
    }

    /// Removes the in-flight requests whose operation allows another attempt.
    pub(crate) fn take_retryable(&mut self) -> Vec<(R, SendState)> {
        self.take_sent(|sent| sent.deadline.allows_retry())
    }

    fn take_sent(&mut self, matches: impl Fn(&SentRequest<R>) -> bool) -> Vec<(R, SendState)> {
        let matching = self.sent.iter().filter(|(_, sent)| matches(sent));
        let keys: Vec<DefaultKey> = matching.map(|(key, _)| key).collect();
        self.cancelled.extend(keys.iter().map(|key| key.data().as_ffi()));
        let removed = keys.into_iter().filter_map(|key| self.sent.remove(key));
        removed.map(|sent| (sent.reply, SendState::Sent)).collect()
    }

    /// Removes all in-flight requests and returns their reply handles.
    pub(crate) fn take_in_flight(&mut self) -> Vec<R> {
        self.sent.drain().map(|(_, sent)| sent.reply).collect()
    }

    /// Stops accepting requests and removes the unsent ones. In-flight requests may still get a
    /// response.
    pub(crate) fn retire(&mut self) -> Vec<(R, SendState)> {
        self.closed = true;
        self.queue.drain(..).map(|request| (request.reply, SendState::NotSent)).collect()
    }

    /// Stops accepting requests and removes all of them.
    pub(crate) fn close(&mut self) -> Vec<(R, SendState)> {
        let mut all = self.retire();
        all.extend(self.take_in_flight().into_iter().map(|reply| (reply, SendState::Sent)));
        all
    }

    /// Returns an upper bound on the number of requests in the next message.
    pub(crate) fn next_batch_len(&self) -> usize {
        self.queue.len().min(self.limits.max_batch_requests)
    }

    /// Returns the number of requests awaiting a response.
    pub(crate) fn in_flight(&self) -> usize {
        self.sent.len()
    }

    /// Returns true if no request is queued or in flight.
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.sent.is_empty()
    }

    /// Returns true if there is a cancellation, or a request that the in-flight limit allows.
    pub(crate) fn can_send(&self) -> bool {
        (!self.queue.is_empty() && self.sent.len() < self.limits.in_flight)
            || !self.cancelled.is_empty()
    }
}
