//! Reads and changes the settings of one running store or placement member, by calling it directly.

use quorate_proto::wire::placement::config_client::ConfigClient;
use quorate_proto::wire::placement::{
    ChangeConfigRequest, ConfigEntry, ConfigResponse, GetConfigRequest,
};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::PlacementClient;
use crate::{Error, Result, lane::status_message, stores::endpoint};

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
        self.config_call(address, self.config_client(address)?.get(request)).await
    }

    /// Atomically changes settings of the process at `address`. Not retried, but idempotent.
    ///
    /// # Errors
    /// As [`Self::config`]. If there is no response, the change may have been applied.
    pub async fn change_config(
        &self,
        address: &str,
        request: ChangeConfigRequest,
    ) -> Result<Vec<ConfigEntry>> {
        self.config_call(address, self.config_client(address)?.change(request)).await
    }

    fn config_client(&self, address: &str) -> Result<ConfigClient<Channel>> {
        let options = self.core.options();
        let endpoint =
            endpoint(address, options.connect_timeout, options.keepalive).map_err(|_| {
                Error::InvalidArgument(format!(
                    "{address} is not a valid address; expected HOST:PORT"
                ))
            })?;
        Ok(ConfigClient::new(self.dialer().connect_lazy(&endpoint)))
    }

    async fn config_call(
        &self,
        address: &str,
        call: impl Future<Output = Result<Response<ConfigResponse>, Status>>,
    ) -> Result<Vec<ConfigEntry>> {
        let status = match tokio::time::timeout_at(self.deadline().into(), call).await {
            Ok(Ok(response)) => return Ok(response.into_inner().entries),
            Ok(Err(status)) => status,
            Err(_) => Status::unavailable("no response in time"),
        };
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
