//! Graceful shutdown: transfers leadership away, then completes the in-flight requests. Every step
//! has a deadline, so a hung component cannot block the shutdown.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_consensus::node::clock;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::metrics::StoreMetrics;
use crate::placement::DrainRequest;
use crate::serve::{Serving, StreamEnding};

/// Maximum time during which active streams stay open to redirect their clients to the new leaders.
const QUIETING: Duration = Duration::from_secs(2);
/// Interval at which the drain's progress is polled.
const LOOK: Duration = Duration::from_millis(20);

/// Drains the store: first its leaders, then its in-flight requests.
pub(crate) async fn leave(
    driver: &mpsc::Sender<DrainRequest>,
    serving: &Serving,
    metrics: &StoreMetrics,
    stop_accepting: watch::Sender<bool>,
    deadline: Instant,
) {
    tracing::info!("stopping: transferring leadership");
    match hand_over(driver, (deadline - Instant::now()) / 2).await {
        Some(0) => {}
        Some(left) => {
            tracing::warn!(leaders = left, "leaders remain on this store: no other voter took over")
        }
        None => tracing::warn!("leader drain gave no result; leaders may remain on this store"),
    }
    stop_accepting.send_replace(true);
    if !drain(serving, metrics, deadline).await {
        let requests = serving.budget().requests();
        tracing::warn!(requests, "stopping with requests in flight");
    }
}

/// Asks the driver to transfer all leaders away within `time`. Returns the number of leaders left,
/// or `None` if the driver has not responded shortly after that time.
async fn hand_over(driver: &mpsc::Sender<DrainRequest>, time: Duration) -> Option<usize> {
    let (done, left) = oneshot::channel();
    let asked = async {
        driver.send((clock::now() + time, done)).await.ok()?;
        left.await.ok()
    };
    tokio::time::timeout(time + time / 4, asked).await.ok().flatten()
}

/// Ends the batched streams, idle ones first, and waits until no request is in flight. Returns
/// false if the deadline passes first.
async fn drain(serving: &Serving, metrics: &StoreMetrics, deadline: Instant) -> bool {
    serving.end_streams(StreamEnding::Quiet);
    if drained(serving, metrics, deadline.min(Instant::now() + QUIETING)).await {
        return true;
    }
    serving.end_streams(StreamEnding::All);
    drained(serving, metrics, deadline).await
}

async fn drained(serving: &Serving, metrics: &StoreMetrics, deadline: Instant) -> bool {
    loop {
        let streams = metrics.streams.load(Ordering::Relaxed);
        if streams == 0 && serving.budget().requests() == 0 {
            return true;
        }
        if Instant::now() >= deadline {
            return false;
        }
        tokio::time::sleep(LOOK).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_driver_that_hangs_does_not_hold_up_the_end() {
        let (driver, mut asked) = mpsc::channel(1);
        let time = Duration::from_secs(10);
        assert_eq!(
            hand_over(&driver, time).await,
            None,
            "the request is queued but gets no response"
        );
        assert_eq!(hand_over(&driver, time).await, None, "the driver's queue is full");
        drop(asked.recv().await);
        let answering = async { asked.recv().await.map(|(_, done)| done.send(2)) };
        assert_eq!(tokio::join!(hand_over(&driver, time), answering).0, Some(2));
    }
}
