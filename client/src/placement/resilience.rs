//! The queries for the failures that the cluster tolerates, and for a store's readiness.

use quorate_proto::wire::placement::resilience_client::ResilienceClient;
use quorate_proto::wire::placement::{ReadinessRequest, ResilienceRequest, ResilienceResponse};

use super::PlacementClient;
use super::calls::{DECODE_BYTES, status_request};
use crate::base::error::Result;

impl PlacementClient {
    /// Returns the cluster status, the number of store failures that the least resilient region
    /// tolerates, and the stores without which some region would lose its quorum.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn resilience(&self) -> Result<ResilienceResponse> {
        let deadline = self.deadline();
        let call = |channel| async move {
            let mut client = ResilienceClient::new(channel).max_decoding_message_size(DECODE_BYTES);
            client.measure(status_request(ResilienceRequest {}, deadline)).await
        };
        self.core.call("status", deadline, call).await
    }

    /// Returns why a store is not ready, if it is not. This is not a stable API.
    #[doc(hidden)]
    pub async fn readiness(&self, request: ReadinessRequest) -> Result<Option<String>> {
        let call = |channel| {
            let request = request.clone();
            async move { ResilienceClient::new(channel).readiness(request).await }
        };
        let reason = self.core.call("readiness", self.deadline(), call).await?.reason;
        Ok((!reason.is_empty()).then_some(reason))
    }
}
