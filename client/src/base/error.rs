//! The SDK's error type.

use std::time::Duration;

use quorate_proto::reason::{self, Cause};
use thiserror::Error as ThisError;

/// The error of an operation. It is cheap to clone. Use [`Error::category`] to decide how to
/// handle it; its message may change between releases.
#[derive(Clone, Debug, ThisError, PartialEq, Eq)]
pub enum Error {
    /// A write was sent but got no response, so it may have been applied or may still be. The
    /// client has retried it for as long as that was safe. A write with a caller-chosen idempotency
    /// key ([`Client::operation`](crate::Client::operation)) can be retried, or its outcome
    /// queried. For an administrative change, `operation` is [`Error::ADMIN_CHANGE`].
    #[error("{}", undetermined_message(operation, cause))]
    Undetermined {
        /// The name of the operation, such as `put` or `delete_range`.
        operation: &'static str,
        /// The failure, such as a lost connection or a timeout.
        cause: String,
    },
    /// The deadline passed and the operation was certainly **not** applied.
    #[error(
        "{operation}: not done within {after:?}; last reason: {last}; try again, or allow a longer deadline"
    )]
    Timeout {
        /// The name of the operation.
        operation: &'static str,
        /// The deadline that passed.
        after: Duration,
        /// Why the last attempt failed.
        last: String,
    },
    /// An argument is invalid, such as an empty or oversized key, or the client has outlived its
    /// runtime.
    #[error("invalid argument: {0}")]
    InvalidArgument(String),
    /// A server was unreachable. No key was written, and no administrative change was applied.
    #[error("{what} unreachable: {last}; check that it runs and that the addresses are right")]
    Unavailable {
        /// The server, such as `placement at 127.0.0.1:2379` or `s2 at …`.
        what: String,
        /// Why the last attempt failed.
        last: String,
    },
    /// The placement members belong to another cluster than this client.
    #[error(
        "{address} belongs to another cluster ({found}, not {expected}); check the placement addresses"
    )]
    WrongCluster {
        /// The address that responded.
        address: String,
        /// The cluster id this client started with.
        expected: u64,
        /// The cluster id in the response.
        found: u64,
    },
    /// The key's region has lost its quorum, and serves only stale reads until one of its stores
    /// returns. Nothing was applied.
    #[error("{operation} refused: {reason}")]
    NoQuorum {
        /// The name of the operation.
        operation: &'static str,
        /// A store's message, which names the unreachable stores and the remedy.
        reason: String,
    },
    /// The cluster rejected the request, and a retry would not help. Nothing was applied.
    #[error("{operation} refused: {reason}")]
    Refused {
        /// The name of the operation.
        operation: &'static str,
        /// The cluster's error message.
        reason: String,
    },
    /// Only some parts of a batch were applied. Batches are not atomic across regions.
    #[error("{operation}: {done} of {total} done, the rest failed or are undetermined: {first}")]
    Partial {
        /// The name of the operation.
        operation: &'static str,
        /// The number of items that were definitely applied.
        done: usize,
        /// The number of items in the batch.
        total: usize,
        /// The most severe error among the parts: an undetermined one, if any.
        first: Box<Error>,
    },
}

/// The reason why a client no longer works.
pub(crate) const RUNTIME_ENDED: &str = "the async runtime on which the client was connected has \
    shut down; connect again on a runtime that outlives the client";

/// The result of every operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// The `operation` of an [`Error::Undetermined`] for a change of the cluster, such as a split.
    pub const ADMIN_CHANGE: &'static str = "administrative change";

    pub(crate) fn runtime_ended() -> Self {
        Self::InvalidArgument(RUNTIME_ENDED.to_owned())
    }

    /// Returns true if the outcome of the write, or of a part of it, is unknown.
    pub fn is_undetermined(&self) -> bool {
        match self {
            Self::Undetermined { .. } => true,
            Self::Partial { first, .. } => first.is_undetermined(),
            Self::Timeout { .. }
            | Self::InvalidArgument(_)
            | Self::Unavailable { .. }
            | Self::WrongCluster { .. }
            | Self::NoQuorum { .. }
            | Self::Refused { .. } => false,
        }
    }

    /// Returns true if some data was or may have been written. Unlike [`Self::is_undetermined`],
    /// this is also true for a batch of which some parts were definitely applied.
    pub fn may_have_written(&self) -> bool {
        self.is_undetermined() || matches!(self, Self::Partial { done: 1.., .. })
    }

    /// Returns true if the cluster rejected the request because the caller lacks a permission.
    pub fn is_permission_denied(&self) -> bool {
        if let Self::Partial { first, .. } = self {
            return first.is_permission_denied();
        }
        matches!(self, Self::Refused { reason, .. } if reason::classify(reason) == Some(Cause::PermissionDenied))
    }

    /// Returns a short label for the kind of error, for statistics. To handle an error, use
    /// [`Self::category`].
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Undetermined { .. } => "undetermined",
            Self::Timeout { .. } => "timeout",
            Self::InvalidArgument(_) => "invalid",
            Self::Unavailable { .. } => "unavailable",
            Self::WrongCluster { .. } => "wrong cluster",
            Self::NoQuorum { .. } => "without quorum",
            Self::Refused { .. } => "refused",
            Self::Partial { .. } => "partial",
        }
    }

    /// Returns true if the operation (for a batch, the part that failed) applied nothing and the
    /// same call may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Timeout { .. } | Self::Unavailable { .. } | Self::NoQuorum { .. } => true,
            Self::Partial { first, .. } => first.is_retryable(),
            Self::Undetermined { .. }
            | Self::InvalidArgument(_)
            | Self::WrongCluster { .. }
            | Self::Refused { .. } => false,
        }
    }
}

fn undetermined_message(operation: &str, cause: &str) -> String {
    if operation == Error::ADMIN_CHANGE {
        return format!(
            "outcome unknown, the change may have been applied or may still be ({cause}); check \
             the cluster's state before you repeat it"
        );
    }
    format!(
        "{operation}: outcome unknown, the write may have been applied ({cause}); read the key to \
         find out, or retry if the write is idempotent"
    )
}
