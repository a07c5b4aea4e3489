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
//! (its first step), then `read`, `write` or the [transaction scheduler](super::txn_scheduler), and
//! finally `response`.

pub(crate) mod access;
mod disk_full;
mod dispatch;
mod follower;
pub(crate) mod keyspace;
mod kinds;
mod open_scans;
mod paged;
mod read;
mod response;
pub mod route;
pub mod split_region;
mod txn_parse;
mod unsupported;
mod write;

use bytes::Bytes;
use quorate_consensus::multi_raft::RaftRefusal;
use quorate_engine::EngineError;
use quorate_proto::RegionId;
use quorate_wire::kvrpcpb::KvPair;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

pub use self::dispatch::{FirstStep, PendingOp, check_not_stalled};
pub use self::kinds::RequestKind;
pub use self::paged::{MAX_STREAMED_BYTES, Measurement, PagedRead, ResponseSize};
pub use self::read::{MemoryLockStep, ReadRequest, ReadStep};
pub use self::response::to_wire;
pub use self::unsupported::refuse_unsupported;
pub use self::write::WriteRequest;
use super::command::CommandError;
use super::read::{FeedPoll, ReadError};
use super::txn_scheduler::TxnTask;
use super::{RegionDirectory, RegionError};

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
    Watch(Box<FeedPoll>),
}

/// The result of a request.
pub type RequestResult = Result<RequestOutput, RequestFailure>;

/// The output of a successful request.
#[derive(Debug, Clone, PartialEq)]
pub enum RequestOutput {
    /// The write is applied.
    Done,
    /// The value of a key, if it exists.
    Value(Option<Bytes>),
    /// Pairs that were found.
    Pairs(Vec<KvPair>),
    /// Any other output, already in wire form.
    Wire(Box<ResponseCmd>),
}

/// The reason why a request failed.
#[derive(Debug)]
pub enum RequestFailure {
    /// The request had no effect. The client may retry, here or elsewhere.
    Region(RegionError),
    /// The request is invalid, so retrying does not help.
    Invalid(String),
    /// The outcome of a write to this region is unknown: it may have been applied, or may be later.
    Undetermined(RegionId),
    /// The engine failed. If the error is fatal, stop the process.
    Engine(EngineError),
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

impl From<RegionError> for RequestFailure {
    fn from(error: RegionError) -> Self {
        RequestFailure::Region(error)
    }
}

impl From<ReadError> for RequestFailure {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Region(error) => RequestFailure::Region(error),
            ReadError::Engine(error) => RequestFailure::Engine(error),
            // Callers normally wait and retry instead of returning these two.
            ReadError::Expiring => RequestFailure::Region(RegionError::Busy(
                "a key's TTL has passed, but its expiry is not replicated yet; retry later",
            )),
            ReadError::CommitPending => {
                RequestFailure::Region(RegionError::Busy("an in-flight commit blocks this read"))
            }
        }
    }
}

impl From<CommandError> for RequestFailure {
    fn from(error: CommandError) -> Self {
        RequestFailure::Invalid(error.to_string())
    }
}
