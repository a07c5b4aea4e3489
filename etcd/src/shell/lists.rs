//! Sends responses with large lists, one page at a time and as fast as the client reads them.

use std::convert::identity;
use std::sync::Arc;

use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::task::JoinSet;

use super::call::{Call, Reply};
use super::inbound::Request;
use super::outbound::{Messages, Response};
use super::pacing;
use super::parts::{Listing, Parts};
use crate::core::error::{Error, Result};
use crate::core::kv::{Kv, PAGE_BYTES, Paged};

impl<'a> Call<'a> {
    /// Like [`Self::unary`], for a response that may be large.
    pub(super) fn listing<T: Request, R: Listing, F>(
        mut self,
        serve: impl FnOnce(T) -> F + Send + 'a,
    ) -> Reply<'a>
    where
        F: Future<Output = Result<Paged<R>>> + Send,
    {
        Box::pin(async move {
            let request = self.request().await?;
            let Paged { response, tails, has_written, memory } = serve(request).await?;
            if tails.is_empty() && response.encoded_len() <= 2 * PAGE_BYTES {
                return self.reply(&response);
            }
            let failed = move |error: Error| if has_written { error.after_commit() } else { error };
            let parts = Parts::new(self.protocol, response, tails).map_err(failed)?;
            let parts =
                stream::try_unfold((parts, memory), move |(mut parts, memory)| async move {
                    Ok(parts.next().await?.map(|part| (part, (parts, memory))))
                });
            let parts = self.paced(parts.boxed(), failed).map_err(failed)?;
            Ok(self.protocol.success_in_parts(parts, has_written))
        })
    }

    /// Serves `RangeStream`, which only gRPC has.
    pub(super) async fn range_stream(mut self, kv: &Kv) -> Result<Response> {
        let (chunks, protocol) =
            (kv.range_stream(self.request().await?, self.client).await?, self.protocol);
        let encoded = chunks.map(move |chunk| protocol.encode(&chunk?, true));
        Ok(protocol.success(None, Some(self.paced(encoded.boxed(), identity)?)))
    }

    /// Reads each page only when the connection has room for it, and while the caller has its roles.
    /// `failed` converts the error that ends the pages.
    fn paced(
        &self,
        pages: BoxStream<'static, Result<Vec<u8>>>,
        failed: impl Fn(Error) -> Error + Send + 'static,
    ) -> Result<Messages> {
        let (slot, peer, revocations) =
            (self.stream_slot()?, Arc::clone(self.peer), self.revocations);
        let (memory, node) =
            (self.backend.gateway.context.responses.clone(), Arc::clone(&peer.node));
        let user = Arc::clone(self.user);
        let pages = stream::try_unfold((pages, slot), move |(mut pages, slot)| {
            let (peer, user, memory) = (Arc::clone(&peer), Arc::clone(&user), memory.clone());
            async move {
                pacing::until(|| peer.unsent.has_room(PAGE_BYTES, &memory)).await;
                user.check_revocations(revocations)?;
                // Without this charge, all lists of a connection could start a page at once.
                let room = peer.unsent.charge(Vec::with_capacity(PAGE_BYTES), &memory);
                // A read holds one of the gateway's scans, so it must not wait for the client.
                let mut read = JoinSet::new();
                read.spawn(async move {
                    let (page, _room) = (pages.try_next().await?, room);
                    Ok(page.map(|page| (peer.unsent.charge(page, &memory), (pages, slot))))
                });
                read.join_next().await.and_then(Result::ok).unwrap_or(Err(Error::Stopped))
            }
        });
        Ok(pages.map_err(failed).inspect_err(move |error| node.record_failure(error)).boxed())
    }
}
