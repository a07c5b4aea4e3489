//! The bodies of a relayed call, which end with the status that a direct call would get.
//!
//! A relay checks requests as the target does, and a refusal is an error of the request body. HTTP/2
//! turns any body error into a reset without a status, so the refusal is kept for the response.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use http_body::{Body as HttpBody, Frame};
use prost::bytes::Bytes;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Response};

type FramePoll = Poll<Option<Result<Frame<Bytes>, Status>>>;

/// The first error of a call's request body, if any.
#[derive(Clone, Default)]
pub(super) struct Refusal(Arc<OnceLock<Status>>);

struct RequestBody {
    inner: Body,
    refusal: Refusal,
}

struct ResponseBody {
    /// `None` after the trailers.
    inner: Option<Body>,
    refusal: Refusal,
    target: String,
}

impl Refusal {
    /// Returns a request body that records its error here.
    pub(super) fn observe(&self, inner: Body) -> Body {
        Body::new(RequestBody { inner, refusal: self.clone() })
    }

    /// Returns the status of a call that the target has not completed.
    pub(super) fn or_else(&self, failure: impl FnOnce() -> Status) -> Status {
        self.0.get().cloned().unwrap_or_else(failure)
    }

    /// Makes the response of `target` end with a status, even if its stream is reset.
    pub(super) fn complete(self, response: Response<Body>, target: String) -> Response<Body> {
        // A status in the headers must end the stream. The target's reset of an unread request
        // would otherwise hide that end.
        if response.headers().contains_key(Status::GRPC_STATUS) {
            return response.map(|_| Body::empty());
        }
        response.map(|body| Body::new(ResponseBody { inner: Some(body), refusal: self, target }))
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> FramePoll {
        let frame = Pin::new(&mut self.inner).poll_frame(cx);
        frame.map_err(|status| self.refusal.0.get_or_init(|| status).clone())
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> FramePoll {
        let Some(inner) = &mut self.inner else { return Poll::Ready(None) };
        let reason = match ready!(Pin::new(inner).poll_frame(cx)) {
            Some(Ok(frame)) => {
                if frame.is_trailers() {
                    self.inner = None;
                }
                return Poll::Ready(Some(Ok(frame)));
            }
            Some(Err(error)) => error.message().to_owned(),
            None => "the stream was reset".to_owned(),
        };
        self.inner = None;
        let status = self.refusal.or_else(|| unreachable_target(&self.target, &reason));
        let mut trailers = HeaderMap::new();
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }
}

/// TiKV's Go client looks for another placement leader if the message contains `not leader`.
pub(super) fn unreachable_target(address: &str, reason: &str) -> Status {
    Status::unavailable(format!("not leader, and cannot forward to {address}: {reason}"))
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt as _, stream};
    use tonic::Code;
    use tonic::metadata::MetadataMap;

    use super::*;

    fn failing(status: Status) -> Body {
        Body::new(axum::body::Body::from_stream(stream::iter([Err::<Bytes, _>(status)])))
    }

    async fn final_status(refusal: Refusal, body: Body) -> Status {
        let mut body = refusal.complete(Response::new(body), "target:1".to_owned()).into_body();
        let frames = stream::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx));
        let [frame] = <[_; 1]>::try_from(frames.collect::<Vec<_>>().await).unwrap();
        Status::from_header_map(frame.unwrap().trailers_ref().unwrap()).unwrap()
    }

    #[tokio::test]
    async fn a_reset_stream_ends_with_the_whole_refusal_or_else_as_unavailable() {
        let mut metadata = MetadataMap::new();
        metadata.insert("hint", "split".parse().unwrap());
        let sent = Status::with_details_and_metadata(Code::OutOfRange, "big", "d".into(), metadata);
        for reset in [Body::empty, || failing(Status::internal("h2 protocol error"))] {
            let refusal = Refusal::default();
            assert_eq!(final_status(refusal.clone(), reset()).await.code(), Code::Unavailable);
            let mut request = refusal.observe(failing(sent.clone()));
            std::future::poll_fn(|cx| Pin::new(&mut request).poll_frame(cx)).await;
            let status = final_status(refusal, reset()).await;
            assert_eq!(
                (status.code(), status.message(), status.details()),
                (sent.code(), sent.message(), sent.details())
            );
            assert_eq!(status.metadata().get("hint").unwrap(), "split");
        }
    }
}
