//! MVCC and Percolator transactions: snapshot isolation across regions, with TiKV's protocol.
//!
//! A client reads at its start timestamp and buffers its writes. It then runs two-phase commit: it
//! locks all written keys (prewrite) and commits them at a later timestamp. One key, the primary,
//! decides the outcome, so any client that finds a lock can check the primary and resolve it. This
//! module is the store's side: pure functions from an [`MvccReader`] of the engine and a request to
//! the writes to replicate and an output ([`TxnEffect`]). They do not depend on regions, Raft,
//! clocks or the network.
//!
//! * [`get`], [`batch_get`], [`scan`]: reads at a timestamp ([`ReadAt`]).
//! * [`prewrite`], [`commit`], [`batch_rollback`]: two-phase commit, by the transaction's client.
//! * [`plan_blind_commits`]: batches of one-phase commits that depend on no snapshot.
//! * [`pessimistic_lock`], [`pessimistic_rollback`], [`heart_beat`]: locks of a running
//!   transaction.
//! * [`check_txn_status`], [`check_secondary_locks`], [`cleanup`], [`scan_locks`],
//!   [`resolve_locks`]: lock resolution by other clients.
//! * [`collect`]: garbage collection.
//! * [`Latches`], [`MemoryLocks`]: concurrency control for commands in flight.
//! * [`SpanCache`]: lets scans skip deleted keys, and counts reuse earlier counts.
//! * [`wire`]: conversion from and to client messages.
//!
//! `docs/design/transactions.md` explains how a store runs these functions, and why. The module
//! `record` describes the storage layout.
//!
//! Invariants:
//! * A command holds the latches of its keys from evaluation until it is applied or abandoned.
//! * A request writes nothing unless the checks of all its keys pass.
//! * Only a prewritten lock names the final primary; a pessimistic lock may name a former one.
//! * A rollback record is kept until its transaction is older than the GC safe point.
//!
//! Deliberately absent:
//! * Read timestamps are not passed on to a new leader, because it can get a fresh timestamp from
//!   placement, which is greater than all of them.
//! * Rollback records are not in the write column family, so commits cannot hide or overwrite them.
//! * No function here waits for a lock; the transaction scheduler does that.

mod blind;
mod changes;
mod commit;
mod concurrency;
mod count;
mod delete_keys;
mod failure;
mod gc;
pub(super) mod history;
mod key;
mod latches;
mod live_keys;
mod locks;
mod memory_locks;
mod pessimistic;
mod prewrite;
mod prewrite_check;
mod rc_check_ts;
mod read;
mod read_timestamps;
mod record;
mod scan;
mod spans;
mod status;
mod view;
pub mod wire;

pub use self::blind::{
    BlindCommit, BlindOutcome, BlindPlan, BlindWrite, ValueUpdate, WriteCondition,
    plan_blind_commits,
};
pub use self::changes::TxnEffect;
pub(super) use self::changes::commit_one_phase;
pub use self::commit::{
    CleanupOutcome, batch_rollback, cleanup, commit, pessimistic_rollback, resolve_locks,
    split_unverified_rollbacks,
};
pub use self::concurrency::{ConcurrencyManager, Leadership};
pub(super) use self::delete_keys::plan_deletion;
pub use self::failure::{Assertion, ConflictReason, LockInfo, MvccError, TxnFailure, WaitFor};
pub use self::gc::{GcCursor, GcLimits, collect};
pub(super) use self::key::start_ts_of;
pub use self::key::{Key, encoded_range, key_of};
pub use self::latches::{Latches, Ticket};
pub use self::locks::{LockPage, collect_locks, scan_locks, visit_locks};
pub use self::memory_locks::{MemoryLockId, MemoryLocks, PendingCommit};
pub use self::pessimistic::{LockedKey, PessimisticLock, ReturnMode, pessimistic_lock};
pub use self::prewrite::{
    AssertionLevel, CommitMode, Mutation, MutationKind, PendingPrewrite, PessimisticAction,
    Prewrite, PrewriteOutcome, PrewriteStep, prewrite,
};
pub use self::read::{FoundValue, KeyVersion, ReadAt, Row, batch_get, get, versions_of};
pub(super) use self::read_timestamps::ReadTimestamps;
pub use self::record::{
    Lock, LockKind, MAX_LOCK_TTL_MS, SHORT_VALUE_BYTES, WriteKind, WriteRecord,
};
pub use self::scan::{TxnScan, row_bytes, scan, visit_rows};
pub use self::spans::{ScanSpans, SpanBudget, SpanCache};
pub use self::status::{
    CheckTxnStatus, SecondaryLocks, TxnStatus, check_secondary_locks, check_txn_status, heart_beat,
};
pub use self::view::{MvccReader, is_empty};
