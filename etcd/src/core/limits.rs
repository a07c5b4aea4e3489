//! A gateway's limits, and the accounting of its memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use super::error::{Code, Error, Result};

/// The smallest memory budget of a gateway. With the largest values, the program and its buffers
/// take about 100 MiB however low the limits are.
pub const MIN_MEMORY_MIB: u64 = 256;
/// The memory budget of a gateway, unless another is configured.
pub const DEFAULT_MEMORY_MIB: u64 = 1024;
/// Maximum encoded size of a request that writes: etcd's default.
pub const MAX_REQUEST_BYTES: usize = 1536 << 10;
/// Maximum encoded size of any request, and the size of a watch response's fragments, as in etcd.
pub const MAX_MESSAGE_BYTES: usize = MAX_REQUEST_BYTES + (512 << 10);
/// Maximum comparisons, or operations in one branch, of a transaction: etcd's default.
pub const MAX_TXN_OPS: usize = 128;
/// Maximum levels of nested transactions, including the outermost.
pub const MAX_TXN_DEPTH: usize = 32;
/// Maximum comparisons and operations of a transaction, over all its levels and branches.
pub const MAX_TXN_ITEMS: usize = 16_384;

/// The limits that follow from a memory budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Memory of all requests that are being received or served.
    pub request_bytes: usize,
    /// Memory of all responses that are being built or sent.
    pub response_bytes: usize,
    /// Memory of the recent events that watchers read.
    pub ring_bytes: usize,
    /// Memory of the buffers of all change feeds.
    pub feed_bytes: usize,
    /// Memory of caches.
    pub cache_bytes: usize,
    /// Maximum watchers, at about 512 bytes each.
    pub watchers: usize,
    /// Maximum leases, whose timers take about 128 bytes each.
    pub leases: usize,
    /// Maximum open streams and calls that wait for a lock or an election.
    pub streams: usize,
    /// Maximum client connections.
    pub connections: usize,
}

impl Limits {
    /// Divides a budget, which is raised to at least [`MIN_MEMORY_MIB`].
    ///
    /// The limits share half of it. The rest is for the program, network buffers, the copies made
    /// while encoding, and freed memory that the allocator has not yet returned.
    pub fn for_memory_mib(mib: u64) -> Self {
        let bytes = mib.max(MIN_MEMORY_MIB).saturating_mul(1 << 20) / 2;
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        Self {
            request_bytes: bytes / 8,
            response_bytes: bytes / 4,
            ring_bytes: bytes / 8,
            feed_bytes: bytes / 8,
            cache_bytes: bytes / 64,
            watchers: bytes / 16 / 512,
            leases: bytes / 16 / 128,
            streams: bytes / 8 / (4 << 10),
            connections: bytes / 8 / (32 << 10),
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self::for_memory_mib(DEFAULT_MEMORY_MIB)
    }
}

/// An amount, usually of bytes, that concurrent requests share. Clones share it too.
#[derive(Clone, Debug)]
pub struct Budget {
    used: Arc<AtomicUsize>,
    capacity: usize,
}

/// A part of a [`Budget`]. Dropping it returns the part.
#[derive(Debug)]
pub struct Reservation {
    budget: Budget,
    amount: usize,
}

impl Budget {
    /// Creates an unused budget.
    pub fn new(capacity: usize) -> Self {
        Self { used: Arc::default(), capacity }
    }

    /// Returns an empty reservation.
    pub fn reservation(&self) -> Reservation {
        Reservation { budget: self.clone(), amount: 0 }
    }

    /// Returns the sum of all reservations.
    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Returns the most that can be reserved.
    pub fn capacity(&self) -> usize {
        self.capacity
    }
}

impl Reservation {
    /// Reservations beyond this size leave an eighth of the budget to smaller ones.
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
        let Budget { used, capacity } = &self.budget;
        let total = self.amount.saturating_add(more);
        let limit = if total > Self::LARGE { capacity - capacity / 8 } else { *capacity };
        if total > limit {
            let text = format!(
                "the request needs over {} MiB of the gateway's memory: use a limit or a smaller \
                 range, or raise the memory budget",
                limit >> 20
            );
            return Err(Error::Other(Code::ResourceExhausted, text));
        }
        used.fetch_update(Relaxed, Relaxed, |used| Some(used + more).filter(|sum| *sum <= limit))
            .map_err(|_| Error::TooManyRequests)?;
        self.amount = total;
        Ok(())
    }

    /// Sets the reservation to memory that is already in use, even if that exceeds the budget.
    pub fn set(&mut self, amount: usize) {
        if amount != self.amount {
            self.budget.used.fetch_add(amount.wrapping_sub(self.amount), Relaxed);
            self.amount = amount;
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.set(0);
    }
}
