//! One attempt to send a snapshot: a streaming RPC that resumes at the chunk the receiver requests.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::wire::peer::peer_client::PeerClient;
use quorate_proto::wire::peer::{SnapshotAnswer, SnapshotChunk, SnapshotHeader};
use quorate_server::background;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::clock;
use super::compression::Compressor;
use super::links::{KEEPALIVE, connect};
use super::snapshot_sender::SnapshotSender;
use super::versions::required_version;
use crate::api::{Plane, SnapshotRequest};
use crate::snapshot::{DeliveryOutcome, OutgoingSnapshot, SendTicket};

/// Bytes of records in one chunk.
const CHUNK_BYTES: usize = 256 * 1024;
/// Number of chunks buffered between the disk reader and the network.
const CHUNK_QUEUE_LEN: usize = 4;
/// Time limit for the receiver's first response, which gives the resume position.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs the attempt. Returns the snapshot for a retry, unless its reader thread failed.
pub(super) async fn run(
    sender: &Arc<SnapshotSender>,
    ticket: SendTicket,
    request: &SnapshotRequest,
    mut snapshot: Box<OutgoingSnapshot>,
) -> (Option<Box<OutgoingSnapshot>>, DeliveryOutcome) {
    // Estimate the size on a background thread, because it takes about a hundred reads.
    let engine = Arc::clone(&sender.engine);
    let size_task = background::spawn("snapshot-size", move || {
        if snapshot.total_bytes == 0 {
            let source = &snapshot.source;
            let size = engine.approximate_region_size(&source.start, &source.end);
            snapshot.total_bytes = size.unwrap_or(0).max(1);
        }
        snapshot
    });
    let Ok(mut snapshot) = size_task.await else {
        return (None, DeliveryOutcome::Interrupted("cannot start a reader thread".to_owned()));
    };
    let required_version = required_version(sender.addresses.as_ref(), Plane::Bulk);
    let hello = sender.identity.hello(request.node, Plane::Bulk);
    let header = SnapshotHeader { required_version, ..snapshot.header(Some(hello)) };
    let (chunks, mut responses) = match open(sender, request, header).await {
        Ok(call) => call,
        Err(outcome) => return (Some(snapshot), outcome),
    };
    let from = match tokio::time::timeout(RESPONSE_TIMEOUT, responses.message()).await {
        Ok(Ok(Some(response))) => snapshot.resume_position(response),
        Ok(response) => Err(outcome_of(response)),
        Err(_) => Err(DeliveryOutcome::Interrupted(
            "timed out waiting for the resume position".to_owned(),
        )),
    };
    let (from, sent) = match from {
        Ok(from) => from,
        Err(outcome) => return (Some(snapshot), outcome),
    };
    if from > 0 {
        sender.counters.snapshots_resumed.add(1);
    }
    let total = snapshot.total_bytes;
    sender.record_progress(ticket, (sent, total));
    let sender = Arc::clone(sender);
    let mut compressor = Compressor::new(Arc::clone(&sender.counters));
    let reader_task = background::spawn("snapshot-send", move || {
        let read = snapshot.read(from, CHUNK_BYTES, &mut |chunk, sent| {
            send(&sender, &mut compressor, chunk, &chunks) && {
                sender.record_progress(ticket, (sent, total));
                true
            }
        });
        (snapshot, read)
    });
    let outcome = outcome_of(responses.message().await);
    // Ends the RPC, which also stops the reader.
    drop(responses);
    match reader_task.await {
        // A local read error is the cause of the broken stream, so report that.
        Ok((snapshot, Err(error))) if outcome != DeliveryOutcome::Delivered => {
            (Some(snapshot), DeliveryOutcome::Refused(error.to_string()))
        }
        Ok((snapshot, _)) => (Some(snapshot), outcome),
        Err(_) => (None, outcome),
    }
}

async fn open(
    sender: &SnapshotSender,
    request: &SnapshotRequest,
    header: SnapshotHeader,
) -> Result<(mpsc::Sender<SnapshotChunk>, Streaming<SnapshotAnswer>), DeliveryOutcome> {
    let address = sender.addresses.address(request.node);
    let address = address.ok_or_else(|| {
        DeliveryOutcome::Interrupted("the receiver's address is not known".to_owned())
    })?;
    let dialer = sender.addresses.dialer();
    let channel =
        connect(&dialer, &address, Some(KEEPALIVE)).await.map_err(DeliveryOutcome::Interrupted)?;
    let (chunks, receiver) = mpsc::channel(CHUNK_QUEUE_LEN);
    let first = SnapshotChunk { header: Some(header), ..SnapshotChunk::default() };
    // The channel is empty, so this cannot fail.
    let _ = chunks.try_send(first);
    let call = PeerClient::new(channel).snapshot(ReceiverStream::new(receiver)).await;
    match call {
        Ok(responses) => Ok((chunks, responses.into_inner())),
        Err(status) => Err(outcome_of(Err(status))),
    }
}

fn outcome_of(response: Result<Option<SnapshotAnswer>, Status>) -> DeliveryOutcome {
    match response {
        Ok(Some(response)) => DeliveryOutcome::of(response),
        Ok(None) => DeliveryOutcome::Interrupted("the receiver ended the call".to_owned()),
        Err(status) => match status.code() {
            // Identity or protocol mismatch: a retry cannot succeed.
            Code::FailedPrecondition | Code::InvalidArgument | Code::Unimplemented => {
                DeliveryOutcome::Refused(status.message().to_owned())
            }
            _ => DeliveryOutcome::Interrupted(status.message().to_owned()),
        },
    }
}

/// Sends one chunk once the rate limit allows it. Returns false if the RPC has ended.
///
/// The limit also protects the disks, so it counts the bytes before compression.
fn send(
    sender: &SnapshotSender,
    compressor: &mut Compressor,
    chunk: SnapshotChunk,
    chunks: &mpsc::Sender<SnapshotChunk>,
) -> bool {
    let length = chunk.data.len() as u64;
    let wait = sender.limiter.lock().take(length, clock::now());
    if !wait.is_zero() {
        std::thread::sleep(wait);
    }
    if chunks.blocking_send(compressor.chunk(chunk)).is_err() {
        return false;
    }
    sender.counters.snapshot_chunks_sent.add(1);
    sender.counters.snapshot_bytes_sent.add(length);
    true
}
