//! Graceful shutdown: transfers leadership away, then completes the in-flight requests. Every step
//! has a deadline, so a hung component cannot block the shutdown.

use std::time::Duration;

use quorate_consensus::shell::clock;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::shell::process::metrics::StoreMetrics;
use crate::shell::service::{RequestHandler, StreamShutdown};
use crate::shell::tasks::driver::DrainRequest;

/// Maximum time during which active streams stay open to redirect their clients to the new leaders.
const REDIRECT_PERIOD: Duration = Duration::from_secs(2);
/// Interval at which the drain's progress is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Drains the store: first its leaders, then its in-flight requests.
pub(crate) async fn drain_store(
    driver: &mpsc::Sender<DrainRequest>,
    handler: &RequestHandler,
    metrics: &StoreMetrics,
    stop_accepting: watch::Sender<bool>,
    deadline: Instant,
) {
    tracing::info!("stopping: transferring leadership");
    match drain_leaders(driver, (deadline - Instant::now()) / 2).await {
        Some(0) => {}
        Some(left) => {
            tracing::warn!(leaders = left, "leaders remain on this store: no other voter took over")
        }
        None => tracing::warn!(
            "leadership transfer did not finish in time; leaders may remain on this store"
        ),
    }
    stop_accepting.send_replace(true);
    if !drain_requests(handler, metrics, deadline).await {
        let requests = handler.budget().requests();
        tracing::warn!(requests, "stopping with requests in flight");
    }
}

/// Asks the driver (the store's task that talks to placement) to transfer all leaders away within
/// `time`. Returns the number of leaders left, or `None` if the driver has not responded shortly
/// after that time.
async fn drain_leaders(driver: &mpsc::Sender<DrainRequest>, time: Duration) -> Option<usize> {
    let (reply, response) = oneshot::channel();
    let request = async {
        driver.send((clock::now() + time, reply)).await.ok()?;
        response.await.ok()
    };
    tokio::time::timeout(time + time / 4, request).await.ok().flatten()
}

/// Ends the batched streams, idle ones first, and waits until no request is in flight. Returns
/// false if the deadline passes first.
async fn drain_requests(
    handler: &RequestHandler,
    metrics: &StoreMetrics,
    deadline: Instant,
) -> bool {
    handler.close_streams(StreamShutdown::Idle);
    if wait_until_drained(handler, metrics, deadline.min(Instant::now() + REDIRECT_PERIOD)).await {
        return true;
    }
    handler.close_streams(StreamShutdown::All);
    wait_until_drained(handler, metrics, deadline).await
}

async fn wait_until_drained(
    handler: &RequestHandler,
    metrics: &StoreMetrics,
    deadline: Instant,
) -> bool {
    loop {
        let streams = metrics.streams.get();
        if streams == 0 && handler.budget().requests() == 0 {
            return true;
        }
        if Instant::now() >= deadline {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hung_driver_does_not_block_shutdown() {
        let (driver, mut request) = mpsc::channel(1);
        let time = Duration::from_secs(10);
        assert_eq!(
            drain_leaders(&driver, time).await,
            None,
            "the request is queued but gets no response"
        );
        assert_eq!(drain_leaders(&driver, time).await, None, "the driver's queue is full");
        drop(request.recv().await);
        let responder = async { request.recv().await.map(|(_, reply)| reply.send(2)) };
        assert_eq!(tokio::join!(drain_leaders(&driver, time), responder).0, Some(2));
    }
}
