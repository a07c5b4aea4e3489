//! Accepts connections, runs the gateway's background work, and shuts both down in order.

use std::convert::Infallible;
use std::io;
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, future::BoxFuture};
use hyper::{Request, header::CONTENT_TYPE, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use quorate_client::Client;
use quorate_proto::access::AccessRules;
use quorate_proto::limits::SLOWEST_TRANSFER;
use quorate_server::listen::{self, Connection, Incoming, ListenerLimits};
use quorate_server::security::Security;
use tokio::net::TcpSocket;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::transport::server::Connected as _;

use super::authority::AnyAuthority;
use super::cork::Corked;
use super::node::{Backend, Node};
use super::outbound::{GRPC, Protocol, Response};
use super::peer::Peer;
use super::{pages, routes};
use crate::core::context::Identity;
use crate::core::gateway::Gateway;
use crate::core::limits::Limits;
use crate::core::members::{Members, member_id};

/// Interval at which a gateway process asks placement for the roles.
const ROLES_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time that a client has to read a message while memory is scarce.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that running calls have to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for leaving the member list, which fails if the whole cluster is stopping.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// The settings of a gateway.
pub struct Config {
    /// The `HOST:PORT` to listen on.
    pub listen: String,
    /// The `HOST:PORT` in the member list, if it is not the one that the gateway listens on.
    pub advertise: Option<String>,
    /// The memory budget, from which all limits follow.
    pub memory_mib: u64,
    /// The certificates and roles.
    pub security: Arc<Security>,
    /// Whether the gateway reloads the certificates and fetches the roles. It must not if it shares
    /// them with a store, which persists only roles that are not yet in force.
    pub owns_security: bool,
}

/// A gateway that has bound its port.
pub struct Server {
    config: Config,
    listener: TcpListener,
    advertised: String,
}

impl Server {
    /// Binds the port.
    ///
    /// # Errors
    /// An address cannot be used, or the certificate does not cover the advertised one.
    pub fn bind(config: Config) -> Result<Self, String> {
        let (listener, bound) =
            listen::bind("listen", &config.listen).map_err(|error| error.to_string())?;
        let advertised = listen::advertised(config.advertise.as_deref().unwrap_or(""), bound)
            .map_err(|error| error.to_string())?;
        if config.owns_security {
            config.security.advertise(&advertised)?;
        }
        Ok(Self { config, listener, advertised })
    }

    /// Serves until `shutdown` resolves. Calls are refused until `client` has resolved.
    ///
    /// # Errors
    /// The socket cannot be used, or the background work has panicked.
    pub async fn serve(
        self,
        client: impl Future<Output = Client> + Send + 'static,
        shutdown: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let Self { config, listener, advertised } = self;
        let limits = Limits::for_memory_mib(config.memory_mib);
        if listen::reserve_descriptors(limits.connections, 0).is_err() {
            tracing::warn!(limits.connections, "the limit on open files allows fewer connections");
        }
        // Connections inherit this option. HTTP/1.1 has no pings to detect a vanished watcher.
        TcpSocket::from_std_stream(OwnedFd::from(listener.try_clone()?).into())
            .set_keepalive(true)?;
        let mut incoming = Incoming::new(
            listener,
            ListenerLimits::for_grpc(limits.connections),
            &config.security,
        )?;
        tracing::info!(address = advertised, "listening for etcd's clients");

        let node = Arc::new(Node::new(limits, routes::ROUTES.len()));
        let mut background = tokio::spawn(run(Arc::clone(&node), config, advertised, client));
        let (mut connections, mut shutdown) = (JoinSet::new(), pin!(shutdown));
        loop {
            tokio::select! {
                (connection, _) = incoming.next() => {
                    connections.spawn(serve_connection(Arc::clone(&node), connection));
                }
                Some(_) = connections.join_next() => {}
                ended = &mut background => return ended.map_err(io::Error::other),
                () = &mut shutdown => break,
            }
        }
        drop(incoming);
        node.is_stopping.send_replace(true);
        timeout(DRAIN_TIMEOUT, async { while connections.join_next().await.is_some() {} })
            .await
            .ok();
        background.abort();
        if let Ok(backend) = node.backend() {
            timeout(LEAVE_TIMEOUT, backend.members.leave()).await.ok();
        }
        Ok(())
    }
}

/// Waits for the cluster, starts to serve, and does the background work. Never returns.
async fn run(
    node: Arc<Node>,
    config: Config,
    address: String,
    client: impl Future<Output = Client>,
) {
    let Config { security, owns_security, .. } = config;
    // A cluster has roles only if it requires TLS.
    let fetches_roles = owns_security && security.status().tls_mode != "off";
    if owns_security {
        security.watch_files();
    }
    let client = client.await;
    while fetches_roles && let Err(error) = fetch_roles(&client, &security).await {
        tracing::warn!(error, "cannot fetch the roles; retrying");
        sleep(ROLES_INTERVAL).await;
    }
    let identity = Identity { cluster_id: client.cluster_id(), member_id: member_id(&address) };
    let gateway = Gateway::new(&client, identity, node.limits);
    // A port that accepts both is listed in the way that this process dials.
    let is_plain = matches!(security.status().tls_mode.as_str(), "off" | "allow");
    let url = format!("{}://{address}", if is_plain { "http" } else { "https" });
    let members = Members::new(Arc::clone(&gateway.context), url);
    let backend =
        node.backend.get_or_init(|| Arc::new(Backend { gateway, members, size: 0.into() }));
    let follow_roles = async {
        loop {
            sleep(ROLES_INTERVAL).await;
            // Without placement, the gateway gets no timestamps either, and so no newer data.
            if let Err(error) = fetch_roles(&client, &security).await {
                tracing::debug!(error, "cannot fetch the roles");
            }
        }
    };
    tokio::select! {
        () = backend.gateway.run() => {}
        () = backend.members.run() => {}
        () = follow_roles, if fetches_roles => {}
    }
}

async fn fetch_roles(client: &Client, security: &Security) -> Result<(), String> {
    let response = client.placement().roles().await.map_err(|error| error.to_string())?;
    let rules = response.rules.ok_or("placement sent no roles")?;
    if security.rules_revision() < Some(rules.revision) {
        security.enforce(&Arc::new(AccessRules::try_from(rules)?));
    }
    Ok(())
}

async fn serve_connection(node: Arc<Node>, connection: Connection) {
    let peer = Arc::new(Peer::new(Arc::clone(&node), connection.connect_info()));
    node.counters.connections.increment();
    Corked::drive(AnyAuthority::new(connection), |socket| serve_http(peer, socket)).await;
    node.counters.connections.decrement();
}

async fn serve_http(peer: Arc<Peer>, socket: Corked<AnyAuthority>) {
    let service = service_fn(|request| respond(&peer, request).map(Ok::<_, Infallible>));
    let (node, http) = (&peer.node, http_settings(&peer.node.limits));
    let mut connection = pin!(http.serve_connection(TokioIo::new(socket), service));
    tokio::select! {
        biased;
        _ = &mut connection => {}
        () = stalled(&peer) => {
            node.counters.evictions.add(1);
            tracing::warn!(caller = %peer.caller, "closed a connection that did not read its responses");
        }
        () = node.stopping() => {
            connection.as_mut().graceful_shutdown();
            connection.await.ok();
        }
    }
}

/// Waits until the connection's unread responses hold memory that others need.
async fn stalled(peer: &Peer) {
    while !peer.node.backend().is_ok_and(|it| peer.unsent.tick(&it.gateway.context.responses)) {
        sleep(SEND_TIMEOUT).await;
    }
}

fn respond(
    peer: &Arc<Peer>,
    request: Request<hyper::body::Incoming>,
) -> BoxFuture<'static, Response> {
    let content_type = request.headers().get(CONTENT_TYPE);
    let protocol = if content_type.is_some_and(|it| it.as_bytes().starts_with(GRPC.as_bytes())) {
        Protocol::Grpc
    } else if routes::json_path(request.uri().path()).is_some() {
        Protocol::Json
    } else {
        return std::future::ready(pages::serve(peer, request.method(), request.uri())).boxed();
    };
    routes::serve(Arc::clone(peer), protocol, request).boxed()
}

fn http_settings(limits: &Limits) -> Builder<TokioExecutor> {
    let mut http = Builder::new(TokioExecutor::new());
    http.http1()
        .timer(TokioTimer::new())
        // This also limits how long a connection may be idle.
        .header_read_timeout(Duration::from_secs(3_600))
        .max_buf_size(32 << 10)
        .title_case_headers(true);
    http.http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .initial_stream_window_size(256 << 10)
        // As in `listen::grpc_server`, these two keep h2 from treating a burst as an attack.
        .initial_connection_window_size(32 << 20)
        .max_pending_accept_reset_streams(16_384)
        // The rest of each refused request would count toward this limit, and end the connection.
        .max_local_error_reset_streams(None)
        // Clients wait silently at this limit, so the gateway's own limits must come first.
        .max_concurrent_streams(u32::try_from(4 * limits.streams).unwrap_or(u32::MAX))
        .max_send_buf_size(64 << 10)
        .keep_alive_interval(Duration::from_secs(30))
        .keep_alive_timeout(SLOWEST_TRANSFER);
    http
}
