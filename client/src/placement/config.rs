//! Reads and changes the settings of one running store or placement member.

use quorate_proto::wire::placement::config_client::ConfigClient;
use quorate_proto::wire::placement::{ChangeConfigRequest, ConfigEntry, GetConfigRequest};

use super::{PlacementClient, process_call::ProcessCall};
#[cfg(doc)]
use crate::base::error::Error;
use crate::base::error::Result;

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
        let call = ProcessCall { operation: "config", address, recipient: None, is_change: false };
        let get = |link| async move { ConfigClient::new(link).get(request).await };
        Ok(self.call_process(call, get).await?.entries)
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
        let call = ProcessCall { operation: "config", address, recipient: None, is_change };
        let change = |link| async move { ConfigClient::new(link).change(request).await };
        Ok(self.call_process(call, change).await?.entries)
    }
}
