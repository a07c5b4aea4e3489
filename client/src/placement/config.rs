//! Reads and changes the settings of one running store or placement member.

use quorate_proto::wire::placement::config_client::ConfigClient;
use quorate_proto::wire::placement::{
    ChangeConfigRequest, ConfigEntry, ConfigResponse, GetConfigRequest,
};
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

impl PlacementClient {
    /// Returns the settings of the process at `address`, each with its origin. Not retried.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] or [`Error::Refused`] with the server's message;
    /// [`Error::Unavailable`] if it does not respond.
    pub async fn config(
        &self,
        address: &str,
        request: GetConfigRequest,
    ) -> Result<Vec<ConfigEntry>> {
        self.config_call(address, false, |mut client| async move { client.get(request).await })
            .await
    }

    /// Atomically changes settings of the process at `address`. Not retried, but idempotent.
    ///
    /// # Errors
    /// As [`Self::config`]. [`Error::Undetermined`] if the change was sent and got no response.
    pub async fn change_config(
        &self,
        address: &str,
        request: ChangeConfigRequest,
    ) -> Result<Vec<ConfigEntry>> {
        let is_change = !request.dry_run;
        self.config_call(
            address,
            is_change,
            |mut client| async move { client.change(request).await },
        )
        .await
    }

    async fn config_call<F: Future<Output = Result<Response<ConfigResponse>, Status>>>(
        &self,
        address: &str,
        is_change: bool,
        call: impl FnOnce(ConfigClient<Link>) -> F,
    ) -> Result<Vec<ConfigEntry>> {
        let (options, deadline) = (self.core.options(), self.deadline());
        endpoint(address, options.connect_timeout, options.keepalive).map_err(|_| {
            Error::InvalidArgument(format!("{address} is not a valid address; expected HOST:PORT"))
        })?;
        let link = self.link_to(address).await;
        let link = link.map_err(|last| Error::Unavailable { what: address.to_owned(), last })?;
        let status =
            match tokio::time::timeout_at(deadline.into(), call(ConfigClient::new(link))).await {
                Ok(Ok(response)) => return Ok(response.into_inner().entries),
                Ok(Err(status)) => status,
                Err(_) => Status::unavailable("no response in time"),
            };
        if is_change && !had_no_effect(&status) {
            return Err(undetermined("config", &status_message(&status)));
        }
        let refused = |reason: &str| Error::Refused { operation: "config", reason: reason.into() };
        Err(match status.code() {
            Code::InvalidArgument | Code::OutOfRange => {
                Error::InvalidArgument(status.message().into())
            }
            Code::FailedPrecondition | Code::PermissionDenied | Code::Unauthenticated => {
                refused(status.message())
            }
            Code::Unimplemented => refused("the server runs an older version or is still starting"),
            _ => Error::Unavailable { what: address.to_owned(), last: status_message(&status) },
        })
    }
}
