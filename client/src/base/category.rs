//! Classifies errors by what the caller should do about them.
//!
//! [`Error`] is exhaustive, so a new cause cannot get a variant there. It gets a category instead.

use quorate_proto::reason::{self, Cause};

use super::error::Error;

/// The cause of an [`Error`], which tells the caller what to do. Except after
/// [`Undetermined`](Self::Undetermined) and [`Partial`](Self::Partial), nothing was applied.
///
/// Later releases may add categories, and move causes from [`Refused`](Self::Refused) to them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorCategory {
    /// The write may have been applied, or may still be. Retry it only if it is idempotent or
    /// [named](crate::Client::operation).
    Undetermined,
    /// A part of a batch was applied. The category of `first` in [`Error::Partial`] tells what to
    /// do about the rest.
    Partial,
    /// The deadline passed. Retry, or allow a longer one.
    Timeout,
    /// A server is unreachable. Retry later.
    Unavailable,
    /// The key's region has lost its quorum. Retry once its stores are back, or use a stale read.
    NoQuorum,
    /// A replica's disk is full. Reads and deletes still work; free space or add a store.
    DiskFull,
    /// The request needs a higher `cluster_version`. Upgrade all processes, and raise it.
    VersionTooLow,
    /// A saved position belongs to a history that the cluster no longer has. Read the keys again
    /// and start over.
    Forked,
    /// GC has passed the timestamp. Use a newer one, or raise `gc.retention_ms`.
    TooOld,
    /// The caller lacks a permission. Grant it a role.
    PermissionDenied,
    /// An argument is invalid. Correct the call.
    InvalidArgument,
    /// The servers belong to another cluster. Correct the placement addresses.
    WrongCluster,
    /// The cluster rejected the request for another reason, which the message names. A retry would
    /// not help.
    Refused,
    /// The key's prefix has reached its size limit. Reads and deletes still work; delete some of its
    /// keys, or raise the quota.
    QuotaExceeded,
}

impl Error {
    /// Returns the category of the error. A batch of which nothing was applied has the category of
    /// its most severe error.
    pub fn category(&self) -> ErrorCategory {
        match self {
            Self::Undetermined { .. } => ErrorCategory::Undetermined,
            Self::Partial { done: 1.., first, .. } if !first.is_undetermined() => {
                ErrorCategory::Partial
            }
            Self::Partial { first, .. } => first.category(),
            Self::Timeout { last, .. } if reason::classify(last) == Some(Cause::DiskFull) => {
                ErrorCategory::DiskFull
            }
            Self::Timeout { .. } => ErrorCategory::Timeout,
            Self::Unavailable { .. } => ErrorCategory::Unavailable,
            Self::NoQuorum { .. } => ErrorCategory::NoQuorum,
            Self::InvalidArgument(why) => match reason::classify(why) {
                Some(Cause::Forked) => ErrorCategory::Forked,
                Some(Cause::VersionTooLow) => ErrorCategory::VersionTooLow,
                Some(_) | None => ErrorCategory::InvalidArgument,
            },
            Self::WrongCluster { .. } => ErrorCategory::WrongCluster,
            Self::Refused { reason, .. } => match reason::classify(reason) {
                Some(Cause::DiskFull) => ErrorCategory::DiskFull,
                Some(Cause::QuotaExceeded) => ErrorCategory::QuotaExceeded,
                Some(Cause::VersionTooLow) => ErrorCategory::VersionTooLow,
                Some(Cause::TooOld { .. }) => ErrorCategory::TooOld,
                Some(Cause::PermissionDenied) => ErrorCategory::PermissionDenied,
                Some(
                    Cause::Forked
                    | Cause::PessimisticLockNotFound
                    | Cause::RolledBack
                    | Cause::StoreRemoved,
                )
                | None => ErrorCategory::Refused,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_proto::access::AccessDenial;
    use quorate_proto::{RegionId, StoreId, Tso};

    use super::*;

    fn refused(reason: String) -> Error {
        Error::Refused { operation: "put", reason }
    }

    fn timeout(last: String) -> Error {
        Error::Timeout { operation: "put", after: Duration::ZERO, last }
    }

    fn disk_full() -> String {
        reason::disk_full(RegionId(7), &[StoreId(1)])
    }

    #[test]
    fn every_cause_has_its_category() {
        let other = || "other".to_owned();
        let too_low = || reason::cluster_below_floor("the cluster has version 18");
        for (error, category) in [
            (timeout(other()), ErrorCategory::Timeout),
            (Error::Unavailable { what: other(), last: other() }, ErrorCategory::Unavailable),
            (Error::NoQuorum { operation: "put", reason: other() }, ErrorCategory::NoQuorum),
            (refused(disk_full()), ErrorCategory::DiskFull),
            (timeout(disk_full()), ErrorCategory::DiskFull),
            (refused(too_low()), ErrorCategory::VersionTooLow),
            (Error::InvalidArgument(too_low()), ErrorCategory::VersionTooLow),
            (Error::InvalidArgument(reason::FORKED.to_owned()), ErrorCategory::Forked),
            (refused(reason::too_old(Tso(1), Tso(2))), ErrorCategory::TooOld),
            (
                refused(AccessDenial::Forbidden(other()).to_string()),
                ErrorCategory::PermissionDenied,
            ),
            (Error::InvalidArgument(other()), ErrorCategory::InvalidArgument),
            (
                Error::WrongCluster { address: other(), expected: 1, found: 2 },
                ErrorCategory::WrongCluster,
            ),
            (refused(other()), ErrorCategory::Refused),
        ] {
            assert_eq!(error.category(), category, "{error}");
        }
    }

    #[test]
    fn a_possible_write_takes_precedence_over_the_cause() {
        let unknown = || Error::Undetermined { operation: "put", cause: disk_full() };
        let partial = |done, first| Error::Partial {
            operation: "batch_put",
            done,
            total: 2,
            first: Box::new(first),
        };
        assert_eq!(unknown().category(), ErrorCategory::Undetermined);
        assert_eq!(partial(0, unknown()).category(), ErrorCategory::Undetermined);
        assert_eq!(partial(1, unknown()).category(), ErrorCategory::Undetermined);
        assert_eq!(partial(1, refused(disk_full())).category(), ErrorCategory::Partial);
        assert_eq!(partial(0, refused(disk_full())).category(), ErrorCategory::DiskFull);
    }
}
