//! Store-wide limits on in-flight requests and on response memory.
//!
//! The request limits apply backpressure: a stream that would exceed them is not read until a
//! request completes. To prevent starvation, every stream may always have a few requests in flight.
//! The keys of waiting batch reads have a separate limit of the same size as that of writes, so that
//! readers cannot hold up writers. Beyond it, large batches are refused.
//! Small requests, such as commits, may pass the limit on bytes. Writes that wait for long to enter
//! Raft ([`WriteGate`]) keep only half of the limits, so that their own streams are read again.
//!
//! Responses are limited too, because they accumulate if a client does not read them. Memory for a
//! potentially large response is reserved before the read and released when the response is written
//! to the socket. Each connection has a quota ([`ResponseQuota`]), so a slow client blocks only
//! itself. If the store runs out of response memory, it closes the stalled connections that hold
//! some ([`MemoryHolders`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use quorate_budgets::{Budget, ClientId, Reservation};
use quorate_proto::access::{Principal, Requirement};
use quorate_proto::limits::{MAX_FRAME_BYTES, MAX_READ_BYTES};
use quorate_server::listen::Caller;

use super::outbox::{MemoryHolder, MemoryHolders, Outbox};
use super::write_gate::WriteGate;
use crate::core::request::write_queue::QueueLimits;
use crate::core::request::{PendingOp, Sender};

/// Number of in-flight requests that each stream is allowed, regardless of the store-wide limits.
pub(crate) const GUARANTEED_REQUESTS: usize = 4;
/// Maximum number of writes that keep waiting: fewer than one stream may have in flight by default.
const MAX_WAITING_WRITES: usize = 3_072;
/// The largest request for which there is [headroom](InFlight::has_headroom).
const SMALL_REQUEST_BYTES: usize = 2 << 10;
/// A batch read of at most this many bytes is limited only by the number of requests.
const SMALL_READ_BYTES: usize = 4 << 10;

/// A connection's quota is the response memory divided by this, but at least the largest response.
const QUOTA_DIVISOR: usize = 8;
/// The number of concurrently streamed responses is limited to the response memory divided by this.
/// Streamed responses then use less than half of the memory unless their rows are very large, so
/// other reads do not wait for them.
const BYTES_PER_STREAMED: usize = 8 << 20;
/// Interval at which a read that waits for memory checks for stalled connections.
const EVICTION_INTERVAL: Duration = Duration::from_millis(250);

const _: () =
    assert!(MAX_READ_BYTES <= MAX_FRAME_BYTES, "the largest response must fit in a frame");

/// Returns the name under which `caller` gets a share of a [halving](Budget::halving) budget.
/// Admins have none, and without roles every client is one. All nodes have one share, because they
/// read change feeds on behalf of clients.
pub(crate) fn share_name(caller: &Caller) -> Option<String> {
    let principal = caller.principal();
    let is_limited =
        *principal == Principal::Node || caller.permissions().check(Requirement::Admin).is_err();
    is_limited.then(|| principal.to_string())
}

/// The response memory quota of one connection, shared by all of its streams and calls.
#[derive(Debug, Clone)]
pub(crate) struct ResponseQuota(Budget, Option<Arc<Outbox>>);

impl ResponseQuota {
    /// Ties future reservations to the response body of one call.
    pub(crate) fn for_call(self, outbox: Option<Arc<Outbox>>) -> Self {
        Self(self.0, outbox)
    }

    /// Returns the outgoing side of the call, if the quota is tied to one.
    pub(crate) fn outbox(&self) -> Option<&Arc<Outbox>> {
        self.1.as_ref()
    }

    /// Describes the sender of the call's requests. The store's own requests have no name.
    pub(crate) fn sender(&self) -> Sender {
        self.outbox().map(|outbox| outbox.origin.sender()).unwrap_or_default()
    }
}

/// Tracks in-flight requests and response memory against their limits.
#[derive(Debug)]
pub(crate) struct InFlight {
    requests: AtomicUsize,
    bytes: AtomicU64,
    read_bytes: AtomicU64,
    max_requests: usize,
    max_bytes: u64,
    response_memory: Budget,
    streaming_slots: Budget,
    holders: Arc<MemoryHolders>,
    pub(crate) writes: WriteGate,
}

impl InFlight {
    /// Creates an unused budget with the given limits.
    pub(crate) fn new(max_requests: usize, max_bytes: u64, response_bytes: u64) -> Arc<Self> {
        let response_bytes = usize::try_from(response_bytes).unwrap_or(usize::MAX);
        Arc::new(Self {
            response_memory: Budget::new(response_bytes),
            streaming_slots: Budget::new((response_bytes / BYTES_PER_STREAMED).max(1)),
            holders: Arc::default(),
            writes: WriteGate::new(QueueLimits {
                bytes: usize::try_from(max_bytes / 2).unwrap_or(usize::MAX),
                writes: (max_requests / 2).min(MAX_WAITING_WRITES),
            }),
            requests: AtomicUsize::new(0),
            bytes: AtomicU64::new(0),
            read_bytes: AtomicU64::new(0),
            max_requests,
            max_bytes,
        })
    }

    /// Returns true if a stream with `in_flight` requests may start another. The check is not
    /// atomic with [`Self::take`], so each stream can exceed the limit by one request, apart from
    /// its [`GUARANTEED_REQUESTS`].
    pub(crate) fn has_capacity(&self, in_flight: usize) -> bool {
        in_flight < GUARANTEED_REQUESTS
            || (self.requests.load(Ordering::Relaxed) < self.max_requests
                && self.bytes.load(Ordering::Relaxed) < self.max_bytes)
    }

    /// Returns true if a request of `bytes` bytes may start although large writes have used up the
    /// limit on bytes. All such requests together use at most as much again.
    pub(crate) fn has_headroom(&self, bytes: usize) -> bool {
        let requests = self.requests();
        bytes <= SMALL_REQUEST_BYTES
            && requests < self.max_requests
            && (requests as u64) < self.max_bytes / SMALL_REQUEST_BYTES as u64
    }

    /// Counts one request of `bytes` bytes until the permit is dropped.
    pub(crate) fn take(self: &Arc<Self>, bytes: usize) -> RequestPermit {
        let bytes = bytes as u64;
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        RequestPermit { budget: Arc::clone(self), bytes, read_bytes: 0 }
    }

    /// Returns false if `op` is a large batch read, and those that wait have reached their limit.
    pub(crate) fn has_read_capacity(&self, op: &PendingOp) -> bool {
        self.read_bytes.load(Ordering::Relaxed) < self.max_bytes
            || op.read_bytes() <= SMALL_READ_BYTES
    }

    /// Counts the request that waits for `op` until the permit is dropped.
    pub(crate) fn take_for(self: &Arc<Self>, op: &PendingOp) -> RequestPermit {
        let mut permit = self.take(op.bytes());
        permit.read_bytes = op.read_bytes() as u64;
        // Most requests are not batch reads, and need not touch this shared counter.
        if permit.read_bytes > 0 {
            self.read_bytes.fetch_add(permit.read_bytes, Ordering::Relaxed);
        }
        permit
    }

    /// Returns the response quota of `caller`'s connection, or a fresh quota if there is no caller.
    pub(crate) fn quota(&self, caller: Option<&Caller>) -> ResponseQuota {
        let max = (self.response_memory.capacity() / QUOTA_DIVISOR).max(MAX_READ_BYTES);
        ResponseQuota(caller.map_or_else(|| Budget::new(max), |it| it.response_quota(max)), None)
    }

    /// Reserves memory for a response of `bytes` bytes. Returns `None` if it is not available now.
    pub(crate) fn try_reserve(&self, bytes: usize, quota: &ResponseQuota) -> Option<MemoryPermit> {
        let connection = quota.0.try_acquire(bytes)?;
        let Some(store) = self.response_memory.try_acquire(bytes) else {
            self.holders.evict_stalled();
            return None;
        };
        Some(MemoryPermit { store, connection, holder: self.holder(quota) })
    }

    /// Waits for response memory, and for one of the `readers` permits that limit concurrent reads.
    ///
    /// Waiters are served in fair order. The connection's quota is acquired first and the shared
    /// memory last, so a read that waits for its quota blocks no other connection, and a read that
    /// waits for a reader permit holds no shared memory.
    pub(crate) async fn reserve(
        &self,
        bytes: usize,
        quota: &ResponseQuota,
        client: &ClientId,
        readers: &Budget,
    ) -> Option<(MemoryPermit, Reservation)> {
        let connection = quota.0.acquire(client, bytes).await.ok()?;
        let reader = readers.acquire(client, 1).await.ok()?;
        let store = self.acquire(&self.response_memory, client, bytes).await?;
        Some((MemoryPermit { store, connection, holder: self.holder(quota) }, reader))
    }

    /// Waits until one more response may be streamed.
    pub(crate) async fn streaming_slot(&self, client: &ClientId) -> Option<Reservation> {
        self.acquire(&self.streaming_slots, client, 1).await
    }

    /// Waits for a part of what all connections share, and meanwhile closes stalled connections.
    async fn acquire(
        &self,
        shared: &Budget,
        client: &ClientId,
        amount: usize,
    ) -> Option<Reservation> {
        let evict = async {
            loop {
                tokio::time::sleep(EVICTION_INTERVAL).await;
                self.holders.evict_stalled();
            }
        };
        tokio::select! {
            biased;
            acquired = shared.acquire(client, amount) => acquired.ok(),
            never = evict => never,
        }
    }

    fn holder(&self, quota: &ResponseQuota) -> Option<MemoryHolder> {
        quota.outbox().map(|outbox| self.holders.add(outbox))
    }

    /// Returns the bytes reserved for large responses that are being read or wait for the
    /// transport.
    pub(crate) fn response_bytes(&self) -> u64 {
        self.response_memory.used() as u64
    }

    /// Returns the number of in-flight requests.
    pub(crate) fn requests(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }

    /// Returns the bytes of in-flight writes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

/// Memory reserved for one response. Released on drop.
#[derive(Debug)]
pub(crate) struct MemoryPermit {
    store: Reservation,
    connection: Reservation,
    holder: Option<MemoryHolder>,
}

impl MemoryPermit {
    /// Transfers the reservation from a response that has been encoded to its encoded bytes.
    pub(crate) fn transfer_to_frame(self) {
        if let Some(outbox) = self.holder.as_ref().and_then(MemoryHolder::outbox) {
            outbox.keep_for_next_frame(self);
        }
    }

    /// Resizes the reservation to the response's actual size. Returns false if it cannot grow
    /// enough.
    pub(crate) fn resize(&mut self, bytes: usize) -> bool {
        // The store's part shrinks first, because the freed quota lets the next read reserve more.
        self.store.set(bytes.min(self.store.amount()));
        self.connection.resize(bytes).is_ok() && self.store.resize(bytes).is_ok()
    }
}

/// Counts one in-flight request against the [`InFlight`] until it is dropped.
#[derive(Debug)]
pub(crate) struct RequestPermit {
    budget: Arc<InFlight>,
    bytes: u64,
    read_bytes: u64,
}

impl RequestPermit {
    /// Returns the budget that issued this permit.
    pub(crate) fn budget(&self) -> &InFlight {
        &self.budget
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        self.budget.requests.fetch_sub(1, Ordering::Relaxed);
        self.budget.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        if self.read_bytes > 0 {
            self.budget.read_bytes.fetch_sub(self.read_bytes, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Wake, Waker};

    use futures::FutureExt;
    use futures::future::join_all;

    use super::*;
    use crate::config::MIN_RESPONSE_BYTES;

    #[test]
    fn full_budget_admits_only_streams_with_few_requests_in_flight() {
        let budget = InFlight::new(2, 100, MIN_RESPONSE_BYTES);
        assert!(budget.has_capacity(1_000));
        let first = budget.take(100);
        assert!(!budget.has_capacity(GUARANTEED_REQUESTS), "the byte limit is reached");
        assert!(budget.has_capacity(GUARANTEED_REQUESTS - 1));
        drop(first);
        let _two = [budget.take(0), budget.take(0)];
        assert!(!budget.has_capacity(1_000), "the request limit is reached");
        assert_eq!((budget.requests(), budget.bytes()), (2, 0));
    }

    #[tokio::test]
    async fn connection_is_limited_to_its_quota_and_releases_unused_memory() {
        let budget = InFlight::new(1, 1, (QUOTA_DIVISOR * MAX_READ_BYTES) as u64);
        let (one, other) = (budget.quota(None), budget.quota(None));
        let mut largest = budget.try_reserve(MAX_READ_BYTES, &one).unwrap();
        assert!(budget.try_reserve(1, &one).is_none(), "the connection's quota is used up");
        assert!(budget.try_reserve(1, &other).is_some(), "other connections are unaffected");
        assert!(!largest.resize(MAX_READ_BYTES + 1) && largest.resize(10));
        assert_eq!(budget.response_bytes(), 10);
        assert!(largest.resize(20) && largest.resize(10), "a reservation can be resized");
        let (readers, client) = (Budget::new(1), ClientId::default());
        let reserve = |bytes| budget.reserve(bytes, &one, &client, &readers);
        let running = reserve(MAX_READ_BYTES / 2).await.unwrap();
        assert!(join_all([reserve(MAX_READ_BYTES), reserve(1)]).now_or_never().is_none());
        assert_eq!(budget.response_bytes(), (10 + MAX_READ_BYTES / 2) as u64);
        drop((largest, running));
        assert_eq!((budget.response_bytes(), readers.used()), (0, 0));
        let many: Vec<_> = (0..QUOTA_DIVISOR)
            .map(|_| budget.try_reserve(MAX_READ_BYTES, &budget.quota(None)))
            .collect();
        assert!(
            many.iter().all(Option::is_some) && budget.try_reserve(1, &one).is_none(),
            "these reservations must exactly use up the store's response memory"
        );
    }

    /// Records the store's response bytes at the moment when a waiting read is woken.
    struct Observer(Arc<InFlight>, AtomicU64);

    impl Wake for Observer {
        fn wake(self: Arc<Self>) {
            self.1.store(self.0.response_bytes(), Ordering::Relaxed);
        }
    }

    #[test]
    fn a_connection_regains_its_quota_only_after_the_store_has_the_memory_back() {
        let budget = InFlight::new(1, 1, (QUOTA_DIVISOR * MAX_READ_BYTES) as u64);
        let (quota, client) = (budget.quota(None), ClientId::default());
        let mut largest = budget.try_reserve(MAX_READ_BYTES, &quota).unwrap();
        let observer = Arc::new(Observer(Arc::clone(&budget), AtomicU64::new(0)));
        let waker = Waker::from(Arc::clone(&observer));
        let mut next = quota.0.acquire(&client, MAX_READ_BYTES / 2).boxed_local();
        assert!(next.poll_unpin(&mut Context::from_waker(&waker)).is_pending());
        assert!(largest.resize(10));
        assert_eq!(observer.1.load(Ordering::Relaxed), 10);
    }
}
