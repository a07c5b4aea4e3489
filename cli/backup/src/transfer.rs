//! Sends an S3 request and receives its whole response. Ends an attempt that makes no progress, and
//! resumes a broken download.
//!
//! The progress of an upload is not visible above object_store's HTTP client. While its body is
//! being written, the kernel detects a stall: reqwest sets `TCP_USER_TIMEOUT` to 30 s. After that,
//! the timeout for the response allows for the part that socket buffers may still hold.

use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::PutPayload;
use object_store::client::{
    HttpClient, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
};
use reqwest::header::{CONTENT_RANGE, ETAG, RANGE};
use reqwest::{Method, StatusCode};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tonic::codegen::http::response::Parts;

/// How long a server may send nothing in a first attempt.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The size of the pieces of an upload. A first attempt allows a second for each buffered one.
const PIECE_BYTES: usize = 64 << 10;
/// Linux's default limit on the send buffer of a socket.
const BUFFERED_BYTES: usize = 4 << 20;
/// The time in which a first attempt must write its body, in case the kernel reports no stall.
const WRITE_TIMEOUT: Duration = Duration::from_secs(300);

/// The state of one request across its attempts.
#[derive(Default)]
pub(crate) struct Transfer {
    /// The number of attempts that have timed out since a download last advanced.
    timeouts: u32,
    /// The received part of a broken download.
    partial: Option<(Parts, Vec<u8>)>,
    most_downloaded: usize,
}

impl Transfer {
    /// Returns the size of the longest part that a broken download has left.
    pub(crate) fn most_downloaded(&self) -> usize {
        self.most_downloaded
    }

    /// Returns the factor of all timeouts. A server that timed out may only have been slow.
    fn patience(&self) -> u32 {
        4_u32.pow(self.timeouts.min(2))
    }

    /// Restricts a retry to the bytes that are still missing.
    pub(crate) fn resume(&self, request: &mut HttpRequest) {
        if let Some((_, received)) = &self.partial
            && request.method() == Method::GET
            && let Ok(range) = format!("bytes={}-", received.len()).parse()
        {
            request.headers_mut().insert(RANGE, range);
        }
    }

    /// Sends `request`, and waits for the head of its response.
    pub(crate) async fn send(
        &mut self,
        client: &HttpClient,
        request: HttpRequest,
    ) -> Result<HttpResponse, HttpError> {
        let buffered_pieces = request.body().content_length().min(BUFFERED_BYTES) / PIECE_BYTES;
        let (request, written) = notify_when_written(request).await?;
        let (factor, started_at) = (self.patience(), Instant::now());
        let stall = async {
            if timeout(WRITE_TIMEOUT * factor, written).await.is_ok() {
                let buffered = Duration::from_secs(buffered_pieces as u64) * factor;
                sleep(STALL_TIMEOUT * factor + buffered.max(started_at.elapsed())).await;
            }
        };
        tokio::select! {
            biased;
            response = client.execute(request) => response,
            () = stall => {
                self.timeouts += 1;
                Err(interrupted(format!("no response within {} s", started_at.elapsed().as_secs())))
            }
        }
    }

    /// Receives the body of `response`, and joins it to the part that it continues.
    pub(crate) async fn receive(
        &mut self,
        response: HttpResponse,
    ) -> Result<(Parts, Vec<u8>), HttpError> {
        let (head, body) = response.into_parts();
        let is_range =
            [StatusCode::PARTIAL_CONTENT, StatusCode::RANGE_NOT_SATISFIABLE].contains(&head.status);
        let (head, mut received) = match self.partial.take_if(|_| is_range) {
            Some((first, received)) if continues(&head, &first, received.len()) => {
                (first, received)
            }
            Some(_) => return Err(interrupted("the download cannot be resumed".to_owned())),
            None => (head, Vec::new()),
        };
        let (mut pieces, limit) = (body.bytes_stream(), STALL_TIMEOUT * self.patience());
        let error = loop {
            match timeout(limit, pieces.try_next()).await {
                Ok(Ok(Some(piece))) => received.extend_from_slice(&piece),
                Ok(Ok(None)) => return Ok((head, received)),
                Ok(Err(error)) => break error,
                Err(_) => {
                    self.timeouts += 1;
                    break interrupted(format!("no data for {} s", limit.as_secs()));
                }
            }
        };
        if head.status == StatusCode::OK && head.headers.contains_key(ETAG) {
            if received.len() > self.most_downloaded {
                (self.most_downloaded, self.timeouts) = (received.len(), 0);
            }
            self.partial = Some((head, received));
        }
        Err(error)
    }
}

/// Returns whether the response `next` has the same object as `first`, from `offset` to its end.
fn continues(next: &Parts, first: &Parts, offset: usize) -> bool {
    let range = next.headers.get(CONTENT_RANGE).and_then(|value| value.to_str().ok());
    let size = range.and_then(|range| range.rsplit('/').next()?.parse::<usize>().ok());
    let rest = size.map(|size| format!("bytes {offset}-{}/{size}", size.saturating_sub(1)));
    rest.is_some() && range == rest.as_deref() && next.headers.get(ETAG) == first.headers.get(ETAG)
}

fn interrupted(message: String) -> HttpError {
    HttpError::new(HttpErrorKind::Interrupted, io::Error::other(message))
}

/// The body of an upload. The HTTP client drops it when it has written the last piece.
struct Upload {
    bytes: Bytes,
    _written: oneshot::Sender<()>,
}

impl AsRef<[u8]> for Upload {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns `request`, and a channel that closes when its upload, if any, is written to the socket.
async fn notify_when_written(
    request: HttpRequest,
) -> Result<(HttpRequest, oneshot::Receiver<()>), HttpError> {
    let (sender, written) = oneshot::channel();
    if request.body().as_bytes().is_some() || request.body().content_length() <= PIECE_BYTES {
        return Ok((request, written));
    }
    let (head, body) = request.into_parts();
    let bytes = HttpResponseBody::new(body).bytes().await?;
    let bytes = Bytes::from_owner(Upload { bytes, _written: sender });
    let pieces: PutPayload = bytes.chunks(PIECE_BYTES).map(|it| bytes.slice_ref(it)).collect();
    Ok((HttpRequest::from_parts(head, pieces.into()), written))
}
