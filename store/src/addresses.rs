//! How the other stores are reached.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use quorate_consensus::node::Addresses;
use quorate_proto::NodeId;
use quorate_proto::tls::Dialer;

use crate::core::known::KnownCluster;

/// Where they are, and what connects to them.
pub(crate) struct AddressBook {
    pub(crate) known: KnownCluster,
    dialer: Dialer,
    /// A leader of placement answers on the stream that is open.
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
