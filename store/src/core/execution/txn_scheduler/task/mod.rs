//! The state machine of a transactional request: it acquires latches, evaluates its command, and
//! then replicates the writes or, if there are none, confirms the lease.

mod blind;
mod future_ts;
mod open_gaps;
mod reserved;
mod validation;

use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_consensus::view::Lease;
use quorate_engine::{EngineError, NonBlocking, Reader, WriteBatch};
use quorate_proto::wire::kvrpcpb::{Context, NamedClient};
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{KeyRange, Region, RegionId, StoreId, Term, Tso, memcomparable};

use self::blind::LockedBatch;
use self::validation::UnvalidatedCommit;
use super::abandoned::abandoned_primary;
use super::command::{Evaluation, TxnCommand, prewrite_result};
use super::key_deletion::KeyDeletion;
use super::maintenance::RunningMaintenance;
use super::scheduler::{AcquireResult, LatchHandle, LatchStatus, LockWaiter};
use super::{MaintenanceTask, TxnRuntime, TxnStep};
use crate::core::execution::read::{LockScan, ReadMode};
use crate::core::execution::result::{RequestFailure, RequestOutput};
use crate::core::format::command::{self, CommandError};
use crate::core::format::region_error::RegionError;
use crate::core::mvcc::wire::scan_lock_response;
use crate::core::mvcc::{
    Key, Leadership, MemoryLockId, MutationKind, MvccReader, PendingPrewrite, PrewriteOutcome,
    WaitFor,
};
use crate::core::state::directory::AdmittedRegion;

/// How long a request waits for a lock before the wait is reported for deadlock detection.
const DEADLOCK_CHECK_DELAY: Duration = Duration::from_millis(50);
/// Interval between further reports of the same wait.
const DEADLOCK_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A transactional request in progress: see the [scheduler](super) for its steps.
#[derive(Debug)]
pub struct TxnTask {
    pub(in crate::core) context: Context,
    /// For a retried transaction, the start of its first attempt. Otherwise zero.
    pub(in crate::core) first_start_ts: Tso,
    /// The client for which a gateway has sent the request.
    pub(in crate::core) named_client: Option<NamedClient>,
    cmd: TxnCommand,
    phase: TxnPhase,
    /// Maximum time to wait for other transactions' locks. It determines `wait_deadline`.
    lock_wait: Duration,
    wait_deadline: Option<Instant>,
    /// The lock holder's start timestamp and the start of the wait; `waiter` is the queue entry.
    blocked_by: Option<(Tso, Instant)>,
    waiter: Option<LockWaiter>,
    /// Whether the request has already returned [`TxnStep::ResolveTxn`]. It does so only once for
    /// each page.
    has_tried_resolving: bool,
    /// The newest timestamp that the request would store: see [`future_ts`].
    max_stored_ts: Tso,
}

#[derive(Debug)]
enum TxnPhase {
    /// A timestamp of the request may be in the future, and is checked against a fresh one from
    /// placement.
    CheckingTimestamp,
    /// The request holds no latches yet.
    Start,
    /// The request waits for its latches or holds them.
    Latching(TxnAdmission, LatchHandle),
    /// The request has proposed an empty command as a barrier. The region grants no latches until
    /// it is applied, so that no earlier proposal is still in flight.
    Opening(LatchHandle),
    /// An async commit or 1PC prewrite waits for a timestamp to derive its commit timestamp from.
    AwaitingTimestamp(TxnAdmission, LatchHandle, MemoryLockId, PendingPrewrite),
    /// A one-phase commit is about to repeat its reads.
    Validating(UnvalidatedCommit),
    /// A batch of blind commits waits for its commit timestamps.
    AwaitingTimestamps(LockedBatch),
    /// The request waits for a timestamp to record as the end time of the region's `HistoryGap`s
    /// (key ranges changed outside MVCC).
    ClosingGaps(TxnAdmission, LatchHandle),
    /// A prewrite has proposed to close the gaps, and then starts over: see [`open_gaps`].
    ClosedGaps(LatchHandle),
    /// A [`KeyDeletion`] of this range waits for its start timestamp.
    StartingDeletion(KeyRange),
    /// The response is ready, provided that the lease still holds.
    Confirming(TxnAdmission, LatchHandle, Lease, ResponseCmd),
    /// The response is ready, provided that the command is applied.
    Proposed(LatchHandle, Option<MemoryLockId>, ResponseCmd),
    /// The request has finished as part of another request's batch.
    Joined,
    /// The request is finished, or between two phases.
    Finished,
}

/// The region and term against which a request passed its epoch and leader checks.
#[derive(Debug, Clone)]
struct TxnAdmission {
    admitted: AdmittedRegion,
    term: Term,
}

impl TxnAdmission {
    fn is_still_valid(&self) -> bool {
        self.admitted.is_unchanged() && self.admitted.local.view().term() == self.term
    }

    /// Encodes a command that is valid only in this term and region version.
    fn command(&self, time_ms: u64, writes: &WriteBatch) -> Result<Bytes, CommandError> {
        self.command_with_safe_point(time_ms, writes, Tso::ZERO)
    }

    /// Encodes a command like [`Self::command`] that also raises the region's safe point.
    fn command_with_safe_point(
        &self,
        time_ms: u64,
        writes: &WriteBatch,
        safe_point: Tso,
    ) -> Result<Bytes, CommandError> {
        command::txn_writes(self.admitted.stamp(time_ms), self.term, writes, safe_point)
    }

    fn empty_command(&self, time_ms: u64) -> Bytes {
        self.command(time_ms, &WriteBatch::new()).expect("an empty command should fit the limit")
    }
}

/// The current time by the local clock and by placement's.
type TxnClock = (Instant, u64);

impl TxnTask {
    /// Returns the client on whose behalf a gateway has sent the request.
    pub fn named_client(&self) -> Option<&NamedClient> {
        self.named_client.as_ref()
    }

    /// Returns true if a blocking step may scan a whole region.
    pub fn may_scan_region(&self) -> bool {
        self.cmd.may_scan_region()
    }

    /// Creates a task. `lock_wait` is the maximum time to wait for other transactions' locks.
    pub(in crate::core) fn new(context: Context, cmd: TxnCommand, lock_wait: Duration) -> Self {
        Self {
            context,
            first_start_ts: Tso::ZERO,
            named_client: None,
            cmd,
            phase: TxnPhase::Start,
            lock_wait,
            wait_deadline: None,
            blocked_by: None,
            waiter: None,
            has_tried_resolving: false,
            max_stored_ts: Tso::ZERO,
        }
    }

    /// Restricts any lock release to these ranges of user keys.
    pub(in crate::core) fn restrict_lock_release(&mut self, within: &[KeyRange]) {
        if let TxnCommand::Resolve(_, locked) | TxnCommand::Unlock { locked, .. } = &mut self.cmd {
            locked.restrict_to(within);
        }
    }

    /// If this is a `ScanLock`, limits its response to `bytes` and returns an equivalent read as a
    /// fallback. If the task fails with [`RegionError::ResponseTooLarge`], it has already waited
    /// for all earlier commands in its range, so that read can run without latches.
    pub(crate) fn limit_lock_scan(&mut self, bytes: usize) -> Option<(Context, LockScan)> {
        let TxnCommand::ScanLocks { max_ts, range, limit, max_bytes } = &mut self.cmd else {
            return None;
        };
        *max_bytes = bytes;
        let scan = LockScan { max_ts: *max_ts, range: range.clone(), limit: *limit };
        Some((self.context, scan))
    }

    /// Creates an internal task for a region that this store leads.
    pub fn maintenance(region: &Region, store: StoreId, maintenance: MaintenanceTask) -> Self {
        let context = Context {
            region_id: region.id.0,
            region_epoch: Some(region.epoch.into()),
            peer: region.peer_on(store).map(|peer| (*peer).into()),
            ..Context::default()
        };
        Self::new(
            context,
            TxnCommand::Maintenance(RunningMaintenance::new(maintenance)),
            Duration::ZERO,
        )
    }

    /// Returns the bytes of keys and values that the task holds.
    pub fn bytes(&self) -> usize {
        self.cmd.bytes()
    }

    /// Returns true for a prewrite.
    pub fn is_prewrite(&self) -> bool {
        matches!(self.cmd, TxnCommand::Prewrite(_) | TxnCommand::Blind(_))
    }

    /// Returns the start timestamp of a prewrite.
    pub(in crate::core) fn prewrite_start(&self) -> Option<Tso> {
        if let TxnCommand::Blind(batch) = &self.cmd {
            return Some(batch.own().start_ts);
        }
        if let TxnCommand::Prewrite(prewrite) = &self.cmd { Some(prewrite.start_ts) } else { None }
    }

    /// Returns true for a commit or a rollback of prewritten keys.
    pub(in crate::core) fn is_second_phase(&self) -> bool {
        matches!(self.cmd, TxnCommand::Commit { .. } | TxnCommand::BatchRollback { .. })
    }

    /// Returns true for a range deletion, which may leave a history gap.
    pub fn is_range_deletion(&self) -> bool {
        matches!(self.cmd, TxnCommand::DeleteRange(_))
    }

    /// Returns the user keys for which a prewrite stores values.
    pub fn keys_with_values(&self) -> impl Iterator<Item = &Bytes> {
        let blind = if let TxnCommand::Blind(batch) = &self.cmd { Some(batch) } else { None };
        let blind = blind.into_iter().flat_map(|batch| batch.writes());
        let mutations =
            if let TxnCommand::Prewrite(it) = &self.cmd { &it.mutations[..] } else { &[] };
        let puts = mutations.iter().filter(|mutation| match mutation.kind {
            MutationKind::Put(_) | MutationKind::Insert(_) => true,
            MutationKind::Delete | MutationKind::Lock | MutationKind::CheckNotExists => false,
        });
        let blind = blind.filter(|write| write.update.stores_values());
        puts.map(|mutation| &mutation.key).chain(blind.map(|write| &write.user_key))
    }

    /// Returns the requested region.
    pub fn region(&self) -> RegionId {
        RegionId(self.context.region_id)
    }

    /// Advances the task as far as possible, keeping `waker` if it must wait. After this and every
    /// other step, the caller must wake everything in `to_wake`.
    ///
    /// # Panics
    /// Panics if the task expects a timestamp, a lease check or a proposal's result.
    pub fn advance<W: Clone>(
        &mut self,
        runtime: &TxnRuntime<W>,
        clock: TxnClock,
        mode: ReadMode,
        waker: &W,
        to_wake: &mut Vec<W>,
    ) -> TxnStep {
        if matches!(self.phase, TxnPhase::CheckingTimestamp) {
            return TxnStep::FetchTimestamp;
        }
        if let Some(waiter) = &self.waiter {
            runtime.scheduler.lock().stop_waiting(waiter);
        }
        if mode == ReadMode::NonBlocking && self.cmd.may_scan_region() {
            return TxnStep::ContinueBlocking;
        }
        let non_blocking = NonBlocking(&*runtime.engine);
        let reader: &dyn Reader = match mode {
            ReadMode::NonBlocking => &non_blocking,
            ReadMode::Blocking => &*runtime.engine,
        };
        let acquired = match std::mem::replace(&mut self.phase, TxnPhase::Start) {
            TxnPhase::Start => self.acquire_latches(runtime, reader, clock, waker, to_wake),
            TxnPhase::Latching(admission, handle) => {
                let status = runtime.scheduler.lock().status(handle);
                match status {
                    LatchStatus::Held => Ok((admission, handle)),
                    LatchStatus::Waiting => {
                        self.phase = TxnPhase::Latching(admission, handle);
                        Err(TxnStep::Wait)
                    }
                    LatchStatus::Completed(result) => {
                        self.phase = TxnPhase::Joined;
                        Err(TxnStep::Respond(result))
                    }
                    LatchStatus::TableClosed => {
                        let stale = RequestFailure::from(RegionError::StaleCommand);
                        self.complete_joined(&mut runtime.scheduler.lock(), Some(&stale), to_wake);
                        self.acquire_latches(runtime, reader, clock, waker, to_wake)
                    }
                }
            }
            TxnPhase::Validating(commit) => {
                Err(self.validate(runtime, reader, commit, clock, to_wake))
            }
            phase => panic!("cannot advance a request in phase {phase:?}"),
        };
        match acquired {
            Ok((admission, handle)) => {
                self.evaluate(runtime, reader, clock, (admission, handle), (waker, to_wake))
            }
            Err(step) => step,
        }
    }

    /// Checks the request's region, leader and keys, and acquires its latches. Returns the next
    /// step as `Err` if it holds none.
    fn acquire_latches<W: Clone>(
        &mut self,
        runtime: &TxnRuntime<W>,
        reader: &dyn Reader,
        (now, time_ms): TxnClock,
        waker: &W,
        to_wake: &mut Vec<W>,
    ) -> Result<(TxnAdmission, LatchHandle), TxnStep> {
        let refuse = |error: RegionError| TxnStep::Respond(Err(error.into()));
        let region = self.region();
        // Read the term first: if it changes afterwards, the command is rejected at apply time.
        let term =
            runtime.directory.get(region).map(|local| local.view().term()).unwrap_or_default();
        let admitted = runtime.directory.admit(&self.context).map_err(refuse)?;
        admitted.check_leader().map_err(refuse)?;
        let keys = self.cmd.keys();
        admitted.check_keys(keys.iter().map(|key| key.encoded().as_ref())).map_err(refuse)?;
        self.apply_reservations(runtime, now).map_err(refuse)?;
        admitted.local.sampler().record_writes(keys.iter().map(|key| key.encoded()));
        let scope = match memcomparable::round(&admitted.region.range) {
            Some(range) => self.cmd.scope(reader, &range, keys),
            None => Ok(None),
        };
        let scope = match scope {
            Ok(Some(scope)) => scope,
            Ok(None) => {
                return Err(TxnStep::Respond(Ok(RequestOutput::Wire(Box::new(
                    self.cmd.empty_response(),
                )))));
            }
            Err(EngineError::Incomplete | EngineError::TooLarge) => {
                return Err(TxnStep::ContinueBlocking);
            }
            Err(error) => return Err(TxnStep::Respond(Err(RequestFailure::Engine(error)))),
        };
        let leadership = Leadership { term, version: admitted.region.epoch.version };
        let admission = TxnAdmission { admitted, term };
        let acquired = runtime.scheduler.lock().acquire(region, leadership, scope, waker, to_wake);
        match acquired {
            AcquireResult::Acquired(handle) => Ok((admission, handle)),
            AcquireResult::Queued(handle) => {
                self.phase = TxnPhase::Latching(admission, handle);
                Err(TxnStep::Wait)
            }
            AcquireResult::MustOpen(handle) => {
                self.phase = TxnPhase::Opening(handle);
                Err(TxnStep::Propose(region, admission.empty_command(time_ms)))
            }
            AcquireResult::Closed => Err(TxnStep::Wait),
            AcquireResult::Outdated => Err(refuse(RegionError::StaleCommand)),
        }
    }

    fn evaluate<W: Clone>(
        &mut self,
        runtime: &TxnRuntime<W>,
        reader: &dyn Reader,
        clock: TxnClock,
        (admission, handle): (TxnAdmission, LatchHandle),
        (waker, to_wake): (&W, &mut Vec<W>),
    ) -> TxnStep {
        if let TxnCommand::Blind(batch) = &mut self.cmd
            && let Some(queued) =
                batch.gather(&mut runtime.scheduler.lock(), handle, waker, to_wake)
        {
            self.phase = TxnPhase::Latching(admission, queued);
            return TxnStep::Wait;
        }
        let (now, time_ms) = clock;
        let lease = admission.admitted.local.view().lease(now);
        // Read the gaps first: one is dropped only after the safe point has passed it.
        let gaps = admission.admitted.local.history_gaps();
        let view = MvccReader {
            reader,
            safe_point: admission.admitted.local.safe_point(),
            gaps: &gaps,
            spans: None,
        };
        if self.writes_in_open_gap(&view) {
            return self.start_closing_gaps(runtime, (admission, handle), to_wake);
        }
        let wait_deadline = *self.wait_deadline.get_or_insert(now + self.lock_wait);
        self.cmd.record_reads(&runtime.concurrency.reads);
        let evaluated = self.cmd.evaluate(&view, now < wait_deadline, !self.has_tried_resolving);
        let evaluated = evaluated.and_then(|evaluation| match evaluation {
            Evaluation::Delete(range, _)
                if KeyDeletion::is_required(reader, self.region(), time_ms)? =>
            {
                Ok(Evaluation::DeleteKeys(range))
            }
            other => Ok(other),
        });
        let (command, response) = match evaluated {
            Err(EngineError::Incomplete | EngineError::TooLarge) => {
                self.phase = TxnPhase::Latching(admission, handle);
                return TxnStep::ContinueBlocking;
            }
            // The error may come from an inconsistent read, so let the client retry: latches do not
            // stop a snapshot or a later leader from changing the data being read.
            Err(_) if !admission.is_still_valid() => {
                return self.fail(runtime, handle, RegionError::StaleCommand.into(), to_wake);
            }
            Err(error) => {
                return self.fail(runtime, handle, RequestFailure::Engine(error), to_wake);
            }
            Ok(Evaluation::NeedsTimestamp(pending_prewrite)) => {
                let added = runtime.scheduler.lock().add_memory_lock(handle, &pending_prewrite);
                // Start over if the region's latches were just discarded by a term or epoch change.
                let Some((memory_lock, client_commit_ts)) = added else {
                    runtime.scheduler.lock().release(handle, false, to_wake);
                    return TxnStep::Continue;
                };
                self.phase =
                    TxnPhase::AwaitingTimestamp(admission, handle, memory_lock, pending_prewrite);
                return match client_commit_ts {
                    Some(_) => self.on_timestamp(runtime, client_commit_ts, time_ms, to_wake),
                    None => TxnStep::FetchTimestamp,
                };
            }
            Ok(Evaluation::NeedsTimestamps(plan)) => {
                return self.lock_batch(runtime, (admission, handle), plan, time_ms, to_wake);
            }
            Ok(Evaluation::CloseHistoryGaps) => {
                self.phase = TxnPhase::ClosingGaps(admission, handle);
                return TxnStep::FetchTimestamp;
            }
            Ok(Evaluation::DeleteKeys(range)) => {
                runtime.scheduler.lock().release(handle, false, to_wake);
                self.phase = TxnPhase::StartingDeletion(range);
                return TxnStep::FetchTimestamp;
            }
            Ok(Evaluation::TooLarge(limit)) => {
                let error = RegionError::ResponseTooLarge { region: self.region(), limit };
                return self.fail(runtime, handle, error.into(), to_wake);
            }
            Ok(Evaluation::NeedsResolution(locks)) => {
                self.has_tried_resolving = true;
                runtime.scheduler.lock().release(handle, false, to_wake);
                return TxnStep::ResolveTxn(scan_lock_response(locks).locks);
            }
            Ok(Evaluation::Locked(wait)) => {
                let (mut scheduler, key) = (runtime.scheduler.lock(), Key::new(&wait.key));
                self.waiter = scheduler.wait(handle, key, self.waiter.take(), waker.clone());
                scheduler.release(handle, false, to_wake);
                return self.wait_for(wait, wait_deadline, now);
            }
            Ok(Evaluation::RaiseSafePoint(safe_point, response)) => (
                admission.command_with_safe_point(time_ms, &WriteBatch::new(), safe_point),
                response,
            ),
            Ok(Evaluation::Done(writes, response)) if writes.is_empty() => {
                if !self.has_tried_resolving
                    && let Some(primary) = abandoned_primary(&self.cmd, &response, time_ms)
                {
                    self.has_tried_resolving = true;
                    runtime.scheduler.lock().release(handle, false, to_wake);
                    return TxnStep::ResolveTxn(vec![primary.clone()]);
                }
                return self.confirm(admission, handle, lease, response, time_ms);
            }
            Ok(Evaluation::Done(writes, response)) => {
                (admission.command(time_ms, &writes), response)
            }
            Ok(Evaluation::Delete(mut range, response)) => {
                // The region's end was rounded up to a valid memcomparable key and may lie outside
                // the region.
                let region_range = &admission.admitted.region.range;
                if !region_range.contains(&range.end) {
                    range.end = region_range.end.clone();
                }
                assert!(region_range.covers(&range), "the deleted range extends beyond the region");
                let stamp = admission.admitted.stamp(time_ms);
                (command::delete_versions(stamp, admission.term, range), response)
            }
        };
        match command {
            Ok(command) => {
                self.phase = TxnPhase::Proposed(handle, None, response);
                TxnStep::Propose(self.region(), command)
            }
            Err(error) => self.fail(runtime, handle, error.into(), to_wake),
        }
    }

    /// Waits for a lock. Most are released quickly; longer waits are reported for deadlock
    /// detection.
    fn wait_for(&mut self, wait: WaitFor, wait_deadline: Instant, now: Instant) -> TxnStep {
        let ongoing_wait = self.blocked_by.filter(|(holder, _)| *holder == wait.holder);
        let (_, since) = *self.blocked_by.insert(ongoing_wait.unwrap_or((wait.holder, now)));
        match now.since(since) >= DEADLOCK_CHECK_DELAY {
            true => {
                TxnStep::WaitUntil(wait_deadline.min(now + DEADLOCK_CHECK_INTERVAL), Some(wait))
            }
            false => TxnStep::WaitUntil(wait_deadline.min(since + DEADLOCK_CHECK_DELAY), None),
        }
    }

    /// Fails the request with a deadlock error. `wait_chain` is the rest of the wait-for cycle.
    pub fn fail_with_deadlock<W: Clone>(
        &mut self,
        runtime: &TxnRuntime<W>,
        wait: WaitFor,
        wait_chain: Vec<WaitFor>,
    ) -> TxnStep {
        if let Some(waiter) = self.waiter.take() {
            runtime.scheduler.lock().stop_waiting(&waiter);
        }
        self.phase = TxnPhase::Finished;
        TxnStep::Respond(Ok(RequestOutput::Wire(Box::new(self.cmd.deadlock(wait, wait_chain)))))
    }

    /// Releases the latches and fails a request that had no effect.
    fn fail<W: Clone>(
        &mut self,
        runtime: &TxnRuntime<W>,
        handle: LatchHandle,
        failure: RequestFailure,
        to_wake: &mut Vec<W>,
    ) -> TxnStep {
        self.phase = TxnPhase::Finished;
        let mut scheduler = runtime.scheduler.lock();
        scheduler.release(handle, false, to_wake);
        self.complete_joined(&mut scheduler, Some(&failure), to_wake);
        TxnStep::Respond(Err(failure))
    }

    /// Finishes a request without writes. Its response is valid only if this store was the leader
    /// throughout. The lease confirms that; without a lease, an empty command is replicated.
    fn confirm(
        &mut self,
        admission: TxnAdmission,
        handle: LatchHandle,
        lease: Option<Lease>,
        response: ResponseCmd,
        time_ms: u64,
    ) -> TxnStep {
        if let Some(lease) = lease {
            let renew = lease.should_renew.then(|| self.region());
            self.phase = TxnPhase::Confirming(admission, handle, lease, response);
            return TxnStep::ConfirmLease(renew);
        }
        self.phase = TxnPhase::Proposed(handle, None, response);
        TxnStep::Propose(self.region(), admission.empty_command(time_ms))
    }

    /// Checks the lease against a clock reading taken after the evaluation.
    ///
    /// # Panics
    /// Panics unless the last step was [`TxnStep::ConfirmLease`].
    pub fn on_lease_checked<W: Clone>(
        &mut self,
        runtime: &TxnRuntime<W>,
        (now, time_ms): TxnClock,
        to_wake: &mut Vec<W>,
    ) -> TxnStep {
        match std::mem::replace(&mut self.phase, TxnPhase::Finished) {
            TxnPhase::Confirming(admission, handle, lease, response) => {
                let admitted = &admission.admitted;
                if !admission.is_still_valid() || !admitted.local.view().still_holds(lease, now) {
                    return self.confirm(admission, handle, None, response, time_ms);
                }
                let mut scheduler = runtime.scheduler.lock();
                scheduler.release(handle, false, to_wake);
                self.complete_joined(&mut scheduler, None, to_wake);
                drop(scheduler);
                self.respond(response)
            }
            phase => panic!("unexpected lease check in phase {phase:?}"),
        }
    }

    /// Continues with a fresh timestamp from placement, or `None` if that failed.
    ///
    /// # Panics
    /// Panics unless the last step was [`TxnStep::FetchTimestamp`].
    pub fn on_timestamp<W: Clone>(
        &mut self,
        runtime: &TxnRuntime<W>,
        timestamp: Option<Tso>,
        time_ms: u64,
        to_wake: &mut Vec<W>,
    ) -> TxnStep {
        let phase = std::mem::replace(&mut self.phase, TxnPhase::Finished);
        if matches!(phase, TxnPhase::CheckingTimestamp) {
            return self.compare_with_fresh(timestamp);
        }
        let no_timestamp = RegionError::Busy("could not get a timestamp from placement");
        if let TxnPhase::AwaitingTimestamps(batch) = phase {
            let first = timestamp.ok_or(no_timestamp);
            return self.on_batch_timestamps(runtime, batch, first, time_ms, to_wake);
        }
        if let TxnPhase::StartingDeletion(range) = phase {
            let Some(start_ts) = timestamp else {
                return TxnStep::Respond(Err(no_timestamp.into()));
            };
            self.cmd = TxnCommand::DeleteKeys(KeyDeletion::new(range, start_ts));
            self.phase = TxnPhase::Start;
            return TxnStep::Continue;
        }
        if let TxnPhase::ClosingGaps(TxnAdmission { admitted, term }, handle) = phase {
            let Some(timestamp) = timestamp else {
                return self.fail(runtime, handle, no_timestamp.into(), to_wake);
            };
            self.phase = match self.is_prewrite() {
                true => TxnPhase::ClosedGaps(handle),
                false => TxnPhase::Proposed(handle, None, self.cmd.empty_response()),
            };
            let command = command::close_history_gaps(admitted.stamp(time_ms), term, timestamp);
            return TxnStep::Propose(self.region(), command);
        }
        let TxnPhase::AwaitingTimestamp(admission, handle, memory_lock, prewrite) = phase else {
            panic!("unexpected timestamp in phase {phase:?}");
        };
        let Some(timestamp) = timestamp else {
            runtime.scheduler.lock().remove_memory_lock(handle, memory_lock, to_wake);
            return self.fail(runtime, handle, no_timestamp.into(), to_wake);
        };
        if !prewrite.request().reads.is_empty()
            && let Some(commit_ts) = prewrite.commit_ts(timestamp)
        {
            runtime.scheduler.lock().set_commit_ts(handle, memory_lock, commit_ts);
            let commit = UnvalidatedCommit { admission, handle, memory_lock, prewrite, commit_ts };
            self.phase = TxnPhase::Validating(commit);
            return TxnStep::Continue;
        }
        let effect = prewrite.finish_at(timestamp);
        if let PrewriteOutcome::Async(commit_ts) | PrewriteOutcome::Committed(commit_ts) =
            effect.output
        {
            assert!(commit_ts >= timestamp, "commit_ts may be below an earlier read's timestamp");
            runtime.scheduler.lock().set_commit_ts(handle, memory_lock, commit_ts);
        }
        let (writes, response) = match self.is_prewrite() {
            true => prewrite_result(effect),
            false => (effect.writes, self.cmd.empty_response()),
        };
        let command = admission.command(time_ms, &writes);
        self.propose_locked(runtime, (handle, memory_lock), command, response, to_wake)
    }

    /// Proposes a command whose keys have memory locks, unless it is too large.
    fn propose_locked<W: Clone>(
        &mut self,
        runtime: &TxnRuntime<W>,
        (handle, memory_lock): (LatchHandle, MemoryLockId),
        command: Result<Bytes, CommandError>,
        response: ResponseCmd,
        to_wake: &mut Vec<W>,
    ) -> TxnStep {
        match command {
            Ok(command) => {
                self.phase = TxnPhase::Proposed(handle, Some(memory_lock), response);
                TxnStep::Propose(self.region(), command)
            }
            Err(error) => {
                runtime.scheduler.lock().remove_memory_lock(handle, memory_lock, to_wake);
                self.fail(runtime, handle, error.into(), to_wake)
            }
        }
    }

    /// Continues with the result of the proposed command.
    ///
    /// # Panics
    /// Panics unless the last step was [`TxnStep::Propose`].
    pub fn on_proposal_done<W: Clone>(
        &mut self,
        runtime: &TxnRuntime<W>,
        result: Result<(), RequestFailure>,
        to_wake: &mut Vec<W>,
    ) -> TxnStep {
        let (handle, memory_lock, response) =
            match std::mem::replace(&mut self.phase, TxnPhase::Finished) {
                TxnPhase::Opening(handle) => (handle, None, None),
                TxnPhase::ClosedGaps(handle) => {
                    return self.on_gaps_closed(runtime, handle, result, to_wake);
                }
                TxnPhase::Proposed(handle, memory_lock, response) => {
                    (handle, memory_lock, Some(response))
                }
                phase => panic!("unexpected proposal result in phase {phase:?}"),
            };
        let mut scheduler = runtime.scheduler.lock();
        self.complete_joined(&mut scheduler, result.as_ref().err(), to_wake);
        match (result, response) {
            (Ok(()), None) => {
                scheduler.on_opened(handle, to_wake);
                self.phase = TxnPhase::Start;
                TxnStep::Continue
            }
            (Ok(()), Some(response)) => {
                memory_lock
                    .into_iter()
                    .for_each(|it| scheduler.remove_memory_lock(handle, it, to_wake));
                scheduler.release(handle, true, to_wake);
                drop(scheduler);
                self.respond(response)
            }
            (Err(failure), None) => {
                // The empty command changes nothing and no latches were granted, so a retry is
                // safe.
                scheduler.release_undetermined(handle, to_wake);
                TxnStep::Respond(Err(match failure {
                    RequestFailure::Undetermined(_) => RegionError::StaleCommand.into(),
                    failure => failure,
                }))
            }
            (Err(RequestFailure::Undetermined(region)), Some(_)) => {
                // Keep the memory locks: readers must not miss a commit that may still be applied.
                scheduler.release_undetermined(handle, to_wake);
                TxnStep::Respond(Err(RequestFailure::Undetermined(region)))
            }
            (Err(failure), Some(_)) => {
                memory_lock
                    .into_iter()
                    .for_each(|it| scheduler.remove_memory_lock(handle, it, to_wake));
                scheduler.release(handle, true, to_wake);
                TxnStep::Respond(Err(failure))
            }
        }
    }

    fn respond(&mut self, response: ResponseCmd) -> TxnStep {
        if self.cmd.next_page(&response) {
            self.has_tried_resolving = false;
            self.phase = TxnPhase::Start;
            return TxnStep::Continue;
        }
        TxnStep::Respond(Ok(RequestOutput::Wire(Box::new(response))))
    }
}
