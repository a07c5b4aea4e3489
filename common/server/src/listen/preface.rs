//! Delivers the HTTP/2 connection preface in one piece.
//!
//! On a port that also serves HTTP/1, hyper parses a connection's first bytes as an HTTP/1 request.
//! If that fails, it switches to HTTP/2 only if it has already read the whole preface. But TCP and
//! TLS may split the preface anywhere.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};

pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Holds a connection's first bytes back for as long as they are an incomplete preface.
#[derive(Default)]
pub(super) struct PrefaceBuffer {
    bytes: [u8; PREFACE.len()],
    received: usize,
    delivered: usize,
}

impl PrefaceBuffer {
    /// Reads from `stream`, which must be the same in every call.
    pub(super) fn poll_read(
        &mut self,
        mut stream: Pin<&mut (impl AsyncRead + ?Sized)>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.received < PREFACE.len() && PREFACE.starts_with(&self.bytes[..self.received]) {
            let mut rest = ReadBuf::new(&mut self.bytes[self.received..]);
            ready!(stream.as_mut().poll_read(cx, &mut rest))?;
            if rest.filled().is_empty() {
                break;
            }
            self.received += rest.filled().len();
        }
        let held = &self.bytes[self.delivered..self.received];
        if held.is_empty() {
            return stream.poll_read(cx, buffer);
        }
        let length = held.len().min(buffer.remaining());
        buffer.put_slice(&held[..length]);
        self.delivered += length;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use futures::FutureExt as _;
    use tokio::io::{AsyncWriteExt as _, duplex};

    use super::*;

    /// Sends the pieces one at a time, and then ends the stream. Returns what can be read after each
    /// of these steps.
    fn deliveries(pieces: &[&[u8]]) -> Vec<Vec<u8>> {
        let (mut client, mut server) = duplex(100);
        let mut preface = PrefaceBuffer::default();
        let mut read_available = || {
            let mut cx = Context::from_waker(Waker::noop());
            let mut available = Vec::new();
            loop {
                let mut bytes = [0; 5];
                let mut buffer = ReadBuf::new(&mut bytes);
                let _ = preface.poll_read(Pin::new(&mut server), &mut cx, &mut buffer);
                if buffer.filled().is_empty() {
                    return available;
                }
                available.extend_from_slice(buffer.filled());
            }
        };
        let mut deliveries = Vec::new();
        for piece in pieces {
            client.write_all(piece).now_or_never().unwrap().unwrap();
            deliveries.push(read_available());
        }
        drop(client);
        deliveries.push(read_available());
        deliveries
    }

    #[test]
    fn only_an_incomplete_preface_is_held_back() {
        let input = [PREFACE, b"frames"].concat();
        for cut in 1..PREFACE.len() {
            let (first, second) = input.split_at(cut);
            assert_eq!(deliveries(&[first, second]), [&[][..], &input, &[]], "cut at {cut}");
            assert_eq!(deliveries(&[first]), [&[][..], first], "ended at {cut}");
        }
        assert_eq!(deliveries(&[b"P", b"UT", b" /"]), [&b""[..], b"PUT", b" /", b""]);
    }
}
