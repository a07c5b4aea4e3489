//! The calls of a change feed to a store, over gRPC or in a simulated environment.

use std::time::Duration;

use quorate_proto::StoreId;
use quorate_proto::limits::MAX_FEED_RESPONSE_BYTES;
use quorate_proto::metadata::{self, MAX_STREAMS};
use quorate_proto::wire::change_feed::feed_source_client::FeedSourceClient;
use quorate_proto::wire::change_feed::read_response::Result as ReadResult;
use quorate_proto::wire::change_feed::{ReadRequest, Retry, WaitRequest};
// These need no runtime, so deterministic code may use them.
pub(crate) use tokio::sync::{Notify, OwnedSemaphorePermit, mpsc};
use tonic::{Code, Status};

use super::io::Io;
use crate::connection::{link::Link, path::PathHealth};

/// The pause that replaces a long poll for which there is no connection.
const UNPOLLED_INTERVAL: Duration = Duration::from_millis(200);
/// The time after which a store ends a long poll without changes.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(5);

impl Io {
    /// Sends a read. If the store does not respond, the result marks all of its routes as stale.
    pub(crate) async fn read_feed(&self, request: ReadRequest, timeout: Duration) -> ReadResult {
        let (store, deadline) = (StoreId(request.store_id), self.now() + timeout);
        let region_ids = request.regions.iter().map(|region| region.id).collect();
        if let Self::Simulated(environment) = self {
            return environment.read_feed(request, deadline).await.unwrap_or_else(|error| {
                ReadResult::Retry(Retry { reason: format!("{error:?}"), region_ids })
            });
        }
        let call = async {
            // Refreshing a route needs the store's lane. Keep it open, so that both connections
            // detect a failure at the same time.
            self.connect(store);
            let (link, mut source) = self.feed_source(store, 0).await?;
            let response = tokio::select! {
                response = source.read(request) => response?,
                () = link.until(|state| state.health == PathHealth::Silent) => {
                    link.retire();
                    return Err(Status::unavailable("the store does not respond"));
                }
            };
            let max_streams = metadata::number(response.metadata(), MAX_STREAMS);
            self.directory().long_polls.set_max_streams(store, max_streams);
            let result = response.into_inner().result;
            result.ok_or_else(|| Status::unknown("unrecognized change feed response"))
        };
        let status = match self.timeout_at(deadline, call).await {
            Some(Ok(result)) => return result,
            Some(Err(status)) => status,
            None => Status::unavailable(format!("no response within {timeout:?}")),
        };
        let reason = status.message().to_owned();
        match status.code() {
            Code::PermissionDenied | Code::Unauthenticated => ReadResult::Invalid(reason),
            _ => {
                self.directory().forget_channel(store);
                ReadResult::Retry(Retry { reason, region_ids })
            }
        }
    }

    /// Polls until there may be changes. Ignores any error: the next read gets it too.
    pub(crate) async fn wait_for_feed(&self, store: StoreId, request: WaitRequest) {
        if let Self::Simulated(environment) = self {
            return environment.wait_for_feed(store, request).await;
        }
        if let Some(slot) = self.directory().long_polls.acquire(store)
            && let Ok((_, mut source)) = self.feed_source(store, slot.connection).await
        {
            // A late response probably reports no changes. Otherwise the next poll returns at once.
            let mut sent_at = self.now();
            while source.wait(request.clone()).await.is_ok()
                && self.now() - sent_at >= LONG_POLL_TIMEOUT
            {
                sent_at = self.now();
            }
        } else {
            self.sleep(UNPOLLED_INTERVAL).await;
        }
    }

    /// Returns the number of long polls on the connections of this client and its clones.
    pub(crate) fn long_polls(&self) -> u64 {
        match self {
            Self::Network { .. } => self.directory().long_polls.count(),
            Self::Simulated(_) => 0,
        }
    }

    async fn feed_source(
        &self,
        store: StoreId,
        connection: usize,
    ) -> Result<(Link, FeedSourceClient<Link>), Status> {
        let link =
            self.directory().channel(store, connection).await.map_err(Status::unavailable)?;
        let source = FeedSourceClient::new(link.clone());
        Ok((link, source.max_decoding_message_size(MAX_FEED_RESPONSE_BYTES)))
    }
}
