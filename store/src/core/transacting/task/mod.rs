//! A transactional request from arrival to evaluation. The later steps are in [`finish`].

mod finish;
mod future;

use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::engine::{Brief, EngineError, Reader, WriteBatch};
use quorate_consensus::time::Instant;
use quorate_consensus::view::Lease;
use quorate_proto::limits::TRANSACTIONS_SINCE;
use quorate_proto::{KeyRange, Region, RegionId, StoreId, Term, Tso, memcomparable};
use quorate_wire::kvrpcpb::Context;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::abandoned::abandoned;
use super::ask::{Evaluated, TxnCommand};
use super::chores::RunningChore;
use super::scheduler::{Entered, LatchPlace, LatchTurn, Leadership, LockWaiter};
use super::{Chore, Transactions, TxnStep};
use crate::core::command::{self, CommandError};
use crate::core::directory::Admitted;
use crate::core::error::RegionError;
use crate::core::read::{Effort, LockScan};
use crate::core::serving::{ReadRequest, RequestFailure, RequestOutput};
use crate::core::txn::{Key, MutationKind, Publication, Undated, View, Wait};

/// How long a request waits for a lock before the wait is reported for deadlock detection.
const MOMENT: Duration = Duration::from_millis(50);
/// Interval between further reports of the same wait.
const TOLD_AGAIN: Duration = Duration::from_millis(250);

/// A transactional request in progress: see the [scheduler](super) for its steps.
#[derive(Debug)]
pub struct TxnTask {
    pub(in crate::core) context: Context,
    ask: TxnCommand,
    phase: TxnPhase,
    /// Maximum time to wait for other transactions' locks; `until` is the resulting deadline.
    patience: Duration,
    until: Option<Instant>,
    /// The lock holder's start timestamp and the start of the wait; `waiter` is the queue entry.
    blocked: Option<(Tso, Instant)>,
    waiter: Option<LockWaiter>,
    /// Whether the request has already tried to resolve an abandoned transaction, which it does
    /// once.
    has_ended_other: bool,
    /// The newest timestamp that the request would store: see [`future`].
    newest: Tso,
}

#[derive(Debug)]
enum TxnPhase {
    /// One of its timestamps may be in the future; a fresh one from placement decides.
    Ahead,
    /// The request holds no latches yet.
    Arriving,
    /// The request waits for its latches or holds them.
    Entered(TxnAdmission, LatchPlace),
    /// The request is opening its region's latch table.
    Opening(LatchPlace),
    /// The request waits for a timestamp.
    Stamping(TxnAdmission, LatchPlace, Publication, Undated),
    /// The response is ready, provided that the lease still holds.
    Confirming(TxnAdmission, LatchPlace, Lease, ResponseCmd),
    /// The response is ready, provided that the command is applied.
    Proposed(LatchPlace, Option<Publication>, ResponseCmd),
    /// The request is finished, or between two phases.
    Over,
}

/// The region and term under which a request was admitted.
#[derive(Debug, Clone)]
struct TxnAdmission {
    admitted: Admitted,
    term: Term,
}

impl TxnAdmission {
    fn holds(&self) -> bool {
        self.admitted.unchanged() && self.admitted.local.view().term() == self.term
    }

    /// Encodes a command that is valid only in this term and region version.
    fn command(&self, time_ms: u64, writes: &WriteBatch) -> Result<Bytes, CommandError> {
        self.raising(time_ms, writes, Tso::ZERO)
    }

    /// Encodes such a command that also raises the region's safe point.
    fn raising(
        &self,
        time_ms: u64,
        writes: &WriteBatch,
        safe_point: Tso,
    ) -> Result<Bytes, CommandError> {
        command::transact(self.admitted.stamp(time_ms), self.term, writes, safe_point)
    }

    fn empty_command(&self, time_ms: u64) -> Bytes {
        self.command(time_ms, &WriteBatch::new()).expect("an empty command is small")
    }
}

/// The current time by the local clock and by placement's.
type TxnClock = (Instant, u64);

impl TxnTask {
    /// Creates a task. `patience` is the maximum time to wait for other transactions' locks.
    pub(in crate::core) fn new(context: Context, ask: TxnCommand, patience: Duration) -> Self {
        Self {
            context,
            ask,
            phase: TxnPhase::Arriving,
            patience,
            until: None,
            blocked: None,
            waiter: None,
            has_ended_other: false,
            newest: Tso::ZERO,
        }
    }

    /// Restricts any lock release to these ranges of user keys.
    pub(in crate::core) fn release_only(&mut self, within: &[KeyRange]) {
        if let TxnCommand::Resolve(_, locked) | TxnCommand::Unlock { locked, .. } = &mut self.ask {
            locked.confine(within);
        }
    }

    /// If this is a `ScanLock`, lowers the limit on its response to `bytes` and returns a read of
    /// the same locks. Once the task has failed with [`RegionError::AnswerTooLarge`], it has waited
    /// for all earlier commands in its range, and that read can take its place without latches.
    pub(crate) fn limit_lock_scan(&mut self, bytes: usize) -> Option<ReadRequest> {
        let TxnCommand::ScanLocks { max_ts, range, limit, max_bytes } = &mut self.ask else {
            return None;
        };
        *max_bytes = bytes;
        let scan = LockScan { max_ts: *max_ts, range: range.clone(), limit: *limit };
        Some(ReadRequest::of_locks(self.context, scan))
    }

    /// Creates an internal task for a region that this store leads.
    pub fn chore(region: &Region, store: StoreId, chore: Chore) -> Self {
        let context = Context {
            region_id: region.id.0,
            region_epoch: Some(region.epoch.into()),
            peer: region.peer_on(store).map(|peer| (*peer).into()),
            ..Context::default()
        };
        Self::new(context, TxnCommand::Chore(RunningChore::new(chore)), Duration::ZERO)
    }

    /// Returns the bytes of keys and values that the task holds.
    pub fn bytes(&self) -> usize {
        self.ask.bytes()
    }

    /// Returns true for a prewrite that stores a value.
    pub fn stores_values(&self) -> bool {
        let TxnCommand::Prewrite(prewrite) = &self.ask else { return false };
        prewrite.mutations.iter().any(|mutation| match mutation.kind {
            MutationKind::Put(_) | MutationKind::Insert(_) => true,
            MutationKind::Delete | MutationKind::Lock | MutationKind::CheckNotExists => false,
        })
    }

    /// Returns the requested region.
    pub fn region(&self) -> RegionId {
        RegionId(self.context.region_id)
    }

    /// Advances the task as far as possible, keeping `called` if it must wait. After this and every
    /// other step, the caller must wake everything in `woken`.
    ///
    /// # Panics
    /// Panics if the task expects a timestamp, a lease check or a proposal's result.
    pub fn advance<W: Clone>(
        &mut self,
        all: &Transactions<W>,
        clock: TxnClock,
        effort: Effort,
        called: &W,
        woken: &mut Vec<W>,
    ) -> TxnStep {
        if matches!(self.phase, TxnPhase::Ahead) {
            return TxnStep::Stamp;
        }
        if let Some(waiter) = &self.waiter {
            all.scheduler.lock().stop_waiting(waiter);
        }
        if effort == Effort::Brief && self.ask.is_long() {
            return TxnStep::Elsewhere;
        }
        let brief = Brief(&*all.engine);
        let reader: &dyn Reader = match effort {
            Effort::Brief => &brief,
            Effort::Whole => &*all.engine,
        };
        let entered = match std::mem::replace(&mut self.phase, TxnPhase::Arriving) {
            TxnPhase::Arriving => self.enter(all, reader, clock.1, called, woken),
            TxnPhase::Entered(admission, place) => {
                let turn = all.scheduler.lock().turn(place);
                match turn {
                    LatchTurn::Now => Ok((admission, place)),
                    LatchTurn::Later => {
                        self.phase = TxnPhase::Entered(admission, place);
                        Err(TxnStep::Wait)
                    }
                    LatchTurn::Never => self.enter(all, reader, clock.1, called, woken),
                }
            }
            phase => panic!("cannot advance a request in phase {phase:?}"),
        };
        match entered {
            Ok((admission, place)) => {
                self.evaluate(all, reader, clock, (admission, place), (called, woken))
            }
            Err(step) => step,
        }
    }

    /// Admits the request and acquires its latches. Returns the next step as `Err` if it holds
    /// none.
    fn enter<W: Clone>(
        &mut self,
        all: &Transactions<W>,
        reader: &dyn Reader,
        time_ms: u64,
        called: &W,
        woken: &mut Vec<W>,
    ) -> Result<(TxnAdmission, LatchPlace), TxnStep> {
        let refused = |error: RegionError| TxnStep::Answer(Err(error.into()));
        match all.directory.version() {
            0 => return Err(refused(RegionError::Busy("this store is waiting for placement"))),
            // Older stores would treat MVCC writes as raw data.
            version if version < TRANSACTIONS_SINCE => {
                return Err(TxnStep::Answer(Err(RequestFailure::Invalid(format!(
                    "transactions are available once the whole cluster runs this version: then \
                     `quorate settings set cluster_version={TRANSACTIONS_SINCE}`"
                )))));
            }
            _ => {}
        }
        let region = self.region();
        // Read the term first: if it changes afterwards, the command is rejected at apply time.
        let term = all.directory.get(region).map(|local| local.view().term()).unwrap_or_default();
        let admitted = all.directory.admit(&self.context).map_err(refused)?;
        admitted.check_leader().map_err(refused)?;
        let keys = self.ask.keys();
        admitted.check_keys(keys.iter().map(|key| key.encoded().as_ref())).map_err(refused)?;
        let scope = match memcomparable::round(&admitted.region.range) {
            Some(range) => self.ask.scope(reader, &range, keys),
            None => Ok(None),
        };
        let scope = match scope {
            Ok(Some(scope)) => scope,
            Ok(None) => {
                return Err(TxnStep::Answer(Ok(RequestOutput::Wire(Box::new(self.ask.nothing())))));
            }
            Err(EngineError::Incomplete | EngineError::TooMuch) => return Err(TxnStep::Elsewhere),
            Err(error) => return Err(TxnStep::Answer(Err(RequestFailure::Engine(error)))),
        };
        let leadership = Leadership { term, version: admitted.region.epoch.version };
        let admission = TxnAdmission { admitted, term };
        let entered = all.scheduler.lock().enter(region, leadership, scope, called, woken);
        match entered {
            Entered::Turn(place) => Ok((admission, place)),
            Entered::Waits(place) => {
                self.phase = TxnPhase::Entered(admission, place);
                Err(TxnStep::Wait)
            }
            Entered::Opens(place) => {
                self.phase = TxnPhase::Opening(place);
                Err(TxnStep::Propose(region, admission.empty_command(time_ms)))
            }
            Entered::Closed => Err(TxnStep::Wait),
            Entered::Outdated => Err(refused(RegionError::StaleCommand)),
        }
    }

    fn evaluate<W: Clone>(
        &mut self,
        all: &Transactions<W>,
        reader: &dyn Reader,
        clock: TxnClock,
        (admission, place): (TxnAdmission, LatchPlace),
        (called, woken): (&W, &mut Vec<W>),
    ) -> TxnStep {
        let (now, time_ms) = clock;
        let lease = admission.admitted.local.view().lease(now);
        let safe_point = admission.admitted.local.safe_point();
        let until = *self.until.get_or_insert(now + self.patience);
        self.ask.note_reads(&all.published.reads);
        let evaluated = self.ask.evaluate(&View { reader, safe_point }, now < until);
        let mut stand_in_line = |key: &[u8]| {
            let mut scheduler = all.scheduler.lock();
            self.waiter = scheduler.wait(place, Key::new(key), self.waiter.take(), called.clone());
            scheduler.leave(place, false, woken);
        };
        let (command, response) = match evaluated {
            Err(EngineError::Incomplete | EngineError::TooMuch) => {
                self.phase = TxnPhase::Entered(admission, place);
                return TxnStep::Elsewhere;
            }
            // Latches do not stop a snapshot or a later leader from changing the data being read.
            Err(_) if !admission.holds() => {
                return self.give_up(all, place, RegionError::StaleCommand.into(), woken);
            }
            Err(error) => return self.give_up(all, place, RequestFailure::Engine(error), woken),
            Ok(Evaluated::Undated(undated)) => {
                let published = all.scheduler.lock().publish(place, &undated);
                // Start over if the latch table has just been closed.
                let Some((publication, offered)) = published else {
                    all.scheduler.lock().leave(place, false, woken);
                    return TxnStep::Again;
                };
                self.phase = TxnPhase::Stamping(admission, place, publication, undated);
                return match offered {
                    Some(_) => self.dated(all, offered, time_ms, woken),
                    None => TxnStep::Stamp,
                };
            }
            Ok(Evaluated::TooLarge(limit)) => {
                let error = RegionError::AnswerTooLarge { region: self.region(), limit };
                return self.give_up(all, place, error.into(), woken);
            }
            Ok(Evaluated::Awaits(key)) => {
                stand_in_line(&key);
                return TxnStep::WaitUntil(until, None);
            }
            Ok(Evaluated::Locked(wait)) => {
                stand_in_line(&wait.key);
                return self.wait_for(wait, until, now);
            }
            Ok(Evaluated::Raise(safe_point, response)) => {
                (admission.raising(time_ms, &WriteBatch::new(), safe_point), response)
            }
            Ok(Evaluated::Done(writes, response)) if writes.is_empty() => {
                if !self.has_ended_other
                    && let Some(primary) = abandoned(&self.ask, &response, time_ms)
                {
                    self.has_ended_other = true;
                    all.scheduler.lock().leave(place, false, woken);
                    return TxnStep::End(Box::new(primary.clone()));
                }
                return self.confirm(admission, place, lease, response, time_ms);
            }
            Ok(Evaluated::Done(writes, response)) => {
                (admission.command(time_ms, &writes), response)
            }
            Ok(Evaluated::Delete(mut range, response)) => {
                // The region's end was rounded up and may lie outside the region.
                let own = &admission.admitted.region.range;
                if !own.contains(&range.end) {
                    range.end = own.end.clone();
                }
                assert!(own.covers(&range), "the deleted range extends beyond the region");
                let stamp = admission.admitted.stamp(time_ms);
                (command::delete_versions(stamp, admission.term, range), response)
            }
        };
        match command {
            Ok(command) => {
                self.phase = TxnPhase::Proposed(place, None, response);
                TxnStep::Propose(self.region(), command)
            }
            Err(error) => self.give_up(all, place, error.into(), woken),
        }
    }

    /// Waits for a lock. Most are released quickly; longer waits are reported for deadlock
    /// detection.
    fn wait_for(&mut self, wait: Wait, until: Instant, now: Instant) -> TxnStep {
        let same = self.blocked.filter(|(holder, _)| *holder == wait.holder);
        let (_, since) = *self.blocked.insert(same.unwrap_or((wait.holder, now)));
        match now.since(since) >= MOMENT {
            true => TxnStep::WaitUntil(until.min(now + TOLD_AGAIN), Some(wait)),
            false => TxnStep::WaitUntil(until.min(since + MOMENT), None),
        }
    }

    /// Fails the request with a deadlock error. `way` is the chain of waits that closes the cycle.
    pub fn deadlocked<W: Clone>(
        &mut self,
        all: &Transactions<W>,
        wait: Wait,
        way: Vec<Wait>,
    ) -> TxnStep {
        if let Some(waiter) = self.waiter.take() {
            all.scheduler.lock().stop_waiting(&waiter);
        }
        self.phase = TxnPhase::Over;
        TxnStep::Answer(Ok(RequestOutput::Wire(Box::new(self.ask.deadlock(wait, way)))))
    }
}
