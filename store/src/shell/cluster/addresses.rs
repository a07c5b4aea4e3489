//! Resolves the addresses of other stores and connects to them.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use quorate_consensus::shell::AddressResolver;
use quorate_engine::EngineError;
use quorate_proto::identity::Recipient;
use quorate_proto::tls::Dialer;
use quorate_proto::{NodeId, StoreId};

use crate::core::state::cluster_cache::ClusterCache;
use crate::shell::process::identity::StoreIdentity;

/// The addresses of the other stores, and the dialer that connects to them.
pub(crate) struct AddressBook {
    pub(crate) cluster: ClusterCache,
    dialer: Dialer,
    own: OnceLock<Recipient>,
    /// True while a placement leader responds on the open heartbeat stream, or to the polls of a store
    /// that waits for the floor.
    pub(crate) placement_connected: AtomicBool,
    /// The addresses of the placement members to which the last direct call failed.
    pub(crate) unreachable_members: Mutex<BTreeSet<String>>,
}

impl AddressBook {
    pub(crate) fn new(cluster: ClusterCache, dialer: Dialer) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            dialer,
            own: OnceLock::new(),
            placement_connected: AtomicBool::new(false),
            unreachable_members: Mutex::default(),
        })
    }

    /// Records this store's ids, if placement has assigned them.
    pub(super) fn identify(&self, identity: &StoreIdentity) {
        if identity.store.0 != 0 {
            self.own.get_or_init(|| Recipient::store(identity.cluster_id, identity.store));
        }
    }

    /// Returns this store as the recipient of calls.
    pub(crate) fn own(&self) -> Recipient {
        self.own.get().copied().unwrap_or(Recipient::store(0, StoreId(0)))
    }

    /// Returns another store of this cluster as the recipient of calls.
    pub(crate) fn recipient(&self, store: StoreId) -> Recipient {
        Recipient::store(self.own().cluster_id, store)
    }
}

impl AddressResolver for AddressBook {
    fn dialer(&self) -> Dialer {
        self.dialer.clone()
    }

    fn cluster_version(&self) -> u32 {
        self.cluster.required_version()
    }

    fn require_version(&self, version: u32) -> Result<(), EngineError> {
        self.cluster.require_version(version)
    }

    fn is_fenced(&self, node: NodeId) -> bool {
        self.cluster.is_fenced(node)
    }

    fn address(&self, node: NodeId) -> Option<String> {
        self.cluster.address(node)
    }
}
