//! The state machine of a read: admission (region and lease checks), execution on the engine, and
//! confirmation that those checks still hold.
//!
//! The [parent module](super) shows its steps. [`ReadPath`] checks the lease and reads the data.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_proto::limits::{self, MAX_READ_BYTES};
use quorate_proto::wire::kvrpcpb::{Context, NamedClient, ScanRequest};
use quorate_proto::wire::raw::OperationId;
use quorate_proto::{KeyRange, RegionId, StoreId, Term, Tso};

use super::follower::FollowerRead;
use super::{ClientRequest, keyspace};
use crate::core::execution::read::{
    AdmittedRead, ConfirmError, LockScan, RawScan, ReadAdmission, ReadError, ReadMode, ReadPath,
    StaleClock, TxnRead,
};
use crate::core::execution::result::{RequestFailure, RequestOutput, RequestResult};
use crate::core::execution::txn_scheduler::{MaintenanceTask, TxnRuntime, TxnTask};
use crate::core::format::region_error::RegionError;
use crate::core::state::directory::RegionDirectory;

/// A read in progress.
#[derive(Debug, Clone)]
pub struct ReadRequest {
    pub(super) context: Context,
    pub(super) op: ReadOp,
    /// Whether this replica has applied the read index.
    pub(super) read_index_applied: bool,
    /// For a transactional read, the term in which it was admitted or requested its read index.
    pub(super) term: Cell<Term>,
    /// Placement's time when the read arrived, or 0 if unknown.
    pub(super) time_ms: u64,
    pub(super) follower: FollowerRead,
    /// If not empty, a scan returns only keys in these ranges, which the client has permission to
    /// read: see [`open_scans`](super::open_scans).
    pub(super) readable: Box<[KeyRange]>,
    /// An error to return once the region and leadership checks have passed.
    pub(super) refusal: Option<Box<str>>,
    /// Maximum response size for [`ReadRequest::execute`].
    pub(super) max_bytes: usize,
    pub(super) named_client: Option<Box<NamedClient>>,
}

/// The next step of a read.
#[derive(Debug)]
pub enum ReadStep {
    /// Renew the lease if [`AdmittedRead::should_renew_lease`] returns true. Call
    /// [`ReadRequest::execute`], then [`ReadRequest::on_executed`].
    Execute(AdmittedRead),
    /// Request a ReadIndex from the region's group. Once this replica has applied it, call
    /// [`ReadRequest::read_index_applied`], then [`ReadRequest::next`].
    ReadIndex(RegionId),
    /// Send this read barrier (an empty scan that records the read timestamp and waits for memory
    /// locks) to the leader's store. Then call [`ReadRequest::on_barrier_response`] and
    /// [`ReadRequest::next`].
    SendBarrier(StoreId, Box<ScanRequest>),
    /// The read found a key that has expired by placement's clock, but not yet by the latest time
    /// recorded in the region's Raft log. Propose this command to advance that time, and call
    /// [`ReadRequest::next`] once it is applied.
    Tick(RegionId, Bytes),
    /// Read the clocks and call [`ReadRequest::admit_stale`].
    Stale,
    /// Send this result to the client.
    Respond(RequestResult),
}

/// The next step of a read that a memory lock has blocked.
#[derive(Debug)]
pub enum MemoryLockStep {
    /// The lock is gone: call [`ReadRequest::next`].
    Ready,
    /// Wait to be woken, then call [`ReadRequest::wait_for_memory_lock`].
    Wait,
    /// The commit's outcome is unknown. Run this task to determine it, then call
    /// [`ReadRequest::wait_for_memory_lock`].
    RunBarrier(Box<TxnTask>),
}

impl ReadRequest {
    pub(super) fn new(context: Context, op: ReadOp) -> Self {
        Self {
            context,
            op,
            read_index_applied: false,
            term: Cell::default(),
            time_ms: 0,
            follower: FollowerRead::Forbidden,
            readable: Box::default(),
            refusal: None,
            max_bytes: MAX_READ_BYTES,
            named_client: None,
        }
    }

    /// Returns the client for which a gateway reads.
    pub fn named_client(&self) -> Option<&NamedClient> {
        self.named_client.as_deref()
    }

    /// Refuses a `RawGet`, but checks region and leadership first. The Java client looks for a
    /// leader by reading the region's start key from each replica, and assumes that any response
    /// without a region error comes from the leader.
    pub(super) fn refuse_after_leader_check(
        self,
        reason: String,
    ) -> Result<ClientRequest, RequestFailure> {
        match self.context.region_id {
            0 => Err(RequestFailure::Invalid(reason)),
            _ => Ok(ClientRequest::Read(Self { refusal: Some(reason.into()), ..self })),
        }
    }

    /// Sets placement's time at arrival. Keys that have expired by then are hidden.
    #[must_use]
    pub fn with_time(self, time_ms: u64) -> Self {
        Self { time_ms, ..self }
    }

    /// Returns the region's current term if the read depends on it.
    fn current_term(&self, reads: &ReadPath) -> Option<Term> {
        // A transactional read depends on the term because a term change discards memory locks. A
        // follower read does not once its read barrier has waited for the leader's memory locks.
        (matches!(self.op, ReadOp::Transactional(_))
            && self.follower != FollowerRead::BarrierPassed)
            .then(|| reads.term(self.region()))
    }

    /// Returns true while a memory lock of an in-flight commit blocks the read.
    pub fn is_blocked_by_memory_lock(&self, reads: &ReadPath) -> bool {
        let ReadOp::Transactional(read) = &self.op else { return false };
        reads
            .admit_at_index(&self.context)
            .is_ok_and(|permit| reads.is_blocked_by_memory_lock(&permit, read))
    }

    /// Returns the next step after [`ReadError::CommitPending`] or a
    /// wake-up. Registers `waker` to be woken by the next change in the region.
    pub fn wait_for_memory_lock<W: Clone>(
        &self,
        directory: &RegionDirectory,
        reads: &ReadPath,
        transactions: &TxnRuntime<W>,
        waker: W,
    ) -> MemoryLockStep {
        if !self.is_blocked_by_memory_lock(reads) {
            return MemoryLockStep::Ready;
        }
        let has_latch_table = transactions.watch(self.region(), waker);
        // Check again: the lock may have been released before the waker was registered.
        if !self.is_blocked_by_memory_lock(reads) {
            return MemoryLockStep::Ready;
        }
        match directory.get(self.region()).and_then(|local| local.region()) {
            Some(region) if !has_latch_table => MemoryLockStep::RunBarrier(Box::new(
                TxnTask::maintenance(&region, directory.store(), MaintenanceTask::Barrier),
            )),
            Some(_) | None => MemoryLockStep::Wait,
        }
    }

    /// Returns how long the client waits for the response, if the request states it.
    pub fn timeout(&self) -> Option<Duration> {
        let millis = self.context.max_execution_duration_ms;
        (millis > 0).then(|| Duration::from_millis(millis))
    }

    /// Returns the requested region.
    pub fn region(&self) -> RegionId {
        RegionId(self.context.region_id)
    }

    /// Returns true if the read timestamp is above `latest_ms`, the local upper bound of
    /// placement's clock. The caller must then get a fresh timestamp and call [`Self::check_time`].
    pub fn is_in_future(&self, latest_ms: impl FnOnce() -> u64) -> bool {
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
                "timestamp {at} lies in the future: use a timestamp allocated by placement"
            ))),
        }
    }

    fn timestamp(&self) -> Option<Tso> {
        let ReadOp::Transactional(read) = &self.op else { return None };
        Some(read.read_ts()).filter(|at| !at.is_max())
    }

    /// Returns the next step, on arrival or after a wait for the read index or a blocking thread.
    pub fn next(&self, reads: &ReadPath, now: Instant) -> ReadStep {
        if let Some(reason) = &self.refusal {
            let invalid = || RequestFailure::Invalid(reason.to_string());
            let failure = reads.admit(&self.context, now).map_or_else(Into::into, |_| invalid());
            return ReadStep::Respond(Err(failure));
        }
        if let Some(step) = self.follower_step(reads, now) {
            return step;
        }
        if !self.read_index_applied
            && let Some(term) = self.current_term(reads)
        {
            self.term.set(term);
        }
        // A stale read of a raw write's status (by operation id) skips the ReadIndex, so that it
        // can report a pending operation even without a quorum.
        let skips_read_index = self.context.stale_read && matches!(self.op, ReadOp::Operation(_));
        let admitted = match self.read_index_applied || skips_read_index {
            true => reads.admit_at_index(&self.context).map(|permit| self.execute_step(permit)),
            false => reads.admit(&self.context, now).map(|admission| match admission {
                ReadAdmission::Lease(permit) => self.execute_step(permit),
                ReadAdmission::NeedsIndex(region) => self.without_lease(region),
            }),
        };
        admitted.unwrap_or_else(ReadStep::refuse)
    }

    fn execute_step(&self, permit: AdmittedRead) -> ReadStep {
        ReadStep::Execute(permit.with_time(self.time_ms).limited_to(self.max_bytes))
    }

    /// Returns the step without a lease: a stale read uses local data, others need a ReadIndex.
    fn without_lease(&self, region: RegionId) -> ReadStep {
        if self.context.stale_read { ReadStep::Stale } else { ReadStep::ReadIndex(region) }
    }

    /// Admits a stale read. `default_staleness_ms` is the staleness bound if the client gave none.
    pub fn admit_stale(
        &self,
        reads: &ReadPath,
        default_staleness_ms: u64,
        clock: &StaleClock<'_>,
    ) -> ReadStep {
        let requested_ms = self.context.stale_ms;
        let bound = Duration::from_millis(if requested_ms == 0 {
            default_staleness_ms
        } else {
            requested_ms
        });
        reads
            .admit_stale(&self.context, bound, clock)
            .map_or_else(ReadStep::refuse, |permit| self.execute_step(permit))
    }

    /// Records that the read index is applied, so the read no longer needs a lease or leadership.
    /// [`Self::on_executed`] may still reject a transactional read if the term has changed.
    pub fn read_index_applied(&mut self) {
        self.read_index_applied = true;
    }

    /// Reads the engine. The result is provisional until [`Self::on_executed`] confirms it.
    ///
    /// # Errors
    /// The errors of [`ReadPath::get`] and the other read methods.
    pub fn execute(
        &self,
        reads: &ReadPath,
        permit: &AdmittedRead,
        mode: ReadMode,
    ) -> Result<RequestOutput, ReadError> {
        let execute = |op: &ReadOp| match self.context.api_version {
            keyspace::API_V2 => keyspace::execute(op, reads, permit, mode),
            _ => op.execute(reads, permit, mode),
        };
        if self.readable.is_empty() {
            execute(&self.op)
        } else {
            self.scan_readable(permit, execute)
        }
    }

    /// Checks that the region and the lease or staleness bound are still valid for the result
    /// `found`, and returns the next step. `now` must be taken after the read.
    pub fn on_executed(
        &self,
        reads: &ReadPath,
        permit: &AdmittedRead,
        found: Result<RequestOutput, ReadError>,
        now: Instant,
    ) -> ReadStep {
        // A read index covers only committed Raft entries. 1PC and async commits in flight are
        // visible only as memory locks, which do not survive a term change, so reject the read if
        // the term has changed.
        if self.read_index_applied
            && self.current_term(reads).is_some_and(|term| term != self.term.get())
        {
            return ReadStep::refuse(RegionError::StaleCommand);
        }
        match reads.confirm(permit, now) {
            Ok(()) if matches!(found, Err(ReadError::Expiring)) => match permit.tick() {
                Ok(command) => ReadStep::Tick(permit.region(), command),
                Err(error) => ReadStep::refuse(error),
            },
            Ok(()) => ReadStep::Respond(found.map_err(RequestFailure::from)),
            Err(ConfirmError::NeedsIndex(region)) => self.without_lease(region),
            Err(ConfirmError::Region(error)) => ReadStep::refuse(error),
        }
    }

    /// Returns the maximum number of keys that the read may touch.
    pub fn max_keys(&self) -> u64 {
        self.op.max_keys()
    }

    /// Returns the memory that a batch's keys or ranges occupy, or 0 for any other read.
    pub fn batch_bytes(&self) -> usize {
        fn bytes_of<T>(items: &[T], payload: impl Fn(&T) -> usize) -> usize {
            size_of_val(items) + items.iter().map(payload).sum::<usize>()
        }
        match &self.op {
            ReadOp::BatchGet(keys) | ReadOp::Transactional(TxnRead::BatchGet(_, keys)) => {
                bytes_of(keys, Bytes::len)
            }
            ReadOp::BatchScan(scans) => bytes_of(scans, |it| it.start.len() + it.end.len()),
            ReadOp::Checksum { ranges, .. } => bytes_of(ranges, |it| it.start.len() + it.end.len()),
            ReadOp::Transactional(TxnRead::Scan(_, req)) => {
                bytes_of(&req.ranges, |it| it.start_key.len() + it.end_key.len())
            }
            ReadOp::Get(_)
            | ReadOp::Scan(_)
            | ReadOp::ExpiryScan(_)
            | ReadOp::Ttl(_)
            | ReadOp::Operation(_)
            | ReadOp::Transactional(TxnRead::Get(..))
            | ReadOp::Locks(_) => 0,
        }
    }

    /// Returns true if the read may skip over much data that it does not return.
    pub fn is_scan(&self) -> bool {
        self.op.is_scan()
    }
}

impl ReadStep {
    fn refuse(error: RegionError) -> Self {
        ReadStep::Respond(Err(RequestFailure::Region(error)))
    }
}

/// A read operation and its arguments.
#[derive(Debug, Clone)]
pub(super) enum ReadOp {
    Get(Bytes),
    BatchGet(Vec<Bytes>),
    Scan(RawScan),
    /// A scan that appends each value's expiry time.
    ExpiryScan(RawScan),
    BatchScan(Vec<RawScan>),
    Ttl(Bytes),
    Checksum {
        ranges: Vec<KeyRange>,
        is_v2: bool,
        with_hash: bool,
    },
    /// The status of the raw write with this operation id.
    Operation(OperationId),
    Transactional(TxnRead),
    Locks(LockScan),
}

impl ReadOp {
    /// Checks the keys and bounds against the size limits.
    pub(super) fn check(&self) -> Result<(), limits::OutOfBounds> {
        let check_scan = |scan: &RawScan| {
            limits::check_bound(&scan.start)?;
            limits::check_bound(&scan.end)
        };
        match self {
            // The empty key never has a value. The Java client reads it when it connects, and would
            // retry an error until its timeout.
            ReadOp::Get(key) if key.is_empty() => Ok(()),
            ReadOp::Get(key) | ReadOp::Ttl(key) => limits::check_key(key),
            ReadOp::Checksum { ranges, .. } => ranges.iter().try_for_each(|range| {
                limits::check_bound(&range.start).and(limits::check_bound(&range.end))
            }),
            ReadOp::Operation(_) | ReadOp::Locks(_) => Ok(()),
            ReadOp::BatchGet(keys) => keys.iter().try_for_each(|key| limits::check_key(key)),
            ReadOp::Scan(scan) | ReadOp::ExpiryScan(scan) => check_scan(scan),
            ReadOp::BatchScan(scans) => scans.iter().try_for_each(check_scan),
            ReadOp::Transactional(read) => read.check(),
        }
    }

    pub(super) fn execute(
        &self,
        reads: &ReadPath,
        permit: &AdmittedRead,
        mode: ReadMode,
    ) -> Result<RequestOutput, ReadError> {
        match self {
            ReadOp::Get(key) => reads.get(permit, key, mode).map(RequestOutput::Value),
            ReadOp::BatchGet(keys) => reads.batch_get(permit, keys, mode).map(RequestOutput::Pairs),
            ReadOp::Ttl(key) => reads.ttl(permit, key, mode).map(Into::into),
            ReadOp::Checksum { ranges, is_v2, with_hash } => {
                reads.checksum(permit, ranges, *is_v2, *with_hash).map(Into::into)
            }
            ReadOp::Operation(id) => reads.operation_status(permit, id).map(Into::into),
            ReadOp::Locks(scan) => reads.scan_locks(permit, scan).map(Into::into),
            ReadOp::ExpiryScan(scan) => {
                reads.scan_with_expiry(permit, scan, mode).map(RequestOutput::Pairs)
            }
            ReadOp::Scan(scan) => reads.scan(permit, scan, mode).map(RequestOutput::Pairs),
            ReadOp::BatchScan(scans) => {
                reads.batch_scan(permit, scans, mode).map(RequestOutput::Pairs)
            }
            ReadOp::Transactional(read) => {
                reads.txn_read(permit, read, mode).map(Box::new).map(RequestOutput::Wire)
            }
        }
    }

    pub(super) fn max_keys(&self) -> u64 {
        match self {
            ReadOp::Get(_) | ReadOp::Ttl(_) => 1,
            ReadOp::Checksum { .. } | ReadOp::Operation(_) | ReadOp::Locks(_) => u64::MAX,
            ReadOp::BatchGet(keys) => keys.len() as u64,
            ReadOp::Scan(scan) | ReadOp::ExpiryScan(scan) => u64::from(scan.limit),
            ReadOp::BatchScan(scans) => scans.iter().map(|scan| u64::from(scan.limit.max(1))).sum(),
            ReadOp::Transactional(read) => read.max_keys(),
        }
    }

    pub(super) fn is_scan(&self) -> bool {
        match self {
            ReadOp::Get(_) | ReadOp::BatchGet(_) | ReadOp::Ttl(_) => false,
            ReadOp::Scan(_)
            | ReadOp::ExpiryScan(_)
            | ReadOp::BatchScan(_)
            | ReadOp::Checksum { .. }
            | ReadOp::Locks(_)
            | ReadOp::Operation(_) => true,
            ReadOp::Transactional(read) => read.is_scan(),
        }
    }
}
