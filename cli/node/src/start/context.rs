//! The state that the parts of a running node share.

use std::sync::Arc;

use quorate_client::PlacementClient;
use quorate_commands::settings::dynamic::RunningSettings;
use quorate_commands::settings::node_addresses::NodeAddresses;
use quorate_placement::PlacementConfig;
use quorate_proto::wire::placement::NodeOrders;
use quorate_store::StoreLink;
use tokio::sync::watch;

use super::directory::NodeDir;

/// A running node.
pub(super) struct NodeContext {
    /// A random number, by which the node recognizes a check that has come back to it.
    pub(super) id: u64,
    pub(super) addresses: NodeAddresses,
    pub(super) dir: NodeDir,
    /// The configuration of the placement member, without `join`.
    pub(super) member: PlacementConfig,
    pub(super) settings: Arc<RunningSettings>,
    pub(super) store: StoreLink,
    /// Placement's response to the latest report that it accepted.
    pub(super) orders: watch::Sender<Option<NodeOrders>>,
}

impl NodeContext {
    /// Returns the `HOST:PORT` that identifies this node to users.
    pub(super) fn address(&self) -> &str {
        &self.addresses.node.advertise
    }

    /// Returns the store's placement client, once placement has accepted a report. The cluster is
    /// then recent enough to authorize relayed calls.
    pub(super) fn placement(&self) -> Option<&PlacementClient> {
        let (_, client) = self.store.joined.get()?;
        self.orders.borrow().is_some().then_some(client)
    }

    /// Returns true if nothing indicates that this node has ever belonged to a cluster.
    pub(super) fn is_new(&self) -> bool {
        self.dir.state().may_found(!self.store.is_new || self.store.joined.get().is_some())
    }

    /// Returns true if this node runs a placement member that founds a cluster.
    pub(super) fn is_founding(&self) -> bool {
        self.dir.state().is_founding(!self.store.is_new)
    }
}
