//! Joins the small writes of one poll of a connection into one system call.
//!
//! h2 flushes after each data frame of 256 bytes or more. A response and its trailers would thus
//! take two packets, and each event one, so a buffer that obeys flushes would not help.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The most that is held back. Larger writes are not copied.
const BUFFER_BYTES: usize = 8 << 10;

/// A socket that ignores flushes. It must be used only by a future that [`Self::drive`] runs.
pub(super) struct Corked<S>(Arc<Mutex<State<S>>>);

struct State<S> {
    socket: S,
    held: Vec<u8>,
    is_muted: bool,
    written: usize,
}

impl<S> Clone for Corked<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S: AsyncWrite + Unpin> State<S> {
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.held.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &self.held))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                // This also frees the buffer of an idle connection.
                written => self.held = self.held[written..].to_vec(),
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(cx))?;
        Pin::new(&mut self.socket).poll_flush(cx)
    }
}

impl<S: AsyncWrite + Unpin> Corked<S> {
    /// Runs the future of `serve`, and flushes after each poll. Ends early if the socket fails.
    /// Only a shutdown waits until a slow peer has taken the last bytes.
    pub(super) async fn drive<F: Future<Output = ()>>(socket: S, serve: impl FnOnce(Self) -> F) {
        let state =
            Arc::new(Mutex::new(State { socket, held: Vec::new(), is_muted: false, written: 0 }));
        let mut serving = pin!(serve(Self(Arc::clone(&state))));
        poll_fn(|cx| {
            let progress = serving.as_mut().poll(cx);
            let mut state = state.lock();
            if state.is_muted {
                return progress;
            }
            match state.poll_flush(cx) {
                Poll::Ready(Err(_)) => Poll::Ready(()),
                Poll::Ready(Ok(())) | Poll::Pending => progress,
            }
        })
        .await;
    }

    /// Stops or resumes the flushes. Output that exceeds the buffer is sent nonetheless.
    pub(super) fn set_muted(&self, is_muted: bool) {
        self.0.lock().is_muted = is_muted;
    }

    /// Returns the number of bytes written so far, which wraps around.
    pub(super) fn written(&self) -> usize {
        self.0.lock().written
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Corked<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().socket).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Corked<S> {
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
        let mut state = self.0.lock();
        let length: usize = parts.iter().map(|part| part.len()).sum();
        if state.held.len() + length > BUFFER_BYTES {
            ready!(state.poll_drain(cx))?;
        }
        if length > BUFFER_BYTES {
            let length = ready!(Pin::new(&mut state.socket).poll_write_vectored(cx, parts))?;
            state.written = state.written.wrapping_add(length);
            return Poll::Ready(Ok(length));
        }
        state.written = state.written.wrapping_add(length);
        let room = BUFFER_BYTES - state.held.len();
        state.held.reserve_exact(room);
        parts.iter().for_each(|part| state.held.extend_from_slice(part));
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        ready!(state.poll_flush(cx))?;
        Pin::new(&mut state.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, executor::block_on, future::join, future::pending};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[test]
    fn small_writes_are_sent_when_the_connection_waits() {
        let (near, mut far) = duplex(100);
        let serving = Corked::drive(near, async |mut socket| {
            for part in ["data", "trailers"] {
                socket.write_all(part.as_bytes()).await.unwrap();
                socket.flush().await.unwrap();
            }
            assert!(far.read_u8().now_or_never().is_none());
            pending().await
        });
        assert_eq!(serving.now_or_never(), None);
        let mut received = String::new();
        block_on(far.read_to_string(&mut received)).unwrap();
        assert_eq!(received, "datatrailers");
    }

    #[test]
    fn a_slow_peer_gets_all_bytes_in_order() {
        let sizes = [1, BUFFER_BYTES, 300, BUFFER_BYTES + 1, 5_000, 5_000, 900];
        let parts = Vec::from_iter(sizes.into_iter().zip(0..).map(|(size, it)| vec![it; size]));
        let ((near, mut far), mut received) = (duplex(100), Vec::new());
        let serving = Corked::drive(near, async |mut socket| {
            for part in &parts {
                socket.write_all(part).await.unwrap();
                assert!(socket.0.lock().held.capacity() <= BUFFER_BYTES);
            }
            assert_eq!(socket.written(), sizes.iter().sum::<usize>());
            socket.shutdown().await.unwrap();
        });
        block_on(join(serving, far.read_to_end(&mut received))).1.unwrap();
        assert_eq!(received, parts.concat());
    }

    #[test]
    fn a_muted_socket_sends_nothing() {
        let (near, mut far) = duplex(100);
        let serving = Corked::drive(near, async |mut socket| {
            socket.set_muted(true);
            socket.write_all(b"settings").await.unwrap();
            pending().await
        });
        assert_eq!(serving.now_or_never(), None);
        assert_eq!(block_on(far.read_to_end(&mut Vec::new())).unwrap(), 0);
    }

    #[test]
    fn a_failed_write_ends_the_connection() {
        let (near, _) = duplex(100);
        let serving = Corked::drive(near, async |mut socket| {
            socket.write_all(b"lost").await.unwrap();
            pending().await
        });
        assert_eq!(serving.now_or_never(), Some(()));
    }
}
