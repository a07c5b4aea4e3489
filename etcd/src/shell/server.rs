//! Accepts connections, runs the gateway's background work, and shuts both down in order.

use std::io;
use std::net::TcpListener;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_client::Client;
use quorate_proto::access::AccessRules;
use quorate_proto::wire::access::RoleBindings;
use quorate_server::listen::{self, Connection, Incoming, ListenerLimits};
use quorate_server::security::Security;
use socket2::SockRef;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use super::node::{ADMISSION_INTERVAL, Backend, Node};
use super::quota::BackendQuota;
use super::{connection, routes};
use crate::core::context::Identity;
use crate::core::gateway::Gateway;
use crate::core::limits::{Limits, RequestLimits};
use crate::core::members::{Members, NodeStore, member_id};
use crate::core::revision::Spacing;

/// Interval at which a gateway asks placement for the roles and passwords.
const ROLES_INTERVAL: Duration = Duration::from_millis(500);
/// The shortest such interval, while logins wait for them.
const MIN_ROLES_INTERVAL: Duration = Duration::from_millis(20);
/// Time that clients have to read their last responses at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Further time for calls that still run then, such as writes that wait for an election.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// Time limit for the cleanup that the last writes have deferred.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for marking the gateway as absent, which fails if the whole cluster is stopping.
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
    /// Whether the gateway reloads the certificates and applies the roles. It must not if it shares
    /// them with a store, which persists only roles that are not yet in force.
    pub owns_security: bool,
}

/// A gateway that has bound its port.
pub struct Server {
    config: Config,
    listener: TcpListener,
    advertised: String,
    request_limits: RequestLimits,
    store: NodeStore,
    spacing: Spacing,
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
        } else if let Some(certificates) = config.security.certificates()
            && let Err(error) = certificates.check_address(&advertised)
        {
            // The node still starts, because clients with fixed endpoints may use other names.
            tracing::warn!(
                address = advertised,
                %error,
                "etcd's clients cannot verify this node's address in the member list; set \
                 etcd.advertise to a host that the certificate has"
            );
        }
        let (request_limits, store) = (RequestLimits::DEFAULT, Box::new(|| None));
        Ok(Self { config, listener, advertised, request_limits, store, spacing: Spacing::Default })
    }

    /// Makes the gateway part of a node, whose removal also removes it from the member list.
    #[must_use]
    pub fn in_node(self, store: NodeStore) -> Self {
        Self { store, ..self }
    }

    /// Chooses the revisions that the data gets if it has no keys or leases when the gateway starts.
    #[must_use]
    pub fn with_spacing(self, spacing: Spacing) -> Self {
        Self { spacing, ..self }
    }

    /// Replaces etcd's default limits on a request.
    #[must_use]
    pub fn with_request_limits(self, request_limits: RequestLimits) -> Self {
        Self { request_limits, ..self }
    }

    /// Serves until `shutdown` resolves. Calls wait for `client`, but only during the first 30 s.
    ///
    /// # Errors
    /// The socket cannot be used, or the background work has panicked.
    pub async fn serve(
        self,
        client: impl Future<Output = Client> + Send + 'static,
        shutdown: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let Self { config, listener, advertised, request_limits, store, spacing } = self;
        let limits = Limits::for_memory_mib(config.memory_mib).with_request(request_limits);
        if listen::reserve_descriptors(limits.connections, 0).is_err() {
            tracing::warn!(limits.connections, "the limit on open files allows fewer connections");
        }
        set_socket_options(&listener)?;
        let mut incoming = Incoming::new(
            listener,
            ListenerLimits::for_grpc(limits.connections).set_by("the etcd gateway's memory_mib"),
            &config.security,
        )?;
        tracing::info!(address = advertised, "listening for etcd's clients");

        let node = Arc::new(Node::new(limits, routes::ROUTES.len()));
        let mut background = spawn_background(
            Arc::clone(&node),
            config,
            advertised,
            store,
            spacing,
            Box::pin(client),
        );
        let (mut connections, mut shutdown) = (JoinSet::new(), pin!(shutdown));
        loop {
            tokio::select! {
                (connection, _) = incoming.next() => {
                    spawn_connection(&mut connections, Arc::clone(&node), connection);
                }
                Some(_) = connections.join_next() => {}
                ended = &mut background => return ended.map_err(io::Error::other),
                () = &mut shutdown => break,
            }
        }
        drop(incoming);
        node.is_stopping.send_replace(true);
        let mut closed = pin!(async { while connections.join_next().await.is_some() {} });
        let has_calls = || node.queue.used() + node.uploads.used() + node.requests.used() > 0;
        if timeout(DRAIN_TIMEOUT, &mut closed).await.is_err() && has_calls() {
            timeout(CALL_TIMEOUT, closed).await.ok();
        }
        background.abort();
        if let Ok(backend) = node.backend() {
            timeout(FLUSH_TIMEOUT, backend.gateway.kv.flush()).await.ok();
            timeout(LEAVE_TIMEOUT, backend.members.leave()).await.ok();
        }
        Ok(())
    }
}

// These two are neither generic nor async, so that their tasks are compiled in this crate. The
// callers of `Server::serve` are optimised for size.
fn spawn_connection(tasks: &mut JoinSet<()>, node: Arc<Node>, connection: Connection) {
    tasks.spawn(connection::serve(node, connection));
}

fn spawn_background(
    node: Arc<Node>,
    config: Config,
    address: String,
    store: NodeStore,
    spacing: Spacing,
    client: BoxFuture<'static, Client>,
) -> JoinHandle<()> {
    tokio::spawn(run(node, config, address, store, spacing, client))
}

/// Sets the options that connections inherit.
fn set_socket_options(listener: &TcpListener) -> io::Result<()> {
    let socket = SockRef::from(listener);
    // Otherwise the kernel buffers megabytes, and a slow reader's progress shows too rarely.
    #[cfg(target_os = "linux")]
    if let Err(error) = socket.set_tcp_notsent_lowat(64 << 10) {
        tracing::debug!(%error, "cannot set TCP_NOTSENT_LOWAT");
    }
    // HTTP/1.1 has no pings to detect a vanished watcher.
    socket.set_keepalive(true)
}

/// Waits for the cluster, starts to serve, and does the background work. Never returns.
async fn run(
    node: Arc<Node>,
    config: Config,
    address: String,
    store: NodeStore,
    spacing: Spacing,
    client: impl Future<Output = Client>,
) {
    let (security, mut roles) = (&config.security, None);
    // A cluster has roles only if it requires TLS.
    let fetches_roles = security.status().tls_mode != "off";
    if config.owns_security {
        security.watch_files();
    }
    let client = client.await;
    while fetches_roles && let Err(error) = confirm_roles(&node, &client, &config, &mut roles).await
    {
        tracing::warn!(error, "cannot fetch the roles; retrying");
        sleep(ROLES_INTERVAL).await;
    }
    let identity = Identity { cluster_id: client.cluster_id(), member_id: member_id(&address) };
    let gateway = Gateway::new(&client, identity, node.limits).with_spacing(spacing);
    // A port that accepts both is listed in the way that this process dials.
    let is_plain = matches!(security.status().tls_mode.as_str(), "off" | "allow");
    let url = format!("{}://{address}", if is_plain { "http" } else { "https" });
    let members = Members::new(Arc::clone(&gateway.context), url, store);
    let quota = BackendQuota::new(Arc::clone(&gateway.context));
    let backend =
        node.backend.get_or_init(|| Arc::new(Backend { gateway, members, quota, size: 0.into() }));
    let follow_roles = async {
        loop {
            timeout(ROLES_INTERVAL, node.logins.is_wanted.notified()).await.ok();
            if let Err(error) = confirm_roles(&node, &client, &config, &mut roles).await {
                tracing::debug!(error, "cannot fetch the roles");
            }
            sleep(MIN_ROLES_INTERVAL).await;
        }
    };
    let admit = async {
        loop {
            node.update_admission();
            sleep(ADMISSION_INTERVAL).await;
        }
    };
    tokio::select! {
        () = admit => {}
        () = backend.gateway.run() => {}
        () = backend.members.run() => {}
        () = backend.quota.run() => {}
        () = follow_roles, if fetches_roles => {}
    }
}

/// Asks placement for the roles and passwords, and notes the time if they are in force. `known` holds
/// the last roles.
async fn confirm_roles(
    node: &Node,
    client: &Client,
    config: &Config,
    known: &mut Option<RoleBindings>,
) -> Result<(), String> {
    let (began, placement) = (Instant::now(), client.placement());
    let fetched = tokio::try_join!(placement.roles(), placement.passwords(node.logins.revision()));
    let (response, passwords) = fetched.map_err(|error| error.to_string())?;
    node.logins.update(passwords);
    let rules = response.rules.ok_or("placement sent no roles")?;
    if !config.owns_security {
        if config.security.rules_revision() < Some(rules.revision) {
            return Err("the node's store has not received the current roles".to_owned());
        }
    } else if known.as_ref() != Some(&rules) {
        // Revisions repeat after a copy of the cluster's data has been put back.
        config.security.replace_rules(AccessRules::try_from(rules.clone())?);
        *known = Some(rules);
    }
    *node.roles_confirmed.lock() = Some(Instant::now());
    node.logins.fetched.send_replace(Some(began));
    Ok(())
}
