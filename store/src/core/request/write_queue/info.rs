//! What the queue knows about a write and its client.

use std::sync::Arc;
use std::time::Duration;

use quorate_budgets::ClientId;
use quorate_consensus::time::Instant;
use quorate_proto::RegionId;
use quorate_proto::wire::kvrpcpb::Context;

use crate::core::execution::result::RequestFailure;
use crate::core::request::{PendingOp, Sender, check_not_stalled};
use crate::core::state::directory::RegionDirectory;

/// Writes of up to this many bytes are small.
pub(in crate::core::request) const SMALL_WRITE_BYTES: usize = 4 << 10;

/// A raw write, a prewrite, a commit or a rollback that asks to enter Raft.
#[derive(Debug, Clone, Copy)]
pub struct WriteInfo {
    /// Its size.
    pub bytes: usize,
    pub(in crate::core::request) context: Context,
    /// Set if the write has an operation id.
    pub(in crate::core::request) identity: Option<WriteIdentity>,
    /// True if it releases locks, for which others may be waiting.
    pub(in crate::core::request) is_urgent: bool,
}

/// The client that waits for a write.
#[derive(Debug, Clone)]
pub struct Waiter {
    /// The client whose share the write uses.
    pub client: ClientId,
    /// The connection on which the write arrived.
    pub(super) sender: Arc<str>,
    /// True if a gateway has marked the write as a renewal of leases.
    pub(super) is_urgent: bool,
    /// A client's writes start in the order of their ranks, and then of their arrival.
    pub(super) rank: u64,
    pub(super) arrival: Instant,
    /// How long after `arrival` a response is still of use.
    pub(super) timeout: Duration,
}

impl Waiter {
    /// Describes the client of `op`, which waits for `timeout` from its `arrival`.
    pub fn new(sender: &Sender, op: &PendingOp, arrival: Instant, timeout: Duration) -> Self {
        let task = if let PendingOp::Transaction(task) = op { Some(task) } else { None };
        let named = sender.believed(task.and_then(|task| task.named_client.as_ref()));
        // A gateway's call may need several prewrites and attempts, and keeps its place for all.
        let start = named.and(task).and_then(|task| task.prewrite_start());
        Self {
            client: sender.client(named),
            sender: Arc::clone(&sender.id.connection),
            is_urgent: named.is_some_and(|it| it.is_urgent),
            rank: start.map_or(0, |start| start.0),
            arrival,
            timeout,
        }
    }
}

/// Equal for the copies of a write that a client sends to one leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::core::request) struct WriteIdentity {
    /// The sequence number of the operation id.
    pub(in crate::core::request) sequence: u64,
    /// A hash of the rest of the id, the kind of write, its keys, and the region's version and term.
    pub(in crate::core::request) digest: u64,
}

impl WriteInfo {
    /// Returns the region that it writes to.
    pub fn region(&self) -> RegionId {
        RegionId(self.context.region_id)
    }

    pub(super) fn is_small(&self) -> bool {
        self.bytes <= SMALL_WRITE_BYTES
    }

    /// Returns how long the client waits for the response, if the request states it.
    pub fn timeout(&self) -> Option<Duration> {
        let millis = self.context.max_execution_duration_ms;
        (millis > 0).then(|| Duration::from_millis(millis))
    }

    /// Checks that this store can still serve the write.
    ///
    /// # Errors
    /// The region or its leader has changed, or the local disk is stalled.
    pub fn check(
        &self,
        directory: &RegionDirectory,
        is_stalled: bool,
    ) -> Result<(), RequestFailure> {
        directory.admit(&self.context)?.check_leader()?;
        check_not_stalled(self.region(), is_stalled)
    }
}
