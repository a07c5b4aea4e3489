//! HTTP/2 flow control that keeps a burst of requests in its client (`docs/design/overload.md`).
//!
//! A client gets the calls and windows of its [`Credit`]. It may send more of a call once the gateway
//! opens that call's [`Window`]. hyper can change none of these, so h2 is configured with the highest
//! values, and [`Throttled`] tells the client lower ones. A client that ignores them breaks no rule
//! of h2, and meets the memory budgets instead.

mod authority;
mod credit;
mod frames;
mod input;
mod uploads;

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::{Buf as _, Bytes};
use futures::task::AtomicWaker;
use hyper::http::request::Parts;
use hyper::{Version, header::ETAG};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;

use self::credit::{Credit, WIDE_WINDOW};
pub(super) use self::credit::{NARROW_WINDOW, Pools, Pressure};
use self::frames::{CONNECTION, Cursor, INITIAL_WINDOW_SIZE, MAX_CONCURRENT_STREAMS};
use self::input::InputEditor;
use self::uploads::Uploads;

/// The most that a client may send on a stream whose window is open.
pub(super) const OPEN_WINDOW: u32 = 1 << 20;
/// The limit on streams rises by at least this much. It never falls, because that can make gRPC's
/// C core spin for half a minute.
const LIMIT_STEP: u32 = 64;
/// Input pauses while this many windows wait for a client that does not read.
const MAX_UNANNOUNCED: usize = 32 << 10;

/// The link from a connection's calls to its socket.
pub(super) struct Flow {
    credit: Mutex<Credit>,
    /// The streams whose open windows are not yet announced.
    opened: Mutex<Vec<u32>>,
    socket: AtomicWaker,
    pub(super) uploads: Uploads,
    /// Whether to repeat a setting, only so that the client acknowledges it.
    wants_acknowledgement: AtomicBool,
    acknowledged: Notify,
}

/// The state of the gateway on which a connection's credit depends.
pub(super) struct Load {
    /// A starting gateway reads no requests, so it does not widen the connection's window.
    pub(super) is_starting: bool,
    pub(super) pressure: Pressure,
    /// The memory of the connection's waiting calls.
    pub(super) queued_bytes: usize,
    /// Its watches and locks. They may never end, so they do not count as calls.
    pub(super) streams: usize,
}

/// The settings that change during a connection.
struct Settings {
    streams: u32,
    window: u32,
}

/// The window of a stream that is not yet open.
pub(super) struct Window(Arc<Flow>, u32);

impl Flow {
    pub(super) fn new(pools: &Pools) -> Arc<Self> {
        let credit = Credit::new(pools, Instant::now()).into();
        let (opened, socket, uploads, wants_acknowledgement, acknowledged) = Default::default();
        Arc::new(Self { credit, opened, socket, uploads, wants_acknowledgement, acknowledged })
    }

    /// Waits until the connection's open uploads depend on its paused ones; see [`uploads`].
    pub(super) async fn starved(&self) {
        self.uploads.starved(|| self.round_trip()).await;
    }

    /// Waits until an HTTP/2 client has shown that it runs. HTTP/1.1 has no way to ask.
    async fn round_trip(&self) {
        if self.credit.lock().is_http2 {
            let acknowledged = self.acknowledged.notified();
            self.wants_acknowledgement.store(true, Relaxed);
            self.refresh();
            acknowledged.await;
        }
    }

    /// Counts a complete request, which may raise the limit on calls.
    pub(super) fn on_request(&self) {
        if self.credit.lock().on_request(Instant::now()) {
            self.refresh();
        }
    }

    /// Ages the connection's demand. It must be called every few seconds.
    pub(super) fn on_tick(&self) {
        self.credit.lock().on_tick();
        self.uploads.on_tick();
        self.refresh();
    }

    /// Returns the window of a request, unless it uses HTTP/1.1.
    pub(super) fn window(self: &Arc<Self>, head: &Parts) -> Option<Window> {
        let tag = head.headers.get_all(ETAG).iter().next_back()?;
        let stream = u32::from_str_radix(tag.to_str().ok()?, 16).ok()?;
        (head.version == Version::HTTP_2).then(|| Window(Arc::clone(self), stream))
    }

    /// Makes the socket read the [`Load`] again.
    pub(super) fn refresh(&self) {
        self.socket.wake();
    }

    fn settings(&self, load: &Load) -> Settings {
        let mut credit = self.credit.lock();
        Settings {
            streams: u32::try_from(credit.calls() + load.streams).unwrap_or(u32::MAX),
            window: credit.stream_window(load.pressure, load.queued_bytes),
        }
    }

    /// Appends the frames that are due. The settings come first, so that the client uses further
    /// bytes only after it has narrowed its streams.
    fn announce(&self, load: &Load, announced: &mut Settings, output: &mut Vec<u8>) {
        let Settings { streams, window } = self.settings(load);
        let is_wanted = self.wants_acknowledgement.swap(false, Relaxed);
        if std::mem::replace(&mut announced.window, window) != window || is_wanted {
            frames::write_setting(INITIAL_WINDOW_SIZE, window, output);
        }
        if streams.saturating_sub(announced.streams) >= LIMIT_STEP {
            announced.streams = streams;
            frames::write_setting(MAX_CONCURRENT_STREAMS, streams, output);
        }
        for stream in std::mem::take(&mut *self.opened.lock()) {
            frames::write_window_update(stream, OPEN_WINDOW - WIDE_WINDOW, output);
        }
        if !load.is_starting
            && let Some(bytes) = self.credit.lock().grant()
        {
            frames::write_window_update(CONNECTION, bytes, output);
        }
    }
}

impl Window {
    /// Lets the client send the rest of its request.
    pub(super) fn open(self) {
        self.0.opened.lock().push(self.1);
        self.0.socket.wake();
    }
}

/// A socket that announces a [`Flow`]'s windows and a rising limit on streams.
pub(super) struct Throttled<S> {
    socket: S,
    flow: Arc<Flow>,
    load: Box<dyn Fn() -> Load + Send>,
    /// What the client was last told. It is `None` before h2 has sent its settings.
    announced: Option<Settings>,
    editor: InputEditor,
    /// Edited input that h2 has not read yet.
    input: Bytes,
    /// The position in h2's output.
    cursor: Cursor,
    /// Bytes that precede h2's further output.
    inserted: Vec<u8>,
}

impl<S: AsyncWrite + Unpin> Throttled<S> {
    pub(super) fn new(
        socket: S,
        flow: Arc<Flow>,
        load: impl Fn() -> Load + Send + 'static,
    ) -> Self {
        let (announced, editor, input, cursor, inserted) = Default::default();
        Self { socket, flow, load: Box::new(load), announced, editor, input, cursor, inserted }
    }

    /// Writes the frames that are due, unless h2 is in the middle of one.
    fn poll_insert(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(announced) = &mut self.announced else { return Poll::Ready(Ok(())) };
        self.flow.socket.register(cx.waker());
        loop {
            if self.inserted.is_empty() && self.cursor.is_at_boundary() {
                self.flow.announce(&(self.load)(), announced, &mut self.inserted);
            }
            if self.inserted.is_empty() {
                return Poll::Ready(Ok(()));
            }
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &self.inserted))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.inserted = self.inserted[written..].to_vec(),
            }
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Throttled<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (this, before) = (self.get_mut(), buffer.filled().len());
        if this.poll_insert(cx)?.is_pending() && this.flow.opened.lock().len() > MAX_UNANNOUNCED {
            return Poll::Pending;
        }
        while this.input.is_empty() && buffer.filled().len() == before {
            // Even an empty slice keeps its buffer alive.
            this.input = Bytes::new();
            ready!(Pin::new(&mut this.socket).poll_read(cx, buffer))?;
            let read = &buffer.filled()[before..];
            if read.is_empty() {
                return Poll::Ready(Ok(()));
            }
            let mut edited = Vec::new();
            let unchanged = this.editor.edit(read, &mut edited);
            this.flow.credit.lock().on_data(this.editor.take_data_bytes());
            if this.editor.take_acknowledgement() {
                this.flow.acknowledged.notify_waiters();
            }
            this.input = edited.into();
            buffer.set_filled(before + unchanged);
        }
        let length = this.input.len().min(buffer.remaining());
        buffer.put_slice(&this.input[..length]);
        this.input.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Throttled<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if !this.editor.is_http2() {
            return Pin::new(&mut this.socket).poll_write_vectored(cx, parts);
        }
        if this.announced.is_none() {
            // h2's first write holds its whole settings, and nothing else.
            parts.iter().for_each(|part| this.inserted.extend_from_slice(part));
            this.flow.credit.lock().on_handshake();
            let settings = this.announced.insert(this.flow.settings(&(this.load)()));
            frames::replace_settings(&mut this.inserted, settings.streams, settings.window);
            this.cursor.skip(&this.inserted);
            return Poll::Ready(Ok(this.inserted.len()));
        }
        ready!(this.poll_insert(cx))?;
        // h2 encodes whole frames into one buffer, which only the payload of a data frame follows.
        let (first, socket) =
            (parts.first().map_or(&[][..], |it| &it[..]), Pin::new(&mut this.socket));
        let written = match this.cursor.find_connection_update(first) {
            Some((0, bytes)) => {
                this.flow.credit.lock().withhold(bytes);
                frames::WINDOW_UPDATE_BYTES
            }
            Some((offset, _)) => ready!(socket.poll_write(cx, &first[..offset]))?,
            None => ready!(socket.poll_write_vectored(cx, parts))?,
        };
        let mut left = written;
        for part in parts {
            let length = left.min(part.len());
            this.cursor.skip(&part[..length]);
            left -= length;
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_insert(cx))?;
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
