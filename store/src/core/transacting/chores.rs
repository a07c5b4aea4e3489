//! Internal tasks that a leader runs through the transaction scheduler: MVCC garbage collection,
//! and resolving proposals whose outcome is unknown.
//!
//! GC has two phases, because a transaction's outcome is recorded in one region while its locks are
//! in others. First **every** region raises its safe point, so that it rejects older requests, and
//! its older locks are resolved ([`Chore::Settle`]). The safe point is replicated and binds later
//! leaders. Then versions that no read can need are deleted ([`Chore::Collect`]). The leader plans
//! these deletions as commands, so that replicas stay identical.

use quorate_consensus::engine::{EngineError, WriteBatch};
use quorate_proto::{KeyRange, Tso};
use quorate_wire::kvrpcpb::LockInfo;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::ask::Evaluated;
use super::lock_pages::scan_locks;
use super::scheduler::LatchScope;
use crate::core::serving::{RequestOutput, RequestResult};
use crate::core::txn::wire::scanned_locks;
use crate::core::txn::{self, CollectLimits, Collected, View};

/// Maximum number of locks that one [`Chore::Settle`] returns.
pub const LOCK_BATCH: usize = 2_048;
/// Limits of one GC command. It deletes few records, because their keys may be long.
const LIMITS: CollectLimits = CollectLimits { records: 16_384, deletions: 128 };

/// An internal task of the store on a region that it leads.
#[derive(Clone, Debug)]
pub enum Chore {
    /// Waits until every earlier proposal is either applied or can never be.
    Open,
    /// Raises the safe point: the region then rejects reads below it and transactions that started
    /// at or below it. The response lists such transactions' locks; if it is empty, none can appear
    /// later.
    Settle(Tso),
    /// Deletes versions that no read at or above this timestamp needs. All regions must have
    /// completed [`Chore::Settle`] up to it.
    Collect(Tso),
}

/// An internal task in progress.
#[derive(Clone, Debug)]
pub(in crate::core) struct RunningChore {
    chore: Chore,
    range: KeyRange,
    /// The current GC position. `next` is the position once the pending command is applied.
    at: Collected,
    next: Option<Collected>,
}

impl RunningChore {
    pub(super) fn new(chore: Chore) -> Self {
        Self { chore, range: KeyRange::default(), at: Collected::default(), next: None }
    }

    /// Returns the latches that the task needs. `region` is the region's memcomparable range.
    pub(super) fn scope(&mut self, region: &KeyRange) -> LatchScope {
        self.range = region.clone();
        match self.chore {
            // Wait for commands in flight, which started under the old safe point.
            Chore::Settle(_) => LatchScope::Range(region.clone()),
            // GC needs no latches, because no command changes obsolete versions.
            Chore::Open | Chore::Collect(_) => LatchScope::Keys(Vec::new()),
        }
    }

    pub(super) fn evaluate(&mut self, view: &View<'_>) -> Result<Evaluated, EngineError> {
        match self.chore {
            Chore::Open => Ok(Evaluated::Done(WriteBatch::new(), nothing())),
            Chore::Settle(up_to) => {
                let locks = scan_locks(view, up_to, &self.range, LOCK_BATCH)?;
                let response = ResponseCmd::ScanLock(Box::new(scanned_locks(locks)));
                Ok(match view.safe_point < up_to {
                    true => Evaluated::Raise(up_to, response),
                    false => Evaluated::Done(WriteBatch::new(), response),
                })
            }
            Chore::Collect(up_to) => self.collect(view, up_to),
        }
    }

    fn collect(&mut self, view: &View<'_>, up_to: Tso) -> Result<Evaluated, EngineError> {
        assert!(up_to <= view.safe_point, "GC would remove versions above the safe point");
        loop {
            let at = self.at.clone();
            let (writes, next) = txn::collect(view, &self.range, up_to, at, LIMITS)?;
            self.next = next;
            match self.next.take() {
                Some(next) if writes.is_empty() => self.at = next,
                next => {
                    self.next = next;
                    return Ok(Evaluated::Done(writes, nothing()));
                }
            }
        }
    }

    /// Advances to the next page. Returns true if there is one.
    pub(super) fn turn_over(&mut self) -> bool {
        let next = self.next.take();
        let goes_on = next.is_some();
        self.at = next.unwrap_or_default();
        goes_on
    }
}

pub(super) fn nothing() -> ResponseCmd {
    ResponseCmd::ScanLock(Box::default())
}

/// Returns the locks that an internal task found, or `None` if it failed.
pub(in crate::core) fn found(answer: RequestResult) -> Option<Vec<LockInfo>> {
    match answer {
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
