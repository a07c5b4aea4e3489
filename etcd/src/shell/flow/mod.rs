//! HTTP/2 flow control that keeps a burst of requests in its client (ADR 101).
//!
//! A client may start a limited number of calls, and send [`INITIAL_WINDOW`] bytes of each until the
//! gateway opens that call's [`Window`]. hyper can neither change the limit nor widen one window, so
//! h2 is configured with the highest values, and [`Throttled`] tells the client lower ones. A client
//! that ignores them breaks no rule of h2, and meets the memory budgets instead.

mod call_limit;
pub(super) mod frames;

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use futures::task::AtomicWaker;
use hyper::http::request::Parts;
use hyper::{Version, header::ETAG};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(super) use self::call_limit::CallLimit;
use self::frames::{Cursor, InputEditor};

/// The bytes that a client may send on a new stream.
pub(super) const INITIAL_WINDOW: u32 = 16 << 10;
/// The same once its window is open.
pub(super) const OPEN_WINDOW: u32 = 1 << 20;
/// The limit on streams rises by at least this much. It never falls, because that can make gRPC's
/// C core spin for half a minute.
const LIMIT_STEP: u32 = 64;
/// Input pauses while this many windows wait for a client that does not read.
const MAX_UNANNOUNCED: usize = 32 << 10;

/// The link from a connection's calls to its socket.
#[derive(Default)]
pub(super) struct Flow {
    /// The streams whose open windows are not yet announced.
    opened: Mutex<Vec<u32>>,
    socket: AtomicWaker,
}

/// The window of a stream that is not yet open.
pub(super) struct Window(Arc<Flow>, u32);

impl Flow {
    /// Returns the window of a request, unless it uses HTTP/1.1.
    pub(super) fn window(self: &Arc<Self>, head: &Parts) -> Option<Window> {
        let tag = head.headers.get_all(ETAG).iter().next_back()?;
        let stream = u32::from_str_radix(tag.to_str().ok()?, 16).ok()?;
        (head.version == Version::HTTP_2).then(|| Window(Arc::clone(self), stream))
    }

    /// Makes the socket read the limit on streams again.
    pub(super) fn refresh(&self) {
        self.socket.wake();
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
    stream_limit: Box<dyn Fn() -> u32 + Send>,
    /// The limit that the client was last told. It is `None` before h2 has sent its settings.
    announced: Option<u32>,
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
        limit: impl Fn() -> u32 + Send + 'static,
    ) -> Self {
        let (announced, editor, input, cursor, inserted) = Default::default();
        Self {
            socket,
            flow,
            stream_limit: Box::new(limit),
            announced,
            editor,
            input,
            cursor,
            inserted,
        }
    }

    /// Writes the frames that are due, unless h2 is in the middle of one.
    fn poll_insert(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(announced) = &mut self.announced else { return Poll::Ready(Ok(())) };
        self.flow.socket.register(cx.waker());
        loop {
            if self.inserted.is_empty() && self.cursor.is_at_boundary() {
                let limit = (self.stream_limit)();
                if limit.saturating_sub(*announced) >= LIMIT_STEP {
                    *announced = limit;
                    frames::write_stream_limit(limit, &mut self.inserted);
                }
                for stream in std::mem::take(&mut *self.flow.opened.lock()) {
                    frames::write_window_update(
                        stream,
                        OPEN_WINDOW - INITIAL_WINDOW,
                        &mut self.inserted,
                    );
                }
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
        while this.input.is_empty() {
            // Even an empty slice keeps its buffer alive.
            this.input = Bytes::new();
            ready!(Pin::new(&mut this.socket).poll_read(cx, buffer))?;
            let read = &buffer.filled()[before..];
            if read.is_empty() || this.editor.is_http1() {
                return Poll::Ready(Ok(()));
            }
            let mut edited = Vec::with_capacity(read.len() + read.len() / 4);
            this.editor.edit(read, &mut edited);
            this.input = edited.into();
            buffer.set_filled(before);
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
            // h2's first write holds its whole settings.
            parts.iter().for_each(|part| this.inserted.extend_from_slice(part));
            let limit = *this.announced.insert((this.stream_limit)());
            frames::replace_settings(&mut this.inserted, limit, INITIAL_WINDOW);
            this.cursor.skip(&this.inserted);
            return Poll::Ready(Ok(this.inserted.len()));
        }
        ready!(this.poll_insert(cx))?;
        let written = ready!(Pin::new(&mut this.socket).poll_write_vectored(cx, parts))?;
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
