//! Accepts connections, limits their number, and closes idle ones.
//!
//! A connection beyond the client limit gets a few seconds to identify itself as another node with
//! the handshake of a peer stream, so clients cannot hold the slots reserved for peers for longer
//! than that. If those slots are all in use, a connection is closed immediately, and its client
//! retries later or elsewhere. Keepalives start only after the HTTP/2 preface, so a connection that
//! does not send it is closed after [`PREFACE_TIMEOUT`]. If `accept` fails, usually for lack of
//! descriptors, the listener backs off.

#[cfg(test)]
#[path = "incoming_tests.rs"]
mod tests;

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::time::{Instant, Sleep, sleep};
use tonic::transport::server::Connected;

use super::caller::{Caller, ConnectionCounts};
use super::preface::{PREFACE, PrefaceBuffer};
use super::transport::{ByteStream, Transport};
use crate::security::Security;

/// Connections beyond the client limit that only other nodes of the cluster may use.
pub(super) const RESERVED_FOR_PEERS: usize = 256;
/// Time limit for receiving the first [`PREFACE_BYTES`] bytes.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// Length of the HTTP/2 connection preface.
const PREFACE_BYTES: usize = PREFACE.len();
/// Time limit for a connection beyond the client limit to identify itself as a peer.
const PEER_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum interval between two warnings about refused connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Delay after a failed accept.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The limits of a listener.
#[derive(Debug, Clone, Copy)]
pub struct ListenerLimits {
    connections: usize,
    reserved: usize,
    idle_timeout: Option<Duration>,
    is_grpc: bool,
    /// The setting that the log names when the limit is reached.
    setting: &'static str,
}

impl ListenerLimits {
    /// Returns the limits of the gRPC listener, which allows `connections` client connections.
    pub fn for_grpc(connections: usize) -> Self {
        Self {
            connections,
            reserved: RESERVED_FOR_PEERS,
            idle_timeout: None,
            is_grpc: true,
            setting: "limits.connections",
        }
    }

    /// Names another setting as the origin of the limit on connections.
    #[must_use]
    pub fn set_by(self, setting: &'static str) -> Self {
        Self { setting, ..self }
    }

    /// Returns the limits of the status listener: 64 connections, closed after 30 s of idleness.
    pub fn for_status_pages() -> Self {
        Self {
            connections: 64,
            reserved: 0,
            idle_timeout: Some(Duration::from_secs(30)),
            is_grpc: false,
            setting: "the status port's fixed limit",
        }
    }
}

/// A stream of accepted connections that enforces [`ListenerLimits`].
pub struct Incoming {
    listener: TcpListener,
    limits: ListenerLimits,
    counts: Arc<ConnectionCounts>,
    acceptor: Acceptor,
    security: Arc<Security>,
    refused: u64,
    next_warning: Instant,
}

impl Incoming {
    /// Wraps `listener`. Must be called in a Tokio runtime.
    ///
    /// # Errors
    /// The socket cannot be registered with the runtime.
    pub fn new(
        listener: std::net::TcpListener,
        limits: ListenerLimits,
        security: &Arc<Security>,
    ) -> io::Result<Self> {
        let listener = TcpListener::from_std(listener)?;
        let (counts, acceptor) = (Arc::default(), Acceptor::default());
        Ok(Self {
            listener,
            limits,
            counts,
            acceptor,
            security: Arc::clone(security),
            refused: 0,
            next_warning: Instant::now(),
        })
    }

    /// Returns the live count of open connections.
    pub fn open(&self) -> Arc<AtomicUsize> {
        Arc::clone(&self.counts.open)
    }

    /// Admits a connection, or closes it and returns `None` if a limit is reached.
    fn admit(&mut self, stream: TcpStream, from: SocketAddr) -> Option<Connection> {
        let open = self.counts.open.load(Ordering::Relaxed);
        let clients = open.saturating_sub(self.counts.peers.load(Ordering::Relaxed));
        let ListenerLimits { connections, reserved, idle_timeout, is_grpc, setting } = self.limits;
        let is_over_limit = clients >= connections;
        // Status connections are exempt: they are few, and most needed when descriptors run out.
        let lacks_descriptors = is_grpc && super::descriptors::is_in_reserved_range(&stream);
        let is_rejected = lacks_descriptors || open >= connections.saturating_add(reserved);
        if is_rejected || is_over_limit {
            self.refused += 1;
            if Instant::now() >= self.next_warning {
                self.next_warning = Instant::now() + WARNING_INTERVAL;
                let refused = self.refused;
                tracing::warn!(
                    connections,
                    refused,
                    lacks_descriptors,
                    "rejecting clients' connections: limit reached ({setting} or open files)"
                );
            }
        }
        if is_rejected {
            return None;
        }
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "cannot set TCP_NODELAY");
        }
        self.counts.open.fetch_add(1, Ordering::Relaxed);
        let (expected_input, timeout) = match is_over_limit {
            true => (ExpectedInput::PeerHandshake, PEER_HANDSHAKE_TIMEOUT),
            false => (ExpectedInput::Bytes(PREFACE_BYTES), PREFACE_TIMEOUT),
        };
        let caller = Caller::new(from, Arc::clone(&self.counts), Arc::clone(&self.security));
        let tls = self.security.certificates().map(|certificates| certificates.current());
        let tls = tls.and_then(|tls| if is_grpc { tls.grpc.clone() } else { tls.pages.clone() });
        let transport = Transport::new(stream, tls, &caller);
        let deadline = Some(Box::pin(sleep(timeout)));
        let preface = PrefaceBuffer::default();
        Some(Connection { transport, preface, caller, expected_input, deadline, idle_timeout })
    }
}

impl Stream for Incoming {
    type Item = io::Result<Connection>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_connection(cx, None).map(|(connection, _)| Some(Ok(connection)))
    }
}

impl Incoming {
    /// Returns the next connection and its remote address.
    pub async fn next(&mut self) -> (Connection, SocketAddr) {
        std::future::poll_fn(|cx| self.poll_connection(cx, None)).await
    }

    /// Returns the next connection, whose socket and timers `runtime` drives.
    pub(super) async fn next_for(&mut self, runtime: &Handle) -> Connection {
        std::future::poll_fn(|cx| self.poll_connection(cx, Some(runtime))).await.0
    }

    /// Without a `runtime`, the connection stays with the caller's.
    fn poll_connection(
        &mut self,
        cx: &mut Context<'_>,
        runtime: Option<&Handle>,
    ) -> Poll<(Connection, SocketAddr)> {
        loop {
            let accept = |cx: &mut Context<'_>| {
                let (stream, from) = ready!(self.listener.poll_accept(cx))?;
                let Some(runtime) = runtime else { return Poll::Ready(Ok((stream, from))) };
                let _inside = runtime.enter();
                Poll::Ready(Ok((TcpStream::from_std(stream.into_std()?)?, from)))
            };
            let (stream, from) = ready!(self.acceptor.poll(cx, accept));
            let _inside = runtime.map(Handle::enter);
            if let Some(connection) = self.admit(stream, from) {
                return Poll::Ready((connection, from));
            }
        }
    }

    /// Returns the listening address.
    ///
    /// # Errors
    /// The OS cannot report it.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// Accepts connections, and backs off after an error.
#[derive(Default)]
struct Acceptor {
    pause: Option<Pin<Box<Sleep>>>,
    failed: u64,
}

impl Acceptor {
    fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        mut accept: impl FnMut(&mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<T> {
        loop {
            if let Some(pause) = self.pause.as_mut() {
                ready!(pause.as_mut().poll(cx));
                self.pause = None;
            }
            match ready!(accept(cx)) {
                Ok(accepted) => return Poll::Ready(accepted),
                Err(error) => {
                    self.failed += 1;
                    if self.failed.is_power_of_two() {
                        let failed = self.failed;
                        tracing::warn!(%error, failed, "cannot accept a connection");
                    }
                    self.pause = Some(Box::pin(sleep(ACCEPT_BACKOFF)));
                }
            }
        }
    }
}

/// The input that a connection must deliver before its deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExpectedInput {
    /// This many more bytes of the preface.
    Bytes(usize),
    /// The handshake that identifies it as a peer.
    PeerHandshake,
    /// The connection has already delivered the required input.
    Nothing,
}

/// An accepted connection. It counts against the limits until it is dropped.
pub struct Connection {
    transport: Transport,
    preface: PrefaceBuffer,
    caller: Caller,
    expected_input: ExpectedInput,
    deadline: Option<Pin<Box<Sleep>>>,
    idle_timeout: Option<Duration>,
}

impl Connection {
    /// Returns true if the connection exceeds the client limit. It is then closed within seconds,
    /// unless it identifies itself as a peer.
    pub fn is_over_limit(&self) -> bool {
        self.expected_input == ExpectedInput::PeerHandshake
    }

    /// Updates the deadline after `bytes` were read.
    fn on_read(&mut self, bytes: usize) {
        match self.expected_input {
            // An unauthenticated caller's requests will be rejected, so its deadline is never
            // extended.
            ExpectedInput::Bytes(_) if self.caller.is_unauthenticated() => return,
            ExpectedInput::Bytes(missing) if missing > bytes => {
                self.expected_input = ExpectedInput::Bytes(missing - bytes);
                return;
            }
            ExpectedInput::Bytes(_) => self.expected_input = ExpectedInput::Nothing,
            ExpectedInput::PeerHandshake => return,
            ExpectedInput::Nothing => {}
        }
        match (self.idle_timeout, self.deadline.as_mut()) {
            (None, _) => self.deadline = None,
            (Some(idle_timeout), Some(deadline)) => {
                deadline.as_mut().reset(Instant::now() + idle_timeout)
            }
            (Some(idle_timeout), None) => self.deadline = Some(Box::pin(sleep(idle_timeout))),
        }
    }

    /// Returns the stream, unless the connection must end.
    fn poll_stream(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn ByteStream>>> {
        self.check_open(cx)?;
        self.transport.poll_open(cx)
    }

    /// Returns a timeout error if the connection must end. This also covers a client that stalls the
    /// TLS handshake or does not read.
    fn check_open(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.is_timed_out(cx) || self.caller.is_disconnected(cx.waker()) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }

    /// Returns true if the connection's deadline has passed.
    fn is_timed_out(&mut self, cx: &mut Context<'_>) -> bool {
        let is_satisfied = match self.expected_input {
            ExpectedInput::Bytes(_) => self.caller.may_stay(),
            ExpectedInput::PeerHandshake => self.caller.is_peer_confirmed(),
            ExpectedInput::Nothing => false,
        };
        if is_satisfied {
            self.expected_input = ExpectedInput::Nothing;
            self.deadline = None;
        }
        self.deadline.as_mut().is_some_and(|deadline| deadline.as_mut().poll(cx).is_ready())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.caller.on_closed();
    }
}

impl Connected for Connection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        this.check_open(cx)?;
        let stream = ready!(this.transport.poll_open(cx))?;
        ready!(this.preface.poll_read(stream, cx, buffer))?;
        this.on_read(buffer.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_stream(cx))?.poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.transport.stream().map_or(Poll::Ready(Ok(())), |stream| stream.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.transport.stream().map_or(Poll::Ready(Ok(())), |stream| stream.poll_shutdown(cx))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_stream(cx))?.poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }
}
