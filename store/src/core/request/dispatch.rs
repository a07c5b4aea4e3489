//! Chooses the first step of a parsed request, and defines the operations that it can wait for.

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_proto::wire::kvrpcpb::{Context, ScanRequest};
use quorate_proto::{NodeId, RegionId, StoreId};

use super::write_queue::WriteInfo;
use super::{ClientRequest, ReadRequest};
use crate::core::execution::read::WatchPoll;
use crate::core::execution::result::RequestFailure;
use crate::core::execution::txn_scheduler::TxnTask;
use crate::core::format::region_error::RegionError;
use crate::core::state::directory::RegionDirectory;
use crate::core::state::placement_time::PlacementTime;

/// The first step of a request.
#[derive(Debug)]
#[allow(clippy::large_enum_variant)] // A box would cost every lease read an allocation.
pub enum FirstStep {
    /// Call [`ReadRequest::next`].
    Read(ReadRequest),
    /// Start this operation on the region, and wait for its outcome.
    Wait(RegionId, PendingOp),
}

/// The operation that a request waits for.
#[derive(Debug)]
pub enum PendingOp {
    /// Replication of this command.
    Propose(Bytes, WriteInfo),
    /// Replication of this command, which advances the region's replicated clock past the TTL
    /// expiry of a key that the read has found.
    Tick(Bytes, Box<ReadRequest>),
    /// Changes to watched keys.
    Watch(Box<WatchPoll>),
    /// A ReadIndex round.
    ReadIndex(Box<ReadRequest>),
    /// The response of the leader's store to this read barrier: an empty scan that a follower sends
    /// in order to wait for commits in flight, whose memory locks only the leader has.
    ReadBarrier(StoreId, Box<ScanRequest>, Box<ReadRequest>),
    /// A read on a blocking thread.
    BlockingRead(Box<ReadRequest>),
    /// An in-flight commit that the read may have to see.
    InFlightCommit(Box<ReadRequest>),
    /// A fresh timestamp from placement, to verify that the read's timestamp is not in the future:
    /// [`ReadRequest::check_time`], then [`ReadRequest::next`].
    TimestampCheck(Box<ReadRequest>),
    /// The execution of a transactional command.
    Transaction(Box<TxnTask>),
}

impl PendingOp {
    /// Describes the operation, if it passes the [write queue](super::write_queue).
    #[inline]
    pub fn write_info(&self) -> Option<WriteInfo> {
        match self {
            PendingOp::Propose(_, info) => Some(*info),
            // A resent prewrite needs no identity: it finds the locks of the first, and logs nothing.
            PendingOp::Transaction(task) => {
                let (context, is_urgent) = (task.context, task.is_second_phase());
                let info = || WriteInfo { bytes: task.bytes(), context, identity: None, is_urgent };
                (is_urgent || task.is_prewrite()).then(info)
            }
            PendingOp::Tick(..)
            | PendingOp::ReadIndex(_)
            | PendingOp::ReadBarrier(..)
            | PendingOp::BlockingRead(_)
            | PendingOp::InFlightCommit(_)
            | PendingOp::TimestampCheck(_)
            | PendingOp::Watch(_) => None,
        }
    }

    /// Returns the bytes that count against `limits.write_bytes` while the request waits.
    pub fn bytes(&self) -> usize {
        match self {
            PendingOp::Propose(command, _) | PendingOp::Tick(command, _) => command.len(),
            PendingOp::ReadIndex(_)
            | PendingOp::ReadBarrier(..)
            | PendingOp::BlockingRead(_)
            | PendingOp::InFlightCommit(_)
            | PendingOp::TimestampCheck(_)
            | PendingOp::Watch(_) => 0,
            PendingOp::Transaction(transaction) => transaction.bytes(),
        }
    }

    /// Returns the [`ReadRequest::batch_bytes`] of the read that waits, or 0 if there is none.
    pub fn read_bytes(&self) -> usize {
        match self {
            PendingOp::Tick(_, read)
            | PendingOp::ReadIndex(read)
            | PendingOp::ReadBarrier(_, _, read)
            | PendingOp::BlockingRead(read)
            | PendingOp::InFlightCommit(read)
            | PendingOp::TimestampCheck(read) => read.batch_bytes(),
            PendingOp::Propose(..) | PendingOp::Watch(_) | PendingOp::Transaction(_) => 0,
        }
    }
}

/// Checks that a new request may wait for its region. If the local disk is stalled, waiting is
/// useless: the other replicas elect a new leader, and this store cannot process their messages.
///
/// # Errors
/// Returns `NotLeader`, so that the client tries another replica.
#[inline]
pub fn check_not_stalled(region: RegionId, is_stalled: bool) -> Result<(), RequestFailure> {
    if is_stalled { Err(RegionError::NotLeader { region, leader: None }.into()) } else { Ok(()) }
}

impl ClientRequest {
    /// Starts a request that arrived at `now`. `full_stores` lists the stores whose disks are full.
    ///
    /// # Errors
    /// Fails if the request has the wrong cluster id, exceeds a quota, needs space on a full disk,
    /// or is a write that fails its checks before it is proposed.
    #[inline]
    pub fn begin(
        self,
        directory: &RegionDirectory,
        full_stores: &[NodeId],
        time: &PlacementTime,
        now: Instant,
    ) -> Result<FirstStep, RequestFailure> {
        directory.check_cluster(self.context().cluster_id).map_err(RequestFailure::Invalid)?;
        self.check_quotas(directory.quotas())?;
        self.check_space(directory, full_stores)?;
        Ok(match self {
            Self::Read(read) if read.is_in_future(|| time.upper_bound_at(now)) => {
                FirstStep::Wait(read.region(), PendingOp::TimestampCheck(Box::new(read)))
            }
            Self::Read(read) => FirstStep::Read(read.with_time(time.at(now))),
            Self::Write(write) => {
                let (command, info) = write.prepare(directory, time.at(now))?;
                FirstStep::Wait(info.region(), PendingOp::Propose(command, info))
            }
            Self::Transaction(mut task) => {
                task.compare_with_clock(time.upper_bound_at(now));
                FirstStep::Wait(task.region(), PendingOp::Transaction(task))
            }
            Self::Watch(poll) => FirstStep::Wait(poll.region(), PendingOp::Watch(poll)),
        })
    }

    pub(super) fn context(&self) -> &Context {
        match self {
            Self::Read(read) => &read.context,
            Self::Write(write) => &write.context,
            Self::Transaction(task) => &task.context,
            Self::Watch(poll) => &poll.context,
        }
    }
}
