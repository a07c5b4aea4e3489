//! The call by which a node learns whether to run a placement member. It is not a stable API.

use quorate_wire::placement::nodes_client::NodesClient;
use quorate_wire::placement::{NodeOrders, NodeReport};

use super::PlacementClient;
use super::history::empty_if_older;
use crate::base::error::Result;

impl PlacementClient {
    /// Reports a node to placement. A leader of a release without nodes gives no orders.
    ///
    /// # Errors
    /// As [`Self::join`].
    #[doc(hidden)]
    pub async fn report_node(&self, report: NodeReport) -> Result<NodeOrders> {
        let call = |channel| {
            let report = report.clone();
            async move { NodesClient::new(channel).report(report).await.or_else(empty_if_older) }
        };
        self.core.call("report_node", self.deadline(), call).await
    }
}
