//! The errors of etcd's API. Clients compare their texts, so those of etcd are kept exactly.

use quorate_client::{Error as SdkError, ErrorCategory, TxnError, change_feed::FeedError};
use thiserror::Error as ThisError;

/// The result of a request.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The error of a request, which displays as the text that the client receives. Except after
/// [`Error::Undetermined`], the request has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, ThisError)]
#[allow(missing_docs, reason = "most variants are described by their texts")]
pub enum Error {
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    #[error("etcdserver: key not found")]
    KeyNotFound,
    #[error("etcdserver: value is provided")]
    ValueProvided,
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    /// A disk is full, or a quota is exceeded. The cause is only for the log.
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace(String),
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    #[error("etcdserver: too large lease TTL")]
    LeaseTtlTooLarge,
    #[error("etcdserver: request is too large")]
    RequestTooLarge,
    #[error("etcdserver: too many requests")]
    TooManyRequests,
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    /// The call has proved no name. etcd's Go client logs in after this error.
    #[error("etcdserver: user name is empty")]
    UserEmpty,
    #[error("etcdserver: authentication is not enabled")]
    AuthNotEnabled,
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    AuthFailed,
    #[error("etcdserver: invalid auth token")]
    InvalidToken,
    /// Ends a stream whose password has changed. Its code makes clients reconnect, and so log in.
    #[error("etcdserver: invalid auth token")]
    LoggedOut,
    #[error("etcdserver: no leader")]
    NoLeader,
    #[error("etcdserver: server stopped")]
    Stopped,
    /// The cluster did not serve the request in time. The cause is only for the log.
    #[error("etcdserver: request timed out")]
    Timeout(String),
    /// A write may have been applied, or may still be. The cause is only for the log.
    #[error("etcdserver: request timed out")]
    Undetermined(String),
    /// A stored record cannot be parsed. The description is only for the log.
    #[error("etcdserver: corrupt cluster")]
    Corrupt(String),
    /// The gateway waits for an operator, for example after a restore.
    #[error("{0}")]
    NotServing(String),
    /// Any other error, with its complete text.
    #[error("{1}")]
    Other(Code, String),
}

/// The gRPC status codes that the gateway sends.
///
/// `Cancelled` and `DeadlineExceeded` are absent on purpose: if its own deadline has not passed,
/// etcd's Go client repeats even a write that fails with one of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "gRPC defines them")]
pub enum Code {
    Unknown = 2,
    InvalidArgument = 3,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

impl Error {
    /// Returns the status code that etcd sends with this error.
    pub fn code(&self) -> Code {
        match self {
            Self::EmptyKey
            | Self::KeyNotFound
            | Self::ValueProvided
            | Self::LeaseProvided
            | Self::TooManyOps
            | Self::DuplicateKey
            | Self::InvalidSortOption
            | Self::AuthFailed
            | Self::UserEmpty
            | Self::RequestTooLarge => Code::InvalidArgument,
            Self::Compacted | Self::FutureRevision | Self::LeaseTtlTooLarge => Code::OutOfRange,
            Self::NoSpace(_) | Self::TooManyRequests => Code::ResourceExhausted,
            Self::LeaseNotFound => Code::NotFound,
            Self::LeaseExists | Self::AuthNotEnabled => Code::FailedPrecondition,
            Self::PermissionDenied => Code::PermissionDenied,
            Self::InvalidToken => Code::Unauthenticated,
            Self::NoLeader
            | Self::Stopped
            | Self::LoggedOut
            | Self::Timeout(_)
            | Self::Undetermined(_)
            | Self::NotServing(_) => Code::Unavailable,
            Self::Corrupt(_) => Code::DataLoss,
            Self::Other(code, _) => *code,
        }
    }

    /// Returns true if the request may have been applied.
    pub fn is_undetermined(&self) -> bool {
        matches!(self, Self::Undetermined(_))
    }

    /// Returns the error of a read below GC's safe point. It is temporary, unless the client has
    /// chosen the revision.
    pub(crate) fn overtaken_by_gc() -> Self {
        Self::Timeout("GC has passed the request's timestamp".to_owned())
    }

    /// Returns the text with which etcd refuses one watcher because of this error.
    pub fn cancel_reason(&self) -> String {
        format!("rpc error: code = {:?} desc = {self}", self.code())
    }

    /// Converts the error of a step that follows a commit, which must not report a definite failure.
    pub fn after_commit(self) -> Self {
        Self::Undetermined(format!("failed after its commit: {self:?}"))
    }
}

impl From<SdkError> for Error {
    fn from(error: SdkError) -> Self {
        let text = error.to_string();
        match (error.category(), error) {
            (ErrorCategory::Undetermined | ErrorCategory::Partial, _) => Self::Undetermined(text),
            (_, SdkError::Partial { first, .. }) => Self::from(*first),
            (ErrorCategory::DiskFull | ErrorCategory::QuotaExceeded, _) => Self::NoSpace(text),
            (
                ErrorCategory::VersionTooLow | ErrorCategory::Forked | ErrorCategory::WrongCluster,
                _,
            ) => Self::NotServing(text),
            (ErrorCategory::Timeout | ErrorCategory::Unavailable, _) => Self::Timeout(text),
            (ErrorCategory::NoQuorum, _) => Self::NoLeader,
            (ErrorCategory::InvalidArgument, _) => Self::Other(Code::InvalidArgument, text),
            _ => Self::Other(Code::FailedPrecondition, text),
        }
    }
}

impl From<TxnError> for Error {
    fn from(error: TxnError) -> Self {
        let text = error.to_string();
        match error {
            _ if error.safe_point().is_some() => Self::overtaken_by_gc(),
            // Only the commit itself can leave a transaction's outcome unknown.
            TxnError::Failed(error) if error.may_have_written() => Self::Timeout(text),
            TxnError::Failed(error) => error.into(),
            TxnError::Stopped(reason) => {
                reason.downcast_ref().cloned().unwrap_or(Self::Other(Code::Internal, text))
            }
            _ if error.is_undetermined() => Self::Undetermined(text),
            _ if error.is_retryable() => Self::Timeout(text),
            _ => Self::Other(Code::Internal, text),
        }
    }
}

/// Lets `?` abort the body of a transaction. The reverse conversion restores the error.
impl From<Error> for TxnError {
    fn from(error: Error) -> Self {
        Self::stop(error)
    }
}

impl From<FeedError> for Error {
    fn from(error: FeedError) -> Self {
        match error {
            FeedError::TooOld { .. } | FeedError::HistoryGap { .. } => Self::Compacted,
            FeedError::Failed(error) => error.into(),
            _ if error.is_retryable() => Self::Timeout(error.to_string()),
            _ => Self::NotServing(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_client::Timestamp;

    use super::*;

    #[test]
    fn a_cluster_below_the_floor_is_only_unavailable() {
        let reason = quorate_proto::reason::cluster_below_floor("the cluster has version 18");
        let error = Error::from(SdkError::Refused { operation: "commit", reason });
        assert_eq!((error.code(), error.is_undetermined()), (Code::Unavailable, false));
    }

    #[test]
    fn an_unknown_outcome_is_etcds_timeout_whatever_its_cause() {
        let cause = || "disk full".to_owned();
        for error in [
            SdkError::Undetermined { operation: "put", cause: cause() }.into(),
            TxnError::Undetermined { start: Timestamp::from_u64(1), cause: cause() }.into(),
            Error::TooManyRequests.after_commit(),
        ] {
            assert!(Error::from(TxnError::from(error.clone())).is_undetermined());
            assert_eq!(error.code(), Code::Unavailable);
            assert_eq!(error.to_string(), "etcdserver: request timed out");
        }
        let refused = Error::from(SdkError::Refused { operation: "put", reason: cause() });
        assert!(matches!(refused, Error::NoSpace(_)));
    }
}
