//! Forwarding of clients' calls from a follower to the leader.
//!
//! TiKV's clients request forwarding in gRPC metadata if they cannot reach the leader, or to spread
//! their connections. The follower authorizes the caller and then relays the HTTP/2 stream without
//! decoding it. The target is the leader as the follower knows it; a forwarded call is never
//! forwarded again.
//!
//! Each client connection gets a connection of its own to the leader, so state that the leader
//! keeps per connection is never shared between clients. At most [`MAX_UPSTREAMS`] exist at a time;
//! further clients are refused with `UNAVAILABLE`.

use std::convert::Infallible;
use std::future::{poll_fn, ready};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{BoxFuture, Either, FutureExt as _};
use parking_lot::Mutex;
use quorate_proto::access::{Requirement, rpc_requirement};
use quorate_proto::tls::endpoint;
use quorate_server::listen::Caller;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::service::Routes;
use tonic::transport::Channel;

use super::context::ServiceContext;
use super::server::shutdown_signal;

/// Metadata with the URL of the member that the client believes to be the leader.
const FORWARDED_HOST: &str = "pd-forwarded-host";
/// Metadata that allows a follower to serve a lookup. Our followers have no current region map, so
/// they forward it.
const FOLLOWER_HANDLE: &str = "pd-allow-follower-handle";
/// Metadata that marks a call as forwarded.
const FORWARDED: &str = "quorate-forwarded";
/// Maximum number of connections to the leader. They must fit into the file descriptors that a
/// process reserves for its own use.
const MAX_UPSTREAMS: usize = 256;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// Forwards the calls that request it, and passes the others to this member's services. Callers
/// must have been authorized.
#[derive(Clone)]
pub(super) struct Forwarder {
    routes: Routes,
    service_context: Arc<ServiceContext>,
    permits: Arc<Semaphore>,
}

/// The connection to the leader that belongs to one client connection.
pub(super) struct Upstream {
    pub(super) channel: Channel,
    address: String,
    _permit: OwnedSemaphorePermit,
}

/// Holds the [`Upstream`] of a client connection.
type UpstreamSlot = Arc<Mutex<Option<Arc<Upstream>>>>;

/// How a call is forwarded.
enum Mode {
    /// Relayed unchanged: the permission that the RPC requires is the only authorization check.
    Relay(Requirement),
    /// Forwarded by its service, which first checks the message against the caller's role.
    ByService,
}

/// Returns how a call is forwarded, or `None` if it never is. The leader sees the follower's
/// permissions, not the caller's, so a call whose handler makes its own authorization check must
/// not use [`Mode::Relay`].
fn mode(path: &str) -> Option<Mode> {
    match path.strip_prefix("/pdpb.PD/")? {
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
        | "AdvanceTxnSafePoint"
        | "AdvanceGCSafePoint" => rpc_requirement(path).map(Mode::Relay),
        "UpdateServiceGCSafePoint" => Some(Mode::ByService),
        _ => None,
    }
}

impl Forwarder {
    pub(super) fn new(routes: Routes, service_context: &Arc<ServiceContext>) -> Self {
        let permits = Arc::new(Semaphore::new(MAX_UPSTREAMS));
        Self { routes, service_context: Arc::clone(service_context), permits }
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
        if !is_wanted || headers.contains_key(FORWARDED) {
            return None;
        }
        self.service_context
            .with_driver(|driver, state, _| driver.forwarding_target(requested_leader, state))
    }

    /// Returns the caller's connection to `address`, replacing one to a former leader.
    fn upstream(&self, caller: &Caller, address: String) -> Result<Arc<Upstream>, Status> {
        let slot: UpstreamSlot = caller.attachment();
        let mut slot = slot.lock();
        slot.take_if(|upstream| upstream.address != address);
        if let Some(upstream) = &*slot {
            return Ok(Arc::clone(upstream));
        }
        let permit = Arc::clone(&self.permits).try_acquire_owned().map_err(|_| {
            Status::unavailable(format!(
                "not leader: this member already forwards for {MAX_UPSTREAMS} connections; \
                 connect to {address}"
            ))
        })?;
        let endpoint = endpoint(&address)
            .map_err(|error| unreachable_leader(&address, &error))?
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(PING_INTERVAL);
        let channel = self.service_context.security.dialer().connect_lazy(&endpoint);
        Ok(Arc::clone(slot.insert(Arc::new(Upstream { channel, address, _permit: permit }))))
    }

    /// Relays the request to the leader and returns its response.
    fn relay(
        &self,
        request: Request<Body>,
        caller: Caller,
        requirement: Requirement,
        upstream: Arc<Upstream>,
    ) -> impl Future<Output = Response<Body>> + Send + use<> {
        let (mut head, body) = request.into_parts();
        head.extensions.clear();
        head.headers.remove(FORWARDED_HOST);
        head.headers.insert(FORWARDED, HeaderValue::from_static("1"));
        // End the stream when this member stops, or at the next frame after the caller's role is
        // revoked.
        let data = axum::body::Body::new(body)
            .into_data_stream()
            .take_while(move |_| ready(caller.permissions().check(requirement).is_ok()))
            .take_until(shutdown_signal(&self.service_context));
        let request = Request::from_parts(head, Body::new(axum::body::Body::from_stream(data)));
        async move {
            let mut channel = upstream.channel.clone();
            let response = async {
                poll_fn(|context| channel.poll_ready(context)).await?;
                channel.call(request).await
            };
            let failed = |error| unreachable_leader(&upstream.address, &error).into_http();
            response.await.unwrap_or_else(failed)
        }
    }
}

impl Service<Request<Body>> for Forwarder {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<
        <Routes as Service<Request<Body>>>::Future,
        BoxFuture<'static, Result<Self::Response, Infallible>>,
    >;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<Request<Body>>::poll_ready(&mut self.routes, context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let forwarded = mode(request.uri().path()).and_then(|mode| {
            let address = self.target(&request)?;
            Some((mode, address, Caller::of(request.extensions()).ok()?.clone()))
        });
        let Some((mode, address, caller)) = forwarded else {
            return Either::Left(self.routes.call(request));
        };
        match (self.upstream(&caller, address), mode) {
            (Err(status), _) => Either::Right(ready(Ok(status.into_http())).boxed()),
            (Ok(upstream), Mode::Relay(requirement)) => {
                Either::Right(self.relay(request, caller, requirement, upstream).map(Ok).boxed())
            }
            (Ok(upstream), Mode::ByService) => {
                request.extensions_mut().insert(upstream);
                Either::Left(self.routes.call(request))
            }
        }
    }
}

fn unreachable_leader(address: &str, error: &tonic::transport::Error) -> Status {
    Status::unavailable(format!("not leader, and forwarding to {address} failed: {error}"))
}
