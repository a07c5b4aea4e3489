//! Resolves the addresses of other stores and connects to them.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use quorate_consensus::node::Addresses;
use quorate_proto::NodeId;
use quorate_proto::tls::Dialer;

use crate::core::known::KnownCluster;

/// The addresses of the other stores, and the dialer that connects to them.
pub(crate) struct AddressBook {
    pub(crate) known: KnownCluster,
    dialer: Dialer,
    /// True while a placement leader responds on the open heartbeat stream.
    pub(crate) is_told: AtomicBool,
}

impl AddressBook {
    pub(crate) fn new(known: KnownCluster, dialer: Dialer) -> Arc<Self> {
        Arc::new(Self { known, dialer, is_told: AtomicBool::new(false) })
    }
}

impl Addresses for AddressBook {
    fn dialer(&self) -> Dialer {
        self.dialer.clone()
    }

    fn is_fenced(&self, node: NodeId) -> bool {
        self.known.is_fenced(node)
    }

    fn address(&self, node: NodeId) -> Option<String> {
        self.known.address(node)
    }
}
