//! The call that compares placement's clock with its members' wall clocks. It is not a stable API.

use quorate_proto::wire::placement::clock_client::ClockClient;
use quorate_proto::wire::placement::{ClockRequest, ClockResponse};

use super::PlacementClient;
use crate::base::error::Result;

impl PlacementClient {
    /// Reads placement's clock.
    ///
    /// # Errors
    /// As [`Self::join`].
    #[doc(hidden)]
    pub async fn clock(&self) -> Result<ClockResponse> {
        let request = ClockRequest { cluster_id: self.cluster_id() };
        let call = |channel| async move { ClockClient::new(channel).get(request).await };
        self.core.call("clock", self.deadline(), call).await
    }
}
