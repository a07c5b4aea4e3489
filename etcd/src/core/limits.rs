//! A gateway's limits. Its budgets are [tiered](Budget::tiered).

use quorate_budgets::Shortage;
pub use quorate_budgets::{Budget, Reservation};

use super::error::{Code, Error};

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

impl From<Shortage> for Error {
    fn from(shortage: Shortage) -> Self {
        match shortage {
            Shortage::Full | Shortage::Greedy => Self::TooManyRequests,
            Shortage::TooLarge(most) => {
                let text = format!(
                    "the request needs over {} MiB of the gateway's memory: use a limit or a \
                     smaller range, or raise the memory budget",
                    most >> 20
                );
                Self::Other(Code::ResourceExhausted, text)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_raised_request_limits_change_the_others() {
        let smallest = Limits::for_memory_mib(MIN_MEMORY_MIB);
        assert_eq!(smallest.with_request(RequestLimits::DEFAULT), smallest);
        let raised = RequestLimits { max_bytes: 10 << 20, ..RequestLimits::DEFAULT };
        assert_eq!(raised.min_memory_mib(), MIN_MEMORY_MIB);
        let requests = Budget::tiered(smallest.with_request(raised).request_bytes);
        requests.reservation().grow(2 * raised.message_bytes() / 3 * 4).unwrap();
        assert_eq!(RequestLimits::HIGHEST.min_memory_mib(), 1_288);
    }
}
