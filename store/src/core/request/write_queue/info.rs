//! What the queue knows about a write.

use std::time::Duration;

use quorate_proto::RegionId;
use quorate_wire::kvrpcpb::Context;

use crate::core::execution::result::RequestFailure;
use crate::core::request::check_not_stalled;
use crate::core::state::directory::RegionDirectory;

/// A raw write or a prewrite that asks to enter Raft.
#[derive(Debug, Clone, Copy)]
pub struct WriteInfo {
    /// Its size.
    pub bytes: usize,
    pub(in crate::core::request) context: Context,
    /// Set if the write has an operation id.
    pub(in crate::core::request) identity: Option<WriteIdentity>,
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
