//! Requests as far as they get in the thread at hand, and on their way where they have to wait.
//!
//! What comes next is decided in [`core::serving`](crate::core::serving); here it is done. In the
//! network thread everything is quick: a scan for many pairs is only prepared, and a read that meets
//! too much that is deleted or that is to be copied, or would have to wait for the disk, is given up,
//! to be made elsewhere.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use quorate_consensus::engine::{BRIEF_BYTES, EngineError};
use quorate_consensus::node::clock;
use quorate_consensus::node::listen::LivePermissions;
use quorate_consensus::time::Instant;
use quorate_proto::{RegionId, StoreId};
use quorate_wire::kvrpcpb::ScanRequest;
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as Asked;

use super::token::{RequestToken, WaitOutcome};
use super::{Serving, reply};
use crate::budget::AnswerPlaces;
use crate::core::read::FeedPoll;
use crate::core::serving::{
    self, ClientRequest, FirstStep, ReadRequest, ReadStep, RequestFailure, RequestKind,
    RequestOutput, RequestResult,
};
use crate::core::transacting::TxnTask;
use crate::core::{AdmittedRead, Effort, ReadError, RegionError, StaleClock};
use crate::outbox::StreamedResponse;

/// How far a request came.
pub(super) enum RequestProgress {
    /// Its end, and a clock reading taken towards it, where there was one.
    Ended(RequestResult, Option<Instant>),
    /// It has to wait for something of that region; a token brings what comes of it.
    Waits(RegionId, Errand),
    /// It has succeeded with a response that must go through the call's outbox.
    Streamed(Box<StreamedResponse>),
}

/// What a request waits for.
pub(super) enum Errand {
    /// This command to be replicated.
    Propose(Bytes),
    /// This command to move its region's time on.
    Tick(Bytes, Box<ReadRequest>),
    /// Changes.
    Watch(Box<FeedPoll>),
    /// A read index.
    Index(Box<ReadRequest>),
    /// The response of the leader's store to this read barrier.
    Leader(StoreId, Box<ScanRequest>, Box<ReadRequest>),
    /// To be read outside of the network thread.
    Elsewhere(Box<ReadRequest>),
    /// A commit that is being applied, and may have to be seen.
    Unsettled(Box<ReadRequest>),
    /// Placement's word that its timestamp has come.
    Ahead(Box<ReadRequest>),
    /// Its part of a transaction.
    Transaction(Box<TxnTask>),
}

impl Errand {
    /// Bytes that wait with it.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Errand::Propose(command) | Errand::Tick(command, _) => command.len(),
            Errand::Index(_)
            | Errand::Leader(..)
            | Errand::Elsewhere(_)
            | Errand::Unsettled(_)
            | Errand::Ahead(_)
            | Errand::Watch(_) => 0,
            Errand::Transaction(transaction) => transaction.bytes(),
        }
    }
}

impl Serving {
    /// Begins a request that came in at `now`. `None` where it asks for nothing.
    pub(super) fn begin(
        &self,
        asked: Asked,
        from: Option<&mut LivePermissions>,
        now: Instant,
    ) -> Option<(RequestKind, RequestProgress)> {
        let misjudged = serving::route::misjudged_connection(&asked);
        let (kind, request) = match from {
            Some(from) => {
                let mut denied = None;
                let parsed = ClientRequest::parse_for(asked, from.now(), |why| denied = Some(why));
                if let Some(denial) = denied {
                    from.caller.security().denied(&from.caller, &denial);
                }
                parsed?
            }
            // Not from a connection.
            None => ClientRequest::parse(asked)?,
        };
        if let (Some(connection), Ok(_)) = (misjudged, &request) {
            self.report_raw_client(connection);
        }
        let full = self.raft.full_nodes();
        let progress =
            match request.and_then(|it| it.begin(&self.directory, &full, &self.time, now)) {
                Ok(FirstStep::Read(read)) => self.read(read, now, Effort::Brief),
                Ok(FirstStep::AskTime(read)) => {
                    RequestProgress::Waits(read.region(), Errand::Ahead(Box::new(read)))
                }
                Ok(FirstStep::Propose(region, command)) => {
                    RequestProgress::Waits(region, Errand::Propose(command))
                }
                Ok(FirstStep::Transaction(task)) => {
                    RequestProgress::Waits(task.region(), Errand::Transaction(task))
                }
                Ok(FirstStep::Watch(poll)) => {
                    RequestProgress::Waits(poll.region(), Errand::Watch(poll))
                }
                Err(failure) => RequestProgress::Ended(Err(failure), None),
            };
        if let RequestProgress::Waits(region, _) = progress
            && let Err(failure) = serving::may_wait(region, self.raft.is_stalled())
        {
            return Some((kind, RequestProgress::Ended(Err(failure), None)));
        }
        Some((kind, progress))
    }

    /// Sends a request on its way. `lines` bound what one stream may have read elsewhere at a time.
    pub(super) fn send(
        self: &Arc<Self>,
        region: RegionId,
        errand: Errand,
        token: RequestToken,
        lines: Option<&AnswerPlaces>,
    ) {
        match errand {
            Errand::Propose(command) => {
                self.raft.propose(region, command, token.with_lines(lines), false)
            }
            Errand::Tick(command, read) => {
                self.raft.propose(region, command, token.with_read(read), false)
            }
            Errand::Watch(poll) => self.poll_feed(poll, token, lines),
            Errand::Index(read) => {
                self.metrics.read_index.fetch_add(1, Ordering::Relaxed);
                self.raft.read(region, token.with_read(read));
            }
            Errand::Leader(store, barrier, read) => self.ask_leader(store, barrier, read, token),
            Errand::Elsewhere(read) => self.read_elsewhere(read, token, lines),
            Errand::Ahead(read) => self.read_ahead(read, token),
            Errand::Unsettled(read) => self.read_settled(read, token),
            Errand::Transaction(transaction) => self.transact(transaction, token),
        }
    }

    /// Goes on with a request that waited, in the network thread.
    pub(super) fn resume(
        &self,
        kind: RequestKind,
        region: RegionId,
        verdict: WaitOutcome,
    ) -> RequestProgress {
        let answer = match verdict {
            WaitOutcome::Ready(read) => return self.read(*read, clock::now(), Effort::Brief),
            WaitOutcome::Read(answer) => *answer,
            WaitOutcome::Streamed(response) => return RequestProgress::Streamed(response),
            WaitOutcome::Done => Ok(RequestOutput::Done),
            WaitOutcome::Refused(refusal) => {
                Err(serving::refused(&self.directory, kind, region, refusal))
            }
            WaitOutcome::Rejected(error) => Err(RequestFailure::Region(*error)),
            WaitOutcome::Undetermined | WaitOutcome::Lost => Err(serving::unanswered(kind, region)),
        };
        RequestProgress::Ended(answer, Some(clock::now()))
    }

    /// Takes a read as far as it gets here and now.
    pub(super) fn read(&self, read: ReadRequest, now: Instant, effort: Effort) -> RequestProgress {
        self.read_by(read, now, effort, |read, pass| self.look(read, pass, effort))
    }

    /// Works like [`Self::read`], with `look` as the step that accesses the engine.
    pub(super) fn read_by(
        &self,
        read: ReadRequest,
        now: Instant,
        effort: Effort,
        mut look: impl FnMut(&ReadRequest, &AdmittedRead) -> Result<RequestOutput, ReadError>,
    ) -> RequestProgress {
        let briefly = effort == Effort::Brief;
        if briefly && self.is_large(&read) {
            return RequestProgress::Waits(read.region(), Errand::Elsewhere(Box::new(read)));
        }
        let (mut next, mut at) = (read.next(&self.reads, now), None);
        loop {
            next = match next {
                ReadStep::Look(pass) => {
                    if pass.renew() {
                        self.raft.renew_lease(pass.region());
                    }
                    let found = look(&read, &pass);
                    if briefly && is_given_up(&found) {
                        return RequestProgress::Waits(
                            read.region(),
                            Errand::Elsewhere(Box::new(read)),
                        );
                    }
                    if matches!(found, Err(ReadError::Unsettled)) {
                        return RequestProgress::Waits(
                            read.region(),
                            Errand::Unsettled(Box::new(read)),
                        );
                    }
                    let now = clock::now();
                    at = Some(now);
                    read.looked(&self.reads, &pass, found, now)
                }
                ReadStep::AskIndex(region) => {
                    return RequestProgress::Waits(region, Errand::Index(Box::new(read)));
                }
                ReadStep::AskLeader(store, barrier) => {
                    let region = read.region();
                    let errand = Errand::Leader(store, barrier, Box::new(read));
                    return RequestProgress::Waits(region, errand);
                }
                ReadStep::Tick(region, command) => {
                    return RequestProgress::Waits(region, Errand::Tick(command, Box::new(read)));
                }
                ReadStep::Stale => self.stale(&read, at.unwrap_or(now)),
                ReadStep::Answer(answer) => {
                    if let Err(RequestFailure::Engine(error)) = &answer {
                        self.fatal.engine(error);
                    }
                    return RequestProgress::Ended(answer, at);
                }
            }
        }
    }

    fn stale(&self, read: &ReadRequest, now: Instant) -> ReadStep {
        let vouched = |quiesced| self.raft.vouched(quiesced);
        let clock = StaleClock { now, latest_ms: self.time.latest(now), vouched: &vouched };
        let next = read.stale(&self.reads, self.limits.stale_read_ms(), &clock);
        let counter = match &next {
            ReadStep::Look(_) => &self.metrics.stale_reads,
            ReadStep::Answer(Err(RequestFailure::Region(RegionError::DataIsNotReady {
                ..
            }))) => &self.metrics.stale_reads_refused,
            ReadStep::Answer(_)
            | ReadStep::AskIndex(_)
            | ReadStep::AskLeader(..)
            | ReadStep::Tick(..)
            | ReadStep::Stale => {
                return next;
            }
        };
        counter.fetch_add(1, Ordering::Relaxed);
        next
    }

    /// Looks into the engine. A key that is not in memory is read all the same while that takes no
    /// longer than handing it over; how long it takes is noted.
    fn look(
        &self,
        read: &ReadRequest,
        pass: &AdmittedRead,
        effort: Effort,
    ) -> Result<RequestOutput, ReadError> {
        if effort == Effort::Brief {
            let found = read.look(&self.reads, pass, Effort::Brief);
            let not_in_memory = matches!(found, Err(ReadError::Engine(EngineError::Incomplete)));
            if !not_in_memory || read.scans() || !self.disk.is_quick() {
                return found;
            }
        }
        let began = clock::now();
        let found = read.look(&self.reads, pass, Effort::Whole);
        // Where much is copied, the time says nothing about the disk.
        let copied = found.as_ref().map_or(0, reply::size);
        if !read.scans() && !self.is_large(read) && copied <= BRIEF_BYTES {
            self.disk.took(clock::now().since(began), read.items());
        }
        found
    }

    /// True for reads that would keep the network thread too long.
    pub(super) fn is_large(&self, read: &ReadRequest) -> bool {
        read.items() > self.limits.inline_scan_pairs()
    }
}

/// True where a brief look was not enough.
fn is_given_up(found: &Result<RequestOutput, ReadError>) -> bool {
    matches!(found, Err(ReadError::Engine(EngineError::Incomplete | EngineError::TooMuch)))
        || matches!(found, Err(ReadError::Region(RegionError::AnswerTooLarge { .. })))
}
