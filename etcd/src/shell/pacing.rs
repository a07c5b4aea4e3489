//! Delays a connection's calls and stream messages until it has room for their responses.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use prost::Message;
use serde::Serialize;

use super::outbound::{Messages, Protocol};
use super::peer::Peer;
use super::unsent::Encoded;
use crate::core::error::{Code, Error, Result};
use crate::core::limits::Budget;

/// Interval at which a paused call checks whether there is memory for it.
const PAUSE: Duration = Duration::from_millis(20);
/// The size from which connections share equal messages.
const BROADCAST_BYTES: usize = 64 << 10;
/// Time after which a paused message may be the last owner of its events. Stalled connections are
/// evicted sooner.
const MAX_PAUSE: Duration = Duration::from_secs(15);

/// Whether a stream waits for memory before it produces a message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    WithinBudget,
    /// For small responses whose delay would do harm.
    Immediate,
}

/// Waits until `is_ready` holds.
pub(super) async fn until(is_ready: impl Fn() -> bool) {
    while !is_ready() {
        // Boxed, so that a call that never waits takes little memory.
        Box::pin(tokio::time::sleep(PAUSE)).await;
    }
}

/// Encodes the responses of a stream, and charges them to `peer` and to `memory`.
pub(super) fn encode<R: Message + Serialize + 'static>(
    responses: BoxStream<'static, Result<R>>,
    pace: Pace,
    protocol: Protocol,
    peer: Arc<Peer>,
    memory: Budget,
) -> Messages {
    let encoder = Encoder { protocol, peer, memory };
    if pace == Pace::Immediate {
        return responses.map(move |response| encoder.encode_now(&response?)).boxed();
    }
    let messages = stream::try_unfold((responses, encoder), |(mut responses, encoder)| async {
        until(|| encoder.has_room(0)).await;
        let Some(response) = responses.try_next().await? else { return Ok(None) };
        let message = encoder.encode(response).await?;
        Ok(Some((message, (responses, encoder))))
    });
    messages.boxed()
}

pub(super) struct Encoder {
    pub(super) protocol: Protocol,
    pub(super) peer: Arc<Peer>,
    pub(super) memory: Budget,
}

impl Encoder {
    /// Encodes a response once there is room for it.
    pub(super) async fn encode<R: Message + Serialize>(&self, response: R) -> Result<Bytes> {
        let bytes = response.encoded_len();
        if bytes < BROADCAST_BYTES && self.has_room(bytes) {
            self.encode_now(&response)
        } else {
            Box::pin(self.encode_in_turn(response, bytes)).await
        }
    }

    pub(super) fn has_room(&self, bytes: usize) -> bool {
        self.peer.unsent.has_room(bytes, &self.memory)
    }

    fn encode_now(&self, response: &(impl Message + Serialize)) -> Result<Bytes> {
        Ok(self.peer.unsent.charge(self.protocol.encode(response, true)?, &self.memory))
    }

    /// Waits until there is room for a response of this size, or another connection holds a copy.
    ///
    /// Meanwhile the response shares its values with the recent events, but outlasts them. So the
    /// stream fails if it waits for long, and together with too many others.
    async fn encode_in_turn<R: Message + Serialize>(
        &self,
        response: R,
        bytes: usize,
    ) -> Result<Bytes> {
        let Peer { node, unsent, .. } = &*self.peer;
        let mut hasher = blake3::Hasher::new();
        let hash =
            hasher.update(&[self.protocol as u8]).update(&response.encode_to_vec()).finalize();
        let (started, mut paused) = (Instant::now(), node.paused.reservation());
        loop {
            if let Some(message) = node.broadcasts.find(hash) {
                return Ok(unsent.hold(message));
            }
            if self.has_room(bytes) {
                let message = Encoded::new(self.protocol.encode(&response, true)?, &self.memory);
                node.broadcasts.insert(hash, &message);
                return Ok(unsent.hold(message));
            }
            paused.set(bytes);
            if started.elapsed() > MAX_PAUSE && node.paused.used() > node.paused.capacity() {
                // Clients resume their watches after this code.
                let text = "the gateway has no memory for a large event; open the stream again";
                return Err(Error::Other(Code::Unavailable, text.into()));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}
