//! Reads the requests of a call, in either protocol, within the limits on their memory.
//!
//! A call with one request passes three budgets. Its first bytes are charged to the *queue*. If more
//! are to come, it waits for an *upload* of its whole size, and only then lets its client continue.
//! Once complete, it waits for the memory of a *request* that is being served. No call waits for a
//! budget of which it holds a part, so calls cannot deadlock. If its closed window holds up other
//! uploads, as behind a proxy, a call stays in the queue for all its bytes. Only a full queue refuses
//! a call.

mod backlog;
mod line;
#[cfg(test)]
mod tests;

use std::any::TypeId;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Incoming};
use prost::Message;
use quorate_budgets::ClientId;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

pub(super) use self::backlog::Backlog;
pub(super) use self::line::Line;
use super::flow::{Flow, NARROW_WINDOW, Window};
use super::outbound::Protocol;
use super::{grpc, json};
use crate::core::access::Guarded;
use crate::core::error::{Error, Result};
use crate::core::limits::{Budget, RequestLimits, Reservation};
use crate::pb;

/// Time limit for receiving one request, so that a stalled client cannot keep its memory.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for skipping the rest of a body.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);
/// The memory of a call's task and HTTP state.
pub(super) const CALL_BYTES: usize = 4 << 10;
/// The most memory of a call that waits for an upload, once its window is narrow.
pub(super) const QUEUED_CALL_BYTES: usize = CALL_BYTES + NARROW_WINDOW as usize;
/// The memory of a transaction's comparison or operation, and of its result.
const TXN_ITEM_BYTES: usize = 512;
/// The JSON text around the keys and values of a comparison and two operations.
const FIELD_NAME_BYTES: usize = 256;
/// A request's bytes are also copied into a request to a store.
const COPIES: usize = 2;

/// A request that is incomplete after this many bytes needs an upload. A client may not be able to
/// use the rest of its window, for example because it pads its frames.
const UPLOAD_FROM_BYTES: usize = NARROW_WINDOW as usize / 2;
/// The same in HTTP/1.1, which has one call at a time.
const HTTP1_UPLOAD_FROM_BYTES: usize = 8 << 10;

/// A request of etcd's API.
pub(super) trait Request: Message + DeserializeOwned + Guarded + Default + 'static {}

impl<T: Message + DeserializeOwned + Guarded + Default + 'static> Request for T {}

/// The requests of a call. Each keeps its memory reserved until the next is read.
pub(super) struct Inbound<B = Incoming> {
    protocol: Protocol,
    body: Option<B>,
    /// The stream's window in HTTP/2, until it is opened.
    window: Option<Window>,
    /// The connection, once the call has begun its upload.
    uploading: Option<Arc<Flow>>,
    unread: Bytes,
    memory: Reservation,
    limits: RequestLimits,
}

/// The part of a request that has arrived.
#[derive(Default)]
struct Received {
    frame: Vec<u8>,
    splitter: json::Splitter,
    is_complete: bool,
}

impl Received {
    /// Returns the memory that serving the request takes, as far as it is known before decoding.
    fn memory_bytes(&self) -> usize {
        COPIES * self.frame.len() + self.splitter.parsed_bytes
    }
}

impl<B: Body<Data = Bytes, Error: ToString> + Unpin> Inbound<B> {
    pub(super) fn new(
        protocol: Protocol,
        body: Option<B>,
        window: Option<Window>,
        queue: &Budget,
        limits: RequestLimits,
    ) -> Self {
        let (unread, memory) = (Bytes::new(), queue.reservation());
        Self { protocol, body, window, uploading: None, unread, memory, limits }
    }

    /// Reads the request of a call that has exactly one.
    pub(super) async fn only<T: Request>(
        &mut self,
        client: &ClientId,
        flow: &Arc<Flow>,
        uploads: &Line,
        requests: &Line,
    ) -> Result<T> {
        self.memory.grow(CALL_BYTES)?;
        let length = self.body.as_ref().and_then(|body| body.size_hint().exact());
        let mut received = Received::default();
        let enough =
            if self.window.is_some() { UPLOAD_FROM_BYTES } else { HTTP1_UPLOAD_FROM_BYTES };
        self.receive(&mut received, enough).await?;
        if received.frame.is_empty() && self.body.is_none() {
            return match self.protocol {
                Protocol::Json => Ok(T::default()),
                Protocol::Grpc => Err(grpc::malformed("the call has no request")),
            };
        }
        if !received.is_complete {
            Box::pin(self.upload(&mut received, length, client, flow, uploads)).await?;
        }
        self.discard().await;
        let known = CALL_BYTES + received.memory_bytes();
        let (frame, mut bytes) = (Bytes::from(received.frame.into_boxed_slice()), known);
        loop {
            let mut memory = requests.reserve(client, bytes).await?;
            let (message, more) = self.unpack::<T>(&frame)?;
            bytes = known + more;
            // If the rest does not fit, release everything and wait for the whole amount.
            if bytes == memory.amount() || memory.grow(more).is_ok() {
                self.memory = memory;
                return T::decode(message).map_err(grpc::malformed);
            }
        }
    }

    /// Reads the only request of a call, which may have at most `max_bytes`, into the queue's memory.
    pub(super) async fn small<T: Request>(&mut self, max_bytes: usize) -> Result<T> {
        self.memory.grow(CALL_BYTES)?;
        self.open_window();
        let mut received = Received::default();
        self.receive(&mut received, max_bytes).await?;
        if received.frame.is_empty() {
            return Ok(T::default());
        }
        if !received.is_complete || received.frame.len() > max_bytes {
            return Err(Error::RequestTooLarge);
        }
        self.discard().await;
        let (message, _) = self.unpack::<T>(&received.frame.into())?;
        grpc::check_size(message.len(), max_bytes)?;
        T::decode(message).map_err(grpc::malformed)
    }

    /// Reads the next request of a stream, or `None` at its end.
    pub(super) async fn next<T: Request>(&mut self) -> Result<Option<T>> {
        self.memory.set(0);
        self.open_window();
        while self.fill().await? && self.skip_whitespace() > 0 {}
        let mut received = Received::default();
        self.receive(&mut received, usize::MAX).await?;
        if !received.is_complete {
            return Ok(None);
        }
        self.memory.set(0);
        self.memory.grow(received.memory_bytes())?;
        let (message, more) = self.unpack::<T>(&received.frame.into_boxed_slice().into())?;
        self.memory.grow(more)?;
        T::decode(message).map(Some).map_err(grpc::malformed)
    }

    /// Gives up a request that has failed.
    pub(super) async fn abandon(&mut self) {
        self.memory.set(0);
        self.discard().await;
    }

    /// Skips the rest of a body. An unread body closes an HTTP/1.1 connection, and a client that
    /// is still sending would miss the response. So would a proxy, if a running upload were reset.
    async fn discard(&mut self) {
        self.unread = Bytes::new();
        let is_awaited = self.protocol == Protocol::Json || self.uploading.is_some();
        if let Some(mut body) = self.body.take().filter(|_| is_awaited) {
            if !body.is_end_stream() {
                self.open_window();
            }
            let rest = async { while let Some(Ok(_)) = body.frame().await {} };
            timeout(DISCARD_TIMEOUT, rest).await.ok();
        }
    }

    /// Waits for unread bytes. Returns false at the end of the body.
    async fn fill(&mut self) -> Result<bool> {
        while self.unread.is_empty() {
            // Even an empty slice keeps the connection's read buffer alive.
            self.unread = Bytes::new();
            let Some(body) = &mut self.body else { return Ok(false) };
            match body.frame().await {
                Some(frame) => {
                    self.unread = frame.map_err(json::malformed)?.into_data().unwrap_or_default()
                }
                None => self.body = None,
            }
        }
        Ok(true)
    }

    fn open_window(&mut self) {
        self.window.take().into_iter().for_each(Window::open);
    }

    /// Skips the unread whitespace before a request, and returns its length.
    fn skip_whitespace(&mut self) -> usize {
        let length = match self.protocol {
            Protocol::Grpc => 0,
            Protocol::Json => self.unread.len() - self.unread.trim_ascii_start().len(),
        };
        self.unread.advance(length);
        length
    }

    /// Returns the most bytes of a request, with room for base64 and for field names.
    fn max_text_bytes(&self) -> usize {
        2 * self.limits.message_bytes() + FIELD_NAME_BYTES * self.limits.max_txn_ops
    }

    /// Waits for memory for the rest of a request whose body has this `length`, and receives it.
    async fn upload(
        &mut self,
        received: &mut Received,
        length: Option<u64>,
        client: &ClientId,
        flow: &Arc<Flow>,
        uploads: &Line,
    ) -> Result<()> {
        let size = match self.protocol {
            Protocol::Grpc => {
                received.frame.len() + grpc::missing(&received.frame, self.limits.message_bytes())?
            }
            Protocol::Json => length.unwrap_or(u64::MAX).min(self.max_text_bytes() as u64) as usize,
        };
        // What a client sends meanwhile must not stay in h2's buffers, where no budget counts it.
        let meanwhile = async {
            if self.window.is_none() {
                pending::<()>().await;
            }
            self.collect(received, usize::MAX).await
        };
        let memory = tokio::select! {
            biased;
            () = flow.uploads.unpaused() => None,
            memory = uploads.reserve(client, CALL_BYTES + size) => Some(memory?),
            result = meanwhile => return result.map(|()| received.frame.shrink_to_fit()),
        };
        self.uploading = Some(Arc::clone(flow));
        self.open_window();
        received.frame.reserve_exact(size.saturating_sub(received.frame.len()));
        if let Some(memory) = memory {
            let queue = std::mem::replace(&mut self.memory, memory).budget().clone();
            tokio::select! {
                biased;
                result = self.receive(received, usize::MAX) => result?,
                // Other calls wait for this memory, and the rest of this one may wait for them.
                () = flow.starved() => {
                    self.memory = queue.reservation();
                    self.charge(CALL_BYTES + received.frame.len())?;
                }
            }
        }
        self.receive(received, usize::MAX).await?;
        received.frame.shrink_to_fit();
        self.memory.set(CALL_BYTES + received.frame.len());
        self.uploading = None;
        Ok(())
    }

    /// Adds memory for bytes that have arrived. Uploads that could not be paused leave a quarter of the
    /// budget, because the small calls of other clients share their proxy's connections.
    fn charge(&mut self, bytes: usize) -> Result<()> {
        let budget = self.memory.budget();
        if self.uploading.is_some() && budget.used() + bytes > budget.capacity() / 4 * 3 {
            return Err(Error::TooManyRequests);
        }
        Ok(self.memory.grow(bytes)?)
    }

    async fn receive(&mut self, received: &mut Received, enough: usize) -> Result<()> {
        let result = timeout(RECEIVE_TIMEOUT, self.collect(received, enough)).await;
        result.map_err(|_| Error::Timeout("the client did not complete its request".into()))?
    }

    /// Reads until the request is complete, `enough` bytes have arrived, or the body has ended
    /// without a request. Cancelling it loses nothing.
    async fn collect(&mut self, received: &mut Received, enough: usize) -> Result<()> {
        let Received { frame, splitter, is_complete } = received;
        let (max_bytes, mut skipped) = (self.limits.message_bytes(), 0);
        while !*is_complete && skipped + frame.len() < enough {
            if !self.fill().await? {
                return frame
                    .is_empty()
                    .then_some(())
                    .ok_or_else(|| json::malformed("unexpected EOF"));
            }
            if frame.is_empty()
                && let length @ 1.. = self.skip_whitespace()
            {
                skipped += length;
                continue;
            }
            let end = match self.protocol {
                Protocol::Grpc => Some(grpc::missing(frame, max_bytes)?),
                Protocol::Json => splitter.feed(&self.unread)?,
            };
            let length = end.unwrap_or(usize::MAX).min(self.unread.len());
            grpc::check_size(frame.len() + length, self.max_text_bytes())?;
            if let more @ 1.. =
                (CALL_BYTES + frame.len() + length).saturating_sub(self.memory.amount())
            {
                self.charge(more)?;
            }
            frame.extend_from_slice(&self.unread[..length]);
            self.unread.advance(length);
            self.uploading.iter().for_each(|flow| flow.uploads.on_data());
            *is_complete = match self.protocol {
                Protocol::Grpc => grpc::missing(frame, max_bytes)? == 0,
                Protocol::Json => end.is_some(),
            };
        }
        Ok(())
    }

    /// Returns the protobuf message in a frame, and the memory that it needs beyond
    /// [`Received::memory_bytes`].
    fn unpack<T: Request>(&self, frame: &Bytes) -> Result<(Bytes, usize)> {
        let mut more = 0;
        let message: Bytes = match self.protocol {
            Protocol::Json => json::transcode::<T>(frame)?.into(),
            Protocol::Grpc if frame[0] == 0 => frame.slice(grpc::PREFIX_BYTES..),
            Protocol::Grpc => {
                let message =
                    grpc::decompress(&frame[grpc::PREFIX_BYTES..], self.limits.message_bytes())?;
                more += COPIES * message.len();
                message.into()
            }
        };
        grpc::check_size(message.len(), self.limits.message_bytes())?;
        // No other request has a list of messages.
        if TypeId::of::<T>() == TypeId::of::<pb::TxnRequest>() {
            let mut left = self.limits.txn_items();
            grpc::count_txn_items(&message, 1, &mut left)?;
            more += (self.limits.txn_items() - left) * TXN_ITEM_BYTES;
        }
        Ok((message, more))
    }
}
