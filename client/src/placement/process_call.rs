//! Sends an administrative call directly to one store or placement member.

use quorate_proto::identity::Recipient;
use tonic::{Code, Response, Status};

use super::PlacementClient;
use super::change::{had_no_effect, undetermined};
use crate::{
    base::error::{Error, Result},
    connection::{
        grpc::{endpoint, status_message},
        link::Link,
    },
};

/// A call to one process.
pub(super) struct ProcessCall<'a> {
    pub(super) operation: &'static str,
    pub(super) address: &'a str,
    /// The process that must have the address, unless the message names it.
    pub(super) recipient: Option<Recipient>,
    /// True if a lost response leaves the outcome unknown.
    pub(super) is_change: bool,
}

impl PlacementClient {
    /// Makes one attempt at a call.
    pub(super) async fn call_process<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        ProcessCall { operation, address, recipient, is_change }: ProcessCall<'_>,
        call: impl FnOnce(Link) -> F,
    ) -> Result<T> {
        let (options, deadline) = (self.core.options(), self.deadline());
        endpoint(address, options.connect_timeout, options.keepalive).map_err(|_| {
            Error::InvalidArgument(format!("{address} is not a valid address; expected HOST:PORT"))
        })?;
        let link = self.link_to_recipient(address, recipient).await;
        let link = link.map_err(|last| Error::Unavailable { what: address.to_owned(), last })?;
        let status = match tokio::time::timeout_at(deadline.into(), call(link)).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => status,
            Err(_) => Status::unavailable("no response in time"),
        };
        if is_change && !had_no_effect(&status) {
            return Err(undetermined(operation, &status_message(&status)));
        }
        let refused = |reason: &str| Error::Refused { operation, reason: reason.into() };
        Err(match status.code() {
            Code::InvalidArgument | Code::OutOfRange => {
                Error::InvalidArgument(status.message().into())
            }
            Code::FailedPrecondition | Code::PermissionDenied | Code::Unauthenticated => {
                refused(status.message())
            }
            Code::Unimplemented => {
                refused("the server is still starting, or runs an older release")
            }
            _ => Error::Unavailable { what: address.to_owned(), last: status_message(&status) },
        })
    }
}
