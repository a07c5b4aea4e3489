//! The calls with which a backup reads a cluster's configuration, and a restore sets it. They are
//! not a stable API.

use quorate_proto::wire::placement::backups_client::BackupsClient;
use quorate_proto::wire::placement::{
    CheckRestoreRequest, ConfigurationRequest, ConfigurationResponse, CountMisplacedRequest,
    RestoreSettingsRequest,
};
use tonic::{Code, Response, Status};

use super::PlacementClient;
use super::calls::DECODE_BYTES;
use crate::base::error::Result;
use crate::connection::link::Link;

impl PlacementClient {
    /// Returns the configuration, or `None` if placement runs 0.1.8, which lacks this call.
    ///
    /// # Errors
    /// As [`Self::join`].
    #[doc(hidden)]
    pub async fn configuration(
        &self,
        request: ConfigurationRequest,
    ) -> Result<Option<ConfigurationResponse>> {
        let call = |channel| async move {
            let response = backups(channel).configuration(request).await;
            response.map(|it| Response::new(Some(it.into_inner()))).or_else(empty_if_unknown)
        };
        self.core.call("configuration", self.deadline(), call).await
    }

    /// Checks a restore. Returns false if placement runs 0.1.8, which lacks this call.
    ///
    /// # Errors
    /// As [`Self::join`]. Rejected if the configuration must not be restored into this cluster.
    #[doc(hidden)]
    pub async fn check_restore(&self, request: &CheckRestoreRequest) -> Result<bool> {
        let call = |channel| async move {
            let response = backups(channel).check_restore(request.clone()).await;
            response.map(|_| Response::new(true)).or_else(empty_if_unknown)
        };
        self.core.call("check_restore", self.deadline(), call).await
    }

    /// Atomically sets saved settings.
    ///
    /// # Errors
    /// As [`Self::change_settings`].
    #[doc(hidden)]
    pub async fn restore_settings(&self, request: RestoreSettingsRequest) -> Result<()> {
        let call =
            |channel, request| async move { backups(channel).restore_settings(request).await };
        self.change("restore_settings", request, call).await.map(drop)
    }

    /// Returns the number of regions that placement has yet to split or move for the rules.
    ///
    /// # Errors
    /// As [`Self::join`].
    #[doc(hidden)]
    pub async fn misplaced_regions(&self) -> Result<u64> {
        let call = |channel| async move {
            backups(channel).count_misplaced(CountMisplacedRequest {}).await
        };
        Ok(self.core.call("count_misplaced", self.deadline(), call).await?.regions)
    }
}

/// Returns an empty response if placement runs 0.1.8, which lacks this service.
fn empty_if_unknown<T: Default>(status: Status) -> Result<Response<T>, Status> {
    if status.code() == Code::Unimplemented { Ok(Response::new(T::default())) } else { Err(status) }
}

fn backups(channel: Link) -> BackupsClient<Link> {
    BackupsClient::new(channel).max_decoding_message_size(DECODE_BYTES)
}
