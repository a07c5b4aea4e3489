//! Keepalive that distinguishes a slow link from a dead peer.
//!
//! An HTTP/2 ping is queued behind the data that was sent before it, so hyper's ping timeout closes
//! a healthy connection in the middle of a large upload. Here hyper still sends the pings, but this
//! module enforces the timeout, and any received byte resets it. If it expires while sent data may
//! still be in transit, the connection stays open as long as the peer responds on a second
//! connection.
//!
//! An *on-demand* connection sends no pings. Its owner probes the peer when it needs to, and the
//! timeout runs only from such a probe to the next received byte. No timer runs while it is idle.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::sync::Notify;

use crate::limits::{SLOWEST_LINK_BYTES_PER_SEC, STREAM_WINDOW_BYTES};

/// Maximum time between two checks of a connection.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The smallest backlog that counts as data in transit. A smaller one delays a ping by less than a
/// quarter of a second.
const MIN_BACKLOG_BYTES: u64 = SLOWEST_LINK_BYTES_PER_SEC / 4;
/// The HTTP/2 client preface and an empty SETTINGS frame. A server responds with its own SETTINGS.
const PROBE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// A connection with or without TLS.
pub(super) trait DialedStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> DialedStream for T {}

/// Byte counters of a connection opened by
/// [`Dialer::connect_monitored`](super::Dialer::connect_monitored).
#[derive(Debug, Default)]
pub struct LinkActivity {
    received: AtomicU64,
    /// Sent bytes that the slowest supported link would not have delivered yet.
    backlog: AtomicU64,
    is_on_demand: bool,
    /// The value that `received` must reach for the last probe to count as answered.
    expected: AtomicU64,
    /// Wakes the watchdog of an idle on-demand connection.
    needs_checks: Notify,
    closed: Notify,
}

impl LinkActivity {
    pub(super) fn on_demand() -> Self {
        Self { is_on_demand: true, ..Self::default() }
    }

    /// Returns the number of bytes received so far.
    pub fn received(&self) -> u64 {
        self.received.load(Relaxed)
    }

    /// Returns true if a slow link may still be delivering data that was sent.
    pub fn has_backlog(&self) -> bool {
        self.backlog.load(Relaxed) >= MIN_BACKLOG_BYTES
    }

    /// Closes the connection as if its keepalive had expired, which fails its calls.
    pub fn close(&self) {
        self.closed.notify_one();
    }

    /// Starts the timeout of an on-demand connection, unless it is running. Any received byte ends
    /// it.
    pub fn expect_response(&self) {
        self.expected.store(self.received() + 1, Relaxed);
        self.needs_checks.notify_one();
    }

    fn expects_response(&self) -> bool {
        !self.is_on_demand || self.received() < self.expected.load(Relaxed)
    }

    fn add_backlog(&self, bytes: u64) {
        let before = self.backlog.fetch_add(bytes, Relaxed);
        if before < MIN_BACKLOG_BYTES && before + bytes >= MIN_BACKLOG_BYTES {
            self.needs_checks.notify_one();
        }
    }

    fn drain_backlog(&self, elapsed: Duration) {
        let delivered = SLOWEST_LINK_BYTES_PER_SEC * elapsed.as_millis() as u64 / 1_000;
        let backlog = self.backlog.load(Relaxed);
        // Cap the estimate at one stream window, which is all that flow control lets a single
        // upload have in transit.
        let left = backlog.min(STREAM_WINDOW_BYTES.into()).saturating_sub(delivered);
        self.backlog.fetch_sub(backlog - left, Relaxed);
    }
}

/// A stream whose reads and writes fail once its peer is considered dead.
pub(super) struct MonitoredStream {
    stream: Box<dyn DialedStream>,
    activity: Arc<LinkActivity>,
    /// A future that completes when the peer is considered dead; `None` once it has.
    watchdog: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl MonitoredStream {
    /// Monitors `stream`, which may be silent for `timeout`. `redial` opens another connection to
    /// its peer.
    pub(super) fn new<F, E: 'static>(
        stream: Box<dyn DialedStream>,
        activity: Arc<LinkActivity>,
        timeout: Duration,
        redial: impl Fn() -> F + Send + 'static,
    ) -> Self
    where
        F: Future<Output = Result<Box<dyn DialedStream>, E>> + Send + 'static,
    {
        let probe = move || {
            let dialing = redial();
            async move {
                let mut stream = dialing.await.ok()?;
                stream.write_all(PROBE).await.ok()?;
                stream.flush().await.ok()?;
                stream.read_u8().await.ok()
            }
        };
        let (dead, watched) =
            (until_dead(Arc::clone(&activity), timeout, probe), Arc::clone(&activity));
        let watchdog = Box::pin(async move {
            tokio::select! {
                () = dead => {}
                () = watched.closed.notified() => {}
            }
        });
        Self { stream, activity, watchdog: Some(watchdog) }
    }

    /// Replaces a pending result with an error if the peer is dead.
    fn fail_if_dead<T>(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if result.is_ready()
            || self.watchdog.as_mut().is_some_and(|it| it.as_mut().poll(cx).is_pending())
        {
            return result;
        }
        self.watchdog = None;
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "keepalive timed out")))
    }

    fn on_write(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = result {
            self.activity.add_backlog(bytes as u64);
        }
        self.fail_if_dead(cx, result)
    }
}

/// Completes when the peer is considered dead.
async fn until_dead<F: Future<Output = Option<u8>>>(
    activity: Arc<LinkActivity>,
    timeout: Duration,
    probe: impl Fn() -> F,
) {
    let interval = (timeout / 8).clamp(Duration::from_millis(1), CHECK_INTERVAL);
    let mut silence = Duration::ZERO;
    loop {
        while !activity.expects_response() && !activity.has_backlog() {
            activity.needs_checks.notified().await;
        }
        let (received, expects_response) = (activity.received(), activity.expects_response());
        // Count intervals instead of reading the clock, so that a pause of this process is not
        // mistaken for a silent peer.
        tokio::time::sleep(interval).await;
        activity.drain_backlog(interval);
        if !expects_response || activity.received() != received {
            silence = Duration::ZERO;
            continue;
        }
        silence += interval;
        if silence < timeout {
            continue;
        }
        let is_slow = activity.has_backlog()
            && matches!(tokio::time::timeout(timeout, probe()).await, Ok(Some(_)));
        if !is_slow && activity.received() == received {
            return;
        }
        silence = Duration::ZERO;
    }
}

impl AsyncRead for MonitoredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let result = Pin::new(&mut self.stream).poll_read(cx, buffer);
        self.activity.received.fetch_add((buffer.filled().len() - before) as u64, Relaxed);
        self.fail_if_dead(cx, result)
    }
}

impl AsyncWrite for MonitoredStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.on_write(cx, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.on_write(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_flush(cx);
        self.fail_if_dead(cx, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.fail_if_dead(cx, result)
    }
}
