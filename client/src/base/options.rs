//! Client options: deadlines, connections, limits and replica selection.

use std::time::Duration;

/// The maximum timeout. Adding a larger duration to an `Instant` could overflow.
pub(crate) const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3_600);
/// The default deadline of an operation.
pub(crate) const DEFAULT_DEADLINE: Duration = Duration::from_secs(10);

/// The isolation level of transactions; see [`Client::with_isolation`](crate::Client::with_isolation).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Isolation {
    /// Snapshot isolation: transactions conflict only over keys that both write or lock. It allows
    /// write skew, and has no limit on reads.
    Snapshot,
    /// Strict serializability: transactions appear to run one at a time, each at an instant between
    /// its start and its end. One that writes fails with a conflict if a key or range that it read
    /// has changed. An invariant is safe only if all its writers use this level.
    ///
    /// A transaction that writes can read up to 128 MiB of keys, counting 100 extra bytes for each.
    #[default]
    Serializable,
}

/// The configuration of a [`Client`](crate::Client). Start from [`Default`].
///
/// A duration of more than a year, such as [`Duration::MAX`], counts as a year.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// Total time allowed for one operation, including retries. Default: 10 s.
    pub deadline: Duration,
    /// Timeout of one read or write attempt, after which the request is retried with refreshed
    /// routing information. For a write or a transactional request it grows with each MiB and each
    /// earlier timeout. No attempt times out while a large message is in transit on its connection,
    /// or while the store is working through a queue of that connection's writes.
    /// A raw write without an operation id is limited only by `deadline`. Default: 2 s.
    pub read_attempt: Duration,
    /// Connections to each store (1 to 64), each with one batched stream. One is best on a shared
    /// machine; more help only if one stream saturates a CPU core. Default: 1.
    pub connections_per_store: usize,
    /// Maximum requests in flight per connection. Further requests are queued. Default: 16,384.
    pub max_in_flight: usize,
    /// Maximum queued requests per connection. If the queue is full, operations wait for space
    /// until their deadline. Default: 16,384.
    pub max_queued: usize,
    /// Maximum requests per stream message. Default: 256.
    pub batch_requests: usize,
    /// Maximum concurrent requests of one batch operation. Default: 16.
    pub batch_concurrency: usize,
    /// Maximum pairs per scan request, up to 10,240. Default: 1,024.
    pub scan_page: u32,
    /// Timeout for opening a connection, excluding name resolution. Default: 1 s.
    pub connect_timeout: Duration,
    /// A connection on which a request waits is closed if the server is silent for twice this time,
    /// unless a large message is in transit. A connection that has been idle for this time is probed
    /// before it carries a request that cannot be retried, and otherwise at most once a minute.
    /// Default: 2 s.
    pub keepalive: Duration,
    /// How long a store's address is cached. Default: 60 s.
    pub address_ttl: Duration,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            deadline: DEFAULT_DEADLINE,
            read_attempt: Duration::from_secs(2),
            connections_per_store: 1,
            max_in_flight: 16_384,
            max_queued: 16_384,
            batch_requests: 256,
            batch_concurrency: 16,
            scan_page: 1_024,
            connect_timeout: Duration::from_secs(1),
            keepalive: Duration::from_secs(2),
            address_ttl: Duration::from_secs(60),
        }
    }
}

impl ClientOptions {
    /// Limits every duration to [`MAX_TIMEOUT`].
    pub(crate) fn clamped(self) -> Self {
        Self {
            deadline: self.deadline.min(MAX_TIMEOUT),
            read_attempt: self.read_attempt.min(MAX_TIMEOUT),
            connect_timeout: self.connect_timeout.min(MAX_TIMEOUT),
            keepalive: self.keepalive.min(MAX_TIMEOUT),
            address_ttl: self.address_ttl.min(MAX_TIMEOUT),
            ..self
        }
    }
}

/// Selects the replica that serves a read.
///
/// Followers and learners are ranked by their recent latency and their requests in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadFrom {
    /// The leader, using its lease or ReadIndex. Linearizable.
    #[default]
    Leader,
    /// A follower or learner, using ReadIndex. Falls back to the leader if none responds.
    /// Linearizable.
    Follower,
    /// A learner, using ReadIndex. Falls back to the leader if none responds. Linearizable. It
    /// keeps the read load off the voters, so use it for large scans.
    Learner,
    /// Any replica, from its local state (bounded staleness). The result includes at least every
    /// write acknowledged this long before the read. If the replica is too stale, the leader is
    /// tried. Within the bound, stale reads also work while a region has lost its quorum.
    Stale(Duration),
}
