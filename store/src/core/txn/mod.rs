//! Transactions: snapshot isolation over any keys of any regions, by TiKV's protocol.
//!
//! A client reads at the timestamp of its start, keeps its writes to itself, locks all their keys
//! (prewrite) and commits them at a later timestamp. What becomes of it is decided at one key, its
//! primary; whoever meets its locks can look there and finish it. This module has the part of a store:
//! plain functions that take what is known of some keys ([`View`]) and a request, and return what is to
//! be replicated with the answer that goes with it ([`TxnEffect`]). They know no region, log, clock or
//! wire.
//!
//! * [`get`], [`batch_get`], [`scan`]: reads at a timestamp ([`ReadAt`]).
//! * [`prewrite`], [`commit`], [`batch_rollback`]: by a transaction's own client.
//! * [`pessimistic_lock`], [`pessimistic_rollback`], [`heart_beat`]: while it makes up its mind.
//! * [`check_txn_status`], [`check_secondary_locks`], [`cleanup`], [`scan_locks`],
//!   [`resolve_locks`]: by others.
//! * [`collect`]: old versions.
//! * [`Latches`], [`MemoryLocks`]: what is under way.
//! * [`wire`]: from and to the messages of clients.
//!
//! `docs/adr/0045-transactions.md` says how a store runs them, and why
//! it is like this. What is stored where, the module `record` has.
//!
//! Invariants:
//! * Whoever evaluates a change holds the latches of its keys until it is applied or given up.
//! * Nothing is written unless all keys of a request allow it.
//! * A rollback is remembered until its transaction is too old to do anything.
//!
//! Absent on purpose: a record of reads that outlives a leader (a fresh timestamp is above all of them),
//! rollbacks among the commits (nothing can hide or overwrite them), and waiting.

mod changes;
mod check;
mod collect;
mod commit;
mod error;
mod key;
mod latches;
mod locks;
mod memory_locks;
mod newer;
mod pessimistic;
mod prewrite;
mod read;
mod read_timestamps;
mod record;
mod scan;
mod status;
mod view;
pub mod wire;

pub use self::changes::TxnEffect;
pub(super) use self::changes::commit_at_once;
pub use self::collect::{CollectLimits, Collected, collect};
pub use self::commit::{
    Cleaned, batch_rollback, cleanup, commit, pessimistic_rollback, resolve_locks,
};
pub use self::error::{Assertion, ConflictReason, LockInfo, MvccError, TxnFailure, Wait};
pub use self::key::{Key, encoded_range, key_of};
pub use self::latches::{Latches, Ticket};
pub use self::locks::{LockPage, collect_locks, scan_locks, visit_locks};
pub use self::memory_locks::{MemoryLocks, Publication};
pub use self::pessimistic::{LockedKey, PessimisticLock, Wants, pessimistic_lock};
pub use self::prewrite::{
    AssertionLevel, CommitMode, Mutation, MutationKind, PessimisticAction, Prewrite, PrewriteStep,
    Prewritten, Undated, prewrite,
};
pub use self::read::{Found, ReadAt, Row, VersionOf, batch_get, get, versions_of};
pub(super) use self::read_timestamps::ReadTimestamps;
pub use self::record::{
    Lock, LockKind, MAX_LOCK_TTL_MS, SHORT_VALUE_BYTES, WriteKind, WriteRecord,
};
pub use self::scan::{TxnScan, row_bytes, scan, visit_rows};
pub use self::status::{
    CheckTxnStatus, SecondaryLocks, TxnStatus, check_secondary_locks, check_txn_status, heart_beat,
};
pub use self::view::{View, is_empty};
