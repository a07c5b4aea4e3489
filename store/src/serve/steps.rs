//! Advances a request on the current thread, and dispatches it when it has to wait.
//!
//! [`core::serving`](crate::core::serving) chooses each step, and this module executes it. Nothing
//! slow runs on the network thread: a large scan is only prepared there, and a read that skips too
//! many tombstones, copies too much or would wait for the disk is aborted and redone on a blocking
//! thread.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use quorate_consensus::engine::{BRIEF_BYTES, EngineError};
use quorate_consensus::node::clock;
use quorate_consensus::node::listen::LivePermissions;
use quorate_consensus::time::Instant;
use quorate_proto::{RegionId, StoreId};
use quorate_wire::kvrpcpb::ScanRequest;
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;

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

/// The state of a request after it has advanced as far as it can.
pub(super) enum RequestProgress {
    /// The request has completed. Holds its result, and the time of completion if the clock was
    /// read.
    Ended(RequestResult, Option<Instant>),
    /// The request must wait for an operation on this region. A token delivers the outcome.
    Waits(RegionId, Errand),
    /// The request has succeeded with a response that must go through the call's outbox.
    Streamed(Box<StreamedResponse>),
}

/// The operation that a request waits for.
pub(super) enum Errand {
    /// Replication of this command.
    Propose(Bytes),
    /// Replication of this command, which advances the region's time before the read.
    Tick(Bytes, Box<ReadRequest>),
    /// Changes to watched keys.
    Watch(Box<FeedPoll>),
    /// A ReadIndex round.
    Index(Box<ReadRequest>),
    /// The response of the leader's store to this read barrier.
    Leader(StoreId, Box<ScanRequest>, Box<ReadRequest>),
    /// A read on a blocking thread.
    Elsewhere(Box<ReadRequest>),
    /// An in-flight commit that the read may have to see.
    Unsettled(Box<ReadRequest>),
    /// A fresh timestamp from placement, to verify that the read's timestamp is not in the future.
    Ahead(Box<ReadRequest>),
    /// The execution of a transactional command.
    Transaction(Box<TxnTask>),
}

impl Errand {
    /// Returns the bytes that count against `limits.write_bytes` while the request waits.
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
    /// Starts a request that arrived at `now`. Returns `None` if it is empty or unsupported.
    pub(super) fn begin(
        &self,
        asked: RequestCmd,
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
            // There is no connection whose permissions could be checked.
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

    /// Starts the operation that a request waits for. `lines` is its connection's response quota.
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

    /// Resumes a request on the network thread after its wait.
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

    /// Advances a read until it completes or has to wait.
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

    /// Reads from the engine. A point read that misses the cache still runs inline while such reads
    /// are no slower than a handoff to another thread. Its latency is recorded.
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
        // The latency of a read that copies a lot of data says nothing about the disk.
        let copied = found.as_ref().map_or(0, reply::size);
        if !read.scans() && !self.is_large(read) && copied <= BRIEF_BYTES {
            self.disk.took(clock::now().since(began), read.items());
        }
        found
    }

    /// Returns true if a read would occupy the network thread for too long.
    pub(super) fn is_large(&self, read: &ReadRequest) -> bool {
        read.items() > self.limits.inline_scan_pairs()
    }
}

/// Returns true if a non-blocking read was aborted and must be redone on a blocking thread.
fn is_given_up(found: &Result<RequestOutput, ReadError>) -> bool {
    matches!(found, Err(ReadError::Engine(EngineError::Incomplete | EngineError::TooMuch)))
        || matches!(found, Err(ReadError::Region(RegionError::AnswerTooLarge { .. })))
}
