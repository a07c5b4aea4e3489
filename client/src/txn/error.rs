//! Why a transaction did not go on, and what that means for it.

use std::{error::Error as StdError, sync::Arc};

use bytes::Bytes;
use quorate_proto::{key::display, wire::kvrpcpb};
use thiserror::Error as ThisError;

use crate::{Error, Timestamp};

/// Why a transaction failed. Unless [`TxnError::is_undetermined`] says otherwise, nothing of it is
/// applied, or ever will be.
#[derive(Clone, Debug, ThisError)]
#[non_exhaustive]
pub enum TxnError {
    /// Another transaction has committed a change of the same key since this one began.
    #[error("{} was changed since the transaction began; run it again", display(key))]
    Conflict {
        /// The key.
        key: Bytes,
    },
    /// Another transaction that has not ended holds the key.
    #[error(
        "{} is held by the transaction that began at {}, which has not ended; run this one again, or see \
         `quorate txn locks` and `quorate txn resolve`",
        display(key), by.as_u64()
    )]
    Blocked {
        /// The key.
        key: Bytes,
        /// The start of the transaction that holds it.
        by: Timestamp,
    },
    /// Another transaction holds the key, and waits for one that this transaction holds.
    #[error("deadlock: whoever holds {} waits for this transaction; run it again", display(key))]
    Deadlock {
        /// The key.
        key: Bytes,
    },
    /// [`Transaction::insert`](crate::Transaction::insert) of a key that has a value.
    #[error("{} has a value already", display(key))]
    AlreadyExists {
        /// The key.
        key: Bytes,
    },
    /// Others took the transaction for one whose client is gone, and ended it.
    #[error("rolled back by others: {reason}; run it again")]
    RolledBack {
        /// In words.
        reason: String,
    },
    /// The transaction was being committed when the stores fell silent: it is committed as a whole, or
    /// not at all, and nobody can say which.
    #[error(
        "nobody can say whether the transaction that began at {} is committed ({cause}); \
         read what it wrote to find out",
        start.as_u64()
    )]
    Undetermined {
        /// Where it began.
        start: Timestamp,
        /// What was lost.
        cause: String,
    },
    /// It was committed or rolled back before.
    #[error("the transaction has ended; begin another one")]
    Ended,
    /// The caller's own reason, from [`TxnError::stop`].
    #[error("{0}")]
    Stopped(Arc<dyn StdError + Send + Sync>),
    /// The cluster did not do what was asked, as with any operation.
    #[error(transparent)]
    Failed(#[from] Error),
}

/// The result of what a transaction does.
pub type TxnResult<T, E = TxnError> = std::result::Result<T, E>;

impl TxnError {
    /// For the body of [`Client::transaction`](crate::Client::transaction): ends it without a commit, for
    /// a reason of the caller's own, in words or as an error.
    pub fn stop(reason: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        Self::Stopped(Arc::from(reason.into()))
    }

    /// True where the transaction may be committed all the same.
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
            // What a commit makes of these is a variant of its own.
            | Self::Failed(_) => false,
        }
    }

    /// True where nothing is applied and the same transaction may succeed from its beginning.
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

/// What the refusal of a key means for the transaction that asked. Locks are dealt with before.
pub(super) fn refused(operation: &'static str, error: kvrpcpb::KeyError) -> TxnError {
    use kvrpcpb::write_conflict::Reason;
    if let Some(conflict) = error.conflict {
        return match conflict.reason() {
            Reason::SelfRolledBack => silent(&conflict.key),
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
    // The only thing that is asserted: a key that was inserted and deleted again was not there.
    if let Some(failed) = error.assertion_failed {
        return TxnError::AlreadyExists { key: failed.key };
    }
    if let Some(missing) = error.txn_lock_not_found {
        return silent(&missing.key);
    }
    if let Some(lock) = error.locked {
        return blocked(&lock);
    }
    if let Some(deadlock) = error.deadlock {
        return TxnError::Deadlock { key: deadlock.lock_key };
    }
    let reason = [error.abort, error.retryable].into_iter().find(|words| !words.is_empty());
    let reason = reason.unwrap_or_else(|| "the store gave no reason".to_owned());
    // As TiKV says it.
    if reason.starts_with("pessimistic lock not found") {
        return TxnError::RolledBack { reason };
    }
    Error::Refused { operation, reason }.into()
}

/// Who is in the way.
pub(super) fn blocked(lock: &kvrpcpb::LockInfo) -> TxnError {
    TxnError::Blocked { key: lock.key.clone(), by: Timestamp::from_u64(lock.lock_version) }
}

fn silent(key: &Bytes) -> TxnError {
    let reason = format!("its lock on {} had expired", display(key));
    TxnError::RolledBack { reason }
}
