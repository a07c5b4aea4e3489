//! The query for the number of failures that the cluster currently tolerates.

use quorate_proto::wire::placement::resilience_client::ResilienceClient;
use quorate_proto::wire::placement::{ResilienceRequest, ResilienceResponse};

use super::PlacementClient;
use super::calls::DECODE_BYTES;
use crate::Result;

impl PlacementClient {
    /// Returns the cluster status, the number of store failures that the least resilient region
    /// tolerates, and the stores without which some region would lose its quorum.
    ///
    /// # Errors
    /// As [`Self::join`]. [`Error::Refused`](crate::Error::Refused) if the placement leader runs a
    /// release without this call.
    pub async fn resilience(&self) -> Result<ResilienceResponse> {
        let call = |channel| async move {
            let mut client = ResilienceClient::new(channel).max_decoding_message_size(DECODE_BYTES);
            client.measure(ResilienceRequest {}).await
        };
        self.core.call("status", self.deadline(), call).await
    }
}
