//! Classifies the errors of placement calls for retrying.

use std::sync::Arc;

use tonic::{Code, Status};

use crate::{
    base::error::Error,
    connection::grpc::{status_message, strip_scheme},
};

/// The gRPC metadata key in which a follower names the leader.
const LEADER_HINT: &str = "quorate-leader";

/// The reason that an attempt failed, which determines how to retry.
pub(super) enum PlacementFailure {
    /// Another member is the leader. Holds its address and the error message.
    Redirect(Arc<str>, String),
    /// The leader is unknown or unreachable, and must be rediscovered.
    Lost(String),
    /// The leader is not ready. Retry after a backoff.
    NotReady(String),
    /// A permanent error.
    Final(Error),
}

/// Classifies the error status returned by the member at `leader`.
pub(super) fn classify(operation: &'static str, leader: &str, status: &Status) -> PlacementFailure {
    let message = format!("{leader}: {}", status_message(status));
    let hint = status.metadata().get(LEADER_HINT).and_then(|hint| hint.to_str().ok());
    match status.code() {
        Code::Unavailable => match hint.map(strip_scheme).filter(|hint| *hint != leader) {
            Some(hint) => PlacementFailure::Redirect(Arc::from(hint), message),
            None => PlacementFailure::Lost(message),
        },
        Code::Unknown | Code::Cancelled | Code::DeadlineExceeded | Code::Internal | Code::Ok => {
            PlacementFailure::Lost(message)
        }
        Code::Aborted | Code::ResourceExhausted => PlacementFailure::NotReady(message),
        Code::InvalidArgument => {
            PlacementFailure::Final(Error::InvalidArgument(status.message().to_owned()))
        }
        Code::Unimplemented => PlacementFailure::Final(Error::Refused {
            operation,
            reason: format!("{leader} does not support this call; upgrade the placement members"),
        }),
        Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::DataLoss
        | Code::Unauthenticated => PlacementFailure::Final(Error::Refused {
            operation,
            reason: status.message().to_owned(),
        }),
    }
}
