//! Starts a request, dispatches the operation that it waits for, and resumes it with the outcome.
//!
//! [`core::request`](crate::core::request) chooses each step. Batched streams and unary calls both
//! run this cycle until the request is done.

use std::sync::Arc;

use quorate_consensus::shell::clock;
use quorate_consensus::time::Instant;
use quorate_proto::RegionId;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_server::listen::LivePermissions;

use super::RequestHandler;
use crate::core::execution::result::{RequestFailure, RequestOutput, RequestResult};
use crate::core::request::{self, ClientRequest, FirstStep, PendingOp, RequestKind};
use crate::core::{ReadMode, RegionError};
use crate::shell::in_flight::budget::ResponseQuota;
use crate::shell::in_flight::outbox::StreamedResponse;
use crate::shell::in_flight::timeline::{Stage, Timeline};
use crate::shell::in_flight::token::{RequestToken, WaitOutcome};

/// The state of a request after it has advanced as far as it can.
pub(super) enum RequestProgress {
    /// The request has completed. Holds its result, and the time of completion if the clock was
    /// read.
    Done(RequestResult, Option<Instant>),
    /// The request must wait for an operation on this region. A [`RequestToken`] delivers the
    /// outcome.
    Pending(RegionId, PendingOp),
    /// The request has succeeded with a response that is sent while it is still being read from the
    /// engine, through the call's `Outbox`.
    Streamed(Box<StreamedResponse>),
}

impl RequestHandler {
    /// Starts a request that arrived at `now`. Returns `None` if it is empty or unsupported.
    pub(super) fn begin(
        &self,
        cmd: RequestCmd,
        permissions: Option<&mut LivePermissions>,
        now: Instant,
    ) -> Option<(RequestKind, RequestProgress)> {
        // Set if placement gave this raw client region boundaries encoded for a transactional
        // client.
        let misrouted_connection = request::route::connection_with_wrong_encoding(&cmd);
        let (kind, request) = match permissions {
            Some(permissions) => {
                let mut denied = None;
                let parsed =
                    ClientRequest::parse_for(cmd, permissions.current(), |why| denied = Some(why));
                if let Some(denial) = denied {
                    permissions.caller.security().record_denial(&permissions.caller, &denial);
                }
                parsed?
            }
            // There is no connection whose permissions could be checked.
            None => ClientRequest::parse(cmd)?,
        };
        if let (Some(connection), Ok(_)) = (misrouted_connection, &request) {
            self.report_raw_client(connection);
        }
        let disk_full = self.raft.full_nodes();
        let progress =
            match request.and_then(|it| it.begin(&self.directory, &disk_full, &self.time, now)) {
                Ok(FirstStep::Read(read)) => self.read(read, now, ReadMode::NonBlocking),
                Ok(FirstStep::Wait(region, op)) => RequestProgress::Pending(region, op),
                Err(failure) => RequestProgress::Done(Err(failure), None),
            };
        if let RequestProgress::Pending(region, _) = progress
            && let Err(failure) = request::check_not_stalled(region, self.raft.is_stalled())
        {
            return Some((kind, RequestProgress::Done(Err(failure), None)));
        }
        if let RequestProgress::Pending(_, op) = &progress
            && !self.budget.has_read_capacity(op)
        {
            let busy = RegionError::Busy("too many large batch reads on this store; retry later");
            return Some((kind, RequestProgress::Done(Err(busy.into()), None)));
        }
        Some((kind, progress))
    }

    /// Starts an admitted operation. `quota` is its connection's response quota.
    pub(super) fn start_op(
        self: &Arc<Self>,
        region: RegionId,
        op: PendingOp,
        mut token: RequestToken,
        quota: Option<&ResponseQuota>,
    ) {
        enter_stage(&mut token.timeline, &op);
        match op {
            PendingOp::Propose(command, _) => {
                self.raft.propose(region, command, token.with_quota(quota), false)
            }
            // Not a Raft tick: the command advances the region's clock past a key's TTL.
            PendingOp::Tick(command, read) => {
                self.raft.propose(region, command, token.with_read(read), false)
            }
            PendingOp::Watch(poll) => self.poll_feed(poll, token, quota),
            PendingOp::ReadIndex(read) => {
                self.metrics.read_index.add(1);
                self.raft.read(region, token.with_read(read));
            }
            PendingOp::ReadBarrier(store, barrier, read) => {
                self.read_after_barrier(store, barrier, read, token)
            }
            PendingOp::BlockingRead(read) => self.read_blocking(read, token, quota),
            PendingOp::TimestampCheck(read) => self.read_after_timestamp_check(read, token),
            PendingOp::InFlightCommit(read) => self.read_after_commits(read, token),
            PendingOp::Transaction(transaction) => {
                self.spawn_txn_task(transaction, token, quota.cloned())
            }
        }
    }

    /// Resumes a request on the network thread after its wait.
    pub(super) fn resume(
        &self,
        kind: RequestKind,
        region: RegionId,
        outcome: WaitOutcome,
        timeline: &mut Timeline,
    ) -> RequestProgress {
        let result = match outcome {
            WaitOutcome::ReadReady(read) => {
                let now = clock::now();
                timeline.enter(Stage::Execute, now);
                return self.read(*read, now, ReadMode::NonBlocking);
            }
            WaitOutcome::Completed(result) => *result,
            WaitOutcome::Streamed(response) => return RequestProgress::Streamed(response),
            WaitOutcome::Done => Ok(RequestOutput::Done),
            WaitOutcome::Refused(refusal) => {
                Err(request::refusal_to_failure(&self.directory, kind, region, refusal))
            }
            WaitOutcome::RegionError(error) => Err(RequestFailure::Region(*error)),
            WaitOutcome::Lost => Err(request::no_response_failure(kind, region)),
        };
        RequestProgress::Done(result, Some(clock::now()))
    }
}

/// Begins the stage in which a request waits for `op`.
fn enter_stage(timeline: &mut Timeline, op: &PendingOp) {
    let stage = match op {
        // These requests have only been parsed so far, which is not worth a clock reading.
        PendingOp::Propose(..) | PendingOp::Transaction(_) | PendingOp::Watch(_) => {
            return timeline.relabel(Stage::Queue);
        }
        PendingOp::Tick(..) => Stage::Queue,
        PendingOp::ReadIndex(_) | PendingOp::ReadBarrier(..) => Stage::ReadIndex,
        PendingOp::BlockingRead(_) => Stage::DiskRead,
        PendingOp::InFlightCommit(_) => Stage::Lock,
        PendingOp::TimestampCheck(_) => Stage::Timestamp,
    };
    timeline.enter(stage, clock::now());
}
