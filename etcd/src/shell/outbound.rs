//! HTTP responses in either protocol.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use futures::{StreamExt as _, stream::BoxStream};
use h2::Reason;
use hyper::StatusCode;
use hyper::body::{Frame, SizeHint};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use prost::Message;
use serde::Serialize;

use super::{grpc, json};
use crate::core::error::{Error, Result};

pub(super) const JSON: &str = "application/json";
pub(super) const GRPC: &str = "application/grpc";

pub(super) type Response = hyper::Response<Body>;
/// The encoded messages of a stream, which ends at its first error.
pub(super) type Messages = BoxStream<'static, Result<Bytes>>;

/// The protocol of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Grpc,
    Json,
}

/// A response body. Each message of a stream is one frame, because JSON clients parse each HTTP chunk alone.
#[derive(Default)]
pub(super) struct Body {
    first: Option<Bytes>,
    rest: Option<Messages>,
    needs_trailers: bool,
    /// The code with which an error within a message breaks the response off, instead of being sent.
    reset: Option<Reason>,
    position: Position,
}

/// Where the bytes that a body has sent end.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Position {
    #[default]
    BetweenMessages,
    /// Within the response's only message.
    Only,
    /// Within a line of JSON.
    InLine,
    /// This many bytes before the end of a gRPC message.
    Missing(usize),
}

impl Position {
    /// Returns the position after `bytes`, which do not end within the prefix of a gRPC message.
    fn after(self, bytes: &[u8], is_grpc: bool) -> Self {
        let mut end = match self {
            Self::Only => return self,
            _ if bytes.is_empty() => return self,
            _ if !is_grpc && bytes.ends_with(b"\n") => return Self::BetweenMessages,
            _ if !is_grpc => return Self::InLine,
            Self::Missing(missing) => missing,
            Self::BetweenMessages | Self::InLine => 0,
        };
        while let Some(mut length) = bytes.get(end + 1..end + grpc::PREFIX_BYTES) {
            end += grpc::PREFIX_BYTES + length.get_u32() as usize;
        }
        if end > bytes.len() { Self::Missing(end - bytes.len()) } else { Self::BetweenMessages }
    }
}

/// Returns a response with a complete text.
pub(super) fn page(
    status: StatusCode,
    content_type: &'static str,
    text: impl Into<Bytes>,
) -> Response {
    let first = Some(text.into()).filter(|text| !text.is_empty());
    let mut response = Response::new(Body { first, ..Body::default() });
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

impl Protocol {
    pub(super) fn encode(
        self,
        message: &(impl Message + Serialize),
        is_streamed: bool,
    ) -> Result<Vec<u8>> {
        match self {
            Self::Grpc => grpc::encode(message),
            Self::Json => json::encode(message, is_streamed),
        }
    }

    /// Returns a response that an error ends with its status, or breaks off within a message.
    ///
    /// Go's gRPC library ignores a status that follows half a message. `REFUSED_STREAM` is the only
    /// reset that clients report as `UNAVAILABLE`.
    pub(super) fn success(self, first: Option<Bytes>, rest: Option<Messages>) -> Response {
        let is_grpc = self == Self::Grpc;
        let reset = Some(if is_grpc { Reason::REFUSED_STREAM } else { Reason::INTERNAL_ERROR });
        let head = page(StatusCode::OK, if is_grpc { GRPC } else { JSON }, "");
        head.map(|_| Body { first, rest, needs_trailers: is_grpc, reset, ..Body::default() })
    }

    /// Returns a response with one message, within which an error may occur. Some clients repeat a
    /// refused call unasked, so one that has written gets a status.
    pub(super) fn success_in_parts(self, parts: Messages, has_written: bool) -> Response {
        self.success(None, Some(parts)).map(|body| {
            let reset = body.reset.filter(|_| self == Self::Json || !has_written);
            Body { reset, position: Position::Only, ..body }
        })
    }

    pub(super) fn failure(self, error: &Error, is_streamed: bool) -> Response {
        match self {
            Self::Grpc => {
                let mut response = page(StatusCode::OK, GRPC, "");
                response.headers_mut().extend(grpc::status(Some(error)));
                response
            }
            Self::Json => {
                page(json::http_status(error.code()), JSON, json::encode_error(error, is_streamed))
            }
        }
    }
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let next = match (self.first.take(), &mut self.rest) {
            (None, Some(rest)) => ready!(rest.poll_next_unpin(cx)),
            (first, _) => first.map(Ok),
        };
        let error = match next {
            Some(Ok(message)) => {
                self.position = self.position.after(&message, self.needs_trailers);
                return Poll::Ready(Some(Ok(Frame::data(message))));
            }
            end => end.and_then(Result::err),
        };
        let Self { needs_trailers, reset, position, .. } = std::mem::take(&mut *self);
        let reset = reset.filter(|_| position != Position::BetweenMessages);
        Poll::Ready(if let (Some(reason), Some(_)) = (reset, &error) {
            Some(Err(reason.into()))
        } else if needs_trailers {
            Some(Ok(Frame::trailers(grpc::status(error.as_ref()))))
        } else {
            error.map(|error| Ok(Frame::data(json::encode_error(&error, true).into())))
        })
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_none() && self.rest.is_none() && !self.needs_trailers
    }

    fn size_hint(&self) -> SizeHint {
        match &self.first {
            Some(all) if self.rest.is_none() && !self.needs_trailers => {
                SizeHint::with_exact(all.len() as u64)
            }
            Some(_) | None => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{executor::block_on, stream};
    use http_body_util::BodyExt as _;

    use super::*;

    #[test]
    fn an_error_within_a_message_does_not_look_like_its_end() {
        let receive = |protocol: Protocol, has_written| {
            let parts = stream::iter([Ok(Bytes::from("{")), Err(Error::Compacted)]).boxed();
            let body = protocol.success_in_parts(parts, has_written).into_body();
            block_on(body.collect()).map_err(|error| error.reason().unwrap())
        };
        assert_eq!(receive(Protocol::Json, true).map(drop), Err(Reason::INTERNAL_ERROR));
        assert_eq!(receive(Protocol::Grpc, false).map(drop), Err(Reason::REFUSED_STREAM));
        assert_eq!(receive(Protocol::Grpc, true).unwrap().trailers().unwrap()["grpc-status"], "11");
    }

    #[test]
    fn a_stream_is_broken_off_only_within_a_message() {
        let reset_after = |protocol: Protocol, parts: &[&'static [u8]]| {
            let parts = Vec::from_iter(parts.iter().map(|part| Ok(Bytes::from_static(part))));
            let parts = stream::iter(parts).chain(stream::iter([Err(Error::NoLeader)])).boxed();
            let body = protocol.success(None, Some(parts)).into_body();
            block_on(body.collect()).err().and_then(|error| error.reason())
        };
        let (json, grpc) = (Some(Reason::INTERNAL_ERROR), Some(Reason::REFUSED_STREAM));
        assert_eq!(reset_after(Protocol::Json, &[b"{}\n", b"{"]), json);
        assert_eq!(reset_after(Protocol::Json, &[b"{", b"}\n"]), None);
        assert_eq!(reset_after(Protocol::Grpc, &[b"\0\0\0\0\x01a\0\0\0\0\x03a", b"b"]), grpc);
        assert_eq!(
            reset_after(Protocol::Grpc, &[b"\0\0\0\0\x07a", b"bcdefg", b"\0\0\0\0\0"]),
            None
        );
        assert_eq!(reset_after(Protocol::Grpc, &[]), None);
    }
}
