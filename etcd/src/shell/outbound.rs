//! HTTP responses in either protocol.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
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
    /// The code with which an error breaks the response off, instead of being sent.
    reset: Option<Reason>,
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

    pub(super) fn success(self, first: Option<Bytes>, rest: Option<Messages>) -> Response {
        let is_grpc = self == Self::Grpc;
        let head = page(StatusCode::OK, if is_grpc { GRPC } else { JSON }, "");
        head.map(|_| Body { first, rest, needs_trailers: is_grpc, reset: None })
    }

    /// Returns a response with one message, within which an error may occur.
    ///
    /// Go's gRPC library ignores a status that follows half a message. `REFUSED_STREAM` is the only
    /// reset that clients report as `UNAVAILABLE`. Some repeat the call unasked, so it is safe only
    /// if nothing was written.
    pub(super) fn success_in_parts(self, parts: Messages, has_written: bool) -> Response {
        let reset = match self {
            Self::Grpc => (!has_written).then_some(Reason::REFUSED_STREAM),
            Self::Json => Some(Reason::INTERNAL_ERROR),
        };
        self.success(None, Some(parts)).map(|body| Body { reset, ..body })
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
            Some(Ok(message)) => return Poll::Ready(Some(Ok(Frame::data(message)))),
            end => end.and_then(Result::err),
        };
        let Self { needs_trailers, reset, .. } = std::mem::take(&mut *self);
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
}
