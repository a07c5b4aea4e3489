//! The calls that read and fork the cluster's history of timestamps, and that record diverged
//! replicas. They are not a stable API.

use quorate_proto::Tso;
use quorate_proto::wire::placement::conditions_client::ConditionsClient;
use quorate_proto::wire::placement::history_client::HistoryClient;
use quorate_proto::wire::placement::{CheckFinding, ForkRequest, HistoryRequest, HistoryResponse};

use super::PlacementClient;
use crate::base::error::Result;

impl PlacementClient {
    /// Returns the part of the history that covers `since` and all later timestamps.
    ///
    /// # Errors
    /// As [`Self::join`].
    #[doc(hidden)]
    pub async fn history(&self, since: Tso) -> Result<HistoryResponse> {
        let request =
            HistoryRequest { cluster_id: self.cluster_id(), since_ms: since.physical_ms() };
        let call = |channel| async move { HistoryClient::new(channel).get(request).await };
        self.core.call("history", self.deadline(), call).await
    }

    /// Invalidates all earlier positions. Only a cluster node may call this.
    ///
    /// # Errors
    /// As [`Self::join`].
    #[doc(hidden)]
    pub async fn fork_history(&self) -> Result<()> {
        let request = ForkRequest { cluster_id: self.cluster_id(), is_member: false };
        let call = |channel| async move { HistoryClient::new(channel).fork(request).await };
        self.core.call("fork_history", self.deadline(), call).await.map(drop)
    }

    /// Records the result of a consistency check, and returns whether its keys are disputed. Only a
    /// cluster node may call this.
    ///
    /// # Errors
    /// As [`Self::join`].
    #[doc(hidden)]
    pub async fn record_check(&self, finding: CheckFinding) -> Result<bool> {
        let call = |channel| {
            let request = CheckFinding { cluster_id: self.cluster_id(), ..finding.clone() };
            async move { ConditionsClient::new(channel).record_check(request).await }
        };
        Ok(self.core.call("record_check", self.deadline(), call).await?.is_disputed)
    }
}
