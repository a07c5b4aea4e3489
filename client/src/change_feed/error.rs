//! The errors of a change feed.

use quorate_proto::{KeyRange, key::display};
use thiserror::Error as ThisError;

use crate::{
    base::error::Error,
    history::{FORKED, is_fork},
    placement::Timestamp,
};

/// The error of a [`ChangeFeed`](super::ChangeFeed).
#[derive(Clone, Debug, ThisError, PartialEq, Eq)]
#[non_exhaustive]
pub enum FeedError {
    /// Garbage collection may have removed changes that the feed has not read yet.
    #[error(
        "the change feed is behind the GC safe point {}: read the keys again and start a new feed \
         at the timestamp of that read; raise gc.retention_ms to allow a longer delay",
        safe_point.as_u64()
    )]
    TooOld {
        /// The safe point that has passed the feed's position.
        safe_point: Timestamp,
    },
    /// Keys were changed outside MVCC, so the feed cannot report their changes.
    #[error(
        "the change feed has a gap up to timestamp {}, because a range deletion outside a \
         transaction, a restore or an unsafe recovery changed the keys in [\"{}\", \"{}\"): read \
         the keys again and start a new feed at the timestamp of that read",
        until.as_u64(), display(&range.start), display(&range.end)
    )]
    HistoryGap {
        /// The affected keys of one region. Other regions may be affected too.
        range: KeyRange,
        /// The history of `range` is complete after this timestamp.
        until: Timestamp,
    },
    /// The feed's position belongs to another cluster, or to a history that this cluster has lost.
    #[error("{}; read the keys again and start a new feed at the timestamp of that read", FORKED)]
    Forked,
    /// The feed has not advanced within the client's deadline. It keeps trying.
    #[error("the change feed is stalled: {reason}")]
    Stalled {
        /// The latest cause of the stall, such as a region without a leader or a long-lived lock.
        reason: String,
    },
    /// A request to the cluster failed.
    #[error(transparent)]
    Failed(Error),
}

impl From<Error> for FeedError {
    fn from(error: Error) -> Self {
        if is_fork(&error) { Self::Forked } else { Self::Failed(error) }
    }
}

impl FeedError {
    /// Returns true if the feed continues after this error, or if opening it may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::TooOld { .. } | Self::HistoryGap { .. } | Self::Forked => false,
            Self::Stalled { .. } => true,
            Self::Failed(error) => error.is_retryable(),
        }
    }
}
