//! The transaction scheduler: runs transactional commands under latches, step by step.
//!
//! As in [`request`](crate::core::request), a request is a plain value that takes events and
//! returns its next step. Arbitrary time may pass, and the region may change, between any two
//! steps.
//!
//! ```text
//! advance ─┬─► wait for latches or a lock ──► advance
//!          ├─► fetch a timestamp ─┐
//!          ├─► propose ◄──────────┘ ─┬─► respond
//!          ├─► confirm the lease ────┴─► advance (next page, or the latch table was replaced)
//!          └─► resolve an abandoned transaction ──► advance
//! ```
//!
//! A command's writes are valid only in the term and region epoch version in which it held its
//! latches (see `scheduler.rs`). So leadership need not be confirmed before proposing: a command
//! that enters the log in a later term is rejected at apply time.
//!
//! Blind commits that queue on a latch run as one request (see `batch.rs`). A write to a key that
//! an older transaction has reserved is refused before it queues (see `reservations.rs`).
//!
//! Requests that wait for a lock are woken in FIFO order when its key changes, and wait at most one
//! second. If a wait lasts 50 ms, it is reported to placement's leader, which collects such waits
//! from all stores and detects deadlocks.

mod abandoned;
mod batch;
mod command;
mod key_deletion;
mod maintenance;
mod reservations;
mod scheduler;
mod task;

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quorate_consensus::time::Instant;
use quorate_engine::Engine;
use quorate_proto::wire::kvrpcpb::LockInfo;
use quorate_proto::wire::placement::ReservationEntry;
use quorate_proto::{KeyRange, RegionId, Tso};

pub(in crate::core) use self::batch::BlindBatch;
pub(in crate::core) use self::command::{LockSelection, TxnCommand};
pub(in crate::core) use self::maintenance::found_locks;
pub use self::maintenance::{LOCK_BATCH, MaintenanceTask};
use self::reservations::Reservations;
pub(in crate::core) use self::reservations::Reserve;
use self::scheduler::TxnScheduler;
pub use self::task::TxnTask;
use super::result::RequestResult;
use crate::core::mvcc::{ConcurrencyManager, Leadership, WaitFor};
use crate::core::state::directory::RegionDirectory;

/// State shared by all transactional requests. `W` wakes a waiting request: see [`TxnStep::Wait`].
pub struct TxnRuntime<W> {
    directory: Arc<RegionDirectory>,
    engine: Arc<dyn Engine>,
    concurrency: Arc<ConcurrencyManager>,
    scheduler: Mutex<TxnScheduler<W>>,
    reservations: RwLock<Reservations>,
}

/// The next step of a transactional request.
#[derive(Debug)]
pub enum TxnStep {
    /// Call [`TxnTask::advance`] again.
    Continue,
    /// Call [`TxnTask::advance`] on a thread that may block on the disk.
    ContinueBlocking,
    /// Call [`TxnTask::advance`] once the request is woken. Wake-ups may be spurious.
    Wait,
    /// Like `Wait`, but with a deadline. If a [`WaitFor`] edge is given, meanwhile ask placement
    /// whether it is part of a wait-for cycle, and if so call [`TxnTask::fail_with_deadlock`].
    WaitUntil(Instant, Option<WaitFor>),
    /// Get [`TxnTask::timestamp_count`] consecutive timestamps from placement, and pass the first to
    /// [`TxnTask::on_timestamp`]. The request must be sent after this step was returned.
    FetchTimestamp,
    /// Renew the lease of the given region, if any, read the clock and call
    /// [`TxnTask::on_lease_checked`].
    ConfirmLease(Option<RegionId>),
    /// Propose this command to the region, and pass the result to [`TxnTask::on_proposal_done`].
    Propose(RegionId, Bytes),
    /// End the transactions of these locks, each at its own primary, and release the locks by key.
    /// Then call [`TxnTask::advance`], even if that failed.
    ResolveTxn(Vec<LockInfo>),
    /// Send this result to the client.
    Respond(RequestResult),
}

impl<W: Clone> TxnRuntime<W> {
    /// Creates a store's shared state. `concurrency` is shared with its read path.
    pub fn new(
        directory: Arc<RegionDirectory>,
        engine: Arc<dyn Engine>,
        concurrency: Arc<ConcurrencyManager>,
    ) -> Self {
        let scheduler = Mutex::new(TxnScheduler::new(Arc::clone(&concurrency)));
        Self { directory, engine, concurrency, scheduler, reservations: RwLock::default() }
    }

    /// Registers `waker` to be woken by the next change in the region. A read that a memory lock
    /// blocks calls this and then checks again. Returns false if the region has no latch table (the
    /// latches of its current term and epoch version): the lock is then left over from a proposal
    /// with an unknown outcome, which [`MaintenanceTask::Barrier`] resolves.
    pub fn watch(&self, region: RegionId, waker: W) -> bool {
        self.scheduler.lock().watch(region, waker)
    }

    /// Describes the store's reservations, or only those that include the user key `key`.
    pub fn list_reservations(&self, key: Option<&[u8]>, now: Instant) -> Vec<ReservationEntry> {
        self.reservations.read().list(key, now)
    }

    /// Drops the reservations `ids`, and ignores later requests with these ids.
    pub fn end_reservations(&self, ids: &[u64], now: Instant) {
        self.reservations.write().end(ids, now);
    }

    pub(in crate::core) fn has_latch_table(&self, region: RegionId) -> bool {
        self.scheduler.lock().has_table(region)
    }

    /// Records a read of a memcomparable range at `read_ts`. Returns the lowest commit timestamp
    /// that a 1PC or async-commit prewrite in flight can still get there. Later prewrites commit
    /// above `read_ts`.
    pub(in crate::core) fn first_commit_in_flight(
        &self,
        region: RegionId,
        leadership: Leadership,
        range: &KeyRange,
        read_ts: Tso,
    ) -> Option<Tso> {
        self.concurrency.reads.record_region(region, read_ts);
        self.concurrency.inspect(region, leadership, |locks| locks.min_commit_ts(range))?
    }
}
