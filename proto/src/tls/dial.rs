//! Outgoing connections, with or without TLS, for the SDK, the servers and the CLI.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{self, Channel, Endpoint, Uri};
use tower::service_fn;

use super::keepalive::{DialedStream, LinkActivity, MonitoredStream};
use super::resolve::{RESOLVE_TIMEOUT, SYSTEM_RESOLVER};
use super::{
    CertificateError, CertificateInfo, Certificates, ReloadOutcome, TlsFiles, diagnose, patience,
    server_name, tcp,
};

/// Read buffer size of each TLS connection. Unbuffered, rustls reads only 4 KiB per system call.
pub const READ_BUFFER_BYTES: usize = 32 << 10;
/// A time that never passes in practice, because an endpoint's pings and their timeout cannot be
/// switched off.
const NEVER: Duration = Duration::from_secs(365 * 24 * 3_600);
/// Minimum `TCP_USER_TIMEOUT`: the time for which a peer may accept no data before a monitored
/// connection is closed.
const MIN_USER_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens connections, in plaintext by default. A dialer with certificates never falls back to
/// plaintext.
#[derive(Clone, Debug, Default)]
pub struct Dialer {
    certificates: Option<Arc<Certificates>>,
    /// The host for which the certificate at an address must be valid, if not the address's own.
    server_names: Arc<BTreeMap<String, ServerName<'static>>>,
}

impl From<Arc<Certificates>> for Dialer {
    fn from(certificates: Arc<Certificates>) -> Self {
        Self { certificates: Some(certificates), server_names: Arc::default() }
    }
}

impl Dialer {
    /// Creates a TLS dialer. The files are read now, and again for each new connection.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub fn tls(files: TlsFiles) -> Result<Self, CertificateError> {
        Certificates::open(files, Vec::new()).map(Self::from)
    }

    /// Requires the certificate at `address` (`HOST:PORT`) to be valid for `name` instead of
    /// `HOST`, as is needed for a forwarded port. Other addresses are not affected.
    ///
    /// # Errors
    /// Fails if `name` is neither a host name nor an IP address.
    pub fn with_server_name(mut self, address: &str, name: &str) -> io::Result<Self> {
        let name = server_name(&format!("{name}:0"))?;
        Arc::make_mut(&mut self.server_names).insert(address.to_owned(), name);
        Ok(self)
    }

    /// Resolves `HOST:PORT`, which may stand for several servers. Returns its distinct addresses,
    /// and a dialer that checks the certificate at each of them as it would at `HOST:PORT`. This is
    /// not a stable API.
    ///
    /// # Errors
    /// Fails if the address is invalid, or the host cannot be resolved.
    pub async fn resolve(&self, address: &str) -> io::Result<(Vec<SocketAddr>, Self)> {
        let endpoint = endpoint(address).map_err(io::Error::other)?;
        let mut sockets = resolve(endpoint.uri()).await?;
        sockets.sort_unstable();
        sockets.dedup();
        let mut dialer = self.clone();
        if self.certificates.is_some() {
            let name = self.server_name_at(address)?;
            let names = sockets.iter().map(|socket| (socket.to_string(), name.clone()));
            Arc::make_mut(&mut dialer.server_names).extend(names);
        }
        Ok((sockets, dialer))
    }

    /// Returns the certificates, or `None` for a plaintext dialer.
    pub fn certificates(&self) -> Option<&Certificates> {
        self.certificates.as_deref()
    }

    /// Connects to `HOST:PORT` for short-lived use. The caller must apply a timeout.
    ///
    /// # Errors
    /// Returns the error message with all its causes.
    pub async fn dial(&self, address: &str) -> Result<Channel, String> {
        self.connect(&endpoint(address).map_err(|error| error.to_string())?).await
    }

    /// Connects to an [`endpoint`]. Its `connect_timeout` starts after name resolution and covers
    /// the handshake. After a TLS handshake has timed out, the next ones get longer.
    ///
    /// # Errors
    /// Returns the error message with all its causes.
    pub async fn connect(&self, endpoint: &Endpoint) -> Result<Channel, String> {
        let (endpoint, opener) = self.opener(endpoint);
        let connector = service_fn(move |uri| opener.clone().open_io(uri));
        let connected = endpoint.connect_with_connector(connector).await;
        connected.map_err(|error| with_causes(error.to_string(), &error))
    }

    /// Connects like [`Self::connect`], with a keepalive that tolerates large messages on slow
    /// links.
    ///
    /// The peer is pinged after `keepalive` without a response. After twice that time the
    /// connection is closed, unless an upload may still be in transit and the peer responds on a
    /// new connection.
    ///
    /// # Errors
    /// As for [`Self::connect`].
    pub async fn connect_monitored(
        &self,
        endpoint: &Endpoint,
        keepalive: Duration,
    ) -> Result<(Channel, Arc<LinkActivity>), String> {
        let timeout = keepalive.saturating_mul(2);
        self.connect_with_watchdog(endpoint, keepalive, timeout, LinkActivity::default()).await
    }

    /// Connects like [`Self::connect_monitored`], but sends no pings. The caller probes the peer
    /// and calls [`LinkActivity::expect_response`], after which the peer may be silent for
    /// `timeout`. This is not a stable API.
    ///
    /// # Errors
    /// As for [`Self::connect`].
    pub async fn connect_on_demand(
        &self,
        endpoint: &Endpoint,
        timeout: Duration,
    ) -> Result<(Channel, Arc<LinkActivity>), String> {
        self.connect_with_watchdog(endpoint, NEVER, timeout, LinkActivity::on_demand()).await
    }

    async fn connect_with_watchdog(
        &self,
        endpoint: &Endpoint,
        ping_interval: Duration,
        timeout: Duration,
        activity: LinkActivity,
    ) -> Result<(Channel, Arc<LinkActivity>), String> {
        let (endpoint, mut opener) = self.opener(endpoint);
        let endpoint = endpoint
            .http2_keep_alive_interval(ping_interval.min(NEVER))
            .keep_alive_timeout(NEVER)
            .keep_alive_while_idle(true);
        // Detects a connection whose packets are dropped while new connections work.
        opener.user_timeout = Some(timeout.max(MIN_USER_TIMEOUT));
        let activity = Arc::new(activity);
        let shared = Arc::clone(&activity);
        let connector = service_fn(move |uri: Uri| {
            let (opener, activity) = (opener.clone(), Arc::clone(&shared));
            async move {
                let stream = opener.clone().open(uri.clone()).await?;
                let opener = StreamOpener { timeout, ..opener };
                let redial = move || opener.clone().open(uri.clone());
                let stream = MonitoredStream::new(stream, activity, timeout, redial);
                Ok::<_, DialError>(TokioIo::new(stream))
            }
        });
        match endpoint.connect_with_connector(connector).await {
            Ok(channel) => Ok((channel, activity)),
            Err(error) => Err(with_causes(error.to_string(), &error)),
        }
    }

    /// Returns a channel that connects on first use. Must be called on a tokio runtime.
    pub fn connect_lazy(&self, endpoint: &Endpoint) -> Channel {
        let (endpoint, opener) = self.opener(endpoint);
        endpoint.connect_with_connector_lazy(service_fn(move |uri| opener.clone().open_io(uri)))
    }

    /// Returns the name for which the certificate at `address` must be valid.
    fn server_name_at(&self, address: &str) -> io::Result<ServerName<'static>> {
        self.server_names.get(address).cloned().map_or_else(|| server_name(address), Ok)
    }

    /// Returns the endpoint and an opener that enforces its connect timeout. tonic's own timeout
    /// would include name resolution.
    fn opener(&self, endpoint: &Endpoint) -> (Endpoint, StreamOpener) {
        let timeout = endpoint.get_connect_timeout().unwrap_or(Duration::MAX);
        let endpoint = endpoint
            .clone()
            .connect_timeout(timeout.saturating_add(RESOLVE_TIMEOUT + patience::MAX_EXTRA));
        (endpoint, StreamOpener { dialer: self.clone(), timeout, user_timeout: None })
    }
}

/// Opens the byte stream under a channel.
#[derive(Clone)]
struct StreamOpener {
    dialer: Dialer,
    /// Timeout of the TCP and TLS handshakes together.
    timeout: Duration,
    user_timeout: Option<Duration>,
}

impl StreamOpener {
    async fn open_io(self, uri: Uri) -> Result<TokioIo<Box<dyn DialedStream>>, DialError> {
        self.open(uri).await.map(TokioIo::new)
    }

    async fn open(self, uri: Uri) -> Result<Box<dyn DialedStream>, DialError> {
        let addresses = resolve(&uri).await?;
        let Self { dialer, timeout, user_timeout } = self;
        let timed_out = |limit| {
            io::Error::new(io::ErrorKind::TimedOut, format!("no connection within {limit:?}"))
        };
        let started_at = tokio::time::Instant::now();
        let connecting = tokio::time::timeout(timeout, tcp::connect(&addresses, timeout));
        let stream = connecting.await.map_err(|_| timed_out(timeout))??;
        if let Some(Err(error)) = user_timeout.map(|it| tcp::set_user_timeout(&stream, it)) {
            tracing::debug!(%error, "cannot set TCP_USER_TIMEOUT");
        }
        let Some(certificates) = dialer.certificates.clone() else { return Ok(Box::new(stream)) };
        let address = uri.authority().map_or("", |authority| authority.as_str());
        let name = dialer.server_name_at(address)?;
        let limit = patience::time_limit(address, timeout);
        let left = limit.saturating_sub(started_at.elapsed());
        let stream = tokio::time::timeout(left, handshake(certificates, name, stream)).await;
        patience::record(address, started_at.elapsed());
        Ok(Box::new(stream.map_err(|_| timed_out(limit))??))
    }
}

async fn resolve(uri: &Uri) -> io::Result<Vec<SocketAddr>> {
    SYSTEM_RESOLVER.resolve(uri.host().unwrap_or_default(), uri.port_u16().unwrap_or(80)).await
}

/// Creates an endpoint for a [`Dialer`] from `HOST:PORT`.
///
/// # Errors
/// Fails if the address is invalid.
pub fn endpoint(address: &str) -> Result<Endpoint, transport::Error> {
    // Always use `http`: with `https`, tonic would do the handshake itself, with certificates that
    // it never reloads.
    Endpoint::from_shared(format!("http://{address}"))
}

/// A TLS handshake failure that a retry cannot fix.
#[derive(Debug, thiserror::Error)]
#[error("TLS handshake failed: {0}")]
struct HandshakeError(String);

type DialError = Box<dyn Error + Send + Sync>;

async fn handshake(
    certificates: Arc<Certificates>,
    name: ServerName<'static>,
    stream: TcpStream,
) -> Result<TlsStream<BufReader<TcpStream>>, DialError> {
    // Nodes (stores and placement members) reload their files periodically. Clients reload before
    // each handshake.
    let is_node = !certificates.node_names().is_empty();
    if !is_node {
        let certificates = Arc::clone(&certificates);
        if let ReloadOutcome::Failed(error) =
            tokio::task::spawn_blocking(move || certificates.reload()).await?
        {
            tracing::warn!(%error, "certificate reload failed; the old certificate stays in use");
        }
    }
    let connector = TlsConnector::from(Arc::clone(&certificates.current().client));
    let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
    let stream = connector.connect(name, stream).await.map_err(explain_handshake_error)?;
    if is_node {
        let presented = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let presented = presented.and_then(|der| CertificateInfo::parse(der));
        if !presented.is_some_and(|presented| presented.is_named(certificates.node_names())) {
            return Err(
                HandshakeError("its certificate has no name in tls.node_names".to_owned()).into()
            );
        }
    }
    Ok(stream)
}

fn explain_handshake_error(error: io::Error) -> DialError {
    use rustls::CertificateError::{BadSignature, UnknownIssuer};
    let message = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidMessage(_)) => "the server does not speak TLS".to_owned(),
        Some(rustls::Error::InvalidCertificate(UnknownIssuer | BadSignature)) => {
            "its certificate is signed by an unknown authority; use the ca.crt of that cluster"
                .to_owned()
        }
        Some(error @ rustls::Error::InvalidCertificate(_)) => {
            format!("its certificate {}", diagnose::rejection(error))
        }
        Some(other) => other.to_string(),
        None => return error.into(),
    };
    HandshakeError(message).into()
}

/// Returns true if a call failed because either side rejected the TLS handshake.
pub fn is_handshake_failure(error: &(dyn Error + 'static)) -> bool {
    // In TLS 1.3, the server's rejection arrives with the first read, and h2 keeps only that
    // error's text.
    std::iter::successors(Some(error), |error| (*error).source())
        .any(|error| error.is::<HandshakeError>() || diagnose::is_alert(&error.to_string()))
}

/// Appends the causes of `error` to a message, on one line.
pub fn with_causes(mut message: String, error: &dyn Error) -> String {
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_message = cause.to_string();
        if !message.contains(&cause_message) {
            message = format!("{message}: {cause_message}");
        }
        source = cause.source();
    }
    match diagnose::explain_alert(&message) {
        Some(explanation) if !message.contains(explanation) => format!("{message} ({explanation})"),
        Some(_) | None => message,
    }
}
