//! Transaction errors and their conversion from the protocol's `KeyError`.

use std::{error::Error as StdError, sync::Arc};

use bytes::Bytes;
use quorate_proto::key::display;
use quorate_proto::reason::{self, Cause};
use quorate_proto::wire::kvrpcpb;
use thiserror::Error as ThisError;

use crate::{base::error::Error, placement::Timestamp};

/// The error of a transaction. Unless [`TxnError::is_undetermined`] is true, none of its writes
/// were or will be applied.
#[derive(Clone, Debug, ThisError)]
#[non_exhaustive]
pub enum TxnError {
    /// Another transaction committed a write to the key after this one began. This transaction
    /// writes or locks the key, or is serializable and has read it or a range that contains it.
    #[error("{} was changed since the transaction began; run it again", display(key))]
    Conflict {
        /// The key that the other transaction wrote.
        key: Bytes,
    },
    /// Another running transaction holds a lock on the key.
    #[error(
        "{} is locked by the transaction that began at {}, which has not ended; run this one \
         again, or see `quorate txn locks` and `quorate txn resolve`",
        display(key), by.as_u64()
    )]
    Blocked {
        /// The locked key.
        key: Bytes,
        /// The start timestamp of the transaction that holds the lock.
        by: Timestamp,
    },
    /// Another transaction holds the key's lock and waits, directly or through other transactions,
    /// for a lock that this transaction holds.
    #[error(
        "deadlock: the holder of the lock on {} is waiting for this transaction; run it again",
        display(key)
    )]
    Deadlock {
        /// The key whose lock this transaction was waiting for.
        key: Bytes,
    },
    /// [`Transaction::insert`](crate::Transaction::insert) was called for a key that exists.
    #[error("{} has a value already", display(key))]
    AlreadyExists {
        /// The key that already exists.
        key: Bytes,
    },
    /// The transaction was rolled back: by another client, because it appeared to be abandoned, or
    /// by this one, because its commit could not finish.
    #[error("the transaction was rolled back: {reason}; run it again")]
    RolledBack {
        /// A description of the cause.
        reason: String,
    },
    /// A response was lost during the commit, and the stores cannot tell its outcome. The
    /// transaction is still atomic: all or none of its writes are applied.
    /// [`Client::settle`](crate::Client::settle) can find out later.
    #[error(
        "outcome unknown, the transaction that began at {} may have committed ({cause}); \
         settle it or read its keys to find out",
        start.as_u64()
    )]
    Undetermined {
        /// The transaction's start timestamp.
        start: Timestamp,
        /// The failure, such as a lost connection or a timeout.
        cause: String,
    },
    /// The transaction has already been committed or rolled back.
    #[error("the transaction has ended; begin another one")]
    Ended,
    /// The application aborted the transaction with [`TxnError::stop`].
    #[error("{0}")]
    Stopped(Arc<dyn StdError + Send + Sync>),
    /// A request to the cluster failed.
    #[error(transparent)]
    Failed(#[from] Error),
}

/// The result of a transactional operation.
pub type TxnResult<T, E = TxnError> = std::result::Result<T, E>;

impl TxnError {
    /// Creates an error with which the body of [`Client::transaction`](crate::Client::transaction)
    /// aborts without committing. `reason` is a message or an error.
    pub fn stop(reason: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        Self::Stopped(Arc::from(reason.into()))
    }

    /// Returns the region's GC safe point if a request failed because its timestamp is behind it.
    pub fn safe_point(&self) -> Option<Timestamp> {
        // TiKV's protocol has only a message for this error.
        let Self::Failed(Error::Refused { reason, .. }) = self else { return None };
        let Cause::TooOld { safe_point } = reason::classify(reason)? else { return None };
        Some(Timestamp::from_u64(safe_point.0))
    }

    /// Returns true if the transaction may have committed despite the error.
    pub fn is_undetermined(&self) -> bool {
        match self {
            Self::Undetermined { .. } => true,
            Self::Conflict { .. }
            | Self::Blocked { .. }
            | Self::Deadlock { .. }
            | Self::AlreadyExists { .. }
            | Self::RolledBack { .. }
            | Self::Ended
            | Self::Stopped(_)
            // A commit with an unknown outcome returns `Undetermined`, never `Failed`.
            | Self::Failed(_) => false,
        }
    }

    /// Returns true if nothing was applied and the transaction may succeed if run again from the
    /// start.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Conflict { .. }
            | Self::Blocked { .. }
            | Self::Deadlock { .. }
            | Self::RolledBack { .. } => true,
            Self::Failed(error) => error.is_retryable(),
            Self::AlreadyExists { .. }
            | Self::Undetermined { .. }
            | Self::Ended
            | Self::Stopped(_) => false,
        }
    }
}

/// Converts a `KeyError` to a transaction error. Callers try to resolve lock conflicts first.
pub(super) fn from_key_error(operation: &'static str, error: kvrpcpb::KeyError) -> TxnError {
    use kvrpcpb::write_conflict::Reason;
    if let Some(conflict) = error.conflict {
        return match conflict.reason() {
            Reason::SelfRolledBack => lock_expired(&conflict.key),
            Reason::Unknown
            | Reason::Optimistic
            | Reason::PessimisticRetry
            | Reason::RcCheckTs
            | Reason::LazyUniquenessCheck
            | Reason::NotLockedKeyConflict => TxnError::Conflict { key: conflict.key },
        };
    }
    if let Some(exists) = error.already_exist {
        return TxnError::AlreadyExists { key: exists.key };
    }
    // The only assertion that the SDK sends is that an inserted key did not exist.
    if let Some(failed) = error.assertion_failed {
        return TxnError::AlreadyExists { key: failed.key };
    }
    if let Some(missing) = error.txn_lock_not_found {
        return lock_expired(&missing.key);
    }
    if let Some(lock) = error.locked {
        return blocked_by(&lock);
    }
    if let Some(deadlock) = error.deadlock {
        return TxnError::Deadlock { key: deadlock.lock_key };
    }
    let reason = [error.abort, error.retryable].into_iter().find(|message| !message.is_empty());
    let reason = reason.unwrap_or_else(|| "the store gave no reason".to_owned());
    if let Some(Cause::PessimisticLockNotFound | Cause::RolledBack) = reason::classify(&reason) {
        // The error's own text ends with the same advice.
        return TxnError::RolledBack { reason: reason.replace("; run it again", "") };
    }
    Error::Refused { operation, reason }.into()
}

/// Returns the reason why an outcome cannot be determined after a history gap.
pub(super) fn erased(operation: &'static str) -> TxnError {
    let reason = "a response was lost, and a range deletion, restore or recovery has since changed \
                  its keys";
    Error::Refused { operation, reason: reason.to_owned() }.into()
}

/// Returns the error for being blocked by `lock`.
pub(super) fn blocked_by(lock: &kvrpcpb::LockInfo) -> TxnError {
    TxnError::Blocked { key: lock.key.clone(), by: Timestamp::from_u64(lock.lock_version) }
}

fn lock_expired(key: &Bytes) -> TxnError {
    let reason = format!("another client has resolved its lock on {}", display(key));
    TxnError::RolledBack { reason }
}
