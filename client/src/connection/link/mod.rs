//! A monitored connection to one server, direct or through a relay.
//! [`path`](crate::connection::path) makes the decisions. **Not part of the stable API.**
//!
//! The kernel keeps accepting connections and bytes for a hung process, and a failed link drops
//! them silently. A connection is therefore used only after a successful health check (*probe*),
//! which is repeated while a caller waits and nothing else arrives (`monitor.rs`). On a slow link
//! the probe is queued behind large messages, so the server also counts as alive if any bytes
//! arrive, or if it responds on a new connection while an upload may be in transit.
//!
//! A link never changes its path and never repeats a call. Its owner opens another one when it is
//! no longer [usable](Link::is_usable).

use std::{
    error::Error as _,
    fmt,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

use futures::{
    FutureExt as _, StreamExt as _,
    future::{BoxFuture, FusedFuture as _},
    stream::FuturesUnordered,
};
use http_body_util::BodyExt as _;
use quorate_proto::forwarding::{FORWARD_TO, FORWARDED, PADDING};
use quorate_proto::identity::{MISDIRECTED, Recipient};
use quorate_proto::tls::{Dialer, LinkActivity};
use quorate_proto::wire::health::HealthCheckRequest;
use quorate_proto::wire::health::health_client::HealthClient;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};
use tonic::{
    body::Body,
    codegen::{
        Service,
        http::{HeaderValue, Request, Response},
    },
    transport::{self, Channel},
};
use tracing::info;

use super::{
    grpc::{endpoint, status_message},
    path::{HEAD_START, PROBE_DELAY, PathHealth, select_relays},
};

mod monitor;

pub(crate) use self::monitor::Alarm;
use self::monitor::{LinkUsage, PendingCall};

/// The padding of a connection's first probe. It exceeds an Ethernet frame, so a path that loses
/// large packets fails the probe.
const PADDING_BYTES: usize = 2_000;
/// After this time without a handshake, a second direct connection is tried. The kernel would
/// repeat its attempt only after a second.
const REDIAL_DELAY: Duration = Duration::from_millis(600);
/// How long a probe without a response may keep its connection open.
const PROBE_LIFETIME: Duration = Duration::from_secs(5);

/// Opens [`Link`]s.
#[derive(Clone)]
pub struct Connector {
    pub(crate) dialer: Dialer,
    pub(crate) connect_timeout: Duration,
    pub(crate) keepalive: Duration,
    /// Whether to stop waiting for relays once the direct path has failed.
    pub(crate) fails_fast: bool,
    /// The server that every call names. Another one at its address rejects the call.
    pub(crate) recipient: Option<Recipient>,
    pub(crate) gateways: Gateways,
    pub(crate) alarm: Alarm,
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").field("dialer", &self.dialer).finish_non_exhaustive()
    }
}

/// The relays of last resort, for a caller outside the cluster's network
/// (`docs/design/routing.md#relays`).
#[derive(Clone, Default)]
pub(crate) struct Gateways {
    /// Addresses at which this caller reaches placement, such as a forwarded port.
    pub(crate) addresses: Vec<String>,
    /// The head start of the other paths.
    pub(crate) delay: Duration,
}

/// A connection for gRPC clients. Its clones share it.
#[derive(Clone)]
pub struct Link {
    channel: Channel,
    shared: Arc<SharedLink>,
    /// See [`Self::passive`].
    is_passive: bool,
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link").field("target", &self.shared.target).finish_non_exhaustive()
    }
}

struct SharedLink {
    target: String,
    recipient: Option<Recipient>,
    /// The relay's address, and `target` as a header.
    relay: Option<(String, HeaderValue)>,
    activity: Arc<LinkActivity>,
    state: watch::Sender<LinkState>,
    usage: LinkUsage,
    is_uploading: AtomicBool,
}

/// The condition of a [`Link`].
#[derive(Clone, Copy, Default)]
pub(crate) struct LinkState {
    pub(crate) health: PathHealth,
    /// True if the connection has failed, or there is a better one. Running calls may still finish.
    pub(crate) is_retired: bool,
}

impl LinkState {
    pub(crate) fn is_usable(&self) -> bool {
        !self.is_retired && self.health != PathHealth::Silent
    }
}

impl Connector {
    /// Creates a connector whose connections must open, and respond to probes, within `timeout`.
    pub fn new(dialer: Dialer, timeout: Duration) -> Self {
        Self {
            dialer,
            connect_timeout: timeout,
            keepalive: timeout,
            fails_fast: false,
            recipient: None,
            gateways: Gateways::default(),
            alarm: Alarm::default(),
        }
    }

    /// Makes connections and calls fail if they reach a server other than `recipient`.
    #[must_use]
    pub fn expecting(self, recipient: Recipient) -> Self {
        Self { recipient: Some(recipient), ..self }
    }

    /// Connects to the server at `target`. `servers` lists the possible relays, and is polled only
    /// if the direct path is slow or fails.
    ///
    /// # Errors
    /// Returns the failure of the direct path if no path works.
    pub fn connect<'a>(
        &'a self,
        target: &'a str,
        servers: BoxFuture<'a, Vec<String>>,
    ) -> BoxFuture<'a, Result<Link, String>> {
        Box::pin(async move {
            // A relay would take a call without a target for its own.
            if target.is_empty() {
                return Err("the server has no address".to_owned());
            }
            let link = self.race_gateways(target, servers).await?;
            if let Some(relay) = link.relay() {
                info!(server = target, relay, "connected through a relay");
            }
            monitor::spawn(self.clone(), &link);
            Ok(link)
        })
    }

    /// Runs [`Self::race`], and also tries the gateways if it fails or the direct handshake is late.
    async fn race_gateways(
        &self,
        target: &str,
        servers: BoxFuture<'_, Vec<String>>,
    ) -> Result<Link, String> {
        let Gateways { addresses, delay } = &self.gateways;
        let (started_at, has_dialed) = (Instant::now(), AtomicBool::new(false));
        // This may be the only path, so its probe gets as long as that of a busy server.
        let mut gateway = self
            .open_relayed(target, addresses.clone(), PROBE_LIFETIME.max(self.connect_timeout))
            .boxed()
            .fuse();
        let after_delay = async {
            sleep(*delay).await;
            // A server that accepts connections may just be busy.
            if has_dialed.load(Relaxed) { None } else { (&mut gateway).await }
        };
        let why = tokio::select! {
            biased;
            raced = self.race(target, servers, &has_dialed) => match raced {
                Ok(link) => return Ok(link),
                Err(why) => why,
            },
            Some(link) = after_delay => return Ok(link),
        };
        if gateway.is_terminated() {
            return Err(why);
        }
        if self.fails_fast || has_dialed.load(Relaxed) {
            let deadline = started_at + self.connect_timeout;
            return timeout_at(deadline, gateway).await.ok().flatten().ok_or(why);
        }
        gateway.await.ok_or(why)
    }

    /// Tries the direct path and the relays. Sets `has_dialed` if the direct handshake succeeds.
    async fn race(
        &self,
        target: &str,
        servers: BoxFuture<'_, Vec<String>>,
        has_dialed: &AtomicBool,
    ) -> Result<Link, String> {
        let deadline = Instant::now() + HEAD_START + self.connect_timeout;
        let servers = servers.shared();
        let relayed =
            async { self.open_relayed(target, servers.clone().await, self.connect_timeout).await };
        let mut relayed = pin!(relayed.fuse());
        let mut has_relays = true;
        let after_head_start = async {
            sleep(HEAD_START).await;
            let link = relayed.as_mut().await;
            has_relays = false;
            link
        };
        let dialed = tokio::select! {
            biased;
            dialed = self.dial(target, None) => dialed,
            Ok(link) = sleep(REDIAL_DELAY).then(|()| self.dial(target, None)) => Ok(link),
            Some(link) = after_head_start => return Ok(link),
        };
        // A server that accepts the connection is more likely to be busy than cut off, so it gets
        // no further connections while this probe runs.
        let why = match dialed {
            Ok(link) => {
                has_dialed.store(true, Relaxed);
                let mut probe = link.clone().probe(PADDING_BYTES).boxed();
                match timeout(self.connect_timeout, &mut probe).await {
                    Ok(Ok(link)) => return Ok(link),
                    Ok(Err(why)) => why,
                    Err(_) if self.fails_fast => self.no_response(),
                    Err(_) => {
                        return self.race_late_probe(&link, probe, servers.clone().boxed()).await;
                    }
                }
            }
            Err(why) => why,
        };
        if self.fails_fast || !has_relays {
            return Err(why);
        }
        timeout_at(deadline, relayed).await.ok().flatten().ok_or(why)
    }

    /// Keeps waiting for the `probe` of the `direct` connection while it tries other paths. The
    /// server may be overloaded, so this opens as few connections as possible.
    async fn race_late_probe(
        &self,
        direct: &Link,
        probe: BoxFuture<'static, Result<Link, String>>,
        servers: BoxFuture<'_, Vec<String>>,
    ) -> Result<Link, String> {
        let target = direct.target().to_owned();
        let relayed = async {
            for relay in select_relays(&target, servers.await, rand::random()) {
                if let Ok(link) = self.open(&target, Some(&relay), PROBE_LIFETIME).await {
                    return Some(link);
                }
            }
            None
        };
        // The last choice is a direct path that carries only small packets, such as the server's
        // HTTP/2 settings.
        let unpadded = async {
            sleep(HEAD_START).await;
            if direct.received() == 0 {
                return None;
            }
            self.dial(&target, None).await.ok()?.probe(0).await.ok()
        };
        let first = async {
            tokio::select! {
                biased;
                Ok(link) = probe => Some(link),
                Some(link) = relayed => Some(link),
                Some(link) = unpadded => Some(link),
                else => None,
            }
        };
        timeout(PROBE_LIFETIME, first).await.ok().flatten().ok_or_else(|| self.no_response())
    }

    fn no_response(&self) -> String {
        format!("connected, but no response within {:?}", self.connect_timeout)
    }

    async fn open_relayed(
        &self,
        target: &str,
        servers: Vec<String>,
        limit: Duration,
    ) -> Option<Link> {
        let mut attempts = FuturesUnordered::new();
        for relay in select_relays(&target.to_owned(), servers, rand::random()) {
            attempts.push(self.open(target, Some(&relay), limit));
        }
        loop {
            if let Ok(link) = attempts.next().await? {
                return Some(link);
            }
        }
    }

    /// Opens and probes a connection on one path. The probe may take up to `limit`.
    fn open(
        &self,
        target: &str,
        relay: Option<&str>,
        limit: Duration,
    ) -> BoxFuture<'static, Result<Link, String>> {
        let (dialing, late) = (self.dial(target, relay), self.no_response());
        Box::pin(async move {
            let link = dialing.await?;
            timeout(limit, link.probe(PADDING_BYTES)).await.unwrap_or(Err(late))
        })
    }

    fn dial(&self, target: &str, relay: Option<&str>) -> BoxFuture<'static, Result<Link, String>> {
        let Self { dialer, connect_timeout, keepalive, recipient, .. } = self.clone();
        let (target, relay) = (target.to_owned(), relay.map(str::to_owned));
        Box::pin(async move {
            let endpoint = endpoint(relay.as_ref().unwrap_or(&target), connect_timeout, keepalive);
            let (Ok(endpoint), Ok(header)) = (endpoint, HeaderValue::from_str(&target)) else {
                return Err("not a valid address; expected HOST:PORT".to_owned());
            };
            // The connection is closed after twice `keepalive` of silence, which begins before the
            // probe is sent.
            let limit = keepalive.saturating_add(keepalive.saturating_sub(PROBE_DELAY));
            let (channel, activity) = dialer.connect_on_demand(&endpoint, limit).await?;
            let (state, is_uploading) = Default::default();
            let (relay, usage) = (relay.map(|relay| (relay, header)), LinkUsage::new(keepalive));
            let shared =
                SharedLink { target, recipient, relay, activity, state, usage, is_uploading };
            Ok(Link { channel, shared: Arc::new(shared), is_passive: false })
        })
    }
}

impl Link {
    /// Returns the address of the relay, or `None` on the direct path.
    pub fn relay(&self) -> Option<&str> {
        self.shared.relay.as_ref().map(|(address, _)| address.as_str())
    }

    /// Returns true if new calls should use this link.
    pub fn is_usable(&self) -> bool {
        self.state().is_usable()
    }

    pub(crate) fn target(&self) -> &str {
        &self.shared.target
    }

    pub(crate) fn state(&self) -> LinkState {
        *self.shared.state.borrow()
    }

    /// Waits until the state meets `condition`.
    pub(crate) async fn until(&self, condition: fn(&LinkState) -> bool) {
        // Cannot fail: `self` holds the sender.
        let _ = self.shared.state.subscribe().wait_for(condition).await;
    }

    /// Returns a handle whose calls do not keep the link probed, for streams that may be idle. The
    /// caller reports when it waits, with [`Self::begin_call`] or [`Self::mark_used`].
    pub(crate) fn passive(&self) -> Self {
        Self { is_passive: true, ..self.clone() }
    }

    /// Returns the number of bytes received so far.
    pub(crate) fn received(&self) -> u64 {
        self.shared.activity.received()
    }

    /// Returns true if, since the last call, a probe was found to be queued behind an upload.
    pub(crate) fn take_upload_progress(&self) -> bool {
        self.shared.is_uploading.swap(false, Relaxed)
    }

    /// Marks the link as unusable. If the server does not respond on it, also fails its calls.
    pub(crate) fn retire(&self) {
        self.shared.state.send_modify(|state| state.is_retired = true);
        if self.state().health != PathHealth::Responsive {
            self.shared.activity.close();
        }
    }

    /// Returns the link if the right server sends any response to a health check, even an error.
    async fn probe(self, padding: usize) -> Result<Self, String> {
        let mut request = tonic::Request::new(HealthCheckRequest::default());
        // Header compression does not shorten this character.
        if let (1.., Ok(padding)) = (padding, "~".repeat(padding).parse()) {
            request.metadata_mut().insert(PADDING, padding);
        }
        match HealthClient::new(self.passive()).check(request).await {
            Err(status)
                if status.source().is_some() || status.metadata().contains_key(MISDIRECTED) =>
            {
                Err(status_message(&status))
            }
            _ if self.state().is_retired => Err("the call was not forwarded".to_owned()),
            _ => Ok(self),
        }
    }
}

impl Service<Request<Body>> for Link {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, transport::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some((_, target)) = &self.shared.relay {
            request.headers_mut().insert(FORWARD_TO, target.clone());
        }
        if let Some(recipient) = self.shared.recipient {
            recipient.attach(request.headers_mut());
        }
        let pending = (!self.is_passive).then(|| self.begin_call());
        let (response, shared) = (self.channel.call(request), Arc::clone(&self.shared));
        Box::pin(async move {
            let response = response.await;
            let is_from_target = response.as_ref().is_ok_and(|it| {
                !it.headers().contains_key(MISDIRECTED)
                    && (shared.relay.is_none() || it.headers().contains_key(FORWARDED))
            });
            if !is_from_target {
                shared.state.send_modify(|state| state.is_retired = true);
            }
            let Some(pending) = pending else { return response };
            Ok(response?.map(|body| keep_pending(body, pending)))
        })
    }
}

/// Makes a call count as pending until its response body is dropped.
fn keep_pending(body: Body, pending: PendingCall) -> Body {
    Body::new(body.map_frame(move |frame| {
        let _pending = &pending;
        frame
    }))
}
