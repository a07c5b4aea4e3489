//! Serves the streams on which clients request timestamps.

use std::sync::Arc;

use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use quorate_proto::wire::pdpb::{ResponseHeader, TsoRequest, TsoResponse};
use quorate_server::inbound::RequestStream;
use quorate_server::listen::Caller;
use tonic::Status;

use super::context::{ServiceContext, read_clocks};
use super::key_encodings::mark_as_decoding_client;
use super::server::shutdown_signal;
use crate::core::driver::requests::tso::Timestamps;
use crate::core::driver::{IssuedTimestamps, PlacementRefusal};

/// Maximum number of requests of one stream that are served together.
const MAX_BATCH: usize = 256;

/// Returns the responses to `requests`. Those that have already arrived are served together.
pub(super) fn responses(
    context: Arc<ServiceContext>,
    caller: Caller,
    requests: RequestStream<TsoRequest>,
) -> impl Stream<Item = Result<TsoResponse, Status>> + Send {
    let open = OpenStream {
        batches: Box::pin(requests.ready_chunks(MAX_BATCH)),
        stopped: Box::pin(shutdown_signal(&context)),
        context,
        caller,
    };
    let batches = stream::try_unfold(open, async |mut open| {
        let batch = tokio::select! {
            biased;
            () = &mut open.stopped => return Err(open.context.not_leader()),
            batch = open.batches.next() => batch,
        };
        let Some(batch) = batch else { return Ok(None) };
        let batch = batch.into_iter().collect::<Result<_, _>>()?;
        // A request for timestamps shows that the client is not a raw API V1 client, so it decodes
        // memcomparable region boundaries. Opening the stream does not show that, because raw
        // clients open it too and then send nothing.
        mark_as_decoding_client(&open.caller);
        let responses = serve(&open.context, batch).await?;
        Ok(Some((stream::iter(responses), open)))
    });
    batches.try_flatten()
}

struct OpenStream<Batches, Stopped> {
    batches: Batches,
    stopped: Stopped,
    context: Arc<ServiceContext>,
    caller: Caller,
}

async fn serve(
    context: &ServiceContext,
    batch: Vec<TsoRequest>,
) -> Result<impl Iterator<Item = Result<TsoResponse, Status>> + use<>, Status> {
    let request = Timestamps {
        counts: batch.iter().map(|request| request.count.into()).collect(),
        is_block: batch.iter().any(|request| request.is_block),
    };
    let total = request.counts.iter().sum();
    let IssuedTimestamps { cluster_id, granted } = match context.issuer.issue(&request, read_clocks)
    {
        Some(issued) => issued,
        None => {
            // Boxed, because this future is large and rarely needed.
            let granted = Box::pin(context.execute(request)).await?;
            IssuedTimestamps { cluster_id: context.cluster_id(), granted }
        }
    };
    context.metrics.timestamps.add(total);
    Ok(batch.into_iter().zip(granted).map(move |(request, timestamp)| {
        let theirs = request.header.as_ref().map_or(0, |header| header.cluster_id);
        if theirs != 0 && theirs != cluster_id {
            return Err(PlacementRefusal::wrong_cluster(theirs, cluster_id).into());
        }
        Ok(TsoResponse {
            header: Some(ResponseHeader { cluster_id, error: None }),
            count: request.count,
            timestamp: Some(timestamp.into()),
            last_block: timestamp.last_block,
        })
    }))
}
