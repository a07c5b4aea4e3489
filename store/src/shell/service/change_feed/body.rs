//! Encodes the responses of a `Watch` call. tonic's encoder would keep a buffer as large as the
//! call's largest response until the call ends, and cannot tell when a response has been sent.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{BufMut as _, Bytes};
use futures::stream::{BoxStream, StreamExt as _};
use http_body::{Body, Frame};
use prost::Message as _;
use quorate_proto::wire::change_feed::WatchResponse;
use quorate_proto::wire::change_feed::watch_response::Event;
use tonic::Status;
use tonic::codegen::http::HeaderMap;

/// Size from which no further response is added to a frame.
const FRAME_BYTES: usize = 32 << 10;
/// Size of gRPC's message header: a compression flag and the length.
const HEADER_BYTES: usize = 5;

pub(super) type Responses = BoxStream<'static, Result<WatchResponse, Status>>;

/// The body of a `Watch` call, which ends at the first error.
pub(super) enum WatchBody {
    Streaming(Responses),
    /// Only the trailers remain.
    Ending(Status),
    Ended,
}

#[derive(Default)]
struct EncodedResponses {
    data: Vec<u8>,
    /// The keys of the changes, which hold their [reservations](super::read_ahead).
    keys: Vec<Bytes>,
}

impl EncodedResponses {
    fn push(&mut self, response: WatchResponse) {
        let length = response.encoded_len();
        self.data.reserve(HEADER_BYTES + length);
        self.data.put_u8(0);
        self.data.put_u32(length as u32);
        response.encode(&mut self.data).expect("a vector grows as needed");
        if let Some(Event::Commit(commit)) = response.event {
            self.keys.extend(commit.changes.into_iter().map(|change| change.key));
        }
    }
}

impl AsRef<[u8]> for EncodedResponses {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Body for WatchBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let (this, mut frame) = (self.get_mut(), EncodedResponses::default());
        while frame.data.len() < FRAME_BYTES
            && let Self::Streaming(responses) = this
            && let Poll::Ready(next) = responses.poll_next_unpin(cx)
        {
            match next.unwrap_or_else(|| Err(Status::unavailable("this store is stopping"))) {
                Ok(response) => frame.push(response),
                Err(status) => *this = Self::Ending(status),
            }
        }
        if !frame.data.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(Bytes::from_owner(frame)))));
        }
        match this {
            Self::Streaming(_) => Poll::Pending,
            Self::Ending(status) => {
                let mut trailers = HeaderMap::new();
                let added = status.add_header(&mut trailers);
                *this = Self::Ended;
                Poll::Ready(Some(added.map(|()| Frame::trailers(trailers))))
            }
            Self::Ended => Poll::Ready(None),
        }
    }
}
