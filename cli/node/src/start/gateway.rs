//! The server at the address of a node without a placement seat, so that clients, joining processes
//! and browsers can use any node.
//!
//! It relays PD's protocol to the placement leader, and redirects Quorate's own calls there as a
//! follower would. It never responds in the name of a member, because other members may still have
//! this address on record for one.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_client::PlacementClient;
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_placement::core::driver::{PlacementRefusal, RefusalKind};
use quorate_placement::core::replicated::command::PlacementMember;
use quorate_placement::pd_http;
use quorate_proto::access::Principal;
use quorate_proto::forwarding::{FORWARD_TO, FORWARDED};
use quorate_proto::identity::Recipient;
use quorate_proto::metadata::KNOWN_MEMBERS;
use quorate_proto::wire::placement::node_init_server::NodeInitServer;
use quorate_proto::{NodeId, Role};
use quorate_server::forward::{Forwarding, ForwardingPolicy, Upstream, Upstreams};
use quorate_server::identity::check_recipient;
use quorate_server::listen::{self, Caller, Incoming, ListenerLimits};
use quorate_server::metrics::Exposition;
use quorate_server::security::{Authorized, authorize_page};
use quorate_server::status::{ProcessHealth, StatusPages, serve_pages};
use serde_json::{Value, json};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response, StatusCode, Version, header};
use tonic::service::Routes;

use super::context::NodeContext;
use super::init::InitService;
use crate::console::console;

/// The memory that one caller's large requests may take at once.
const SHARE_BYTES: usize = 64 << 20;
/// The time for the response to `quorate init` to leave. The command retries if it is lost.
const INIT_RESPONSE_TIME: Duration = Duration::from_millis(100);

/// Serves until `quorate init` has told the node to found a cluster.
///
/// # Errors
/// A port cannot be used.
pub(super) async fn serve_until_init(node: &Arc<NodeContext>) -> CliResult {
    let (config, security) = (&node.member, &node.store.security);
    let (listener, _) = listen::bind("listen", &config.listen).map_err(failure)?;
    let (status_listener, _) =
        listen::bind("status_address", &config.status_address).map_err(failure)?;
    // Each client may need a second connection, to the leader.
    let connections = config.limits.connections.div_ceil(2);
    let incoming = Incoming::new(listener, ListenerLimits::for_grpc(connections), security)
        .map_err(failure)?;
    let at_limit = Status::unavailable("not leader, and this node relays too many connections");
    let upstreams = Upstreams::new(connections, at_limit);
    let gateway = Arc::new(Gateway { node: Arc::clone(node), upstreams });
    let (init, health) = (Arc::new(InitService::new(node)), ProcessHealth::serving(&[]).await);
    let routes =
        Routes::new(NodeInitServer::from_arc(Arc::clone(&init))).add_service(health.server());
    let routes = Authorized::new(Forwarding::new(routes.prepare(), gateway.clone()), SHARE_BYTES);
    let server = listen::grpc_server(config.limits.streams_per_connection)
        .accept_http1(true)
        .serve_with_incoming(Dispatcher { routes, gateway: Arc::clone(&gateway) }, incoming);
    let error = tokio::select! {
        ended = server => ended.err().map(failure),
        ended = serve_pages(status_listener, gateway, security, pending()) => ended.err().map(failure),
        () = init.accepted.notified() => {
            tokio::time::sleep(INIT_RESPONSE_TIME).await;
            return Ok(());
        }
    };
    Err(error.unwrap_or_else(|| failure("the server exited unexpectedly")))
}

fn failure(error: impl std::fmt::Display) -> CliFailure {
    CliFailure::error(format!("cannot serve this node's address: {error}"))
}

struct Gateway {
    node: Arc<NodeContext>,
    upstreams: Upstreams,
}

impl Gateway {
    fn placement(&self) -> Result<&PlacementClient, String> {
        self.node.placement().ok_or_else(|| match self.node.is_new() {
            true => "this node waits for a cluster; `quorate init` founds a new one, unless \
                     another node in --join has one. If one has, check that --join names each \
                     node's first port; if that cluster has lost its majority for good, see \
                     `quorate recover placement --help`"
                .to_owned(),
            false => "this node has not reached the placement leader yet".to_owned(),
        })
    }

    fn leader(&self) -> Option<String> {
        self.node.placement()?.leader_address().filter(|leader| leader != self.node.address())
    }

    /// Redirects a request for PD's region count to the leader, as a follower does.
    fn redirect(&self, request: &Request<Body>) -> Option<Response<Body>> {
        let path = Some(request.uri().path()).filter(|path| *path == "/pd/api/v1/regions")?;
        let caller = Caller::of(request.extensions()).ok()?;
        authorize_page(caller, path).ok()?;
        let scheme = if *caller.principal() == Principal::Plain { "http" } else { "https" };
        Response::builder()
            .status(StatusCode::TEMPORARY_REDIRECT)
            .header(header::LOCATION, format!("{scheme}://{}{path}", self.leader()?))
            .body(Body::empty())
            .ok()
    }

    /// Rejects a call that a stale name or address has led here instead of to a member.
    fn check_recipient(&self, request: &Request<Body>) -> Result<(), Status> {
        let placement = self.node.placement();
        let own = Recipient::gateway(placement.map_or(0, PlacementClient::cluster_id));
        check_recipient(request, own, self.node.address(), |name| {
            placement.is_some_and(|it| it.known_members().iter().any(|member| member == name))
        })
    }

    fn not_leader(&self) -> Status {
        let reason = self.placement().err();
        let reason = reason.as_deref().unwrap_or("this node has no placement seat");
        let mut refusal =
            PlacementRefusal::new(RefusalKind::Unavailable, format!("not leader: {reason}"));
        refusal.leader = self.leader();
        let mut status = Status::from(refusal);
        if let Ok(members) = self.node.dir.state().members().join(",").parse() {
            status.metadata_mut().insert(KNOWN_MEMBERS, members);
        }
        status
    }
}

impl ForwardingPolicy for Gateway {
    fn upstream(&self, request: &mut Request<Body>) -> Result<Option<Arc<Upstream>>, Status> {
        let target = request.headers().get(FORWARD_TO).filter(|it| *it != self.node.address());
        let (slot, address) = if let Some(target) = target {
            let members = self.node.placement().ok_or_else(|| self.not_leader())?.known_members();
            // Stores use their ids as slots, so count down from the other end.
            let mut slots = (0..=u64::MAX).rev().zip(members);
            match slots.find(|(_, member)| target == member.as_str()) {
                Some(member) => member,
                None => return self.node.store.forwarding.upstream(request),
            }
        } else {
            self.check_recipient(request)?;
            let service = request.uri().path().split('/').nth(1).unwrap_or_default();
            match service {
                "quorate.placement.NodeInit" | "grpc.health.v1.Health" => return Ok(None),
                // `UNIMPLEMENTED` tells the callers that no member is here.
                "quorate.peer.Peer" | "quorate.placement.Founding" => return Ok(None),
                _ if service.starts_with("quorate.") => return Err(self.not_leader()),
                _ if request.headers().contains_key(FORWARDED) => return Err(self.not_leader()),
                _ => (0, self.leader().ok_or_else(|| self.not_leader())?),
            }
        };
        request.headers_mut().remove(FORWARD_TO);
        self.upstreams.get(Caller::of(request.extensions())?, slot, address).map(Some)
    }
}

impl StatusPages for Gateway {
    fn health(&self, _regions: bool) -> Value {
        json!({
            "address": self.node.address(),
            "cluster_id": self.node.placement().map_or(0, PlacementClient::cluster_id),
            "role": "no seat",
            "leader": self.leader().map(|address| json!({ "address": address })),
        })
    }

    fn ready(&self) -> Result<(), String> {
        self.placement().map(drop)
    }

    fn metrics(&self, _page: &mut Exposition) {}

    fn routes(&self) -> axum::Router {
        // The console needs only a name to show and an address at which to find the leader.
        let (name, address) = (self.node.address().to_owned(), self.node.address().to_owned());
        let host = PlacementMember { id: NodeId(0), name, address, role: Role::Learner };
        console(&host, self.node.store.security.dialer())
    }
}

/// Separates PD's HTTP pages from gRPC calls.
#[derive(Clone)]
struct Dispatcher {
    routes: Authorized<Forwarding<Routes>>,
    gateway: Arc<Gateway>,
}

impl Service<Request<Body>> for Dispatcher {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<Request<Body>>::poll_ready(&mut self.routes, context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if pd_http::is_page(&request)
            && let Ok(caller) = Caller::of(request.extensions()).cloned()
        {
            let (gateway, uri) = (Arc::clone(&self.gateway), request.uri().clone());
            let status = async move {
                gateway.placement()?.status().await.map_err(|error| error.to_string())
            };
            return Box::pin(async move { Ok(pd_http::page(&caller, &uri, status).await) });
        }
        if let Some(redirect) = self.gateway.redirect(&request) {
            return Box::pin(std::future::ready(Ok(redirect)));
        }
        // Browsers do not use HTTP/2 without TLS, so a web page cannot call a plaintext node.
        if request.version() == Version::HTTP_2 {
            return self.routes.call(request);
        }
        let message = "this is a quorate node's gRPC port; the console is at its status address\n";
        let mut page = Response::new(Body::new(message.to_owned()));
        *page.status_mut() = StatusCode::NOT_FOUND;
        Box::pin(std::future::ready(Ok(page)))
    }
}
