//! Reports a node to placement, and publishes the orders in the responses.

use std::sync::Arc;
use std::time::Duration;

use quorate_commands::output;
use quorate_proto::wire::placement::NodeReport;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::context::NodeContext;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for polling whether the store has joined.
const JOIN_POLL: Duration = Duration::from_millis(50);

/// Reports until placement responds that the node has been removed.
pub(super) async fn until_removed(node: &Arc<NodeContext>) {
    let (store, placement) = loop {
        match node.store.joined.get() {
            Some(joined) => break joined,
            None => sleep(JOIN_POLL).await,
        }
    };
    let (address, mut is_failing) = (node.address(), false);
    loop {
        // This is one of the store's network threads, which must not wait for the disk.
        let shared = Arc::clone(node);
        let has_member = spawn_blocking(move || shared.dir.has_member()).await.unwrap_or(true);
        let report = NodeReport { store_id: store.get(), address: address.to_owned(), has_member };
        match placement.report_node(report).await {
            Ok(orders) if orders.removed => {
                return tracing::info!("this node was removed; its data directory can be deleted");
            }
            Ok(orders) => {
                is_failing = false;
                if node.orders.send_replace(Some(orders)).is_none() {
                    let scheme = if node.member.tls.ca.is_empty() { "http" } else { "https" };
                    let message = format!(
                        "serving as {store}; see `quorate status --placement {address}` or \
                         {scheme}://{}/console/\n",
                        node.addresses.console
                    );
                    // A closed or blocked stdout must not stop the node.
                    spawn_blocking(move || output::emit(&message));
                }
            }
            Err(error) => {
                if !std::mem::replace(&mut is_failing, true) {
                    tracing::warn!(%error, "cannot report this node to placement; retrying");
                }
            }
        }
        sleep(REPORT_INTERVAL).await;
    }
}
