//! The call that compares placement's clock with its members' wall clocks. It is not a stable API.

use quorate_proto::wire::placement::clock_client::ClockClient;
use quorate_proto::wire::placement::{ClockRequest, ClockResponse};

use super::PlacementClient;
use super::history::empty_if_older;
use crate::base::error::Result;

impl PlacementClient {
    /// Reads placement's clock. Returns `None` if the leader runs a release without this call.
    ///
    /// # Errors
    /// As [`Self::join`].
    #[doc(hidden)]
    pub async fn clock(&self) -> Result<Option<ClockResponse>> {
        let request = ClockRequest { cluster_id: self.cluster_id() };
        let call = |channel| async move {
            ClockClient::new(channel).get(request).await.or_else(empty_if_older)
        };
        let response = self.core.call("clock", self.deadline(), call).await?;
        Ok(Some(response).filter(|it| it.placement_ms > 0))
    }
}
