//! Errors of MVCC operations.

use bytes::Bytes;
use quorate_engine::EngineError;
use quorate_proto::limits::OutOfBounds;
use quorate_proto::wire::placement::LockWait;
use quorate_proto::{Tso, key, reason};
use thiserror::Error;

use super::record::Lock;

/// A lock and its user key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockInfo {
    /// The locked user key.
    pub key: Bytes,
    /// The lock on the key.
    pub lock: Box<Lock>,
}

impl LockInfo {
    /// Returns an upper bound on the encoded size of this lock in a response.
    pub fn wire_bytes(&self) -> usize {
        // Covers seven integer fields, and the protobuf tags and lengths of the keys and messages.
        const FIXED: usize = 96;
        let secondaries = self.lock.async_commit.iter().flatten();
        let secondaries: usize = secondaries.map(|key| key.len() + 3).sum();
        FIXED + self.key.len() + self.lock.primary.len() + secondaries
    }
}

/// An edge of the wait-for graph.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitFor {
    /// The start timestamp of the waiting transaction.
    pub waiter: Tso,
    /// The start timestamp of the transaction that holds the lock.
    pub holder: Tso,
    /// The locked user key.
    pub key: Bytes,
}

impl From<WaitFor> for LockWait {
    fn from(WaitFor { waiter, holder, key }: WaitFor) -> Self {
        Self { waiter: waiter.0, holder: holder.0, key }
    }
}

impl From<LockWait> for WaitFor {
    fn from(LockWait { waiter, holder, key }: LockWait) -> Self {
        Self { waiter: Tso(waiter), holder: Tso(holder), key }
    }
}

/// The reason for a write conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConflictReason {
    /// Another transaction committed after an optimistic transaction started.
    Optimistic,
    /// A pessimistic transaction must read again, at a later `for_update_ts`.
    PessimisticRetry,
    /// The transaction itself was rolled back on this key.
    SelfRolledBack,
    /// A pessimistic transaction deferred the constraint check of an unlocked key to its prewrite.
    LazyUniquenessCheck,
    /// A read at the isolation level `RCCheckTS` found a newer version or a lock.
    RcCheckTs,
}

/// A client's assertion about a key's existence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Assertion {
    /// No assertion.
    #[default]
    None,
    /// The key has a value.
    Exist,
    /// The key has no value.
    NotExist,
}

/// A transactional error for the client. The message is shown to the user.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MvccError {
    /// Another transaction holds a lock on the key: wait, or resolve that lock.
    #[error("{} is locked by transaction {}", key::display(&.0.key), .0.lock.start_ts)]
    Locked(LockInfo),
    /// Another transaction has committed a conflicting write: retry the transaction.
    #[error(
        "write conflict on {}: transaction {start_ts} conflicts with {conflict_start_ts}, \
         committed at {conflict_commit_ts} ({reason:?}); run it again",
        key::display(key)
    )]
    WriteConflict {
        /// The transaction's start timestamp.
        start_ts: Tso,
        /// The start timestamp of the conflicting transaction.
        conflict_start_ts: Tso,
        /// The commit timestamp of the conflicting transaction.
        conflict_commit_ts: Tso,
        /// The user key with the conflict.
        key: Bytes,
        /// The primary of the transaction that failed.
        primary: Bytes,
        /// The kind of conflict.
        reason: ConflictReason,
    },
    /// A key that must not exist has a value.
    #[error("{} exists already", key::display(key))]
    AlreadyExists {
        /// The user key that has a value.
        key: Bytes,
    },
    /// The commit timestamp is below the lock's `min_commit_ts`: retry with a new one.
    #[error(
        "transaction {start_ts} cannot commit at {commit_ts}: its min_commit_ts was pushed \
         to {min_commit_ts}"
    )]
    CommitTsExpired {
        /// The transaction's start timestamp.
        start_ts: Tso,
        /// The requested commit timestamp.
        commit_ts: Tso,
        /// The user key of the lock.
        key: Bytes,
        /// The lowest allowed commit timestamp.
        min_commit_ts: Tso,
    },
    /// The primary key has no lock, commit record or rollback record of the transaction.
    #[error("transaction {start_ts} was not found at its primary {}", key::display(primary))]
    TxnNotFound {
        /// The transaction's start timestamp.
        start_ts: Tso,
        /// The transaction's primary key.
        primary: Bytes,
    },
    /// The lock to commit is missing, and the transaction has not committed on the key.
    // Clients match the prefix `TxnLockNotFound` in the message.
    #[error(
        "TxnLockNotFound: {} is not locked by transaction {start_ts} any more, which was rolled \
         back or never prewrote it",
        key::display(key)
    )]
    TxnLockNotFound {
        /// The transaction's start timestamp.
        start_ts: Tso,
        /// The user key whose lock is missing.
        key: Bytes,
    },
    /// The client's assertion about a key is false.
    #[error("assertion {assertion:?} of transaction {start_ts} failed on {}", key::display(key))]
    AssertionFailed {
        /// The transaction's start timestamp.
        start_ts: Tso,
        /// The user key that the assertion is about.
        key: Bytes,
        /// The assertion that failed.
        assertion: Assertion,
        /// The start timestamp of the existing value's writer, or zero if there is no value.
        existing_start_ts: Tso,
        /// The commit timestamp of the existing value, or zero.
        existing_commit_ts: Tso,
    },
    /// The requested key is not the transaction's primary. The lock names the real one.
    #[error("{} is not the primary of transaction {}", key::display(&.0.key), .0.lock.start_ts)]
    PrimaryMismatch(LockInfo),
    /// Waiting for the lock would close a wait-for cycle.
    #[error("deadlock: transaction {start_ts} waits for transaction {lock_ts} in a wait-for cycle")]
    Deadlock {
        /// The transaction's start timestamp.
        start_ts: Tso,
        /// The start timestamp of the lock's holder.
        lock_ts: Tso,
        /// The key whose lock it waits for.
        key: Bytes,
        /// The chain of waits that leads from the holder back to this transaction.
        wait_chain: Vec<WaitFor>,
    },
    /// A pessimistic transaction relied on a lock that it does not have any more.
    #[error("{}", reason::pessimistic_lock_not_found(*start_ts, key))]
    PessimisticLockNotFound {
        /// The transaction's start timestamp.
        start_ts: Tso,
        /// The user key whose lock is missing.
        key: Bytes,
    },
    /// The transaction was rolled back, by its own client or by a client that its lock blocked.
    #[error("{}", reason::rolled_back(*start_ts, key))]
    RolledBack {
        /// The transaction's start timestamp.
        start_ts: Tso,
        /// The user key that has the rollback record.
        key: Bytes,
    },
    /// The transaction is committed, and cannot be rolled back.
    #[error("transaction {start_ts} is already committed at {commit_ts}")]
    Committed {
        /// The transaction's start timestamp.
        start_ts: Tso,
        /// The transaction's commit timestamp.
        commit_ts: Tso,
    },
    /// The timestamp is behind the safe point, so the versions it needs may have been
    /// garbage-collected.
    #[error("{}", reason::too_old(*ts, *safe_point))]
    TooOld {
        /// The read timestamp, or the transaction's start timestamp.
        ts: Tso,
        /// The region's safe point.
        safe_point: Tso,
    },
    /// The key's records were changed outside MVCC after the transaction began, so those of an
    /// earlier attempt may be gone.
    #[error(
        "a range deletion, restore or recovery changed {} after transaction {start_ts} began; \
         if an earlier attempt got no response, its outcome is unknown",
        key::display(key)
    )]
    HistoryGap {
        /// The transaction's start timestamp.
        start_ts: Tso,
        /// The user key in the gap.
        key: Bytes,
        /// The end of the gap.
        gap_ts: Tso,
        /// Whether the client has said that it sent the request before.
        is_retry: bool,
    },
    /// A key or value is out of bounds.
    #[error(transparent)]
    Limit(#[from] OutOfBounds),
    /// An enum field has a value that this release does not know.
    #[error("{field} {value} is not supported")]
    UnknownValue {
        /// The name of the field.
        field: &'static str,
        /// Its value.
        value: i32,
    },
    /// A quantity in the request exceeds its limit.
    #[error("{what} must be at most {max}")]
    Exceeds {
        /// The quantity.
        what: &'static str,
        /// Its limit.
        max: usize,
    },
    /// The request violates the protocol or a limit.
    #[error("{0}")]
    Invalid(&'static str),
}

/// The reason why an MVCC operation failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TxnFailure {
    /// An error to return to the client.
    #[error(transparent)]
    Txn(#[from] MvccError),
    /// An engine error. If it is fatal, stop the process.
    #[error(transparent)]
    Engine(#[from] EngineError),
}
