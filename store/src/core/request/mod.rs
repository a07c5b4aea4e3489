//! The state machines of client requests.
//!
//! A request is a plain value that takes events and returns its next step as data. Between any two
//! steps the process may pause, the region may split or install a snapshot, or the leader may
//! change. A network thread runs most steps back to back; the simulator runs them one at a time.
//!
//! ```text
//! Write: validate and encode ──► propose ──► apply ──► respond
//!
//! Read:  next step ─┬─► valid lease ─────────────────┬─► execute ──► confirm ──► respond
//!           ▲       ├─► stale read, fresh enough ────┤                  └──► lease lost: retry
//!           │       ├─► ReadIndex, wait for apply ───┘                       without the lease
//!           └───────┴── read barrier to the leader (transactional read on a follower)
//! ```
//!
//! A read barrier makes the leader record the read's timestamp and wait for commits in flight. A
//! request that waits for Raft may be refused ([`refusal_to_failure`]) or get no result at all
//! ([`no_response_failure`]).
//!
//! A request passes through `access` (authorization), `kinds` or `txn_parse` (parsing), `dispatch`
//! (its first step), then `read`, `write` or the [transaction
//! scheduler](crate::core::execution::txn_scheduler), and finally `response`.

pub(crate) mod access;
pub(crate) mod background_throttle;
mod disk_full;
mod dispatch;
mod follower;
pub(crate) mod keyspace;
mod kinds;
pub mod locate;
mod open_scans;
mod over_quota;
mod paged;
mod read;
pub mod read_depth;
mod response;
pub mod route;
mod sender;
pub mod split_region;
mod txn_parse;
mod unsupported;
mod write;
pub mod write_queue;

use quorate_consensus::api::RaftRefusal;
use quorate_proto::RegionId;

pub use self::dispatch::{FirstStep, PendingOp, check_not_stalled};
pub use self::kinds::RequestKind;
pub use self::paged::{MAX_STREAMED_BYTES, Measurement, PagedRead, ResponseSize};
pub use self::read::{MemoryLockStep, ReadRequest, ReadStep};
pub use self::response::to_wire;
pub use self::sender::Sender;
pub use self::unsupported::refuse_unsupported;
pub use self::write::WriteRequest;
use crate::core::execution::read::WatchPoll;
use crate::core::execution::result::RequestFailure;
use crate::core::execution::txn_scheduler::TxnTask;
use crate::core::format::region_error::RegionError;
use crate::core::state::directory::RegionDirectory;

/// A parsed client request that has not started yet.
#[derive(Debug)]
pub enum ClientRequest {
    /// A read.
    Read(ReadRequest),
    /// A raw write.
    Write(WriteRequest),
    /// A transactional command, which may write.
    Transaction(Box<TxnTask>),
    /// A long poll for changes.
    Watch(Box<WatchPoll>),
}

/// Converts a Raft refusal to the failure of a request of this kind.
pub fn refusal_to_failure(
    directory: &RegionDirectory,
    kind: RequestKind,
    region: RegionId,
    refusal: RaftRefusal,
) -> RequestFailure {
    match proposal_refused(directory, region, refusal) {
        RequestFailure::Undetermined(_) => no_response_failure(kind, region),
        failure => failure,
    }
}

/// Converts a Raft refusal to the failure of a proposed command.
pub fn proposal_refused(
    directory: &RegionDirectory,
    region: RegionId,
    refusal: RaftRefusal,
) -> RequestFailure {
    RequestFailure::Region(match refusal {
        RaftRefusal::NotLeader { leader } => {
            let known = directory.get(region).and_then(|local| local.replicated_region());
            let leader = leader.and_then(|id| known?.peer(id).copied());
            RegionError::NotLeader { region, leader }
        }
        RaftRefusal::NoGroup => RegionError::RegionNotFound(region),
        RaftRefusal::NoQuorum(lost) => RegionError::no_quorum(region, &lost),
        RaftRefusal::Busy { reason } => RegionError::Busy(reason),
        RaftRefusal::TooLarge { bytes } => RegionError::EntryTooLarge { region, bytes },
        // Unreachable in practice: clients do not propose membership changes.
        RaftRefusal::Members(_) => RegionError::Busy("the replicas of the region are changing"),
        RaftRefusal::ReadTimedOut => RegionError::ReadNotReady(region),
        RaftRefusal::Undetermined => return RequestFailure::Undetermined(region),
    })
}

/// Returns the failure for a request whose result never arrived from Raft.
pub fn no_response_failure(kind: RequestKind, region: RegionId) -> RequestFailure {
    match kind.is_read() {
        // A read has no effects, so it is safe to retry.
        true => RequestFailure::Region(RegionError::ReadNotReady(region)),
        false => RequestFailure::Undetermined(region),
    }
}
