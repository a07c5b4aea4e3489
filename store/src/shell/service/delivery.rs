//! The response body of every client call: tonic's messages, with *streamed responses* (large
//! responses that are read from the engine while they are sent) between them.
//!
//! The body passes data to the transport in chunks, so that a client's progress is visible, and
//! ties each response's memory reservation to its encoded bytes, so that the reservation is
//! released only once those bytes are sent.
//!
//! gRPC cannot interleave the messages of one stream. Small responses therefore wait for the
//! streamed response that is being transferred, but not for one that is still queued or whose size
//! is being computed.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::{BufMut, Bytes};
use http_body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use prost::encoding::{WireType, encode_key, encode_varint};
use quorate_server::listen::Caller;
use tokio::sync::mpsc;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;

use super::streamed::start_encoding;
use crate::core::request::ResponseSize;
use crate::shell::in_flight::origin::CallOrigin;
use crate::shell::in_flight::outbox::{CHUNK_BYTES, Outbox, StreamReservation, StreamedResponse};

/// Maximum number of consecutive frames of small responses before a queued streamed response
/// starts.
const FRAMES_PER_TURN: usize = 16;

/// Gives every call of a gRPC service an [`Outbox`] (its queued streamed responses and memory
/// reservations), and the body that drains it.
#[derive(Clone)]
pub(crate) struct Delivery<S>(pub(crate) S);

/// A response extension with a body that replaces tonic's. Each of its data frames must hold whole
/// messages.
#[derive(Clone)]
pub(super) struct EncodedBody(Arc<Mutex<Body>>);

impl EncodedBody {
    pub(super) fn new(body: Body) -> Self {
        Self(Arc::new(Mutex::new(body)))
    }
}

impl<S: NamedService> NamedService for Delivery<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Delivery<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Body>, Infallible>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let Some(caller) = request.extensions().get::<Caller>().cloned() else {
            return Box::pin(self.0.call(request));
        };
        let outbox = Outbox::new(CallOrigin::new(caller, request.headers()));
        request.extensions_mut().insert(Arc::clone(&outbox));
        let response = self.0.call(request);
        Box::pin(async move {
            let mut response = response.await?;
            if let Some(EncodedBody(body)) = response.extensions_mut().remove() {
                std::mem::swap(response.body_mut(), &mut *body.lock());
            }
            // A status without a body must end the stream with its headers.
            Ok(response.map(|inner| match inner.is_end_stream() {
                true => inner,
                false => Body::new(DeliveryBody::new(inner, outbox)),
            }))
        })
    }
}

type BodyFrame = Result<Frame<Bytes>, Status>;

struct DeliveryBody {
    /// tonic's body, or `None` once it has ended. Each of its data frames holds whole messages.
    inner: Option<Body>,
    /// The last frame of `inner`, which follows all streamed responses.
    trailers: Option<BodyFrame>,
    outbox: Arc<Outbox>,
    /// Data that goes out before anything else.
    pending: Bytes,
    transfer: Option<Transfer>,
    /// Number of frames taken from `inner` since the outbox was last checked.
    small_frames: usize,
}

/// A streamed response that has begun.
struct Transfer {
    chunks: mpsc::Receiver<Bytes>,
    missing_bytes: usize,
    reservation: Arc<StreamReservation>,
}

impl DeliveryBody {
    fn new(inner: Body, outbox: Arc<Outbox>) -> Self {
        let (trailers, pending, transfer, small_frames) = Default::default();
        Self { inner: Some(inner), trailers, outbox, pending, transfer, small_frames }
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<BodyFrame>> {
        while self.pending.is_empty() {
            if self.transfer.is_some() {
                ready!(self.poll_transfer(cx))?;
                continue;
            }
            let is_idle = self.small_frames < FRAMES_PER_TURN && !self.poll_inner(cx);
            if !is_idle && !self.pending.is_empty() {
                break;
            }
            if !is_idle && self.small_frames < FRAMES_PER_TURN {
                continue;
            }
            self.small_frames = 0;
            match self.outbox.next_response() {
                Some((request_id, response)) => self.begin(request_id, *response)?,
                None if self.inner.is_none() => return Poll::Ready(self.trailers.take()),
                None if is_idle => return Poll::Pending,
                None => {}
            }
        }
        let chunk = self.pending.split_to(self.pending.len().min(CHUNK_BYTES));
        if self.pending.is_empty() {
            // Even an empty slice may keep its owner, and so the reservation, alive.
            self.pending = Bytes::new();
        }
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    /// Takes a data frame from tonic. Returns false if there is none now.
    fn poll_inner(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(inner) = &mut self.inner else { return false };
        let polled = Pin::new(inner).poll_frame(cx);
        let reservations = self.outbox.take_reservations();
        let Poll::Ready(frame) = polled else { return false };
        match frame.map(|frame| frame.map(Frame::into_data)) {
            Some(Ok(Ok(data))) => {
                if !self.outbox.replaces_response() {
                    self.pending = if reservations.is_empty() {
                        data
                    } else {
                        self.with_guard(data, reservations)
                    };
                }
                self.small_frames += 1;
                return true;
            }
            Some(Ok(Err(trailers))) => self.trailers = Some(Ok(trailers)),
            Some(Err(status)) => self.trailers = Some(Err(status)),
            None => {}
        }
        self.inner = None;
        false
    }

    fn begin(&mut self, request_id: Option<u64>, response: StreamedResponse) -> Result<(), Status> {
        let (size, reservation) = (response.size, Arc::clone(&response.reservation));
        let chunks = start_encoding(response)
            .map_err(|error| Status::unavailable(format!("cannot start a thread: {error}")))?;
        self.pending = message_prefix(request_id, size);
        self.transfer = Some(Transfer { chunks, missing_bytes: size.bytes, reservation });
        Ok(())
    }

    fn poll_transfer(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        let Some(transfer) = &mut self.transfer else { return Poll::Ready(Ok(())) };
        match ready!(transfer.chunks.poll_recv(cx)) {
            Some(chunk) if chunk.len() <= transfer.missing_bytes => {
                transfer.missing_bytes -= chunk.len();
                let reservation = Arc::clone(&transfer.reservation);
                self.pending = self.with_guard(chunk, reservation);
            }
            None if transfer.missing_bytes == 0 => self.transfer = None,
            // The message's length is already sent, so only a stream reset can signal failure.
            Some(_) | None => {
                let reason = "the storage failed while a large response was being sent";
                return Poll::Ready(Err(Status::unavailable(reason)));
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Returns `data` as bytes that keep `held` alive. They may outlive this body in the transport,
    /// so they also keep the outbox alive, which is needed to detect a client that has stopped
    /// reading.
    fn with_guard(&self, data: Bytes, held: impl Send + 'static) -> Bytes {
        Bytes::from_owner(BytesInFlight { data, _held: (held, Arc::clone(&self.outbox)) })
    }
}

impl HttpBody for DeliveryBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<BodyFrame>> {
        let this = self.get_mut();
        let polled = this.poll_next(cx);
        match &polled {
            Poll::Pending => this.outbox.stall.record_idle(),
            Poll::Ready(frame) => {
                let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
                this.outbox.stall.record_output(data.map_or(0, Bytes::len), Instant::now());
            }
        }
        polled
    }
}

impl Drop for DeliveryBody {
    fn drop(&mut self) {
        self.outbox.close();
    }
}

struct BytesInFlight<T> {
    data: Bytes,
    _held: T,
}

impl<T> AsRef<[u8]> for BytesInFlight<T> {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Returns the bytes that precede a response: gRPC's header and, given a request id, the start of a
/// `BatchCommandsResponse` with this one response.
fn message_prefix(request_id: Option<u64>, size: ResponseSize) -> Bytes {
    let open_field = |field, bytes: usize, out: &mut Vec<u8>| {
        encode_key(field, WireType::LengthDelimited, out);
        encode_varint(bytes as u64, out);
    };
    let mut envelope = Vec::new();
    if let Some(request_id) = request_id {
        let mut command = Vec::new();
        open_field(size.field, size.bytes, &mut command);
        prost::encoding::uint64::encode_packed(2, &[request_id], &mut envelope);
        open_field(1, command.len() + size.bytes, &mut envelope);
        envelope.extend(command);
    }
    // Not compressed, which gRPC allows for any message.
    let mut prefix = vec![0];
    prefix.put_u32(u32::try_from(envelope.len() + size.bytes).expect("a response is below 2 GiB"));
    prefix.extend(envelope);
    prefix.into()
}
