//! One attempt to send a snapshot: a streaming RPC that resumes at the chunk the receiver requests.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::wire::peer::peer_client::PeerClient;
use quorate_proto::wire::peer::{SnapshotAnswer, SnapshotChunk, SnapshotHeader};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::links::connect;
use super::transmit::Transmitter;
use super::{background, clock};
use crate::multi_raft::{MakeSnapshot, Plane};
use crate::snapshot::{DeliveryOutcome, OutgoingSnapshot, SendTicket};

/// Bytes of records in one chunk.
const CHUNK_BYTES: usize = 256 * 1024;
/// Number of chunks buffered between the disk reader and the network.
const QUEUE: usize = 4;
/// Time limit for the receiver's first response, which gives the resume position.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs the attempt. Returns the snapshot for a retry, unless its reader thread failed.
pub(super) async fn run(
    transmitter: &Arc<Transmitter>,
    ticket: SendTicket,
    make: &MakeSnapshot,
    mut snapshot: Box<OutgoingSnapshot>,
) -> (Option<Box<OutgoingSnapshot>>, DeliveryOutcome) {
    // The estimate costs a hundred reads.
    let engine = Arc::clone(&transmitter.engine);
    let sized = background::spawn("snapshot-size", move || {
        if snapshot.total_bytes == 0 {
            let source = &snapshot.source;
            let size = engine.approximate_region_size(&source.start, &source.end);
            snapshot.total_bytes = size.unwrap_or(0).max(1);
        }
        snapshot
    });
    let Ok(mut snapshot) = sized.await else {
        return (None, DeliveryOutcome::Broken("cannot start a reader thread".to_owned()));
    };
    let header = snapshot.header(Some(transmitter.identity.hello(make.node, Plane::Bulk)));
    let (chunks, mut answers) = match open(transmitter, make, header).await {
        Ok(call) => call,
        Err(outcome) => return (Some(snapshot), outcome),
    };
    let from = match tokio::time::timeout(ANSWER_TIMEOUT, answers.message()).await {
        Ok(Ok(Some(answer))) => snapshot.goes_on_at(answer),
        Ok(answer) => Err(outcome_of(answer)),
        Err(_) => {
            Err(DeliveryOutcome::Broken("timed out waiting for the resume position".to_owned()))
        }
    };
    let (from, sent) = match from {
        Ok(from) => from,
        Err(outcome) => return (Some(snapshot), outcome),
    };
    if from > 0 {
        transmitter.counters.snapshots_resumed.add(1);
    }
    let total = snapshot.total_bytes;
    transmitter.progressed(ticket, (sent, total));
    let transmitter = Arc::clone(transmitter);
    let reading = background::spawn("snapshot-send", move || {
        let read = snapshot.read(from, CHUNK_BYTES, &mut |chunk, sent| {
            send(&transmitter, chunk, &chunks) && {
                transmitter.progressed(ticket, (sent, total));
                true
            }
        });
        (snapshot, read)
    });
    let outcome = outcome_of(answers.message().await);
    // Ends the RPC, which also stops the reader.
    drop(answers);
    match reading.await {
        // A local read error is the cause of the broken stream, so report that.
        Ok((snapshot, Err(error))) if outcome != DeliveryOutcome::Delivered => {
            (Some(snapshot), DeliveryOutcome::Refused(error.to_string()))
        }
        Ok((snapshot, _)) => (Some(snapshot), outcome),
        Err(_) => (None, outcome),
    }
}

async fn open(
    transmitter: &Transmitter,
    make: &MakeSnapshot,
    header: SnapshotHeader,
) -> Result<(mpsc::Sender<SnapshotChunk>, Streaming<SnapshotAnswer>), DeliveryOutcome> {
    let address = transmitter.addresses.address(make.node);
    let address =
        address.ok_or_else(|| DeliveryOutcome::Broken("its address is not known".to_owned()))?;
    let dialer = transmitter.addresses.dialer();
    let channel = connect(&dialer, &address).await.map_err(DeliveryOutcome::Broken)?;
    let (chunks, receiver) = mpsc::channel(QUEUE);
    let first = SnapshotChunk { header: Some(header), ..SnapshotChunk::default() };
    // The channel is empty, so this cannot fail.
    let _ = chunks.try_send(first);
    let call = PeerClient::new(channel).snapshot(ReceiverStream::new(receiver)).await;
    match call {
        Ok(answers) => Ok((chunks, answers.into_inner())),
        Err(status) => Err(outcome_of(Err(status))),
    }
}

fn outcome_of(answer: Result<Option<SnapshotAnswer>, Status>) -> DeliveryOutcome {
    match answer {
        Ok(Some(answer)) => DeliveryOutcome::of(answer),
        Ok(None) => DeliveryOutcome::Broken("the receiver ended the call".to_owned()),
        Err(status) => match status.code() {
            // Identity or protocol mismatch: a retry cannot succeed.
            Code::FailedPrecondition | Code::InvalidArgument | Code::Unimplemented => {
                DeliveryOutcome::Refused(status.message().to_owned())
            }
            _ => DeliveryOutcome::Broken(status.message().to_owned()),
        },
    }
}

/// Sends one chunk once the rate limit allows it. Returns false if the RPC has ended.
fn send(
    transmitter: &Transmitter,
    chunk: SnapshotChunk,
    chunks: &mpsc::Sender<SnapshotChunk>,
) -> bool {
    let length = chunk.data.len() as u64;
    let wait = transmitter.bucket.lock().take(length, clock::now());
    if !wait.is_zero() {
        std::thread::sleep(wait);
    }
    if chunks.blocking_send(chunk).is_err() {
        return false;
    }
    transmitter.counters.snapshot_chunks_sent.add(1);
    transmitter.counters.snapshot_bytes_sent.add(length);
    true
}
