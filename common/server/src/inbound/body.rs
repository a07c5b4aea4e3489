//! Connects the [`Inspector`] to tonic: the request body, and the stream of its messages.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::{Stream, StreamExt as _};
use http_body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use prost::Message;
use prost::bytes::Bytes;
use quorate_proto::codec::Messages;
use tonic::body::Body;
use tonic::codec::{Codec as _, CompressionEncoding};
use tonic::{Extensions, Status, Streaming};

use super::Inspector;

/// A request body that yields only inspected bytes. Its clones read from the same body, and keep the
/// call's memory reserved.
#[derive(Clone)]
pub(crate) struct InspectedBody(Arc<Mutex<BodyState>>);

struct BodyState {
    inner: Body,
    inspector: Inspector,
    /// Received bytes that have not been inspected yet.
    unread: Bytes,
    /// Whether the last frame that was yielded ended a large message.
    is_after_large: bool,
    /// Whether the body appears to end after each large message, until [`BodyState::resume`].
    pauses: bool,
}

impl BodyState {
    /// Continues after a large message. Returns false if there was none.
    fn resume(&mut self) -> bool {
        if self.is_after_large {
            self.inspector.on_message_consumed();
        }
        std::mem::take(&mut self.is_after_large)
    }
}

impl InspectedBody {
    pub(crate) fn new(inner: Body, inspector: Inspector) -> Self {
        let state = BodyState {
            inner,
            inspector,
            unread: Bytes::new(),
            is_after_large: false,
            pauses: false,
        };
        Self(Arc::new(Mutex::new(state)))
    }
}

impl HttpBody for InspectedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let state = &mut *self.0.lock();
        if state.is_after_large && state.pauses {
            return Poll::Ready(None);
        }
        state.resume();
        if state.unread.is_empty() {
            match ready!(Pin::new(&mut state.inner).poll_frame(cx)?).map(Frame::into_data) {
                Some(Ok(data)) => state.unread = data,
                Some(Err(trailers)) => return Poll::Ready(Some(Ok(trailers))),
                None => return Poll::Ready(None),
            }
        }
        let mut data = std::mem::take(&mut state.unread);
        match state.inspector.inspect(&data) {
            Ok(None) => {}
            Ok(Some(end)) => (state.unread, state.is_after_large) = (data.split_off(end), true),
            Err(status) => {
                state.inner = Body::empty();
                return Poll::Ready(Some(Err(status)));
            }
        }
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        let state = self.0.lock();
        state.unread.is_empty() && state.inner.is_end_stream()
    }
}

/// The messages of a client's long-lived stream.
///
/// tonic's buffers never shrink, so an idle stream would keep the memory of its largest message.
/// This stream replaces the decoder, and with it the buffers, after each large message.
pub struct RequestStream<T> {
    decoder: Streaming<T>,
    body: Option<InspectedBody>,
}

impl<T> RequestStream<T> {
    /// Wraps the messages of the request that has these extensions.
    pub fn new(extensions: &Extensions, decoder: Streaming<T>) -> Self {
        let body = extensions.get::<InspectedBody>().cloned();
        if let Some(body) = &body {
            body.0.lock().pauses = true;
        }
        Self { decoder, body }
    }
}

impl<T: Message + Default + 'static> Stream for RequestStream<T> {
    type Item = Result<T, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            let next = ready!(this.decoder.poll_next_unpin(cx));
            let (None, Some(body)) = (&next, &this.body) else { return Poll::Ready(next) };
            if !body.0.lock().resume() {
                return Poll::Ready(None);
            }
            let limit = body.0.lock().inspector.limits.encoded;
            let decoder = Messages::<(), T>::default().decoder();
            let gzip = Some(CompressionEncoding::Gzip);
            this.decoder = Streaming::new_request(decoder, body.clone(), gzip, Some(limit));
        }
    }
}
