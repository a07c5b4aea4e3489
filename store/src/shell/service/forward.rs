//! Decides which calls a store [relays](quorate_server::forward) to another store.

use std::sync::Arc;

use quorate_proto::forwarding::FORWARD_TO;
use quorate_server::forward::{
    ForwardingPolicy, TIKV_FORWARDED_HOST, Upstream, Upstreams, take_target,
};
use quorate_server::identity::check_recipient;
use quorate_server::listen::Caller;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Request;

use crate::shell::cluster::addresses::AddressBook;

/// The store opens at most `limits.connections` divided by this many relay connections.
const RELAY_LIMIT_DIVISOR: usize = 4;

/// Relays calls to the stores that are registered with placement.
pub(crate) struct StoreForwarding {
    own_address: String,
    addresses: Arc<AddressBook>,
    upstreams: Upstreams,
}

impl StoreForwarding {
    /// Creates the policy of the store at `own_address`, whose connection limit is `connections`.
    pub(crate) fn new(
        own_address: String,
        addresses: Arc<AddressBook>,
        connections: usize,
    ) -> Self {
        let at_limit = Status::resource_exhausted(
            "too many forwarded connections: the limit is a quarter of this store's `limits.connections`",
        );
        let upstreams = Upstreams::new(connections.div_ceil(RELAY_LIMIT_DIVISOR), at_limit);
        Self { own_address, addresses, upstreams }
    }

    /// Checks that a call which is not relayed is meant for this store.
    fn check_recipient(&self, request: &Request<Body>) -> Result<(), Status> {
        let (own, cluster) = (self.addresses.own(), &self.addresses.cluster);
        check_recipient(request, own, &self.own_address, |name| {
            cluster.store_at(name).is_some_and(|store| store.0 != own.id)
                || cluster.placement().iter().any(|member| member == name)
        })
    }
}

impl ForwardingPolicy for StoreForwarding {
    fn upstream(&self, request: &mut Request<Body>) -> Result<Option<Arc<Upstream>>, Status> {
        // TiKV relays only this service, so its clients' health checks are served here.
        let tikv_target = take_target(request, TIKV_FORWARDED_HOST, &self.own_address)
            .filter(|_| request.uri().path().starts_with("/tikvpb.Tikv/"));
        let own_target = take_target(request, FORWARD_TO, &self.own_address);
        let Some(target) = own_target.or(tikv_target) else {
            return self.check_recipient(request).map(|()| None);
        };
        let cluster = &self.addresses.cluster;
        let store = cluster.store_at(&target).and_then(|node| Some((node, cluster.address(node)?)));
        let Some((node, address)) = store else {
            return Err(Status::failed_precondition(format!(
                "cannot forward: {target:?} is not the address of a store of this cluster"
            )));
        };
        self.upstreams.get(Caller::of(request.extensions())?, node.0, address).map(Some)
    }
}
