//! Decides which calls a member [relays](quorate_server::forward) to another member or a store.
//!
//! Quorate's own callers name the target, which must belong to this cluster, and may send any call.
//! TiKV's clients request forwarding if they cannot reach the leader, or to spread their
//! connections. Their target is the leader as this member knows it.

use std::sync::Arc;

use futures::StreamExt as _;
use quorate_proto::access::{Requirement, rpc_requirement};
use quorate_proto::forwarding::{FORWARD_TO, FORWARDED};
use quorate_proto::version::FLOOR_VERSION;
use quorate_server::forward::{ForwardingPolicy, Upstream, Upstreams, take_target};
use quorate_server::listen::Caller;
use quorate_server::security::require;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Request;

use super::context::ServiceContext;
use super::server::shutdown_signal;
use crate::core::cluster::stores::PersistedStoreState;

/// Metadata with the URL of the member that the client believes to be the leader.
const FORWARDED_HOST: &str = "pd-forwarded-host";
/// Metadata that allows a follower to serve a lookup. Our followers have no current region map, so
/// they forward it.
const FOLLOWER_HANDLE: &str = "pd-allow-follower-handle";
/// Maximum number of relay connections. They must fit into the file descriptors that a
/// process reserves for its own use.
const MAX_UPSTREAMS: usize = 256;
/// The slot of a client's connection to whichever member leads. No member has this id.
const LEADER_SLOT: u64 = 0;
/// Distinguishes the slot of a store from that of a member with the same id.
const STORE_SLOT: u64 = 1 << 63;

/// Relays calls to the other members and to stores.
pub(super) struct MemberForwarding {
    service_context: Arc<ServiceContext>,
    upstreams: Upstreams,
}

/// Returns whether a follower forwards this call of a TiKV client.
fn is_forwardable(path: &str) -> bool {
    matches!(
        path.strip_prefix("/pdpb.PD/"),
        Some(
            "Tso"
                | "GetMinTS"
                | "GetRegion"
                | "GetPrevRegion"
                | "GetRegionByID"
                | "QueryRegion"
                | "ScanRegions"
                | "BatchScanRegions"
                | "GetStore"
                | "GetAllStores"
                | "SplitRegions"
                | "SplitAndScatterRegions"
                | "ScatterRegion"
                | "GetOperator"
                | "GetGCSafePoint"
                | "GetGCState"
                | "UpdateGCSafePoint"
                | "UpdateServiceGCSafePoint"
                | "AdvanceTxnSafePoint"
                | "AdvanceGCSafePoint"
        )
    )
}

impl MemberForwarding {
    pub(super) fn new(service_context: &Arc<ServiceContext>) -> Self {
        let at_limit = Status::unavailable(format!(
            "not leader: this member already forwards for {MAX_UPSTREAMS} connections; connect to \
             the leader"
        ));
        let upstreams = Upstreams::new(MAX_UPSTREAMS, at_limit);
        Self { service_context: Arc::clone(service_context), upstreams }
    }

    /// Returns the leader's address if the request is to be forwarded.
    fn target(&self, request: &Request<Body>) -> Option<String> {
        let headers = request.headers();
        let requested_leader =
            headers.get(FORWARDED_HOST).and_then(|url| url.to_str().ok()).unwrap_or("");
        // The Go client opens `QueryRegion` streams to followers without any metadata.
        let is_wanted = !requested_leader.is_empty()
            || headers.contains_key(FOLLOWER_HANDLE)
            || request.uri().path() == "/pdpb.PD/QueryRegion";
        // The leader does not forward, so it need not wait here for a long step of its driver.
        if !is_wanted || headers.contains_key(FORWARDED) || self.service_context.issuer.is_serving()
        {
            return None;
        }
        self.service_context
            .with_driver(|driver, state, _| driver.forwarding_target(requested_leader, state))
    }

    /// Returns the slot of the member or store at `address`, if calls may be relayed to it.
    fn slot_of(&self, address: &str) -> Result<u64, Status> {
        let state = self.service_context.state.read();
        // Until then the target may run a release that would authorize the relay, not the caller.
        if state.cluster().is_none_or(|cluster| cluster.version < FLOOR_VERSION) {
            return Err(Status::failed_precondition("cannot forward: this member is starting"));
        }
        let member = self.service_context.local.members(&state).find(|it| it.address == address);
        let store = || {
            let mut stores = state.stores().values().filter(|it| it.address == address);
            let store = stores.find(|it| it.persisted_state != PersistedStoreState::Left)?;
            Some(STORE_SLOT | store.id.0)
        };
        member.map(|member| member.id.0).or_else(store).ok_or_else(|| {
            Status::failed_precondition(format!(
                "cannot forward: {address:?} is not the address of a placement member or a store"
            ))
        })
    }
}

impl ForwardingPolicy for MemberForwarding {
    fn upstream(&self, request: &mut Request<Body>) -> Result<Option<Arc<Upstream>>, Status> {
        let named = take_target(request, FORWARD_TO, &self.service_context.local.me.address);
        let (slot, address) = if let Some(address) = named {
            (self.slot_of(&address)?, address)
        } else if is_forwardable(request.uri().path())
            && let Some(leader) = self.target(request)
        {
            (LEADER_SLOT, leader)
        } else {
            return super::identity::check(request, &self.service_context).map(|()| None);
        };
        let caller = Caller::of(request.extensions())?.clone();
        let upstream = self.upstreams.get(&caller, slot, address)?;
        request.headers_mut().remove(FORWARDED_HOST);
        // End the stream when this member stops, and refuse the next frame after the caller's role
        // is revoked.
        let requirement = rpc_requirement(request.uri().path()).unwrap_or(Requirement::Node);
        let data = axum::body::Body::new(std::mem::take(request.body_mut()))
            .into_data_stream()
            .map(move |data| require(&caller, requirement).map_err(axum::Error::new).and(data))
            .take_until(shutdown_signal(&self.service_context));
        *request.body_mut() = Body::new(axum::body::Body::from_stream(data));
        Ok(Some(upstream))
    }
}
