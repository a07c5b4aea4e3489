//! The interface between request handling and the rest of the cluster, as a trait so that tests can
//! fake it.

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::wire::kvrpcpb::{LockInfo, ScanRequest, ScanResponse};
use quorate_proto::{Region, StoreId, Tso};

use crate::core::mvcc::WaitFor;

/// The calls to placement and to other stores that request handling needs.
pub(crate) trait ClusterServices: Send + Sync + 'static {
    /// Returns a timestamp greater than all issued before this call, or `None` if none is
    /// available.
    fn fetch_timestamp(&self) -> BoxFuture<'_, Option<Tso>> {
        self.fetch_timestamps(1, false)
    }
    /// Allocates `count` consecutive timestamps like [`Self::fetch_timestamp`], and returns the first.
    /// `is_block` says that an aligned commit will use one of them.
    fn fetch_timestamps(&self, count: u32, is_block: bool) -> BoxFuture<'_, Option<Tso>>;
    /// Commits or rolls back the transactions that own `locks`, and releases the locks. A lock that
    /// cannot be resolved is left for the next request that encounters it.
    fn end_transactions(&self, locks: Vec<LockInfo>) -> BoxFuture<'_, ()>;
    /// Releases those `locks` whose transactions have ended or expired, as far as possible.
    fn resolve_expired(&self, locks: Vec<LockInfo>) -> BoxFuture<'_, ()>;
    /// Deletes all transactional data in a range of user keys, through the leader of each region,
    /// so that a leader change cannot make it skip a region. After an error, some data may remain.
    fn destroy_range(&self, start: Bytes, end: Bytes) -> BoxFuture<'_, Result<(), String>>;

    /// Returns the chain of waits from the lock's holder to the waiter; empty if no deadlock is
    /// known.
    fn detect_deadlock(&self, wait: WaitFor) -> BoxFuture<'_, Vec<WaitFor>>;

    /// Reports to placement that its client connection with this number belongs to a raw API V1
    /// client, which needs exact region boundaries instead of memcomparable ones.
    fn report_raw_client(&self, connection: u32) -> BoxFuture<'_, ()>;
    /// Asks placement to split at the ascending `split_keys`. Returns the region at `start`, then
    /// the region at each split key. After an error, some of the splits may have happened.
    fn split(
        &self,
        start: Bytes,
        split_keys: Vec<Bytes>,
    ) -> BoxFuture<'_, Result<Vec<Region>, String>>;
    /// Sends a follower's read barrier to the leader's store: an empty scan that makes the leader
    /// record the read timestamp and wait for commits in flight. Returns `None` if no response
    /// arrives in time.
    fn read_barrier(
        &self,
        to: StoreId,
        request: ScanRequest,
    ) -> BoxFuture<'_, Option<ScanResponse>>;
}
