//! What a request waits for before it gets to its region, and a read before it may look.

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_proto::{NodeId, RegionId};
use quorate_wire::kvrpcpb::Context;

use super::{ClientRequest, ReadRequest, RequestFailure};
use crate::core::agent::placement_time::PlacementTime;
use crate::core::read::{FeedPoll, ReadPath};
use crate::core::transacting::{Chore, Transactions, TxnTask};
use crate::core::{RegionDirectory, RegionError};

/// What is done first about a request.
#[derive(Debug)]
pub enum FirstStep {
    /// [`ReadRequest::next`].
    Read(ReadRequest),
    /// Ask placement for a timestamp: [`ReadRequest::check_time`], then [`ReadRequest::next`].
    AskTime(ReadRequest),
    /// Replicate this command.
    Propose(RegionId, Bytes),
    /// Take it through its steps.
    Transaction(Box<TxnTask>),
    /// Wait for changes.
    Watch(Box<FeedPoll>),
}

/// Whether a request that has just come may wait for its region. While the disk here is stalled it would
/// wait in vain, and the others have elected a leader that this store cannot learn of.
///
/// # Errors
/// The client is sent elsewhere.
#[inline]
pub fn may_wait(region: RegionId, is_stalled: bool) -> Result<(), RequestFailure> {
    if is_stalled { Err(RegionError::NotLeader { region, leader: None }.into()) } else { Ok(()) }
}

impl ClientRequest {
    /// It arrives at `now`. `full`: the processes whose disks are full.
    ///
    /// # Errors
    /// It ends at once.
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
            Self::Read(read) if read.is_ahead(|| time.latest(now)) => FirstStep::AskTime(read),
            Self::Read(read) => FirstStep::Read(read.at(time.at(now))),
            Self::Write(write) => {
                let (region, command) = write.propose(directory, time.at(now))?;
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

/// What is done about a read that has met a commit which is about to be applied.
#[derive(Debug)]
pub enum SettleStep {
    /// That is over: [`ReadRequest::next`].
    Ready,
    /// Wait to be called, then [`ReadRequest::settle`].
    Wait,
    /// Nobody knows what became of that commit. This chore finds out; then [`ReadRequest::settle`].
    Open(Box<TxnTask>),
}

impl ReadRequest {
    /// It has met [`ReadError::Unsettled`](crate::core::ReadError::Unsettled), or has waited since.
    /// `called` hears of the next change in its region.
    pub fn settle<W: Clone>(
        &self,
        directory: &RegionDirectory,
        reads: &ReadPath,
        transactions: &Transactions<W>,
        called: W,
    ) -> SettleStep {
        if !self.is_unsettled(reads) {
            return SettleStep::Ready;
        }
        let is_at_work = transactions.watch(self.region(), called);
        // It may have gone before anybody knew whom to call.
        if !self.is_unsettled(reads) {
            return SettleStep::Ready;
        }
        match directory.get(self.region()).and_then(|local| local.region()) {
            Some(region) if !is_at_work => {
                SettleStep::Open(Box::new(TxnTask::chore(&region, directory.store(), Chore::Open)))
            }
            Some(_) | None => SettleStep::Wait,
        }
    }
}
