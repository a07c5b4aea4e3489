//! A gateway's limits, and the accounting of its memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use super::error::{Code, Error, Result};

/// The smallest memory budget of a gateway. With the largest values, the program and its buffers
/// take about 100 MiB however low the limits are.
pub const MIN_MEMORY_MIB: u64 = 256;
/// The memory budget of a gateway, unless another is configured.
pub const DEFAULT_MEMORY_MIB: u64 = 1024;
/// The default of [`RequestLimits::max_bytes`], as in etcd.
pub const MAX_REQUEST_BYTES: usize = 1536 << 10;
/// The default of [`RequestLimits::message_bytes`].
pub const MAX_MESSAGE_BYTES: usize = RequestLimits::DEFAULT.message_bytes();
/// The default of [`RequestLimits::max_txn_ops`], as in etcd.
pub const MAX_TXN_OPS: usize = 128;
/// Maximum levels of nested transactions, including the outermost.
pub const MAX_TXN_DEPTH: usize = 32;
/// The default of [`RequestLimits::txn_items`].
pub const MAX_TXN_ITEMS: usize = 16_384;

/// The limits on one request, which etcd has as `--max-request-bytes` and `--max-txn-ops`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    /// Maximum encoded size of a request that writes.
    pub max_bytes: usize,
    /// Maximum comparisons, or operations in one branch, of a transaction.
    pub max_txn_ops: usize,
}

impl RequestLimits {
    /// etcd's defaults.
    pub const DEFAULT: Self = Self { max_bytes: MAX_REQUEST_BYTES, max_txn_ops: MAX_TXN_OPS };
    /// The highest settings. A transaction of the SDK holds 64 MiB, including the stored form's
    /// overhead, and the order of a revision's writes is recorded in 16 bits.
    pub const HIGHEST: Self = Self { max_bytes: 32 << 20, max_txn_ops: 1 << 16 };

    /// Returns the maximum encoded size of any request, which is also the size of a watch
    /// response's fragments, as in etcd.
    pub const fn message_bytes(self) -> usize {
        self.max_bytes + (512 << 10)
    }

    /// Returns the maximum comparisons and operations of a transaction, over all its levels and
    /// branches.
    pub fn txn_items(self) -> usize {
        MAX_TXN_ITEMS.max(3 * self.max_txn_ops)
    }

    /// Returns the smallest memory budget, in MiB, that has room for such requests.
    pub fn min_memory_mib(self) -> u64 {
        MIN_MEMORY_MIB.max((4 * self.memory_bytes() as u64).div_ceil(1 << 20))
    }

    /// Returns the request memory that admits the largest request, even in JSON.
    fn memory_bytes(self) -> usize {
        4 * self.message_bytes() + (3 << 10) * self.max_txn_ops
    }
}

/// The limits that follow from a memory budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The limits on one request.
    pub request: RequestLimits,
    /// Memory of all requests that are being served.
    pub request_bytes: usize,
    /// Memory of all responses that are being built or sent.
    pub response_bytes: usize,
    /// Memory of the recent events that watchers read.
    pub ring_bytes: usize,
    /// Memory of the buffers of all change feeds.
    pub feed_bytes: usize,
    /// Memory of caches.
    pub cache_bytes: usize,
    /// Maximum watchers, at about 512 bytes each. One client can have 13/16 of them.
    pub watchers: usize,
    /// Maximum leases, whose timers take about 128 bytes each.
    pub leases: usize,
    /// Maximum open streams and calls that wait for a lock or an election, at about 4 KiB each. One
    /// client can have 13/16 of them.
    pub streams: usize,
    /// Maximum client connections.
    pub connections: usize,
}

impl Limits {
    /// Divides a budget, which is raised to at least [`MIN_MEMORY_MIB`].
    ///
    /// The limits share half of it. The rest is for waiting requests, the program, network buffers,
    /// the copies made while encoding, and freed memory that the allocator has not yet returned.
    pub fn for_memory_mib(mib: u64) -> Self {
        let bytes = mib.max(MIN_MEMORY_MIB).saturating_mul(1 << 20) / 2;
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        Self {
            request: RequestLimits::DEFAULT,
            request_bytes: bytes / 8,
            response_bytes: bytes / 4,
            ring_bytes: bytes / 8,
            feed_bytes: bytes / 8,
            cache_bytes: bytes / 64,
            watchers: bytes / 13 / 512,
            leases: bytes / 16 / 128,
            streams: bytes / 13 / (2 << 10),
            connections: bytes / 8 / (32 << 10),
        }
    }

    /// Sets the limits on one request, and raises those that must hold a request or its events.
    #[must_use]
    pub fn with_request(self, request: RequestLimits) -> Self {
        Self {
            request,
            request_bytes: self.request_bytes.max(request.memory_bytes()),
            response_bytes: self.response_bytes.max(request.memory_bytes()),
            ring_bytes: self.ring_bytes.max(request.memory_bytes()),
            ..self
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self::for_memory_mib(DEFAULT_MEMORY_MIB)
    }
}

/// An amount, usually of bytes, that concurrent requests share. Clones share it too.
///
/// The last part is kept for those who ask for little. A reservation is *large* beyond 64 KiB, and
/// *greedy* if the other reservations of its [share](Self::share) exceed a sixteenth of the budget.
///
/// | Reservation | May fill the budget to |
/// |---|---|
/// | large and greedy | 12/16 |
/// | greedy | 13/16 |
/// | large | 14/16 |
/// | neither | 16/16, not counting what was only [set](Reservation::set) |
#[derive(Clone, Debug)]
pub struct Budget {
    pool: Arc<Pool>,
    /// The sum of the share's reservations, if this is a share.
    held: Option<Arc<AtomicUsize>>,
}

#[derive(Debug, Default)]
struct Pool {
    capacity: usize,
    used: AtomicUsize,
    /// The part of `used` that [`Reservation::grow`] has granted.
    granted: AtomicUsize,
}

/// A part of a [`Budget`]. Dropping it returns the part.
#[derive(Debug)]
pub struct Reservation {
    budget: Budget,
    amount: usize,
    granted: usize,
}

impl Budget {
    /// Creates an unused budget.
    pub fn new(capacity: usize) -> Self {
        Self { pool: Arc::new(Pool { capacity, ..Pool::default() }), held: None }
    }

    /// Returns the same budget for one client, which cannot take all of it.
    #[must_use]
    pub fn share(&self) -> Self {
        Self { pool: Arc::clone(&self.pool), held: Some(Arc::default()) }
    }

    /// Returns an empty reservation.
    pub fn reservation(&self) -> Reservation {
        Reservation { budget: self.clone(), amount: 0, granted: 0 }
    }

    /// Returns the sum of the reservations of all shares.
    pub fn used(&self) -> usize {
        self.pool.used.load(Relaxed)
    }

    /// Returns the sum of this share's reservations, or 0 if it is not a share.
    pub fn held(&self) -> usize {
        self.held.as_ref().map_or(0, |held| held.load(Relaxed))
    }

    /// Returns the most that can be reserved.
    pub fn capacity(&self) -> usize {
        self.pool.capacity
    }
}

impl Reservation {
    const LARGE: usize = 64 << 10;

    /// Returns the size of the reservation.
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Adds to the reservation, without waiting.
    ///
    /// # Errors
    /// [`Error::TooManyRequests`] if others use the budget, and another error if it is too small.
    pub fn grow(&mut self, more: usize) -> Result<()> {
        let Pool { capacity, used, granted } = &*self.budget.pool;
        let (total, sixteenth) = (self.amount.saturating_add(more), capacity / 16);
        let is_large = total > Self::LARGE;
        let most = if is_large { capacity - 2 * sixteenth } else { *capacity };
        if total > most {
            let text = format!(
                "the request needs over {} MiB of the gateway's memory: use a limit or a smaller \
                 range, or raise the memory budget",
                most >> 20
            );
            return Err(Error::Other(Code::ResourceExhausted, text));
        }
        let held = self.budget.held.as_deref();
        let is_greedy = held.is_some_and(|held| held.load(Relaxed) - self.amount > sixteenth);
        let (limit, checked, other) = match (is_large, is_greedy) {
            (true, true) => (capacity - 4 * sixteenth, used, granted),
            (false, true) => (capacity - 3 * sixteenth, used, granted),
            (true, false) => (most, used, granted),
            (false, false) => (most, granted, used),
        };
        checked
            .fetch_update(Relaxed, Relaxed, |sum| Some(sum + more).filter(|sum| *sum <= limit))
            .map_err(|_| Error::TooManyRequests)?;
        for sum in [other].into_iter().chain(held) {
            sum.fetch_add(more, Relaxed);
        }
        (self.amount, self.granted) = (total, self.granted + more);
        Ok(())
    }

    /// Sets the reservation to memory that is already in use, even if that exceeds the budget.
    pub fn set(&mut self, amount: usize) {
        let Budget { pool, held } = &self.budget;
        if amount < self.granted {
            pool.granted.fetch_sub(self.granted - amount, Relaxed);
            self.granted = amount;
        }
        if amount != self.amount {
            for sum in [&pool.used].into_iter().chain(held.as_deref()) {
                sum.fetch_add(amount.wrapping_sub(self.amount), Relaxed);
            }
            self.amount = amount;
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reserve(budget: &Budget, amount: usize) -> Result<Reservation> {
        let mut reservation = budget.reservation();
        reservation.grow(amount).map(|()| reservation)
    }

    fn exhaust(budget: &Budget, amount: usize) -> Vec<Reservation> {
        std::iter::from_fn(|| reserve(budget, amount).ok()).collect()
    }

    #[test]
    fn a_flood_leaves_room_for_the_requests_of_other_clients() {
        let budget = Budget::new(16 << 20);
        let (greedy, modest) = (budget.share(), budget.share());
        let large = exhaust(&greedy, 1 << 20);
        assert_eq!(large.len(), 12);
        let small = exhaust(&greedy, 1 << 10);
        assert_eq!(budget.used(), 13 << 20);
        let other = reserve(&modest, 1 << 20).unwrap();
        assert_eq!(reserve(&budget.share(), 1 << 20).unwrap_err(), Error::TooManyRequests);
        reserve(&budget.share(), 1 << 10).unwrap();

        drop((large, small, other));
        assert_eq!(budget.used(), 0);
        // A share's only reservation is never greedy.
        reserve(&greedy, 14 << 20).unwrap();
    }

    #[test]
    fn an_overdraft_refuses_only_large_reservations() {
        let budget = Budget::new(1 << 20);
        let mut response = reserve(&budget, 512 << 10).unwrap();
        response.set(2 << 20);
        assert_eq!(reserve(&budget, 65 << 10).unwrap_err(), Error::TooManyRequests);
        assert_eq!(exhaust(&budget, 1 << 10).len(), 512);
        drop(response);
        assert_eq!(exhaust(&budget, 1 << 10).len(), 1_024);
    }

    #[test]
    fn only_raised_request_limits_change_the_others() {
        let smallest = Limits::for_memory_mib(MIN_MEMORY_MIB);
        assert_eq!(smallest.with_request(RequestLimits::DEFAULT), smallest);
        let raised = RequestLimits { max_bytes: 10 << 20, ..RequestLimits::DEFAULT };
        assert_eq!(raised.min_memory_mib(), MIN_MEMORY_MIB);
        let requests = Budget::new(smallest.with_request(raised).request_bytes);
        reserve(&requests, 2 * raised.message_bytes() / 3 * 4).unwrap();
        assert_eq!(RequestLimits::HIGHEST.min_memory_mib(), 1_288);
    }
}
