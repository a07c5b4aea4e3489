//! Sends an administrative change, and reports it as done, not done or unknown
//! (`docs/design/placement.md#receipts`).
//!
//! All attempts carry one id, by which placement applies the change at most once. Below cluster
//! version 13, 0.1.8 has no ids, but must accept the change that raises its version. No attempt
//! then follows one that may have had an effect.

use std::error::Error as _;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::change_id::{CHANGE_ID, CHANGE_REFUSED, ChangeId};
use quorate_proto::wire::placement::BeginChangeRequest;
use quorate_proto::wire::placement::admin_client::AdminClient;
use tonic::{Code, ConnectError, Request, Response, Status};

use super::PlacementClient;
use crate::{
    base::{
        entropy,
        error::{Error, Result},
    },
    connection::{grpc::status_message, link::Link},
};

/// Metadata keys that tell placement's own errors from those of the transport or a relay.
const FROM_PLACEMENT: [&str; 2] = ["quorate-known-at", "quorate-leader"];
/// Timeout of one attempt at a change that needs only placement's log.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// The attempts that may have had an effect, or may still have one.
#[derive(Default)]
struct OpenAttempts {
    count: usize,
    /// The last error of such an attempt.
    cause: Option<String>,
}

impl PlacementClient {
    /// Sends `message` with `call` until its outcome is known or the deadline passes.
    pub(super) async fn change<M: Clone, T, Fut>(
        &self,
        operation: &'static str,
        message: M,
        call: impl Fn(Link, Request<M>) -> Fut,
    ) -> Result<T>
    where
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.change_with_timeout(operation, ATTEMPT_TIMEOUT, message, call).await
    }

    /// Like [`Self::change`], with a custom timeout per attempt.
    pub(super) async fn change_with_timeout<M: Clone, T, Fut>(
        &self,
        operation: &'static str,
        timeout: Duration,
        message: M,
        call: impl Fn(Link, Request<M>) -> Fut,
    ) -> Result<T>
    where
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = self.deadline();
        let begin = |channel| async move {
            AdminClient::new(channel).begin_change(BeginChangeRequest {}).await
        };
        let after = self.core.call(operation, deadline, begin).await?.last_receipt;
        let id = after.map(|after| ChangeId { after, nonce: entropy::random() });
        let timeout = if id.is_some() { timeout } else { self.core.options().deadline };
        let open = &Mutex::new(OpenAttempts::default());
        let attempt = |channel| {
            let mut request = Request::new(message.clone());
            if let Some(Ok(id)) = id.map(|id| id.to_string().parse()) {
                request.metadata_mut().insert(CHANGE_ID, id);
            }
            let response = call(channel, request);
            async move {
                open.lock().begin(id.is_some())?;
                response.await.map_err(|status| open.lock().fail(status))
            }
        };
        let result = self.core.call_with_timeout(operation, timeout, deadline, attempt).await;
        result.map_err(|error| open.lock().explain(operation, error))
    }
}

impl OpenAttempts {
    /// Counts an attempt, or returns an error that ends the retries.
    fn begin(&mut self, has_id: bool) -> Result<(), Status> {
        if self.count > 0 && !has_id {
            return Err(stop());
        }
        self.count += 1;
        Ok(())
    }

    /// Records the error of an attempt, and returns the one that decides on a retry.
    fn fail(&mut self, status: Status) -> Status {
        if status.metadata().contains_key(CHANGE_REFUSED) {
            self.count = 0;
        } else if had_no_effect(&status) {
            self.count = self.count.saturating_sub(1);
        } else {
            self.cause = Some(status_message(&status));
            // Placement has stopped waiting for the outcome itself.
            if status.code() == Code::DeadlineExceeded && is_from_placement(&status) {
                return stop();
            }
        }
        status
    }

    /// Returns `error` if the change was certainly not applied, and else an undetermined error.
    fn explain(&self, operation: &'static str, error: Error) -> Error {
        match self.count {
            0 => error,
            _ => undetermined(operation, self.cause.as_deref().unwrap_or("no response in time")),
        }
    }
}

/// Returns the error for a change whose outcome is unknown.
pub(super) fn undetermined(operation: &str, cause: &str) -> Error {
    Error::Undetermined { operation: Error::ADMIN_CHANGE, cause: format!("{operation}: {cause}") }
}

/// Returns whether an error proves that its attempt changed nothing.
pub(super) fn had_no_effect(status: &Status) -> bool {
    let mut causes = std::iter::successors(status.source(), |&cause| cause.source());
    if causes.any(|cause| cause.is::<ConnectError>()) {
        return true;
    }
    match status.code() {
        Code::Unavailable | Code::ResourceExhausted => is_from_placement(status),
        Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::PermissionDenied
        | Code::Unauthenticated
        | Code::Unimplemented => true,
        Code::Ok
        | Code::Cancelled
        | Code::Unknown
        | Code::DeadlineExceeded
        | Code::Aborted
        | Code::Internal
        | Code::DataLoss => false,
    }
}

fn is_from_placement(status: &Status) -> bool {
    FROM_PLACEMENT.into_iter().any(|key| status.metadata().contains_key(key))
}

/// Returns an error that is not retried.
fn stop() -> Status {
    Status::failed_precondition("the outcome of an earlier attempt is unknown")
}

#[cfg(test)]
#[path = "change_tests.rs"]
mod tests;
