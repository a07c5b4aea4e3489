//! Interprets placement's response to a readiness request, for stores and members alike.

use tonic::{Code, Response, Status};

use crate::wire::placement::ReadinessResponse;

/// Returns why the process is not ready, if it is not. A leader before release 0.1.3 cannot tell,
/// which counts as ready, because a rolling upgrade would otherwise never reach that leader.
///
/// # Errors
/// The call has failed for any other reason.
pub fn reason(
    response: Result<Response<ReadinessResponse>, Status>,
) -> Result<Option<String>, Status> {
    match response {
        Ok(response) => Ok(Some(response.into_inner().reason).filter(|it| !it.is_empty())),
        Err(status) if status.code() == Code::Unimplemented => Ok(None),
        Err(status) => Err(status),
    }
}
