//! Internal tasks that a leader runs through the transaction scheduler: MVCC garbage collection,
//! resolving proposals whose outcome is unknown, and setting the end timestamps of *history gaps*
//! (key ranges changed outside MVCC, which a change feed cannot report).
//!
//! GC has two phases, because a transaction's outcome is recorded in one region while its locks are
//! in others. First **every** region raises its safe point, so that it rejects older requests, and
//! its older locks are resolved ([`MaintenanceTask::RaiseSafePoint`]). The safe point is
//! replicated, so later leaders enforce it too. Then versions that no read can need are deleted
//! ([`MaintenanceTask::Gc`]). The leader proposes these deletions as Raft commands, so that
//! replicas stay identical.

use quorate_engine::{EngineError, WriteBatch};
use quorate_proto::wire::kvrpcpb::LockInfo;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{KeyRange, Tso};

use super::command::Evaluation;
use super::scheduler::LatchScope;
use crate::core::execution::result::{RequestOutput, RequestResult};
use crate::core::mvcc::wire::scan_lock_response;
use crate::core::mvcc::{self, GcCursor, GcLimits, MvccReader};

/// Maximum number of locks that one [`MaintenanceTask::RaiseSafePoint`] returns.
pub const LOCK_BATCH: usize = 2_048;
/// Limits of one GC command. It deletes few records, because their keys may be long.
const LIMITS: GcLimits = GcLimits { records: 16_384, deletions: 128 };

/// An internal task of the store on a region that it leads.
#[derive(Clone, Debug)]
pub enum MaintenanceTask {
    /// Waits until every earlier proposal is either applied or can never be.
    Barrier,
    /// Raises the safe point: the region then rejects reads below it and transactions that started
    /// at or below it. The response lists such transactions' locks; if it is empty, none can appear
    /// later.
    RaiseSafePoint(Tso),
    /// Deletes versions that no read at or above this timestamp needs. All regions must have
    /// completed [`MaintenanceTask::RaiseSafePoint`] up to it.
    Gc(Tso),
    /// Sets a fresh end timestamp on each of the region's history gaps that lacks one: see
    /// [`change_feed`](crate::core::execution::change_feed).
    CloseHistoryGaps,
}

/// An internal task in progress.
#[derive(Clone, Debug)]
pub(in crate::core) struct RunningMaintenance {
    task: MaintenanceTask,
    range: KeyRange,
    /// The current GC position. `next` is the position once the pending command is applied.
    cursor: GcCursor,
    next: Option<GcCursor>,
}

impl RunningMaintenance {
    pub(super) fn new(task: MaintenanceTask) -> Self {
        Self { task, range: KeyRange::default(), cursor: GcCursor::default(), next: None }
    }

    /// Returns the latches that the task needs. `region` is the region's memcomparable range.
    pub(super) fn scope(&mut self, region: &KeyRange) -> LatchScope {
        self.range = region.clone();
        match self.task {
            // Wait for commands in flight, which started under the old safe point.
            MaintenanceTask::RaiseSafePoint(_) => LatchScope::Range(region.clone()),
            // No range deletion may add a history gap after the timestamp has been fetched.
            MaintenanceTask::CloseHistoryGaps => LatchScope::Range(region.clone()),
            // GC needs no latches, because no command changes obsolete versions.
            MaintenanceTask::Barrier | MaintenanceTask::Gc(_) => LatchScope::Keys(Vec::new()),
        }
    }

    pub(super) fn evaluate(&mut self, view: &MvccReader<'_>) -> Result<Evaluation, EngineError> {
        match self.task {
            MaintenanceTask::Barrier => Ok(Evaluation::Done(WriteBatch::new(), empty_response())),
            MaintenanceTask::RaiseSafePoint(up_to) => {
                let locks = mvcc::collect_locks(view, up_to, &self.range, LOCK_BATCH, usize::MAX)?
                    .unwrap_or_default();
                let response = ResponseCmd::ScanLock(Box::new(scan_lock_response(locks)));
                Ok(match view.safe_point < up_to {
                    true => Evaluation::RaiseSafePoint(up_to, response),
                    false => Evaluation::Done(WriteBatch::new(), response),
                })
            }
            MaintenanceTask::Gc(up_to) => self.collect(view, up_to),
            MaintenanceTask::CloseHistoryGaps => Ok(Evaluation::CloseHistoryGaps),
        }
    }

    fn collect(&mut self, view: &MvccReader<'_>, up_to: Tso) -> Result<Evaluation, EngineError> {
        assert!(up_to <= view.safe_point, "GC would remove versions above the safe point");
        loop {
            let cursor = self.cursor.clone();
            let (writes, next) = mvcc::collect(view, &self.range, up_to, cursor, LIMITS)?;
            self.next = next;
            match self.next.take() {
                Some(next) if writes.is_empty() => self.cursor = next,
                next => {
                    self.next = next;
                    return Ok(Evaluation::Done(writes, empty_response()));
                }
            }
        }
    }

    /// Advances to the next batch of GC deletions. Returns true if there is one.
    pub(super) fn next_page(&mut self) -> bool {
        let next = self.next.take();
        let has_more = next.is_some();
        self.cursor = next.unwrap_or_default();
        has_more
    }
}

pub(super) fn empty_response() -> ResponseCmd {
    ResponseCmd::ScanLock(Box::default())
}

/// Returns the locks that an internal task found, or `None` if it failed.
pub(in crate::core) fn found_locks(result: RequestResult) -> Option<Vec<LockInfo>> {
    match result {
        Ok(RequestOutput::Wire(response)) => match *response {
            ResponseCmd::ScanLock(found) => Some(found.locks),
            other => panic!("unexpected maintenance result {other:?}"),
        },
        Ok(other) => panic!("unexpected maintenance result {other:?}"),
        Err(failure) => {
            tracing::debug!(?failure, "GC step failed; will retry");
            None
        }
    }
}
