//! What a store wants of the regions that it leads, for itself: that old versions can go, and that nothing
//! stays in doubt.
//!
//! Old versions go in two steps, since what became of a transaction is written in one region and its locks
//! are in others. First **every** region refuses what is older than the safe point, and its older locks are
//! brought to their end ([`Chore::Settle`]). That is replicated, so it holds for each later leader. Then
//! versions are removed that nobody can ask for any more ([`Chore::Collect`]): by commands that the leader
//! plans, or replicas would differ.

use quorate_consensus::engine::{EngineError, WriteBatch};
use quorate_proto::{KeyRange, Tso};
use quorate_wire::kvrpcpb::LockInfo;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as Response;

use super::ask::Evaluated;
use super::lock_pages::scan_locks;
use super::scheduler::LatchScope;
use crate::core::serving::{RequestOutput, RequestResult};
use crate::core::txn::wire::scanned_locks;
use crate::core::txn::{self, CollectLimits, Collected, View};

/// Maximum number of locks that one [`Chore::Settle`] returns.
pub const LOCK_BATCH: usize = 2_048;
/// One command deletes few records: their keys may be long.
const LIMITS: CollectLimits = CollectLimits { records: 16_384, deletions: 128 };

/// See the module.
#[derive(Clone, Debug)]
pub enum Chore {
    /// Nothing more than that all which was decided before is applied, or never will be.
    Open,
    /// From now on the region refuses reads below that, and transactions that began at it or before. The
    /// answer has locks that such transactions still hold: without any, there never will be one again.
    Settle(Tso),
    /// Removes versions that no read at that or later needs. The region was settled up to it before, as all
    /// others were.
    Collect(Tso),
}

/// A chore on its way.
#[derive(Clone, Debug)]
pub(in crate::core) struct RunningChore {
    chore: Chore,
    range: KeyRange,
    /// Where the collection stands, and will stand once its command is applied.
    at: Collected,
    next: Option<Collected>,
}

impl RunningChore {
    pub(super) fn new(chore: Chore) -> Self {
        Self { chore, range: KeyRange::default(), at: Collected::default(), next: None }
    }

    /// `region` are the memcomparable keys that the region has.
    pub(super) fn scope(&mut self, region: &KeyRange) -> LatchScope {
        self.range = region.clone();
        match self.chore {
            // Whoever is under way has begun before the region refuses him.
            Chore::Settle(_) => LatchScope::Range(region.clone()),
            // What is collected, nobody changes.
            Chore::Open | Chore::Collect(_) => LatchScope::Keys(Vec::new()),
        }
    }

    pub(super) fn evaluate(&mut self, view: &View<'_>) -> Result<Evaluated, EngineError> {
        match self.chore {
            Chore::Open => Ok(Evaluated::Done(WriteBatch::new(), nothing())),
            Chore::Settle(up_to) => {
                let locks = scan_locks(view, up_to, &self.range, LOCK_BATCH)?;
                let response = Response::ScanLock(Box::new(scanned_locks(locks)));
                Ok(match view.safe_point < up_to {
                    true => Evaluated::Raise(up_to, response),
                    false => Evaluated::Done(WriteBatch::new(), response),
                })
            }
            Chore::Collect(up_to) => self.collect(view, up_to),
        }
    }

    fn collect(&mut self, view: &View<'_>, up_to: Tso) -> Result<Evaluated, EngineError> {
        assert!(up_to <= view.safe_point, "versions are removed that the region still serves");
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

    /// True where there is more to be done.
    pub(super) fn turn_over(&mut self) -> bool {
        let next = self.next.take();
        let goes_on = next.is_some();
        self.at = next.unwrap_or_default();
        goes_on
    }
}

pub(super) fn nothing() -> Response {
    Response::ScanLock(Box::default())
}

/// The locks that a chore has found; `None` where it came to nothing.
pub(in crate::core) fn found(answer: RequestResult) -> Option<Vec<LockInfo>> {
    match answer {
        Ok(RequestOutput::Wire(response)) => match *response {
            Response::ScanLock(found) => Some(found.locks),
            other => panic!("a chore ends with {other:?}"),
        },
        Ok(other) => panic!("a chore ends with {other:?}"),
        Err(failure) => {
            tracing::debug!(?failure, "a region is looked after later");
            None
        }
    }
}
