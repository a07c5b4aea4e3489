//! The calls by which nodes join, report and drain. They are not a stable API.

use quorate_proto::wire::placement::admin_client::AdminClient;
use quorate_proto::wire::placement::nodes_client::NodesClient;
use quorate_proto::wire::placement::{
    CorrectRulesRequest, DrainStoreRequest, NodeOrders, NodeReport, ReachRequest, RuleWarning,
};

use super::PlacementClient;
use crate::base::error::Result;

impl PlacementClient {
    /// Reports a node to placement.
    ///
    /// # Errors
    /// As [`Self::join`].
    #[doc(hidden)]
    pub async fn report_node(&self, report: NodeReport) -> Result<NodeOrders> {
        let call = |channel| {
            let report = report.clone();
            async move { NodesClient::new(channel).report(report).await }
        };
        self.core.call("report_node", self.deadline(), call).await
    }

    /// Returns why placement's leader cannot reach a node, if it cannot.
    ///
    /// # Errors
    /// As [`Self::join`].
    #[doc(hidden)]
    pub async fn reach_node(&self, request: ReachRequest) -> Result<Option<String>> {
        let call = |channel| {
            let request = request.clone();
            async move { NodesClient::new(channel).reach(request).await }
        };
        // The leader waits for the node for longer than an ordinary attempt may take.
        let (timeout, deadline) = (self.core.options().deadline, self.deadline());
        let error = self.core.call_with_timeout("reach_node", timeout, deadline, call).await?.error;
        Ok((!error.is_empty()).then_some(error))
    }

    /// Keeps all leaders off a store, or lets it lead again. Does not wait for the transfers.
    ///
    /// # Errors
    /// As [`Self::remove_store`].
    #[doc(hidden)]
    pub async fn drain_store(&self, request: DrainStoreRequest) -> Result<()> {
        let call =
            |channel, request| async move { AdminClient::new(channel).drain_store(request).await };
        self.change("drain_store", request, call).await.map(drop)
    }

    /// Extends the placement rules that miss transactional keys to those keys, and returns the
    /// warnings that this ends. Does not wait for the replicas to move.
    ///
    /// # Errors
    /// As [`Self::change_settings`].
    #[doc(hidden)]
    pub async fn correct_rules(&self) -> Result<Vec<RuleWarning>> {
        let call = |channel, request| async move {
            AdminClient::new(channel).correct_rules(request).await
        };
        Ok(self.change("correct_rules", CorrectRulesRequest {}, call).await?.corrected)
    }
}
