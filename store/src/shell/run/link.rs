//! The parts of a store that the rest of its process can use, if that process is a node.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};

use quorate_client::PlacementClient;
use quorate_proto::StoreId;
use quorate_server::forward::ForwardingPolicy;
use quorate_server::security::Security;
use quorate_server::status::StatusPages;

/// A link to a store that has bound its addresses and locked its data directory.
#[derive(Clone)]
pub struct StoreLink {
    /// The store's certificates and its copy of the roles.
    pub security: Arc<Security>,
    /// Relays calls to any store of the cluster, including this one.
    pub forwarding: Arc<dyn ForwardingPolicy>,
    /// The store's status pages. A node's store is ready only if its placement member is.
    pub pages: Weak<dyn StatusPages>,
    /// Whether the data directory had no store id when it was opened.
    pub is_new: bool,
    /// The cluster that the data directory belonged to when it was opened, or 0.
    pub cluster_id: u64,
    /// The store does not contact placement while this is locked. Lock it in `on_open`.
    pub start_gate: Arc<tokio::sync::Mutex<()>>,
    /// While this is set, a starting store reports that it waits for `quorate init`.
    pub awaits_cluster: Arc<AtomicBool>,
    /// The store's id and placement client. Set once the store serves and has found placement.
    pub joined: Arc<OnceLock<(StoreId, PlacementClient)>>,
}
