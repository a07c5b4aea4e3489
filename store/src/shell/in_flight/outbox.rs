//! A side channel from a gRPC call to its HTTP response body, which bypasses tonic's encoder.
//!
//! tonic builds each message in one buffer and does not signal when the client has received it. The
//! [`Outbox`] of a call carries what tonic cannot: responses that are sent while they are still
//! being read from the engine, the memory reservations of encoded responses, and the time since the
//! client last accepted data.
//!
//! A client that does not read is disconnected: after [`STALL_TIMEOUT_UNDER_PRESSURE`] if the store
//! is out of response memory, and otherwise only if it pins a snapshot for too long.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_budgets::Reservation;
use quorate_consensus::shell::clock;
use quorate_consensus::time::Instant;
use quorate_proto::limits::SLOWEST_LINK_BYTES_PER_SEC;
use quorate_server::listen::{Caller, StallDetector};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::budget::MemoryPermit;
use super::origin::CallOrigin;
use crate::core::request::{PagedRead, ResponseSize};
use crate::shell::process::fatal::FatalErrors;

/// Maximum number of bytes that are passed to the transport at once.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;
/// How long a client may stall while response memory is exhausted: the time that one chunk takes on
/// the slowest supported link.
const STALL_TIMEOUT_UNDER_PRESSURE: Duration =
    Duration::from_secs(CHUNK_BYTES as u64 / SLOWEST_LINK_BYTES_PER_SEC);
/// Minimum time between two searches for stalled connections.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);

/// The outgoing side of one call or batched stream.
#[derive(Debug)]
pub(crate) struct Outbox {
    pub(crate) origin: CallOrigin,
    /// Each call has its own, because a client can stop reading one stream of a connection.
    pub(crate) stall: StallDetector,
    queue: Mutex<OutboxQueue>,
}

#[derive(Debug, Default)]
struct OutboxQueue {
    reservations: Vec<MemoryPermit>,
    /// The queued streamed responses, with their request ids if the call is a batched stream. Each
    /// holds one of the permits (*slots*) that limit a connection's streamed responses.
    responses: VecDeque<(Option<u64>, Box<StreamedResponse>)>,
    is_closed: bool,
}

/// A large response whose size is known, and which is read from a snapshot while it is sent.
pub(crate) struct StreamedResponse {
    pub(crate) read: PagedRead,
    pub(crate) size: ResponseSize,
    pub(crate) reservation: Arc<StreamReservation>,
    pub(crate) outbox: Weak<Outbox>,
    pub(crate) fatal: FatalErrors,
}

/// The resources that a streamed response holds until its last byte is written.
#[derive(Debug)]
pub(crate) struct StreamReservation {
    pub(crate) _memory: MemoryPermit,
    /// The streaming slots of the connection and of the store.
    pub(crate) _slots: (OwnedSemaphorePermit, Reservation),
    /// Dropping this ends the task that checks whether the response's client has stalled.
    pub(crate) _done: oneshot::Sender<()>,
}

impl StreamedResponse {
    /// Queues the response: under a request id, or in place of the response of a unary call. Must
    /// be called while the body is polled, or before it exists, because queuing does not wake the
    /// task that polls the HTTP body.
    pub(crate) fn send(self: Box<Self>, request_id: Option<u64>) {
        if let Some(outbox) = self.outbox.upgrade() {
            let mut queue = outbox.queue.lock();
            if !queue.is_closed {
                queue.responses.push_back((request_id, self));
            }
        }
    }
}

impl fmt::Debug for StreamedResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StreamedResponse").field("size", &self.size).finish_non_exhaustive()
    }
}

impl Outbox {
    /// Creates the outbox of a call.
    pub(crate) fn new(origin: CallOrigin) -> Arc<Self> {
        let (stall, queue) = Default::default();
        Arc::new(Self { origin, stall, queue })
    }

    /// Returns the client's connection.
    pub(crate) fn caller(&self) -> &Caller {
        &self.origin.caller
    }

    /// Returns true if the client accepts responses of any size. Our own SDK does not: every release
    /// has a receive limit, and retries with smaller pages if a response is rejected as too large.
    pub(crate) fn may_stream(&self) -> bool {
        !self.origin.is_sdk
    }

    /// Holds the memory reservation of a response that the encoder has consumed.
    pub(crate) fn keep_for_next_frame(&self, reservation: MemoryPermit) {
        let mut queue = self.queue.lock();
        if !queue.is_closed {
            queue.reservations.push(reservation);
        }
    }

    /// Returns the reservations of the responses that the encoder has consumed since the last call.
    pub(crate) fn take_reservations(&self) -> Vec<MemoryPermit> {
        std::mem::take(&mut self.queue.lock().reservations)
    }

    /// Returns true if a streamed response replaces that of the unary call.
    pub(crate) fn replaces_response(&self) -> bool {
        matches!(self.queue.lock().responses.front(), Some((None, _)))
    }

    /// Returns the next streamed response and its request id.
    pub(crate) fn next_response(&self) -> Option<(Option<u64>, Box<StreamedResponse>)> {
        self.queue.lock().responses.pop_front()
    }

    /// Drops everything that is queued, now or later.
    pub(crate) fn close(&self) {
        let closed = OutboxQueue { is_closed: true, ..OutboxQueue::default() };
        let _queued = std::mem::replace(&mut *self.queue.lock(), closed);
    }

    /// Closes the connection if the client has accepted no frame of this call for `timeout`.
    pub(crate) fn disconnect_if_stalled(&self, timeout: Duration) {
        let stalled = self.stall.stalled_for(std::time::Instant::now());
        if stalled >= timeout && self.caller().disconnect() {
            let client = self.caller();
            tracing::warn!(%client, ?stalled, "disconnected a client that does not read its responses");
        }
    }
}

/// The calls that hold response memory.
#[derive(Debug, Default)]
pub(crate) struct MemoryHolders(Mutex<HolderTable>);

#[derive(Debug, Default)]
struct HolderTable {
    outboxes: BTreeMap<u64, Weak<Outbox>>,
    last_id: u64,
    last_search: Instant,
}

/// An entry of [`MemoryHolders`], which is removed when this is dropped.
#[derive(Debug)]
pub(crate) struct MemoryHolder {
    id: u64,
    outbox: Weak<Outbox>,
    table: Arc<MemoryHolders>,
}

impl MemoryHolders {
    /// Records that a call has reserved response memory.
    pub(crate) fn add(self: &Arc<Self>, outbox: &Arc<Outbox>) -> MemoryHolder {
        let mut table = self.0.lock();
        table.last_id += 1;
        let id = table.last_id;
        table.outboxes.insert(id, Arc::downgrade(outbox));
        MemoryHolder { id, outbox: Arc::downgrade(outbox), table: Arc::clone(self) }
    }

    /// Closes the stalled connections that hold response memory.
    pub(crate) fn evict_stalled(&self) {
        let (now, mut table) = (clock::now(), self.0.lock());
        if now.since(table.last_search) < SEARCH_INTERVAL {
            return;
        }
        table.last_search = now;
        let outboxes: Vec<_> = table.outboxes.values().cloned().collect();
        // Dropping the last reference to an outbox drops its reservations, which takes this lock.
        drop(table);
        for outbox in outboxes.iter().filter_map(Weak::upgrade) {
            outbox.disconnect_if_stalled(STALL_TIMEOUT_UNDER_PRESSURE);
        }
    }
}

impl MemoryHolder {
    /// Returns the outbox of the call, unless the call is over.
    pub(crate) fn outbox(&self) -> Option<Arc<Outbox>> {
        self.outbox.upgrade()
    }
}

impl Drop for MemoryHolder {
    fn drop(&mut self) {
        self.table.0.lock().outboxes.remove(&self.id);
    }
}
