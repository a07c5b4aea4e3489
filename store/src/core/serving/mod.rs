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
//! A request that waits for Raft may be [`refused`] or get no result at all ([`unanswered`]).
//!
//! Everything specific to a request kind is in [`kinds`], [`write`](mod@write) and [`answers`].

pub(crate) mod access;
mod answers;
mod follower;
mod keyspace;
mod kinds;
mod open_scans;
mod paged;
pub mod route;
mod space;
pub mod split_region;
mod transactional;
mod unsupported;
mod waits;
mod write;

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::engine::EngineError;
use quorate_consensus::multi_raft::RaftRefusal;
use quorate_consensus::time::Instant;
use quorate_proto::limits::MAX_READ_BYTES;
use quorate_proto::{KeyRange, RegionId, StoreId, Term, Tso};
use quorate_wire::kvrpcpb::{Context, KvPair, ScanRequest};
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

pub use self::answers::to_wire;
use self::follower::FollowerRead;
pub use self::kinds::RequestKind;
use self::kinds::What;
pub use self::paged::{MAX_STREAMED_BYTES, Measurement, PagedRead, ResponseSize};
pub use self::unsupported::refuse_unsupported;
pub use self::waits::{FirstStep, SettleStep, may_wait};
pub use self::write::WriteRequest;
use super::command::CommandError;
use super::read::{
    AdmittedRead, Effort, FeedPoll, ReadAdmission, ReadError, ReadPath, StaleClock, Unconfirmed,
};
use super::transacting::TxnTask;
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
    what: What,
    /// Whether this replica has applied the read index.
    indexed: bool,
    /// For a transactional read, the term in which it was admitted or requested its read index.
    term: Cell<Term>,
    /// Placement's time when the read arrived, or 0 if unknown.
    time_ms: u64,
    follower: FollowerRead,
    /// If not empty, a scan returns only keys in these ranges: see [`open_scans`].
    readable: Box<[KeyRange]>,
    /// An error to return once the region and leadership checks have passed.
    refusal: Option<Box<str>>,
    /// Maximum response size for [`ReadRequest::look`].
    max_bytes: usize,
}

/// The next step of a read.
#[derive(Debug)]
pub enum ReadStep {
    /// Renew the lease if [`AdmittedRead::renew`] says so. Call [`ReadRequest::look`], then
    /// [`ReadRequest::looked`].
    Look(AdmittedRead),
    /// Request a ReadIndex from the region's group. Once this replica has applied it, call
    /// [`ReadRequest::indexed`], then [`ReadRequest::next`].
    AskIndex(RegionId),
    /// Send this read barrier to the leader's store. Then [`ReadRequest::leader_answered`] and
    /// [`ReadRequest::next`].
    AskLeader(StoreId, Box<ScanRequest>),
    /// The read found a key that has expired, but not yet by the region's log time. Propose this
    /// command to advance that time, and call [`ReadRequest::next`] once it is applied.
    Tick(RegionId, Bytes),
    /// Read the clocks and call [`ReadRequest::stale`].
    Stale,
    /// Send this result to the client.
    Answer(RequestResult),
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
    fn new(context: Context, what: What) -> Self {
        Self {
            context,
            what,
            indexed: false,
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
    fn present_term(&self, reads: &ReadPath) -> Option<Term> {
        // After a read barrier, memory locks no longer matter.
        (matches!(self.what, What::Transactional(_)) && self.follower != FollowerRead::Cleared)
            .then(|| reads.term(self.region()))
    }

    /// Returns true while a memory lock of an in-flight commit blocks the read.
    pub fn is_unsettled(&self, reads: &ReadPath) -> bool {
        let What::Transactional(read) = &self.what else { return false };
        reads.admit_at_index(&self.context).is_ok_and(|pass| reads.is_unsettled(&pass, read))
    }

    /// Returns the requested region.
    pub fn region(&self) -> RegionId {
        RegionId(self.context.region_id)
    }

    /// Returns true if the read timestamp is above `latest_ms`, the local upper bound of
    /// placement's clock. The caller must then get a fresh timestamp and call [`Self::check_time`].
    pub fn is_ahead(&self, latest_ms: impl FnOnce() -> u64) -> bool {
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
        let What::Transactional(read) = &self.what else { return None };
        Some(read.at()).filter(|at| !at.is_max())
    }

    /// Returns the next step, on arrival or after a wait for the read index or a blocking thread.
    pub fn next(&self, reads: &ReadPath, now: Instant) -> ReadStep {
        if let Some(reason) = &self.refusal {
            let invalid = || RequestFailure::Invalid(reason.to_string());
            let failure = reads.admit(&self.context, now).map_or_else(Into::into, |_| invalid());
            return ReadStep::Answer(Err(failure));
        }
        if let Some(step) = self.follower_step(reads, now) {
            return step;
        }
        if !self.indexed
            && let Some(term) = self.present_term(reads)
        {
            self.term.set(term);
        }
        // Even without a quorum, it is useful to know that an operation is pending.
        let as_it_is = self.context.stale_read && matches!(self.what, What::Operation(_));
        let admitted = match self.indexed || as_it_is {
            true => reads.admit_at_index(&self.context).map(|pass| self.with(pass)),
            false => reads.admit(&self.context, now).map(|admission| match admission {
                ReadAdmission::Lease(pass) => self.with(pass),
                ReadAdmission::NeedsIndex(region) => self.without_lease(region),
            }),
        };
        admitted.unwrap_or_else(ReadStep::refuse)
    }

    fn with(&self, pass: AdmittedRead) -> ReadStep {
        ReadStep::Look(pass.at(self.time_ms).limited_to(self.max_bytes))
    }

    /// Returns the step without a lease: a stale read uses local data, others need a ReadIndex.
    fn without_lease(&self, region: RegionId) -> ReadStep {
        if self.context.stale_read { ReadStep::Stale } else { ReadStep::AskIndex(region) }
    }

    /// Admits a stale read. `oldest_ms` is the staleness bound if the client gave none.
    pub fn stale(&self, reads: &ReadPath, oldest_ms: u64, clock: &StaleClock<'_>) -> ReadStep {
        let asked = self.context.stale_ms;
        let bound = Duration::from_millis(if asked == 0 { oldest_ms } else { asked });
        reads
            .admit_stale(&self.context, bound, clock)
            .map_or_else(ReadStep::refuse, |pass| self.with(pass))
    }

    /// Records that the read index is applied, which suffices even if leadership has changed.
    pub fn indexed(&mut self) {
        self.indexed = true;
    }

    /// Reads the engine. The result is provisional until [`Self::looked`] confirms it.
    ///
    /// # Errors
    /// The errors of [`ReadPath::get`] and its siblings.
    pub fn look(
        &self,
        reads: &ReadPath,
        pass: &AdmittedRead,
        effort: Effort,
    ) -> Result<RequestOutput, ReadError> {
        let look = |what: &What| match self.context.api_version {
            keyspace::API_V2 => keyspace::look(what, reads, pass, effort),
            _ => what.look(reads, pass, effort),
        };
        if self.readable.is_empty() { look(&self.what) } else { self.scan_readable(pass, look) }
    }

    /// Confirms the result `found` and returns the next step. `now` must be taken after the read.
    pub fn looked(
        &self,
        reads: &ReadPath,
        pass: &AdmittedRead,
        found: Result<RequestOutput, ReadError>,
        now: Instant,
    ) -> ReadStep {
        // A read index covers acknowledged writes. Commits that have a timestamp but are still in
        // flight are known only to the memory locks of that term.
        if self.indexed && self.present_term(reads).is_some_and(|term| term != self.term.get()) {
            return ReadStep::refuse(RegionError::StaleCommand);
        }
        match reads.confirm(pass, now) {
            Ok(()) if matches!(found, Err(ReadError::Expiring)) => match pass.tick() {
                Ok(command) => ReadStep::Tick(pass.region(), command),
                Err(refused) => ReadStep::refuse(refused),
            },
            Ok(()) => ReadStep::Answer(found.map_err(RequestFailure::from)),
            Err(Unconfirmed::NeedsIndex(region)) => self.without_lease(region),
            Err(Unconfirmed::Region(error)) => ReadStep::refuse(error),
        }
    }

    /// Returns the maximum number of keys that the read may touch.
    pub fn items(&self) -> u64 {
        self.what.items()
    }

    /// Returns true if the read may skip over much data that it does not return.
    pub fn scans(&self) -> bool {
        self.what.scans()
    }
}

impl ReadStep {
    fn refuse(error: RegionError) -> Self {
        ReadStep::Answer(Err(RequestFailure::Region(error)))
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
        RaftRefusal::Undetermined => return unanswered(kind, region),
    })
}

/// Returns the failure for a request whose result never arrived from Raft.
pub fn unanswered(kind: RequestKind, region: RegionId) -> RequestFailure {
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
            ReadError::Unsettled => {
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
