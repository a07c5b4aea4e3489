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
//! Nobody is made to wait, and whatever is larger than all room is taken where nothing else waits.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{NodeId, RegionId};

use super::outbox::size_of;
use super::transmit::TransmitterHost;
use super::{NodeCounters, Replies};
use crate::group::RENEW_SHARE;
use crate::multi_raft::{MakeSnapshot, RaftEvent, RaftOptions, RaftRefusal, Reply};
use crate::snapshot::SendTicket;
use crate::worker::{Mail, spread};

/// Maximum number of items in one worker's mailbox.
const CAPACITY: usize = 65_536;

struct MailQueue<T> {
    mails: Vec<Mail<T>>,
    /// Bytes of the queued commands, and of the queued peer messages.
    commands: usize,
    messages: usize,
    sleeping: bool,
    closed: bool,
}

/// The queue of one worker.
pub(super) struct Mailbox<T> {
    queue: Mutex<MailQueue<T>>,
    arrived: Condvar,
    most_bytes: usize,
}

/// Returns the size of a client command in bytes, or 0 for any other item.
fn command_bytes<T>(mail: &Mail<T>) -> usize {
    match mail {
        Mail::Event(
            RaftEvent::Propose { command, .. } | RaftEvent::ChangeMembers { command, .. },
        ) => command.len(),
        Mail::Event(_) | Mail::Frame(..) | Mail::Snapshot(..) | Mail::Stop => 0,
    }
}

/// Returns true if `more` bytes fit into the budget, or if nothing is queued.
fn fits(there: usize, more: usize, most: usize) -> bool {
    there == 0 || there.saturating_add(more) <= most
}

impl<T> Mailbox<T> {
    /// Creates a mailbox with this byte budget for commands, and the same for messages.
    pub(super) fn new(most_bytes: usize) -> Self {
        let queue = MailQueue {
            mails: Vec::new(),
            commands: 0,
            messages: 0,
            sleeping: false,
            closed: false,
        };
        Self { queue: Mutex::new(queue), arrived: Condvar::new(), most_bytes }
    }

    /// Adds an item. Returns it if the mailbox is closed, or is full and `must` is false.
    fn push(&self, mail: Mail<T>, must: bool) -> Result<(), Mail<T>> {
        let bytes = command_bytes(&mail);
        let mut queue = self.queue.lock();
        let has_room = queue.mails.len() < CAPACITY
            && (bytes == 0 || fits(queue.commands, bytes, self.most_bytes));
        if queue.closed || !(must || has_room) {
            return Err(mail);
        }
        queue.commands += bytes;
        self.add(queue, mail);
        Ok(())
    }

    /// Adds a hint without waking the worker, which finds it at its next item or tick.
    fn push_quietly(&self, mail: Mail<T>) {
        let mut queue = self.queue.lock();
        if !queue.closed && queue.mails.len() < CAPACITY {
            queue.mails.push(mail);
        }
    }

    /// Adds messages of another process; returns how many of them were dropped.
    fn push_messages(&self, from: NodeId, mut envelopes: Vec<Envelope>) -> usize {
        let count = envelopes.len();
        let mut bytes: usize = envelopes.iter().map(size_of).sum();
        let mut queue = self.queue.lock();
        if queue.closed || queue.mails.len() >= CAPACITY {
            return count;
        }
        if queue.messages + bytes > self.most_bytes {
            let there = queue.messages;
            bytes = 0;
            envelopes.retain(|envelope| {
                let most = match envelope.entries.is_empty() {
                    true => self.most_bytes.saturating_mul(2),
                    false => self.most_bytes,
                };
                let size = size_of(envelope);
                let taken = fits(there + bytes, size, most);
                bytes += if taken { size } else { 0 };
                taken
            });
        }
        let dropped = count - envelopes.len();
        if !envelopes.is_empty() {
            queue.messages += bytes;
            self.add(queue, Mail::Frame(from, envelopes));
        }
        dropped
    }

    fn add(&self, mut queue: MutexGuard<'_, MailQueue<T>>, mail: Mail<T>) {
        queue.mails.push(mail);
        let wake = std::mem::take(&mut queue.sleeping);
        drop(queue);
        if wake {
            self.arrived.notify_one();
        }
    }

    /// Swaps all queued items into `empty`. If there are none, waits for up to `wait`.
    pub(super) fn take(&self, empty: &mut Vec<Mail<T>>, wait: Option<Duration>) {
        let mut queue = self.queue.lock();
        if let Some(wait) = wait.filter(|_| queue.mails.is_empty()) {
            queue.sleeping = true;
            self.arrived.wait_for(&mut queue, wait);
            queue.sleeping = false;
        }
        (queue.commands, queue.messages) = (0, 0);
        std::mem::swap(&mut queue.mails, empty);
    }

    /// Closes the mailbox when its worker stops, and returns the unprocessed items.
    pub(super) fn close(&self) -> Vec<Mail<T>> {
        let mut queue = self.queue.lock();
        queue.closed = true;
        std::mem::take(&mut queue.mails)
    }

    /// Returns the bytes of the queued commands and messages.
    fn bytes(&self) -> usize {
        let queue = self.queue.lock();
        queue.commands + queue.messages
    }

    /// Returns true if nothing is queued.
    pub(super) fn is_empty(&self) -> bool {
        self.queue.lock().mails.is_empty()
    }
}

/// Returns true if at least two ticks of the lease remain when a renewal is requested.
pub(super) fn renewals_can_wait(options: &RaftOptions) -> bool {
    options.tick_ms <= options.lease_ms / u64::from(RENEW_SHARE) / 2
}

/// The mailboxes of all workers.
pub(super) struct Mailboxes<T> {
    pub(super) workers: Vec<Arc<Mailbox<T>>>,
    pub(super) replies: Arc<dyn Replies<T>>,
    pub(super) counters: Arc<NodeCounters>,
    /// See [`renewals_can_wait`].
    pub(super) renewals_can_wait: bool,
}

impl<T: 'static> Mailboxes<T> {
    pub(super) fn worker_of(&self, group: RegionId) -> usize {
        spread(group, self.workers.len())
    }

    /// Returns the bytes of the commands and messages queued for all workers.
    pub(super) fn bytes(&self) -> usize {
        self.workers.iter().map(|worker| worker.bytes()).sum()
    }

    fn of(&self, group: RegionId) -> &Mailbox<T> {
        &self.workers[self.worker_of(group)]
    }

    /// Queues a request, or rejects it if the mailbox is full.
    pub(super) fn request(&self, group: RegionId, event: RaftEvent<T>) {
        if let Err(mail) = self.of(group).push(Mail::Event(event), false) {
            self.counters.mailbox_refused.add(1);
            self.refuse(mail, RaftRefusal::Busy { reason: "Raft worker queue is full" });
        }
    }

    fn refuse(&self, mail: Mail<T>, refusal: RaftRefusal) {
        if let Mail::Event(
            RaftEvent::Propose { token, .. }
            | RaftEvent::ChangeMembers { token, .. }
            | RaftEvent::Read { token, .. },
        ) = mail
        {
            self.replies.reply(token, Reply::Refused(refusal));
        }
    }

    /// Closes the mailbox of a stopped worker and rejects its queued requests.
    pub(super) fn close(&self, worker: usize) {
        for mail in self.workers[worker].close() {
            self.refuse(mail, RaftRefusal::NoGroup);
        }
    }

    /// Queues an event that must not be lost. The senders bound the number of such events.
    pub(super) fn tell(&self, group: RegionId, event: RaftEvent<T>) {
        let _ = self.of(group).push(Mail::Event(event), true);
    }

    /// Queues an event that is dropped if the mailbox is full.
    pub(super) fn hint(&self, group: RegionId, event: RaftEvent<T>) {
        let _ = self.of(group).push(Mail::Event(event), false);
    }

    /// Queues a lease renewal. If possible it is deferred to the worker's next turn, so that
    /// renewals share network frames and wake-ups on all replicas.
    pub(super) fn renew_lease(&self, group: RegionId) {
        let event = RaftEvent::RenewLease { group };
        match self.renewals_can_wait {
            true => self.of(group).push_quietly(Mail::Event(event)),
            false => self.hint(group, event),
        }
    }

    pub(super) fn unreachable(&self, node: NodeId) {
        for worker in &self.workers {
            let _ = worker.push(Mail::Event(RaftEvent::Unreachable { node }), false);
        }
    }

    pub(super) fn beat(&self, from: NodeId, incarnation: u64) {
        for worker in &self.workers {
            let _ = worker.push(Mail::Event(RaftEvent::Beat { from, incarnation }), false);
        }
    }

    pub(super) fn frame(&self, from: NodeId, envelopes: Vec<Envelope>) {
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
        let worker = self.of(RegionId(envelope.group));
        self.counters.messages_received.add(1);
        self.deliver(worker, from, vec![envelope])
    }

    /// Asks the worker to take a snapshot for sending. The send slots bound these requests.
    pub(super) fn snapshot(&self, ticket: SendTicket, make: MakeSnapshot) {
        let _ = self.of(make.group).push(Mail::Snapshot(ticket, make), true);
    }

    /// Queues peer messages. Returns false if any were dropped.
    fn deliver(&self, worker: &Mailbox<T>, from: NodeId, envelopes: Vec<Envelope>) -> bool {
        let dropped = worker.push_messages(from, envelopes);
        self.counters.mailbox_dropped.add(dropped as u64);
        dropped == 0
    }

    pub(super) fn stop(&self) {
        for worker in &self.workers {
            let _ = worker.push(Mail::Stop, true);
        }
    }
}

impl<T: Send + 'static> TransmitterHost for Mailboxes<T> {
    fn take_snapshot(&self, ticket: SendTicket, make: MakeSnapshot) {
        self.snapshot(ticket, make);
    }

    fn sent(&self, make: &MakeSnapshot, delivered: bool) {
        let (group, to) = (make.group, make.to);
        self.tell(group, RaftEvent::SnapshotSent { group, to, delivered });
    }
}

#[cfg(test)]
#[path = "mailbox_tests.rs"]
#[allow(clippy::unwrap_used)]
mod tests;
