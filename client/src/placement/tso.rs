//! The timestamp oracle (TSO) client. All callers share one stream. Requests that arrive during a
//! round trip form the next batch, so any number of callers usually costs one small message per round
//! trip.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use quorate_proto::alignment::{BLOCK_TIMESTAMPS, MAX_TIMESTAMPS};
use quorate_proto::wire::pdpb;
use quorate_proto::wire::pdpb::pd_client::PdClient;
use tokio::sync::{
    mpsc::{self, error::TrySendError},
    oneshot,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tracing::debug;

use super::{Timestamp, leader::LeaderClient};
use crate::{
    base::{
        backoff::{BackoffKind, RetryDelays},
        error::{Error, Result},
    },
    connection::link::Link,
};

/// Capacity of the request queue. Further callers wait for space.
const QUEUE_CAPACITY: usize = 65_536;
/// Maximum callers per batch.
const MAX_BATCH: usize = 10_000;
/// Callers share a request up to this many timestamps. Those of one request lie in one millisecond,
/// so a larger request would often leave much of the previous millisecond unused.
const SHARED_TIMESTAMPS: u32 = 4 * BLOCK_TIMESTAMPS;
/// The most requests that a batch can need: any two in a row exceed [`SHARED_TIMESTAMPS`].
const MAX_REQUESTS: usize = 2 * MAX_TIMESTAMPS.div_ceil(SHARED_TIMESTAMPS) as usize;
/// The delay before a caller tries a full queue again.
const FULL_QUEUE_DELAY: Duration = Duration::from_millis(20);
/// Timeout of one response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A request for consecutive timestamps.
struct TimestampCaller {
    count: u32,
    /// Whether an aligned commit will use one of them.
    is_block: bool,
    /// Receives the first.
    first: oneshot::Sender<Timestamp>,
}

/// The queue of timestamp requests.
#[derive(Clone)]
pub(super) struct TimestampQueue {
    callers: mpsc::Sender<TimestampCaller>,
    last_block: Arc<AtomicU64>,
}

struct TimestampStream {
    link: Link,
    requests: mpsc::Sender<pdpb::TsoRequest>,
    responses: Streaming<pdpb::TsoResponse>,
}

impl TimestampQueue {
    /// Spawns the task that serves the queue. It ends when the last handle is dropped.
    pub(super) fn start(client: Weak<LeaderClient>) -> Self {
        let (callers, waiting) = mpsc::channel(QUEUE_CAPACITY);
        let last_block = Arc::default();
        if let Some(runtime) = client.upgrade().map(|client| client.runtime().clone()) {
            runtime.spawn(serve(client, waiting, Arc::clone(&last_block)));
        }
        Self { callers, last_block }
    }

    /// Returns the end of the last block that the responses so far have reported.
    pub(super) fn last_block(&self) -> u64 {
        self.last_block.load(Ordering::Acquire)
    }

    /// Allocates `count` consecutive timestamps and returns the first.
    pub(super) async fn next(
        &self,
        count: u32,
        is_block: bool,
        timeout: Duration,
    ) -> Result<Timestamp> {
        let (first, timestamp) = oneshot::channel();
        let request = async {
            // `send` would assign a free slot to a caller that may no longer be polled.
            let mut request = TimestampCaller { count, is_block, first };
            while let Err(TrySendError::Full(returned)) = self.callers.try_send(request) {
                request = returned;
                tokio::time::sleep(FULL_QUEUE_DELAY).await;
            }
            timestamp.await.ok()
        };
        match tokio::time::timeout(timeout, request).await {
            Ok(Some(timestamp)) => Ok(timestamp),
            Ok(None) => Err(Error::runtime_ended()),
            Err(_) => Err(Error::Timeout {
                operation: "timestamp",
                after: timeout,
                last: "placement returned no timestamp".to_owned(),
            }),
        }
    }
}

async fn serve(
    client: Weak<LeaderClient>,
    mut callers: mpsc::Receiver<TimestampCaller>,
    last_block: Arc<AtomicU64>,
) {
    let mut waiting: Vec<TimestampCaller> = Vec::new();
    let mut stream = None;
    let mut backoff = RetryDelays::new(rand::random());
    while callers.recv_many(&mut waiting, MAX_BATCH).await > 0 {
        loop {
            waiting.retain(|caller| !caller.first.is_closed());
            if waiting.is_empty() {
                break;
            }
            let Some(client) = client.upgrade() else { return };
            match batch(&client, &mut stream, &mut waiting, &last_block).await {
                Ok(()) => backoff = RetryDelays::new(rand::random()),
                Err(reason) => {
                    debug!(%reason, "timestamp request failed");
                    stream = None;
                    drop(client);
                    tokio::time::sleep(backoff.next(BackoffKind::Ordinary, Duration::ZERO)).await;
                }
            }
        }
    }
}

/// Consecutive callers that share one request.
#[derive(Debug, PartialEq, Eq)]
struct SharedRequest {
    callers: usize,
    count: u32,
    is_block: bool,
}

/// Divides the first callers into the requests of one batch.
fn next_requests(waiting: &[TimestampCaller]) -> Vec<SharedRequest> {
    let mut requests: Vec<SharedRequest> = Vec::new();
    let mut total = 0u32;
    for &TimestampCaller { count, is_block, .. } in waiting {
        total = total.saturating_add(count);
        if total > MAX_TIMESTAMPS && !requests.is_empty() {
            break;
        }
        if let Some(last) = requests.last_mut()
            && last.count.saturating_add(count) <= SHARED_TIMESTAMPS
        {
            last.callers += 1;
            last.count += count;
            last.is_block |= is_block;
        } else {
            requests.push(SharedRequest { callers: 1, count, is_block });
        }
    }
    requests
}

/// Serves the first of the `waiting` callers in one round trip, and removes them.
async fn batch(
    client: &LeaderClient,
    stream: &mut Option<TimestampStream>,
    waiting: &mut Vec<TimestampCaller>,
    last_block: &AtomicU64,
) -> Result<(), String> {
    stream.take_if(|open| !open.link.is_usable());
    let open = match stream {
        Some(open) => open,
        None => stream.insert(open(client).await?),
    };
    let _pending = open.link.begin_call();
    let requests = next_requests(waiting);
    for &SharedRequest { count, is_block, .. } in &requests {
        let request = pdpb::TsoRequest { header: client.header(), count, is_block };
        open.requests.send(request).await.map_err(|_| "the stream has ended".to_owned())?;
    }
    for request in requests {
        let (mut next, block) = receive(&mut open.responses, request.count).await?;
        last_block.store(block, Ordering::Release);
        for caller in waiting.drain(..request.callers) {
            // A caller that has cancelled leaves a gap, which is harmless.
            let _ = caller.first.send(next);
            next.logical += u64::from(caller.count);
        }
    }
    Ok(())
}

/// Reads the response to a request for `count` timestamps. Returns the first, and the end of the last
/// block.
async fn receive(
    responses: &mut Streaming<pdpb::TsoResponse>,
    count: u32,
) -> Result<(Timestamp, u64), String> {
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, responses.message())
        .await
        .map_err(|_| "no response in time".to_owned())?
        .map_err(|status| status.to_string())?
        .ok_or("placement ended the stream")?;
    if let Some(error) = response.header.and_then(|header| header.error) {
        return Err(error.message);
    }
    let last = response.timestamp.ok_or("the response has no timestamp")?;
    // `logical` is the last one allocated.
    let (physical, logical) = (u64::try_from(last.physical), u64::try_from(last.logical));
    match (physical, logical) {
        (Ok(physical_ms), Ok(logical))
            if response.count == count && logical + 1 >= u64::from(count) =>
        {
            let first = Timestamp { physical_ms, logical: logical + 1 - u64::from(count) };
            Ok((first, response.last_block))
        }
        (_, _) => Err("the response does not match its request".to_owned()),
    }
}

async fn open(client: &LeaderClient) -> Result<TimestampStream, String> {
    let (requests, outgoing) = mpsc::channel(MAX_REQUESTS);
    // Some servers accept a stream only after its first message, so queue one now.
    let first = pdpb::TsoRequest { header: client.header(), count: 1, is_block: false };
    requests.send(first).await.map_err(|_| "the stream has ended".to_owned())?;
    let opened = client.call_once("timestamp", |link| async move {
        let pending = link.begin_call();
        let response = PdClient::new(link.passive()).tso(ReceiverStream::new(outgoing)).await?;
        Ok(response.map(|responses| (link, pending, responses)))
    });
    let (link, _pending, mut responses) = opened.await.map_err(|error| error.to_string())?;
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    match tokio::time::timeout_at(deadline.into(), responses.message()).await {
        Ok(Ok(Some(_))) => Ok(TimestampStream { link, requests, responses }),
        Ok(Ok(None)) => Err("placement ended the stream".to_owned()),
        Ok(Err(status)) => Err(status.to_string()),
        Err(_) => Err("no response in time".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requests(counts: &[u32]) -> Vec<(usize, u32)> {
        let caller =
            |&count| TimestampCaller { count, is_block: false, first: oneshot::channel().0 };
        let waiting: Vec<_> = counts.iter().map(caller).collect();
        next_requests(&waiting).iter().map(|it| (it.callers, it.count)).collect()
    }

    #[test]
    fn small_callers_share_a_request_and_blocks_are_spread_over_several() {
        assert_eq!(requests(&[1; 500]), [(500, 500)]);
        assert_eq!(requests(&[2_048; 9]), [(4, 8_192), (4, 8_192), (1, 2_048)]);
        assert_eq!(requests(&[1, 100_000, 1]), [(1, 1), (1, 100_000), (1, 1)]);
        let served: usize = requests(&[2_048; 1_000]).iter().map(|(callers, _)| callers).sum();
        assert_eq!(served, 63, "a batch has at most a millisecond's timestamps");
    }
}
