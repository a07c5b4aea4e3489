//! The public `ChangeFeed` service. It runs the SDK's feed with the store's own credentials, so it
//! checks the caller's permissions before every event.

use std::sync::Arc;

use futures::stream::{self, StreamExt as _};
use quorate_budgets::Budget;
use quorate_client::change_feed::{FeedError, FeedEvent, FeedOptions};
use quorate_client::{Error, Timestamp};
use quorate_proto::KeyRange;
use quorate_proto::wire::change_feed::change_feed_server::{ChangeFeed, ChangeFeedServer};
use quorate_proto::wire::change_feed::watch_response::Event;
use quorate_proto::wire::change_feed::{Change, Commit, WatchRequest, WatchResponse};
use tonic::body::Body;
use tonic::{Code, Request, Response, Status};

use super::authorize;
use super::body::{Responses, WatchBody};
use super::read_ahead::ReadAheadMemory;
use crate::config::StoreLimitsConfig;
use crate::shell::cluster::PlacementHandle;
use crate::shell::in_flight::budget::share_name;
use crate::shell::in_flight::outbox::Outbox;
use crate::shell::service::delivery::{Delivery, EncodedBody};
use crate::shell::service::tikv::permissions;

/// The buffer size of each stream. Commits are cut into parts of this size, which fit gRPC's
/// default message limit of 4 MiB unless a single change is larger.
const BUFFER_BYTES: usize = 1 << 20;

/// Serves change feeds to clients without the SDK.
pub(crate) struct FeedGateway {
    placement: Arc<PlacementHandle>,
    call_slots: Budget,
    memory: Arc<ReadAheadMemory>,
}

impl FeedGateway {
    pub(crate) fn server(
        placement: Arc<PlacementHandle>,
        limits: &StoreLimitsConfig,
    ) -> Delivery<ChangeFeedServer<Self>> {
        let call_slots = Budget::halving(limits.answer_bytes as usize / BUFFER_BYTES);
        let memory = ReadAheadMemory::new(limits.feed_read_ahead_bytes());
        Delivery(ChangeFeedServer::new(Self { placement, call_slots, memory }))
    }
}

#[tonic::async_trait]
impl ChangeFeed for FeedGateway {
    type WatchStream = Responses;

    async fn watch(
        &self,
        request: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let mut permissions = permissions(&request)?;
        let outbox = request.extensions().get::<Arc<Outbox>>().cloned();
        let outbox = outbox.ok_or_else(|| Status::internal("the call has no connection"))?;
        let WatchRequest { start_key, end_key, after_ts, previous_values } = request.into_inner();
        let range = KeyRange::new(start_key, end_key);
        authorize(&mut permissions, &range)?;
        let caller = share_name(&permissions.caller);
        let permit = self.call_slots.share_of(caller.as_deref()).try_acquire(1).ok_or_else(|| {
            Status::resource_exhausted(
                "too many change feeds on this store (one per MiB of `limits.answer_bytes`, and \
                 with roles each caller has a share): call another store, or raise that setting",
            )
        })?;
        let mut options =
            FeedOptions::default().previous_values(previous_values).buffer_bytes(BUFFER_BYTES);
        if let Some(after_ts) = after_ts {
            options = options.after(Timestamp::from_u64(after_ts));
        }
        let client = self.placement.stores().await.map_err(|error| status(error.into()))?;
        let budget = self.memory.budget(outbox);
        let feed = client
            .change_feed_within(range.clone(), options, Some(budget))
            .await
            .map_err(status)?;
        let events = stream::iter([Ok(FeedEvent::Resolved(feed.position()))]).chain(feed);
        // The call ends at the first error, so no event follows a failed permission check.
        let responses = events.map(move |event| {
            let _held = &permit;
            authorize(&mut permissions, &range)?;
            event.map(response).map_err(status)
        });
        let body = Body::new(WatchBody::Streaming(responses.boxed()));
        let mut reply = Response::new(stream::empty().boxed());
        reply.extensions_mut().insert(EncodedBody::new(body));
        Ok(reply)
    }
}

fn response(event: FeedEvent) -> WatchResponse {
    let event = match event {
        FeedEvent::Resolved(at) => Some(Event::ResolvedTs(at.as_u64())),
        FeedEvent::Commit(commit) => {
            let changes = commit.changes.into_iter().map(|change| Change {
                key: change.key,
                value: change.value,
                previous: change.previous,
                start_ts: change.start_ts.as_u64(),
            });
            let (commit_ts, is_partial) = (commit.commit_ts.as_u64(), commit.is_partial);
            Some(Event::Commit(Commit { commit_ts, changes: changes.collect(), is_partial }))
        }
        _ => None,
    };
    WatchResponse { event }
}

fn status(error: FeedError) -> Status {
    let code = match &error {
        error if error.is_retryable() => Code::Unavailable,
        FeedError::TooOld { .. } => Code::OutOfRange,
        FeedError::HistoryGap { .. } | FeedError::Forked => Code::DataLoss,
        FeedError::Failed(Error::InvalidArgument(_)) => Code::InvalidArgument,
        _ => Code::FailedPrecondition,
    };
    Status::new(code, error.to_string())
}
