//! Settings of one running store or member, asked of that process itself.

use quorate_proto::wire::placement::config_client::ConfigClient;
use quorate_proto::wire::placement::{
    ChangeConfigRequest, ConfigEntry, ConfigResponse, GetConfigRequest,
};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::PlacementClient;
use crate::{Error, Result, lane::words, stores::endpoint};

impl PlacementClient {
    /// Settings of the process at `address`, each with its origin. One attempt.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] or [`Error::Refused`] in the words of the process;
    /// [`Error::Unavailable`] where it does not answer.
    pub async fn config(
        &self,
        address: &str,
        request: GetConfigRequest,
    ) -> Result<Vec<ConfigEntry>> {
        self.config_answer(address, self.config_client(address)?.get(request)).await
    }

    /// Changes settings of the process at `address`, all or none. One attempt; safe to repeat.
    ///
    /// # Errors
    /// As [`Self::config`]. Without an answer the change may have been made.
    pub async fn change_config(
        &self,
        address: &str,
        request: ChangeConfigRequest,
    ) -> Result<Vec<ConfigEntry>> {
        self.config_answer(address, self.config_client(address)?.change(request)).await
    }

    fn config_client(&self, address: &str) -> Result<ConfigClient<Channel>> {
        let options = self.core.options();
        let endpoint =
            endpoint(address, options.connect_timeout, options.keepalive).map_err(|_| {
                Error::InvalidArgument(format!("{address} is no address; write HOST:PORT"))
            })?;
        Ok(ConfigClient::new(self.dialer().connect_lazy(&endpoint)))
    }

    async fn config_answer(
        &self,
        address: &str,
        call: impl Future<Output = Result<Response<ConfigResponse>, Status>>,
    ) -> Result<Vec<ConfigEntry>> {
        let status = match tokio::time::timeout_at(self.deadline().into(), call).await {
            Ok(Ok(answer)) => return Ok(answer.into_inner().entries),
            Ok(Err(status)) => status,
            Err(_) => Status::unavailable("no answer in time"),
        };
        let refused = |reason: &str| Error::Refused { operation: "config", reason: reason.into() };
        Err(match status.code() {
            Code::InvalidArgument | Code::OutOfRange => {
                Error::InvalidArgument(status.message().into())
            }
            Code::FailedPrecondition | Code::PermissionDenied | Code::Unauthenticated => {
                refused(status.message())
            }
            Code::Unimplemented => refused("it runs an older program, or is still starting"),
            _ => Error::Unavailable { what: address.to_owned(), last: words(&status) },
        })
    }
}
