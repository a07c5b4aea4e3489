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
//!           ▲       ├─► stale read, fresh enough ────┤                  └──► lease lost: as if
//!           │       ├─► ReadIndex, wait for apply ───┘                       there had been none
//!           └───────┴── read barrier to the leader (transactional read on a follower)
//! ```
//!
//! A request that waits for Raft may be [`refused`] or get no result at all ([`no_response_failure`]).
//!
//! Everything specific to a request kind is in [`kinds`], [`write`](mod@write) and [`response`].

pub(crate) mod access;
mod disk_full;
mod dispatch;
mod follower;
pub(crate) mod keyspace;
mod kinds;
mod open_scans;
mod paged;
mod response;
pub mod route;
pub mod split_region;
mod txn_parse;
mod unsupported;
mod write;

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::multi_raft::RaftRefusal;
use quorate_consensus::time::Instant;
use quorate_engine::EngineError;
use quorate_proto::limits::MAX_READ_BYTES;
use quorate_proto::{KeyRange, RegionId, StoreId, Term, Tso};
use quorate_wire::kvrpcpb::{Context, KvPair, ScanRequest};
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

pub use self::dispatch::{FirstStep, MemoryLockStep, check_not_stalled};
use self::follower::FollowerRead;
use self::kinds::ReadOp;
pub use self::kinds::RequestKind;
pub use self::paged::{MAX_STREAMED_BYTES, Measurement, PagedRead, ResponseSize};
pub use self::response::to_wire;
pub use self::unsupported::refuse_unsupported;
pub use self::write::WriteRequest;
use super::command::CommandError;
use super::read::{
    AdmittedRead, ConfirmError, FeedPoll, ReadAdmission, ReadError, ReadMode, ReadPath, StaleClock,
};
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

/// A read in progress.
#[derive(Debug, Clone)]
pub struct ReadRequest {
    context: Context,
    op: ReadOp,
    /// Whether this replica has applied the read index.
    read_index_applied: bool,
    /// For a transactional read, the term in which it was admitted or requested its read index.
    term: Cell<Term>,
    /// Placement's time when the read arrived, or 0 if unknown.
    time_ms: u64,
    follower: FollowerRead,
    /// If not empty, a scan returns only keys in these ranges: see [`open_scans`].
    readable: Box<[KeyRange]>,
    /// An error to return once the region and leadership checks have passed.
    refusal: Option<Box<str>>,
    /// Maximum response size for [`ReadRequest::execute`].
    max_bytes: usize,
}

/// The next step of a read.
#[derive(Debug)]
pub enum ReadStep {
    /// Renew the lease if [`AdmittedRead::renew`] says so. Call [`ReadRequest::execute`], then
    /// [`ReadRequest::on_executed`].
    Execute(AdmittedRead),
    /// Request a ReadIndex from the region's group. Once this replica has applied it, call
    /// [`ReadRequest::read_index_applied`], then [`ReadRequest::next`].
    ReadIndex(RegionId),
    /// Send this read barrier to the leader's store. Then [`ReadRequest::on_barrier_response`] and
    /// [`ReadRequest::next`].
    SendBarrier(StoreId, Box<ScanRequest>),
    /// The read found a key that has expired, but not yet by the region's log time. Propose this
    /// command to advance that time, and call [`ReadRequest::next`] once it is applied.
    Tick(RegionId, Bytes),
    /// Read the clocks and call [`ReadRequest::stale`].
    Stale,
    /// Send this result to the client.
    Respond(RequestResult),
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

impl ReadRequest {
    fn new(context: Context, op: ReadOp) -> Self {
        Self {
            context,
            op,
            read_index_applied: false,
            term: Cell::default(),
            time_ms: 0,
            follower: FollowerRead::Forbidden,
            readable: Box::default(),
            refusal: None,
            max_bytes: MAX_READ_BYTES,
        }
    }

    /// Refuses a `RawGet`, but checks region and leadership first. The Java client looks for a
    /// leader by reading the region's start key from each replica, and takes any response without a
    /// region error for the leader's.
    fn refused_by_leader(self, reason: String) -> Result<ClientRequest, RequestFailure> {
        match self.context.region_id {
            0 => Err(RequestFailure::Invalid(reason)),
            _ => Ok(ClientRequest::Read(Self { refusal: Some(reason.into()), ..self })),
        }
    }

    /// Sets placement's time at arrival. Keys that have expired by then are hidden.
    #[must_use]
    pub fn at(self, time_ms: u64) -> Self {
        Self { time_ms, ..self }
    }

    /// Returns the region's current term if the read depends on it.
    fn current_term(&self, reads: &ReadPath) -> Option<Term> {
        // After a read barrier, memory locks no longer matter.
        (matches!(self.op, ReadOp::Transactional(_)) && self.follower != FollowerRead::Cleared)
            .then(|| reads.term(self.region()))
    }

    /// Returns true while a memory lock of an in-flight commit blocks the read.
    pub fn is_blocked_by_memory_lock(&self, reads: &ReadPath) -> bool {
        let ReadOp::Transactional(read) = &self.op else { return false };
        reads
            .admit_at_index(&self.context)
            .is_ok_and(|permit| reads.is_blocked_by_memory_lock(&permit, read))
    }

    /// Returns the requested region.
    pub fn region(&self) -> RegionId {
        RegionId(self.context.region_id)
    }

    /// Returns true if the read timestamp is above `latest_ms`, the local upper bound of
    /// placement's clock. The caller must then get a fresh timestamp and call [`Self::check_time`].
    pub fn is_in_future(&self, latest_ms: impl FnOnce() -> u64) -> bool {
        self.timestamp().is_some_and(|at| at.physical_ms() > latest_ms())
    }

    /// Rejects a read above a `fresh` timestamp. A later commit could get a lower timestamp and
    /// make the read unrepeatable.
    ///
    /// # Errors
    /// The read timestamp is in the future, or placement returned no timestamp.
    pub fn check_time(&self, fresh: Option<Tso>) -> Result<(), RequestFailure> {
        let fresh = fresh.ok_or(RegionError::ReadNotReady(self.region()))?;
        match self.timestamp().filter(|at| *at > fresh) {
            None => Ok(()),
            Some(at) => Err(RequestFailure::Invalid(format!(
                "timestamp {at} lies in the future: ask placement for one"
            ))),
        }
    }

    fn timestamp(&self) -> Option<Tso> {
        let ReadOp::Transactional(read) = &self.op else { return None };
        Some(read.at()).filter(|at| !at.is_max())
    }

    /// Returns the next step, on arrival or after a wait for the read index or a blocking thread.
    pub fn next(&self, reads: &ReadPath, now: Instant) -> ReadStep {
        if let Some(reason) = &self.refusal {
            let invalid = || RequestFailure::Invalid(reason.to_string());
            let failure = reads.admit(&self.context, now).map_or_else(Into::into, |_| invalid());
            return ReadStep::Respond(Err(failure));
        }
        if let Some(step) = self.follower_step(reads, now) {
            return step;
        }
        if !self.read_index_applied
            && let Some(term) = self.current_term(reads)
        {
            self.term.set(term);
        }
        // Even without a quorum, it is useful to know that an operation is pending.
        let skips_read_index = self.context.stale_read && matches!(self.op, ReadOp::Operation(_));
        let admitted = match self.read_index_applied || skips_read_index {
            true => reads.admit_at_index(&self.context).map(|permit| self.execute_step(permit)),
            false => reads.admit(&self.context, now).map(|admission| match admission {
                ReadAdmission::Lease(permit) => self.execute_step(permit),
                ReadAdmission::NeedsIndex(region) => self.without_lease(region),
            }),
        };
        admitted.unwrap_or_else(ReadStep::refuse)
    }

    fn execute_step(&self, permit: AdmittedRead) -> ReadStep {
        ReadStep::Execute(permit.at(self.time_ms).limited_to(self.max_bytes))
    }

    /// Returns the step without a lease: a stale read uses local data, others need a ReadIndex.
    fn without_lease(&self, region: RegionId) -> ReadStep {
        if self.context.stale_read { ReadStep::Stale } else { ReadStep::ReadIndex(region) }
    }

    /// Admits a stale read. `default_staleness_ms` is the staleness bound if the client gave none.
    pub fn stale(
        &self,
        reads: &ReadPath,
        default_staleness_ms: u64,
        clock: &StaleClock<'_>,
    ) -> ReadStep {
        let requested_ms = self.context.stale_ms;
        let bound = Duration::from_millis(if requested_ms == 0 {
            default_staleness_ms
        } else {
            requested_ms
        });
        reads
            .admit_stale(&self.context, bound, clock)
            .map_or_else(ReadStep::refuse, |permit| self.execute_step(permit))
    }

    /// Records that the read index is applied, which suffices even if leadership has changed.
    pub fn read_index_applied(&mut self) {
        self.read_index_applied = true;
    }

    /// Reads the engine. The result is provisional until [`Self::on_executed`] confirms it.
    ///
    /// # Errors
    /// The errors of [`ReadPath::get`] and its siblings.
    pub fn execute(
        &self,
        reads: &ReadPath,
        permit: &AdmittedRead,
        mode: ReadMode,
    ) -> Result<RequestOutput, ReadError> {
        let execute = |op: &ReadOp| match self.context.api_version {
            keyspace::API_V2 => keyspace::execute(op, reads, permit, mode),
            _ => op.execute(reads, permit, mode),
        };
        if self.readable.is_empty() {
            execute(&self.op)
        } else {
            self.scan_readable(permit, execute)
        }
    }

    /// Confirms the result `found` and returns the next step. `now` must be taken after the read.
    pub fn on_executed(
        &self,
        reads: &ReadPath,
        permit: &AdmittedRead,
        found: Result<RequestOutput, ReadError>,
        now: Instant,
    ) -> ReadStep {
        // A read index covers acknowledged writes. Commits that have a timestamp but are still in
        // flight are known only to the memory locks of that term.
        if self.read_index_applied
            && self.current_term(reads).is_some_and(|term| term != self.term.get())
        {
            return ReadStep::refuse(RegionError::StaleCommand);
        }
        match reads.confirm(permit, now) {
            Ok(()) if matches!(found, Err(ReadError::Expiring)) => match permit.tick() {
                Ok(command) => ReadStep::Tick(permit.region(), command),
                Err(refused) => ReadStep::refuse(refused),
            },
            Ok(()) => ReadStep::Respond(found.map_err(RequestFailure::from)),
            Err(ConfirmError::NeedsIndex(region)) => self.without_lease(region),
            Err(ConfirmError::Region(error)) => ReadStep::refuse(error),
        }
    }

    /// Returns the maximum number of keys that the read may touch.
    pub fn items(&self) -> u64 {
        self.op.items()
    }

    /// Returns true if the read may skip over much data that it does not return.
    pub fn is_scan(&self) -> bool {
        self.op.scans()
    }
}

impl ReadStep {
    fn refuse(error: RegionError) -> Self {
        ReadStep::Respond(Err(RequestFailure::Region(error)))
    }
}

/// Converts a Raft refusal to the failure that the client sees.
pub fn refused(
    directory: &RegionDirectory,
    kind: RequestKind,
    region: RegionId,
    refusal: RaftRefusal,
) -> RequestFailure {
    RequestFailure::Region(match refusal {
        RaftRefusal::NotLeader { leader } => {
            let known = directory.get(region).and_then(|local| local.replicated());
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
        RaftRefusal::Undetermined => return no_response_failure(kind, region),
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
            ReadError::Expiring => RequestFailure::Region(RegionError::Busy("a key is expiring")),
            ReadError::CommitPending => {
                RequestFailure::Region(RegionError::Busy("a commit is being applied"))
            }
        }
    }
}

impl From<CommandError> for RequestFailure {
    fn from(error: CommandError) -> Self {
        RequestFailure::Invalid(error.to_string())
    }
}
