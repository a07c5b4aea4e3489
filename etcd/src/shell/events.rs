//! Sends the responses of a watch stream, some of which come in pages.

use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;

use super::call::Call;
use super::outbound::{Protocol, Response};
use super::pacing::{self, Encoder};
use super::{grpc, json};
use crate::core::error::Result;
use crate::core::watch::{EventPage, Responses, WatchOutput};
use crate::pb;

impl Call<'_> {
    /// Like [`Self::stream`], for a watch stream.
    pub(super) async fn events(self, outputs: Responses<WatchOutput>) -> Result<Response> {
        let memory = self.backend.gateway.context.responses.clone();
        let encoder = Encoder { protocol: self.protocol, peer: Arc::clone(self.peer), memory };
        let encoded = stream::try_unfold((outputs, encoder), |(mut outputs, encoder)| async {
            pacing::until(|| encoder.has_room(0)).await;
            let bytes = match outputs.try_next().await? {
                Some(WatchOutput::Whole(response)) => encoder.encode(response).await?,
                // A page has waited for its memory before it was read.
                Some(WatchOutput::Page(page)) => {
                    encoder.peer.unsent.charge(encode(encoder.protocol, *page)?, &encoder.memory)
                }
                None => return Ok(None),
            };
            Ok(Some((bytes, (outputs, encoder))))
        });
        self.stream_encoded(encoded.boxed()).await
    }
}

/// Returns a page's part of the encoded response.
fn encode(protocol: Protocol, page: EventPage) -> Result<Vec<u8>> {
    let EventPage { mut response, whole_len, is_last, .. } = page;
    if protocol == Protocol::Grpc {
        // Concatenated messages merge, so later pages have only their events.
        let Some(length) = whole_len else {
            return Ok(
                pb::WatchResponse { events: response.events, ..Default::default() }.encode_to_vec()
            );
        };
        return Ok([&grpc::prefix(length)?[..], &response.encode_to_vec()].concat());
    }
    let (events, mut text, mut separator) = (std::mem::take(&mut response.events), Vec::new(), ",");
    if whole_len.is_some() {
        text = json::encode(&response, true)?;
        text.truncate(text.len() - "}}\n".len());
        separator = ",\"events\":[";
    }
    for event in &events {
        text.extend(std::mem::replace(&mut separator, ",").bytes());
        json::append(event, &mut text)?;
    }
    if is_last {
        text.extend(b"]}}\n");
    }
    Ok(text)
}
