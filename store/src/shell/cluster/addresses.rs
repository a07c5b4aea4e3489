//! Resolves the addresses of other stores and connects to them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use quorate_consensus::shell::AddressResolver;
use quorate_proto::NodeId;
use quorate_proto::tls::Dialer;

use crate::core::state::cluster_cache::ClusterCache;

/// The addresses of the other stores, and the dialer that connects to them.
pub(crate) struct AddressBook {
    pub(crate) cluster: ClusterCache,
    dialer: Dialer,
    /// True while a placement leader responds on the open heartbeat stream.
    pub(crate) placement_connected: AtomicBool,
    /// The addresses of the placement members to which the last direct call failed.
    pub(crate) unreachable_members: Mutex<BTreeSet<String>>,
}

impl AddressBook {
    pub(crate) fn new(cluster: ClusterCache, dialer: Dialer) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            dialer,
            placement_connected: AtomicBool::new(false),
            unreachable_members: Mutex::default(),
        })
    }
}

impl AddressResolver for AddressBook {
    fn dialer(&self) -> Dialer {
        self.dialer.clone()
    }

    fn is_fenced(&self, node: NodeId) -> bool {
        self.cluster.is_fenced(node)
    }

    fn address(&self, node: NodeId) -> Option<String> {
        self.cluster.address(node)
    }
}
