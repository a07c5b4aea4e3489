//! The bounded input queues (mailboxes) of the Raft workers.
//!
//! A worker drains its whole mailbox under one lock, and is woken only if it is asleep. This keeps
//! wake-ups and cache line transfers per operation low. A general-purpose channel would take a lock
//! or an atomic per item, and spin before sleeping.
//!
//! A mailbox is bounded by item count and by bytes. Client commands and peer messages have separate
//! byte budgets, so that neither starves the other. When it is full:
//!
//! * A command is rejected as busy and definitely has no effect. Reads are limited only by count.
//! * A message with log entries is dropped. The leader detects the gap at the next heartbeat and
//!   resends the entries.
//! * Messages without entries (heartbeats, votes, responses) keep leaders and quorums alive, so
//!   they get twice the byte budget. They are dropped beyond that or beyond the count.
//! * The few events that must not be lost are always accepted.
//!
//! Senders never block. An item larger than its whole budget is accepted if that budget is unused.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{NodeId, RegionId};

use super::outbox::size_of;
use super::snapshot_sender::SenderHost;
use super::{NodeCounters, RaftCallbacks};
use crate::api::{RaftEvent, RaftRefusal, Reply, SnapshotRequest};
use crate::group::RENEW_DIVISOR;
use crate::options::RaftOptions;
use crate::snapshot::SendTicket;
use crate::worker::{WorkerMsg, worker_index};

/// Maximum number of items in one worker's mailbox.
const CAPACITY: usize = 65_536;

struct MailQueue<T> {
    msgs: Vec<WorkerMsg<T>>,
    /// Bytes of the queued commands, and of the queued peer messages.
    command_bytes: usize,
    message_bytes: usize,
    sleeping: bool,
    /// Set by [`Mailbox::interrupt`].
    is_interrupted: bool,
    closed: bool,
}

/// The queue of one worker.
pub(super) struct Mailbox<T> {
    queue: Mutex<MailQueue<T>>,
    arrived: Condvar,
    max_bytes: usize,
}

/// Returns the size of a client command in bytes, or 0 for any other item.
fn command_bytes<T>(msg: &WorkerMsg<T>) -> usize {
    match msg {
        WorkerMsg::Event(
            RaftEvent::Propose { command, .. } | RaftEvent::ChangeMembers { command, .. },
        ) => command.len(),
        WorkerMsg::Event(_) | WorkerMsg::Frame(..) | WorkerMsg::Snapshot(..) | WorkerMsg::Stop => 0,
    }
}

/// Returns true if `more` bytes fit into the budget, or if nothing is queued.
fn fits(queued: usize, more: usize, max: usize) -> bool {
    queued == 0 || queued.saturating_add(more) <= max
}

impl<T> Mailbox<T> {
    /// Creates a mailbox with this byte budget for commands, and the same for messages.
    pub(super) fn new(max_bytes: usize) -> Self {
        let queue = MailQueue {
            msgs: Vec::new(),
            command_bytes: 0,
            message_bytes: 0,
            sleeping: false,
            is_interrupted: false,
            closed: false,
        };
        Self { queue: Mutex::new(queue), arrived: Condvar::new(), max_bytes }
    }

    /// Adds an item. Returns it if the mailbox is closed, or is full and `force` is false.
    fn push(&self, msg: WorkerMsg<T>, force: bool) -> Result<(), WorkerMsg<T>> {
        let bytes = command_bytes(&msg);
        let mut queue = self.queue.lock();
        let has_capacity = queue.msgs.len() < CAPACITY
            && (bytes == 0 || fits(queue.command_bytes, bytes, self.max_bytes));
        if queue.closed || !(force || has_capacity) {
            return Err(msg);
        }
        queue.command_bytes += bytes;
        self.add(queue, msg);
        Ok(())
    }

    /// Adds a droppable item without waking the worker, which sees it at its next input or tick.
    fn push_without_wake(&self, msg: WorkerMsg<T>) {
        let mut queue = self.queue.lock();
        if !queue.closed && queue.msgs.len() < CAPACITY {
            queue.msgs.push(msg);
        }
    }

    /// Queues Raft messages from another node, and returns how many of them were dropped.
    fn push_messages(&self, from: NodeId, mut envelopes: Vec<Envelope>) -> usize {
        let count = envelopes.len();
        let mut bytes: usize = envelopes.iter().map(size_of).sum();
        let mut queue = self.queue.lock();
        if queue.closed || queue.msgs.len() >= CAPACITY {
            return count;
        }
        if queue.message_bytes + bytes > self.max_bytes {
            let queued = queue.message_bytes;
            bytes = 0;
            envelopes.retain(|envelope| {
                let max = match envelope.entries.is_empty() {
                    true => self.max_bytes.saturating_mul(2),
                    false => self.max_bytes,
                };
                let size = size_of(envelope);
                let is_accepted = fits(queued + bytes, size, max);
                bytes += if is_accepted { size } else { 0 };
                is_accepted
            });
        }
        let dropped = count - envelopes.len();
        if !envelopes.is_empty() {
            queue.message_bytes += bytes;
            self.add(queue, WorkerMsg::Frame(from, envelopes));
        }
        dropped
    }

    fn add(&self, mut queue: MutexGuard<'_, MailQueue<T>>, msg: WorkerMsg<T>) {
        queue.msgs.push(msg);
        let wake = std::mem::take(&mut queue.sleeping);
        drop(queue);
        if wake {
            self.arrived.notify_one();
        }
    }

    /// Makes the current or the next [`Mailbox::take`] return without waiting.
    pub(super) fn interrupt(&self) {
        self.queue.lock().is_interrupted = true;
        self.arrived.notify_one();
    }

    /// Swaps all queued items into `empty`. If there are none, waits for up to `wait`.
    pub(super) fn take(&self, empty: &mut Vec<WorkerMsg<T>>, wait: Option<Duration>) {
        let mut queue = self.queue.lock();
        if let Some(wait) = wait.filter(|_| queue.msgs.is_empty() && !queue.is_interrupted) {
            queue.sleeping = true;
            self.arrived.wait_for(&mut queue, wait);
            queue.sleeping = false;
        }
        (queue.command_bytes, queue.message_bytes, queue.is_interrupted) = (0, 0, false);
        std::mem::swap(&mut queue.msgs, empty);
    }

    /// Closes the mailbox when its worker stops, and returns the unprocessed items.
    pub(super) fn close(&self) -> Vec<WorkerMsg<T>> {
        let mut queue = self.queue.lock();
        queue.closed = true;
        std::mem::take(&mut queue.msgs)
    }

    /// Returns the bytes of the queued commands and messages.
    fn bytes(&self) -> usize {
        let queue = self.queue.lock();
        queue.command_bytes + queue.message_bytes
    }

    /// Returns true if nothing is queued.
    pub(super) fn is_empty(&self) -> bool {
        self.queue.lock().msgs.is_empty()
    }
}

/// Returns true if a lease renewal can wait for the worker's next tick, because at least two ticks
/// of the lease remain when a renewal is requested.
pub(super) fn can_defer_renewals(options: &RaftOptions) -> bool {
    options.tick_ms <= options.lease_ms / u64::from(RENEW_DIVISOR) / 2
}

/// The mailboxes of all workers.
pub(super) struct Mailboxes<T> {
    pub(super) workers: Vec<Arc<Mailbox<T>>>,
    pub(super) callbacks: Arc<dyn RaftCallbacks<T>>,
    pub(super) counters: Arc<NodeCounters>,
    /// See [`can_defer_renewals`].
    pub(super) can_defer_renewals: bool,
}

impl<T: 'static> Mailboxes<T> {
    pub(super) fn worker_of(&self, group: RegionId) -> usize {
        worker_index(group, self.workers.len())
    }

    /// Returns the bytes of the commands and messages queued for all workers.
    pub(super) fn bytes(&self) -> usize {
        self.workers.iter().map(|worker| worker.bytes()).sum()
    }

    fn for_group(&self, group: RegionId) -> &Mailbox<T> {
        &self.workers[self.worker_of(group)]
    }

    /// Queues a request, or rejects it as busy if the mailbox is full or closed.
    pub(super) fn request(&self, group: RegionId, event: RaftEvent<T>) {
        if let Err(msg) = self.for_group(group).push(WorkerMsg::Event(event), false) {
            self.counters.mailbox_refused.add(1);
            self.refuse(msg, RaftRefusal::Busy { reason: "Raft worker queue is full" });
        }
    }

    fn refuse(&self, msg: WorkerMsg<T>, refusal: RaftRefusal) {
        if let WorkerMsg::Event(
            RaftEvent::Propose { token, .. }
            | RaftEvent::ChangeMembers { token, .. }
            | RaftEvent::Read { token, .. },
        ) = msg
        {
            self.callbacks.reply(token, Reply::Refused(refusal));
        }
    }

    /// Closes the mailbox of a stopped worker and rejects its queued requests.
    pub(super) fn close(&self, worker: usize) {
        for msg in self.workers[worker].close() {
            self.refuse(msg, RaftRefusal::NoGroup);
        }
    }

    /// Queues an event that must not be lost. The senders bound the number of such events.
    pub(super) fn notify(&self, group: RegionId, event: RaftEvent<T>) {
        let _ = self.for_group(group).push(WorkerMsg::Event(event), true);
    }

    /// Queues an event that is dropped if the mailbox is full.
    pub(super) fn try_notify(&self, group: RegionId, event: RaftEvent<T>) {
        let _ = self.for_group(group).push(WorkerMsg::Event(event), false);
    }

    /// Queues a lease renewal. If possible it is deferred to the worker's next input or tick, so
    /// that renewals share network frames and wake-ups on all replicas.
    pub(super) fn renew_lease(&self, group: RegionId) {
        let event = RaftEvent::RenewLease { group };
        match self.can_defer_renewals {
            true => self.for_group(group).push_without_wake(WorkerMsg::Event(event)),
            false => self.try_notify(group, event),
        }
    }

    pub(super) fn report_unreachable(&self, node: NodeId) {
        for worker in &self.workers {
            let _ = worker.push(WorkerMsg::Event(RaftEvent::Unreachable { node }), false);
        }
    }

    pub(super) fn deliver_heartbeat(&self, from: NodeId, incarnation: u64) {
        for worker in &self.workers {
            let _ = worker
                .push(WorkerMsg::Event(RaftEvent::LivenessHeartbeat { from, incarnation }), false);
        }
    }

    pub(super) fn deliver_frame(&self, from: NodeId, envelopes: Vec<Envelope>) {
        self.counters.messages_received.add(envelopes.len() as u64);
        if let [worker] = self.workers.as_slice() {
            self.deliver(worker, from, envelopes);
            return;
        }
        let mut parts: Vec<Vec<Envelope>> = self.workers.iter().map(|_| Vec::new()).collect();
        for envelope in envelopes {
            parts[self.worker_of(RegionId(envelope.group))].push(envelope);
        }
        for (worker, part) in self.workers.iter().zip(parts) {
            if !part.is_empty() {
                self.deliver(worker, from, part);
            }
        }
    }

    /// Queues one peer message. Returns false if the mailbox is full.
    pub(super) fn message(&self, from: NodeId, envelope: Envelope) -> bool {
        let worker = self.for_group(RegionId(envelope.group));
        self.counters.messages_received.add(1);
        self.deliver(worker, from, vec![envelope])
    }

    /// Asks the worker to take a snapshot for sending. The limit on concurrent transfers bounds
    /// these requests.
    pub(super) fn request_snapshot(&self, ticket: SendTicket, request: SnapshotRequest) {
        let _ = self.for_group(request.group).push(WorkerMsg::Snapshot(ticket, request), true);
    }

    /// Queues peer messages. Returns false if any were dropped.
    fn deliver(&self, worker: &Mailbox<T>, from: NodeId, envelopes: Vec<Envelope>) -> bool {
        let dropped = worker.push_messages(from, envelopes);
        self.counters.mailbox_dropped.add(dropped as u64);
        dropped == 0
    }

    pub(super) fn stop(&self) {
        for worker in &self.workers {
            let _ = worker.push(WorkerMsg::Stop, true);
        }
    }
}

impl<T: Send + 'static> SenderHost for Mailboxes<T> {
    fn take_snapshot(&self, ticket: SendTicket, request: SnapshotRequest) {
        self.request_snapshot(ticket, request);
    }

    fn report_delivery(&self, request: &SnapshotRequest, delivered: bool) {
        let (group, to) = (request.group, request.to);
        self.notify(group, RaftEvent::SnapshotSent { group, to, delivered });
    }
}

#[cfg(test)]
#[path = "mailbox_tests.rs"]
mod tests;
