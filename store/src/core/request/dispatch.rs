//! Dispatches a parsed request to its first step, and handles reads that wait for memory locks.

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_proto::{NodeId, RegionId};
use quorate_wire::kvrpcpb::Context;

use super::{ClientRequest, ReadRequest, RequestFailure};
use crate::core::agent::placement_time::PlacementTime;
use crate::core::read::{FeedPoll, ReadPath};
use crate::core::txn_scheduler::{MaintenanceTask, TxnRuntime, TxnTask};
use crate::core::{RegionDirectory, RegionError};

/// The first step of a request.
#[derive(Debug)]
pub enum FirstStep {
    /// Call [`ReadRequest::next`].
    Read(ReadRequest),
    /// Ask placement for a timestamp: [`ReadRequest::check_time`], then [`ReadRequest::next`].
    FetchTimestamp(ReadRequest),
    /// Propose this command to the region.
    Propose(RegionId, Bytes),
    /// Run this task in the transaction scheduler.
    Transaction(Box<TxnTask>),
    /// Wait for changes in the region's feed.
    Watch(Box<FeedPoll>),
}

/// Checks that a new request may wait for its region. If the local disk is stalled, it would wait
/// in vain: the other replicas have elected a leader that this store cannot learn of.
///
/// # Errors
/// Returns `NotLeader`, so that the client tries another replica.
#[inline]
pub fn check_not_stalled(region: RegionId, is_stalled: bool) -> Result<(), RequestFailure> {
    if is_stalled { Err(RegionError::NotLeader { region, leader: None }.into()) } else { Ok(()) }
}

impl ClientRequest {
    /// Starts a request that arrived at `now`. `full` lists the stores whose disks are full.
    ///
    /// # Errors
    /// The request is rejected immediately.
    #[inline]
    pub fn begin(
        self,
        directory: &RegionDirectory,
        full: &[NodeId],
        time: &PlacementTime,
        now: Instant,
    ) -> Result<FirstStep, RequestFailure> {
        directory.check_cluster(self.context().cluster_id).map_err(RequestFailure::Invalid)?;
        self.check_space(directory, full)?;
        Ok(match self {
            Self::Read(read) if read.is_in_future(|| time.latest(now)) => {
                FirstStep::FetchTimestamp(read)
            }
            Self::Read(read) => FirstStep::Read(read.at(time.at(now))),
            Self::Write(write) => {
                let (region, command) = write.prepare_command(directory, time.at(now))?;
                FirstStep::Propose(region, command)
            }
            Self::Transaction(mut task) => {
                task.compare_with_clock(time.latest(now));
                FirstStep::Transaction(task)
            }
            Self::Watch(poll) => FirstStep::Watch(poll),
        })
    }

    fn context(&self) -> &Context {
        match self {
            Self::Read(read) => &read.context,
            Self::Write(write) => &write.context,
            Self::Transaction(task) => &task.context,
            Self::Watch(poll) => &poll.context,
        }
    }
}

/// The next step of a read that a memory lock has blocked.
#[derive(Debug)]
pub enum MemoryLockStep {
    /// The lock is gone: call [`ReadRequest::next`].
    Ready,
    /// Wait to be woken, then call [`ReadRequest::wait_for_memory_lock`].
    Wait,
    /// The commit's outcome is unknown. Run this task to determine it, then call
    /// [`ReadRequest::wait_for_memory_lock`].
    Open(Box<TxnTask>),
}

impl ReadRequest {
    /// Returns the next step after [`ReadError::Unsettled`](crate::core::ReadError::Unsettled) or a
    /// wake-up. Registers `waker` to be woken by the next change in the region.
    pub fn wait_for_memory_lock<W: Clone>(
        &self,
        directory: &RegionDirectory,
        reads: &ReadPath,
        transactions: &TxnRuntime<W>,
        waker: W,
    ) -> MemoryLockStep {
        if !self.is_blocked_by_memory_lock(reads) {
            return MemoryLockStep::Ready;
        }
        let is_busy = transactions.watch(self.region(), waker);
        // Check again: the lock may have been released before the waker was registered.
        if !self.is_blocked_by_memory_lock(reads) {
            return MemoryLockStep::Ready;
        }
        match directory.get(self.region()).and_then(|local| local.region()) {
            Some(region) if !is_busy => MemoryLockStep::Open(Box::new(TxnTask::maintenance(
                &region,
                directory.store(),
                MaintenanceTask::Barrier,
            ))),
            Some(_) | None => MemoryLockStep::Wait,
        }
    }
}
