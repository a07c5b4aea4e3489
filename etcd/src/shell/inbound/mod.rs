//! Reads the requests of a call, in either protocol, within the limits on their memory.
//!
//! A request that does not fit is refused, not delayed: its unread bytes would fill the connection's
//! flow control window, and block the requests that it waits for.

mod backlog;
#[cfg(test)]
mod tests;

use std::any::TypeId;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Incoming};
use prost::Message;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

pub(super) use self::backlog::Backlog;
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
const CALL_BYTES: usize = 4 << 10;
/// The memory of a transaction's comparison or operation, and of its result.
const TXN_ITEM_BYTES: usize = 512;
/// The JSON text around the keys and values of a comparison and two operations.
const FIELD_NAME_BYTES: usize = 256;
/// A request's bytes are also copied into a request to a store.
const COPIES: usize = 2;

/// A request of etcd's API.
pub(super) trait Request: Message + DeserializeOwned + Guarded + Default + 'static {}

impl<T: Message + DeserializeOwned + Guarded + Default + 'static> Request for T {}

/// The requests of a call. Each keeps its memory reserved until the next is read.
pub(super) struct Inbound<B = Incoming> {
    protocol: Protocol,
    body: Option<B>,
    unread: Bytes,
    memory: Reservation,
    limits: RequestLimits,
}

impl<B: Body<Data = Bytes, Error: ToString> + Unpin> Inbound<B> {
    pub(super) fn new(
        protocol: Protocol,
        body: Option<B>,
        memory: &Budget,
        limits: RequestLimits,
    ) -> Self {
        Self { protocol, body, unread: Bytes::new(), memory: memory.reservation(), limits }
    }

    /// Reads the request of a call that has exactly one.
    pub(super) async fn only<T: Request>(&mut self) -> Result<T> {
        self.memory.grow(CALL_BYTES)?;
        match (self.receive().await?, self.protocol) {
            (Some(frame), _) => {
                self.discard().await;
                self.decode(frame)
            }
            (None, Protocol::Json) => Ok(T::default()),
            (None, Protocol::Grpc) => Err(grpc::malformed("the call has no request")),
        }
    }

    /// Reads the next request of a stream, or `None` at its end.
    pub(super) async fn next<T: Request>(&mut self) -> Result<Option<T>> {
        self.memory.set(0);
        self.await_start().await?;
        self.receive().await?.map(|frame| self.decode(frame)).transpose()
    }

    /// Gives up a request that has failed.
    pub(super) async fn abandon(&mut self) {
        self.memory.set(0);
        self.discard().await;
    }

    /// Skips the rest of a JSON body. An unread body closes an HTTP/1.1 connection, and a client that
    /// is still sending would miss the response.
    async fn discard(&mut self) {
        self.unread = Bytes::new();
        if let (Some(mut body), Protocol::Json) = (self.body.take(), self.protocol) {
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

    /// Waits for the first byte of a request. Returns false at the end of the body.
    async fn await_start(&mut self) -> Result<bool> {
        while self.fill().await? {
            if self.protocol == Protocol::Grpc || !self.unread[0].is_ascii_whitespace() {
                return Ok(true);
            }
            self.unread.advance(self.unread.len() - self.unread.trim_ascii_start().len());
        }
        Ok(false)
    }

    async fn receive(&mut self) -> Result<Option<Bytes>> {
        let received = timeout(RECEIVE_TIMEOUT, self.collect()).await;
        received.map_err(|_| Error::Timeout("the client did not complete its request".into()))?
    }

    async fn collect(&mut self) -> Result<Option<Bytes>> {
        if !self.await_start().await? {
            return Ok(None);
        }
        let (mut frame, mut splitter) = (Vec::new(), json::Splitter::default());
        let max_bytes = self.limits.message_bytes();
        // This leaves room for base64 and for field names.
        let max_text_bytes = 2 * max_bytes + FIELD_NAME_BYTES * self.limits.max_txn_ops;
        while self.fill().await? {
            let end = match self.protocol {
                Protocol::Grpc => Some(grpc::missing(&frame, max_bytes)?),
                Protocol::Json => splitter.feed(&self.unread)?,
            };
            let length = end.unwrap_or(usize::MAX).min(self.unread.len());
            grpc::check_size(frame.len() + length, max_text_bytes)?;
            self.memory.grow(COPIES * length + std::mem::take(&mut splitter.parsed_bytes))?;
            frame.extend_from_slice(&self.unread[..length]);
            self.unread.advance(length);
            let is_complete = match self.protocol {
                Protocol::Grpc => grpc::missing(&frame, max_bytes)? == 0,
                Protocol::Json => end.is_some(),
            };
            if is_complete {
                return Ok(Some(frame.into_boxed_slice().into()));
            }
        }
        Err(json::malformed("unexpected EOF"))
    }

    fn decode<T: Request>(&mut self, frame: Bytes) -> Result<T> {
        let message: Bytes = match self.protocol {
            Protocol::Json => json::transcode::<T>(&frame)?.into(),
            Protocol::Grpc if frame[0] == 0 => frame.slice(grpc::PREFIX_BYTES..),
            Protocol::Grpc => {
                let message =
                    grpc::decompress(&frame[grpc::PREFIX_BYTES..], self.limits.message_bytes())?;
                self.memory.grow(COPIES * message.len())?;
                message.into()
            }
        };
        grpc::check_size(message.len(), self.limits.message_bytes())?;
        // No other request has a list of messages.
        if TypeId::of::<T>() == TypeId::of::<pb::TxnRequest>() {
            let mut left = self.limits.txn_items();
            grpc::count_txn_items(&message, 1, &mut left)?;
            self.memory.grow((self.limits.txn_items() - left) * TXN_ITEM_BYTES)?;
        }
        T::decode(message).map_err(grpc::malformed)
    }
}
