//! Why a key refuses a transaction.

use bytes::Bytes;
use quorate_consensus::engine::EngineError;
use quorate_proto::limits::OutOfBounds;
use quorate_proto::wire::placement::LockWait;
use quorate_proto::{Tso, key};
use thiserror::Error;

use super::record::Lock;

/// A lock, and the plain key that it holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockInfo {
    /// The key.
    pub key: Bytes,
    /// Its lock.
    pub lock: Box<Lock>,
}

impl LockInfo {
    /// Returns an upper bound on the encoded size of this lock in a response.
    pub fn wire_bytes(&self) -> usize {
        // Seven numbers, and the tags and lengths of the keys and the enclosing messages.
        const FIXED: usize = 96;
        let secondaries = self.lock.async_commit.iter().flatten();
        let secondaries: usize = secondaries.map(|key| key.len() + 3).sum();
        FIXED + self.key.len() + self.lock.primary.len() + secondaries
    }
}

/// One transaction waits for another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// Who waits.
    pub waiter: Tso,
    /// For whom.
    pub holder: Tso,
    /// The plain key that he holds.
    pub key: Bytes,
}

impl From<Wait> for LockWait {
    fn from(Wait { waiter, holder, key }: Wait) -> Self {
        Self { waiter: waiter.0, holder: holder.0, key }
    }
}

impl From<LockWait> for Wait {
    fn from(LockWait { waiter, holder, key }: LockWait) -> Self {
        Self { waiter: Tso(waiter), holder: Tso(holder), key }
    }
}

/// In which way a commit is in the way of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConflictReason {
    /// An optimistic transaction read before it.
    Optimistic,
    /// A pessimistic one has to read again, at a later `for_update_ts`.
    PessimisticRetry,
    /// The transaction itself was rolled back on this key.
    SelfRolledBack,
    /// A pessimistic one did not lock the key, and wanted it checked now.
    LazyUniquenessCheck,
    /// A read at the isolation level `RCCheckTS` met a newer version or a lock.
    RcCheckTs,
}

/// What a client claims of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Assertion {
    /// Nothing.
    #[default]
    None,
    /// It has a value.
    Exist,
    /// It has none.
    NotExist,
}

/// A transaction cannot do what it wants, or nobody can do it for it. The words go to the user.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MvccError {
    /// Somebody else holds the key: wait, or find out what became of that transaction.
    #[error("{} is locked by transaction {}", key::display(&.0.key), .0.lock.start_ts)]
    Locked(LockInfo),
    /// Somebody has committed: run the transaction again.
    #[error(
        "write conflict on {}: transaction {start_ts} met what {conflict_start_ts} committed at \
         {conflict_commit_ts} ({reason:?}); run it again",
        key::display(key)
    )]
    WriteConflict {
        /// The transaction.
        start_ts: Tso,
        /// The other one.
        conflict_start_ts: Tso,
        /// When that committed.
        conflict_commit_ts: Tso,
        /// The key.
        key: Bytes,
        /// The primary of the transaction that failed.
        primary: Bytes,
        /// In which way.
        reason: ConflictReason,
    },
    /// The key was to be new.
    #[error("{} exists already", key::display(key))]
    AlreadyExists {
        /// The key.
        key: Bytes,
    },
    /// A reader was promised that the transaction commits later: ask for a new commit timestamp.
    #[error(
        "transaction {start_ts} cannot commit at {commit_ts}: readers were told that it is not \
         before {min_commit_ts}"
    )]
    CommitTsExpired {
        /// The transaction.
        start_ts: Tso,
        /// What it asked for.
        commit_ts: Tso,
        /// The key.
        key: Bytes,
        /// The earliest.
        min_commit_ts: Tso,
    },
    /// There is neither a lock nor an outcome of the transaction at its primary.
    #[error("nothing is known of transaction {start_ts} at its primary {}", key::display(primary))]
    TxnNotFound {
        /// The transaction.
        start_ts: Tso,
        /// Its primary.
        primary: Bytes,
    },
    /// The lock to be committed is gone, and it was not committed.
    // Clients look for the name in the text.
    #[error(
        "TxnLockNotFound: {} is not locked by transaction {start_ts} any more, which was rolled \
         back or never came this far",
        key::display(key)
    )]
    TxnLockNotFound {
        /// The transaction.
        start_ts: Tso,
        /// The key.
        key: Bytes,
    },
    /// What the client claimed of a key is wrong.
    #[error(
        "transaction {start_ts} claimed {assertion:?} of {}, which is wrong",
        key::display(key)
    )]
    AssertionFailed {
        /// The transaction.
        start_ts: Tso,
        /// The key.
        key: Bytes,
        /// The claim.
        assertion: Assertion,
        /// Who wrote what is there; zero: nothing is.
        existing_start_ts: Tso,
        /// And when.
        existing_commit_ts: Tso,
    },
    /// The key asked for is no primary of the transaction: the lock names it.
    #[error("{} is not the primary of transaction {}", key::display(&.0.key), .0.lock.start_ts)]
    PrimaryMismatch(LockInfo),
    /// The transaction waits for somebody who waits for it.
    #[error("deadlock: transaction {start_ts} waits for {lock_ts}, which waits for it")]
    Deadlock {
        /// The transaction.
        start_ts: Tso,
        /// Whom it waits for.
        lock_ts: Tso,
        /// The key whose lock it waits for.
        key: Bytes,
        /// How the other one waits for it, perhaps through more of them.
        way: Vec<Wait>,
    },
    /// A pessimistic transaction relied on a lock that it does not have any more.
    #[error(
        "pessimistic lock not found: transaction {start_ts} lost that of {}; run it again",
        key::display(key)
    )]
    PessimisticLockNotFound {
        /// The transaction.
        start_ts: Tso,
        /// The key.
        key: Bytes,
    },
    /// The transaction was rolled back, by its client or by somebody it was in the way of.
    #[error("transaction {start_ts} was rolled back on {}", key::display(key))]
    RolledBack {
        /// The transaction.
        start_ts: Tso,
        /// The key.
        key: Bytes,
    },
    /// The transaction is committed, and cannot be rolled back.
    #[error("transaction {start_ts} is committed already, at {commit_ts}")]
    Committed {
        /// The transaction.
        start_ts: Tso,
        /// When it committed.
        commit_ts: Tso,
    },
    /// What it would have to look at may have been collected.
    #[error(
        "timestamp {ts} is too old: versions up to {safe_point} are collected; begin a new \
         transaction, or keep versions for longer"
    )]
    TooOld {
        /// Of the read, or the transaction's start.
        ts: Tso,
        /// Versions up to here may be gone.
        safe_point: Tso,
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
    /// No client that follows the protocol asks for it.
    #[error("{0}")]
    Invalid(&'static str),
}

/// Why nothing came of a request.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TxnFailure {
    /// The answer for the client.
    #[error(transparent)]
    Txn(#[from] MvccError),
    /// The engine. Where that is fatal, stop the process.
    #[error(transparent)]
    Engine(#[from] EngineError),
}
