//! How a client's request goes through a store, step by step.
//!
//! A request is a value: what happened comes in, what is to be done next comes out as data. Between
//! any two steps anything may happen: a pause, a split, a snapshot, another leader. A network thread
//! takes most steps at once, the simulator one at a time.
//!
//! ```text
//! Write ── propose ──► into the log of its region ──────────────────────► applied there, or not
//!
//! Read ─── next ─┬──► Look, under a lease ───────────────┬──► looked ──► Answer
//!            ▲   ├──► Stale ── stale ──► Look, if fresh ─┘       └─────► no lease any more: as before
//!            │   ├──► AskLeader ── leader_answered ──► next (a transactional read on a follower)
//!            │   └──► AskIndex ──► the group's word
//!            └──────── indexed ◄──────┘
//! ```
//!
//! Whoever waits for raft may be [`refused`], or never hear of it again ([`unanswered`]).
//!
//! [`kinds`], [`write`](mod@write) and [`answers`] have all that differs from one kind of request to another.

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
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as Response;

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

/// What a client asks for, at its beginning.
#[derive(Debug)]
pub enum ClientRequest {
    /// Something that changes nothing.
    Read(ReadRequest),
    /// Something for the log.
    Write(WriteRequest),
    /// Something of a transaction that may end in the log.
    Transaction(Box<TxnTask>),
    /// Changes, once there are any.
    Watch(Box<FeedPoll>),
}

/// A read on its way.
#[derive(Debug, Clone)]
pub struct ReadRequest {
    context: Context,
    what: What,
    /// Its group has said that this replica has applied enough.
    indexed: bool,
    /// Of a read at a timestamp: the term in which it was admitted, or asked for its index.
    term: Cell<Term>,
    /// Placement's time at its arrival; 0: not known.
    time_ms: u64,
    follower: FollowerRead,
    /// If not empty, a scan returns only keys in these ranges: see [`open_scans`].
    readable: Box<[KeyRange]>,
    /// The error that it ends with, once it is known to have reached the leader.
    refusal: Option<Box<str>>,
    /// [`ReadRequest::look`] refuses a larger response.
    max_bytes: usize,
}

/// What is to be done next about a read.
#[derive(Debug)]
pub enum ReadStep {
    /// Renew the lease where the pass says so; [`ReadRequest::look`], then [`ReadRequest::looked`].
    Look(AdmittedRead),
    /// Ask the group up to where to read. Once this replica has applied that:
    /// [`ReadRequest::indexed`], then [`ReadRequest::next`].
    AskIndex(RegionId),
    /// Send this read barrier to the leader's store. Then [`ReadRequest::leader_answered`] and
    /// [`ReadRequest::next`].
    AskLeader(StoreId, Box<ScanRequest>),
    /// It has met a key that has expired, but not yet by the time in the region's log. Propose this command,
    /// which moves that on. Once it is applied: [`ReadRequest::next`].
    Tick(RegionId, Bytes),
    /// Look at the clocks: [`ReadRequest::stale`].
    Stale,
    /// Tell the client.
    Answer(RequestResult),
}

/// How a request ends.
pub type RequestResult = Result<RequestOutput, RequestFailure>;

/// What a request returns.
#[derive(Debug, Clone, PartialEq)]
pub enum RequestOutput {
    /// The write is applied.
    Done,
    /// The value of one key, if it has one.
    Value(Option<Bytes>),
    /// Pairs that were found.
    Pairs(Vec<KvPair>),
    /// What other requests return, as clients read it.
    Wire(Box<Response>),
}

/// Why there is nothing to return.
#[derive(Debug)]
pub enum RequestFailure {
    /// Certainly not done; the client may try again, here or elsewhere.
    Region(RegionError),
    /// Not a request that we take: sending it again does not help.
    Invalid(String),
    /// Nobody can say whether this write to the region will be applied.
    Undetermined(RegionId),
    /// The storage failed. Where that is fatal, stop the process.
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

    /// Refuses a `RawGet`, but checks region and leadership first. The Java client looks for a leader by
    /// reading the region's start key from each replica, and takes any response without a region error
    /// for the leader's.
    fn refused_by_leader(self, reason: String) -> Result<ClientRequest, RequestFailure> {
        match self.context.region_id {
            0 => Err(RequestFailure::Invalid(reason)),
            _ => Ok(ClientRequest::Read(Self { refusal: Some(reason.into()), ..self })),
        }
    }

    /// It arrives at that time of placement's: what has expired by then is not shown.
    #[must_use]
    pub fn at(self, time_ms: u64) -> Self {
        Self { time_ms, ..self }
    }

    /// The present term of its region, for a read that depends on it.
    fn present_term(&self, reads: &ReadPath) -> Option<Term> {
        // After a read barrier, no memory lock matters any more.
        (matches!(self.what, What::Transactional(_)) && self.follower != FollowerRead::Cleared)
            .then(|| reads.term(self.region()))
    }

    /// True while it would meet a commit that is being applied.
    pub fn is_unsettled(&self, reads: &ReadPath) -> bool {
        let What::Transactional(read) = &self.what else { return false };
        reads.admit_at_index(&self.context).is_ok_and(|pass| reads.is_unsettled(&pass, read))
    }

    /// The region that is asked.
    pub fn region(&self) -> RegionId {
        RegionId(self.context.region_id)
    }

    /// True for a read at a timestamp beyond `latest_ms`, up to which placement's clock may be as far as
    /// is known here. Ask placement for a timestamp then: [`Self::check_time`].
    pub fn is_ahead(&self, latest_ms: impl FnOnce() -> u64) -> bool {
        self.timestamp().is_some_and(|at| at.physical_ms() > latest_ms())
    }

    /// Refuses a read beyond a `fresh` timestamp: what is committed later could get a lower one, and
    /// change what was read.
    ///
    /// # Errors
    /// It is beyond, or placement gave none.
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

    /// It arrives, or goes on after it had to wait: for its index, or for a thread to read in.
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
        // Without a quorum it is still worth knowing that an operation is pending.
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

    /// A `stale_read` is served by what this replica has, rather than by asking somebody.
    fn without_lease(&self, region: RegionId) -> ReadStep {
        if self.context.stale_read { ReadStep::Stale } else { ReadStep::AskIndex(region) }
    }

    /// The clocks say how old this replica is. It may be `oldest_ms` where the client does not say.
    pub fn stale(&self, reads: &ReadPath, oldest_ms: u64, clock: &StaleClock<'_>) -> ReadStep {
        let asked = self.context.stale_ms;
        let bound = Duration::from_millis(if asked == 0 { oldest_ms } else { asked });
        reads
            .admit_stale(&self.context, bound, clock)
            .map_or_else(ReadStep::refuse, |pass| self.with(pass))
    }

    /// This replica has applied what its group named: whoever leads now, that is enough.
    pub fn indexed(&mut self) {
        self.indexed = true;
    }

    /// Looks into the engine. What is found is no answer yet.
    ///
    /// # Errors
    /// As of [`ReadPath::get`] and the others.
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

    /// That was found under the pass; `now` was read since.
    pub fn looked(
        &self,
        reads: &ReadPath,
        pass: &AdmittedRead,
        found: Result<RequestOutput, ReadError>,
        now: Instant,
    ) -> ReadStep {
        // An index covers what was acknowledged. What had its timestamp and was still on its way, only
        // the memory locks of that term know.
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

    /// Keys or pairs that it may have to touch.
    pub fn items(&self) -> u64 {
        self.what.items()
    }

    /// True where it may pass over much that it does not return, wherever that is.
    pub fn scans(&self) -> bool {
        self.what.scans()
    }
}

impl ReadStep {
    fn refuse(error: RegionError) -> Self {
        ReadStep::Answer(Err(RequestFailure::Region(error)))
    }
}

/// What a refusal of raft means for the client.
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
        // No client asks for it.
        RaftRefusal::Members(_) => RegionError::Busy("the replicas of the region are changing"),
        RaftRefusal::ReadTimedOut => RegionError::ReadNotReady(region),
        RaftRefusal::Undetermined => return unanswered(kind, region),
    })
}

/// What it means for the client that nobody says what became of its request.
pub fn unanswered(kind: RequestKind, region: RegionId) -> RequestFailure {
    match kind.is_read() {
        // It changes nothing: giving up on it is safe.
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
            // Whoever carries out the steps waits instead.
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
