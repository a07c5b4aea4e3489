//! A connection's byte stream. The first byte determines whether it is TLS or plaintext.
//!
//! The first read or write drives the TLS handshake, so it runs in the connection's own task, under
//! its deadline and within the listener's limit. A slow client cannot block the accept loop.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use quorate_proto::access::Principal;
use quorate_proto::tls::READ_BUFFER_BYTES;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;

use super::Caller;

/// The record type of a TLS handshake. No HTTP request starts with this byte.
const HANDSHAKE: u8 = 0x16;

pub(super) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// A connection's handshake state: in progress, complete or failed.
pub(super) enum Transport {
    Opening(BoxFuture<'static, io::Result<Box<dyn ByteStream>>>),
    Open(Box<dyn ByteStream>),
    Failed,
}

impl Transport {
    /// Wraps a socket. `caller` is identified before any application byte is read.
    pub(super) fn new(stream: TcpStream, tls: Option<Arc<ServerConfig>>, caller: &Caller) -> Self {
        match tls {
            Some(tls) => Self::Opening(Box::pin(open(stream, tls, caller.clone()))),
            None => {
                caller.identify(Principal::Plain);
                Self::Open(Box::new(stream))
            }
        }
    }

    /// Drives the handshake, then returns the stream.
    pub(super) fn poll_open(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<Pin<&mut dyn ByteStream>>> {
        if let Self::Opening(opening) = self {
            let opened = ready!(opening.as_mut().poll(cx));
            *self = Self::Open(opened.inspect_err(|_| *self = Self::Failed)?);
        }
        Poll::Ready(self.stream().ok_or_else(|| io::ErrorKind::NotConnected.into()))
    }

    pub(super) fn stream(&mut self) -> Option<Pin<&mut dyn ByteStream>> {
        match self {
            Self::Open(stream) => Some(Pin::new(stream.as_mut())),
            Self::Opening(_) | Self::Failed => None,
        }
    }
}

async fn open(
    stream: TcpStream,
    tls: Arc<ServerConfig>,
    caller: Caller,
) -> io::Result<Box<dyn ByteStream>> {
    let (security, mut first) = (caller.security(), [0]);
    stream.peek(&mut first).await?;
    if first != [HANDSHAKE] {
        caller.identify(if security.requires_tls() {
            Principal::LacksTls
        } else {
            Principal::Plain
        });
        return Ok(Box::new(stream));
    }
    let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
    match TlsAcceptor::from(tls).accept(stream).into_fallible().await {
        Ok(stream) => {
            let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            caller.identify(security.identify(certificate.map(AsRef::as_ref)));
            Ok(Box::new(stream))
        }
        Err((error, mut stream)) => {
            security.handshake_failed(&caller, &error);
            // Closing with unread bytes would reset the connection and lose the TLS alert.
            tokio::io::copy_buf(&mut stream, &mut tokio::io::sink()).await?;
            Err(error)
        }
    }
}
