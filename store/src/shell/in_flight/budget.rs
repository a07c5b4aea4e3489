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

use quorate_proto::access::{Principal, Requirement};
use quorate_proto::limits::{MAX_FRAME_BYTES, MAX_READ_BYTES};
use quorate_server::listen::Caller;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::outbox::{MemoryHolder, MemoryHolders, Outbox};
use super::write_gate::WriteGate;
use crate::core::request::PendingOp;
use crate::core::request::write_queue::QueueLimits;

/// Number of in-flight requests that each stream is allowed, regardless of the store-wide limits.
pub(crate) const GUARANTEED_REQUESTS: usize = 4;
/// Maximum number of writes that keep waiting: fewer than one stream may have in flight by default.
const MAX_WAITING_WRITES: usize = 3_072;
/// The largest request for which there is [headroom](Budget::has_headroom).
const SMALL_REQUEST_BYTES: usize = 2 << 10;
/// A batch read of at most this many bytes is limited only by the number of requests.
const SMALL_READ_BYTES: usize = 4 << 10;

/// Response memory is counted in units of this many bytes, one semaphore permit each.
const UNIT: usize = 1_024;
/// Bytes reserved for a value of unknown size.
pub(crate) const VALUE_BYTES: usize = 1 << 20;
/// Size of the largest response, in units.
const MAX_RESPONSE_UNITS: usize = units(MAX_READ_BYTES);
/// A connection's quota is the response memory divided by this, but at least the largest response.
const QUOTA_DIVISOR: usize = 8;
/// The number of concurrently streamed responses is limited to the response memory divided by this.
/// Streamed responses then use less than half of the memory unless their rows are very large, so
/// other reads do not wait for them.
const UNITS_PER_STREAMED: usize = (8 << 20) / UNIT;
/// Interval at which a read that waits for memory checks for stalled connections.
const EVICTION_INTERVAL: Duration = Duration::from_millis(250);

const _: () = assert!(
    MAX_RESPONSE_UNITS * UNIT <= MAX_FRAME_BYTES,
    "the largest response must fit in a frame"
);

/// Converts bytes to units.
const fn units(bytes: usize) -> usize {
    bytes / UNIT + 1
}

/// Returns the name under which `caller` gets a [share](crate::core::state::shares) of a limit.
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
pub(crate) struct ResponseQuota(Arc<Semaphore>, Option<Arc<Outbox>>);

impl ResponseQuota {
    /// Ties future reservations to the response body of one call.
    pub(crate) fn for_call(self, outbox: Option<Arc<Outbox>>) -> Self {
        Self(self.0, outbox)
    }

    /// Returns the outgoing side of the call, if the quota is tied to one.
    pub(crate) fn outbox(&self) -> Option<&Arc<Outbox>> {
        self.1.as_ref()
    }
}

/// Tracks in-flight requests and response memory against their limits.
#[derive(Debug)]
pub(crate) struct Budget {
    requests: AtomicUsize,
    bytes: AtomicU64,
    read_bytes: AtomicU64,
    max_requests: usize,
    max_bytes: u64,
    response_memory: Arc<Semaphore>,
    response_units: usize,
    streaming_slots: Arc<Semaphore>,
    holders: Arc<MemoryHolders>,
    pub(crate) writes: WriteGate,
}

impl Budget {
    /// Creates an unused budget with the given limits.
    pub(crate) fn new(max_requests: usize, max_bytes: u64, response_bytes: u64) -> Arc<Self> {
        let units = usize::try_from(response_bytes / UNIT as u64).unwrap_or(usize::MAX);
        let response_units = units.min(Semaphore::MAX_PERMITS);
        Arc::new(Self {
            response_memory: Arc::new(Semaphore::new(response_units)),
            response_units,
            streaming_slots: Arc::new(Semaphore::new((response_units / UNITS_PER_STREAMED).max(1))),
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
        let max = (self.response_units / QUOTA_DIVISOR).max(MAX_RESPONSE_UNITS);
        let new_quota = || Arc::new(Semaphore::new(max));
        ResponseQuota(caller.map_or_else(new_quota, |caller| caller.response_quota(max)), None)
    }

    /// Reserves memory for a response of `bytes` bytes. Returns `None` if it is not available now.
    pub(crate) fn try_reserve(&self, bytes: usize, quota: &ResponseQuota) -> Option<MemoryPermit> {
        let units = u32::try_from(units(bytes)).ok()?;
        let connection_permit = Arc::clone(&quota.0).try_acquire_many_owned(units).ok()?;
        let store_permit = Arc::clone(&self.response_memory).try_acquire_many_owned(units);
        let store_permit = store_permit.inspect_err(|_| self.holders.evict_stalled()).ok()?;
        Some(MemoryPermit {
            store_permit,
            connection_permit,
            holder: quota.outbox().map(|it| self.holders.add(it)),
        })
    }

    /// Waits for response memory, and for one of the `readers` permits that limit concurrent reads.
    ///
    /// Waiters are served in FIFO order. The connection's quota is acquired first and the shared
    /// memory last, so a read that waits for its quota blocks no other connection, and a read that
    /// waits for a reader permit holds no shared memory.
    pub(crate) async fn reserve(
        &self,
        bytes: usize,
        quota: &ResponseQuota,
        readers: &Arc<Semaphore>,
    ) -> Option<(MemoryPermit, OwnedSemaphorePermit)> {
        let units = u32::try_from(units(bytes)).ok()?;
        let connection_permit = Arc::clone(&quota.0).acquire_many_owned(units).await.ok()?;
        let reader = Arc::clone(readers).acquire_owned().await.ok()?;
        let store_permit = self.acquire(&self.response_memory, units).await?;
        Some((
            MemoryPermit {
                store_permit,
                connection_permit,
                holder: quota.outbox().map(|it| self.holders.add(it)),
            },
            reader,
        ))
    }

    /// Waits until one more response may be streamed.
    pub(crate) async fn streaming_slot(&self) -> Option<OwnedSemaphorePermit> {
        self.acquire(&self.streaming_slots, 1).await
    }

    /// Waits for permits that all connections share, and meanwhile closes stalled connections.
    async fn acquire(&self, shared: &Arc<Semaphore>, permits: u32) -> Option<OwnedSemaphorePermit> {
        let evict = async {
            loop {
                tokio::time::sleep(EVICTION_INTERVAL).await;
                self.holders.evict_stalled();
            }
        };
        tokio::select! {
            biased;
            acquired = Arc::clone(shared).acquire_many_owned(permits) => acquired.ok(),
            never = evict => never,
        }
    }

    /// Returns the bytes reserved for large responses that are being read or wait for the
    /// transport.
    pub(crate) fn response_bytes(&self) -> u64 {
        ((self.response_units - self.response_memory.available_permits()) * UNIT) as u64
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
    store_permit: OwnedSemaphorePermit,
    connection_permit: OwnedSemaphorePermit,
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
        let needed = units(bytes);
        let grows = needed > self.connection_permit.num_permits();
        // The connection's quota is acquired first and released last, so the connection never holds
        // more shared memory than its quota.
        let mut permits = [&mut self.connection_permit, &mut self.store_permit];
        if !grows {
            permits.reverse();
        }
        permits.into_iter().all(|permit| {
            let held_units = permit.num_permits();
            // Dropping the excess permits releases them.
            drop(permit.split(held_units.saturating_sub(needed)));
            let more = u32::try_from(needed.saturating_sub(held_units)).unwrap_or(u32::MAX);
            let extra = Arc::clone(permit.semaphore()).try_acquire_many_owned(more);
            extra.map(|extra| permit.merge(extra)).is_ok()
        })
    }
}

/// Counts one in-flight request against the [`Budget`] until it is dropped.
#[derive(Debug)]
pub(crate) struct RequestPermit {
    budget: Arc<Budget>,
    bytes: u64,
    read_bytes: u64,
}

impl RequestPermit {
    /// Returns the budget that issued this permit.
    pub(crate) fn budget(&self) -> &Budget {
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
    use futures::FutureExt;
    use futures::future::join_all;

    use super::*;
    use crate::config::MIN_RESPONSE_BYTES;

    #[test]
    fn full_budget_admits_only_streams_with_few_requests_in_flight() {
        let budget = Budget::new(2, 100, MIN_RESPONSE_BYTES);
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
        let all = QUOTA_DIVISOR * MAX_RESPONSE_UNITS;
        let budget = Budget::new(2, 100, (all * UNIT) as u64);
        let (one, other) = (budget.quota(None), budget.quota(None));
        let mut largest = budget.try_reserve(MAX_READ_BYTES, &one).unwrap();
        assert!(budget.try_reserve(1, &one).is_none(), "the connection's quota is used up");
        assert!(budget.try_reserve(1, &other).is_some(), "other connections are unaffected");
        assert!(!largest.resize(MAX_READ_BYTES + UNIT) && largest.resize(10 * UNIT));
        assert_eq!(budget.response_bytes(), 11 * UNIT as u64);
        assert!(
            largest.resize(20 * UNIT) && largest.resize(10 * UNIT),
            "a reservation can be resized"
        );
        let readers = Arc::new(Semaphore::new(1));
        let (reserve, reader) = budget.reserve(MAX_READ_BYTES / 2, &one, &readers).await.unwrap();
        let waiters =
            [budget.reserve(MAX_READ_BYTES, &one, &readers), budget.reserve(1, &one, &readers)];
        assert!(join_all(waiters).now_or_never().is_none());
        assert_eq!(budget.response_bytes(), (11 * UNIT + units(MAX_READ_BYTES / 2) * UNIT) as u64);
        drop((largest, reserve, reader));
        assert_eq!((budget.response_bytes(), readers.available_permits()), (0, 1));
        let many: Vec<_> = (0..QUOTA_DIVISOR)
            .map(|_| budget.try_reserve(MAX_READ_BYTES, &budget.quota(None)))
            .collect();
        assert!(
            many.iter().all(Option::is_some) && budget.try_reserve(1, &one).is_none(),
            "these reservations must exactly use up the store's response memory"
        );
    }
}
