//! Serves the stores' heartbeat streams: receives reports and sends responses and orders.
//!
//! The response to a report carries placement's clock and the store's orders. Orders planned
//! between reports are pushed immediately, with sequence 0 and no clock. A stream ends when this
//! member loses leadership, so that the store connects to the next leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_proto::wire::placement as wire;
use quorate_proto::{StoreId, Term};
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tonic::{Status, Streaming};

use super::context::ServiceContext;
use super::server::shutdown_signal;
use super::streams::OrderSender;
use crate::core::driver::DriverEvent;
use crate::core::driver::requests::stores::{Heartbeat, ReportOutcome};

/// Messages buffered for a slow store. Orders that do not fit are resent later.
const QUEUE_CAPACITY: usize = 16;
/// A stream that is idle for this long is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

static NEXT_STREAM_ID: AtomicU64 = AtomicU64::new(1);

type OrdersResult = Result<wire::StoreOrders, Status>;

/// Serves a store's heartbeat stream, starting with its first report.
///
/// # Errors
/// Fails if no first report arrives or it is rejected.
pub(crate) async fn serve(
    cluster: Arc<ServiceContext>,
    mut reports: Streaming<wire::StoreReport>,
) -> Result<mpsc::Receiver<OrdersResult>, Status> {
    let first = tokio::time::timeout(IDLE_TIMEOUT, reports.next())
        .await
        .map_err(|_| Status::deadline_exceeded("timed out waiting for the first store report"))?
        .ok_or_else(|| Status::invalid_argument("the stream ended before its first report"))??;
    let (store, number) = (StoreId(first.store_id), NEXT_STREAM_ID.fetch_add(1, Ordering::Relaxed));
    let (term, response) = report(&cluster, first, number).await?;
    let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
    // Cannot fail: the queue is empty.
    let _ = sender.try_send(Ok(response));
    cluster.streams.open(store, number, sender.clone());
    tracing::debug!(%store, "stream opened");
    tokio::spawn(async move {
        let ended = serve_reports(&cluster, reports, &sender, (store, number, term)).await;
        cluster.streams.close(store, number);
        // The receiver is gone during shutdown.
        let _ = cluster.events.send(DriverEvent::Disconnected(store, number));
        match ended {
            Ok(()) => tracing::debug!(%store, "stream closed"),
            Err(status) => {
                tracing::debug!(%store, reason = status.message(), "stream ended");
                // The store may have disconnected.
                let _ = sender.try_send(Err(status));
            }
        }
    });
    Ok(receiver)
}

async fn serve_reports(
    cluster: &Arc<ServiceContext>,
    mut reports: Streaming<wire::StoreReport>,
    sender: &OrderSender,
    (store, number, term): (StoreId, u64, Term),
) -> Result<(), Status> {
    let mut stopped = std::pin::pin!(shutdown_signal(cluster));
    loop {
        let next = tokio::select! {
            next = tokio::time::timeout(IDLE_TIMEOUT, reports.next()) => next,
            () = cluster.leadership_lost(term) => return Err(cluster.not_leader()),
            () = &mut stopped => return Err(cluster.not_leader()),
            () = sender.closed() => return Ok(()),
        };
        let next = next
            .map_err(|_| Status::deadline_exceeded("no report for a minute; open a new stream"))?;
        let Some(next) = next else { return Ok(()) };
        let next = next?;
        if next.store_id != store.0 {
            return Err(Status::invalid_argument("the store id changed within a stream"));
        }
        let (_, response) = report(cluster, next, number).await?;
        // Backpressure: while the store does not read, its reports are not processed.
        if sender.send(Ok(response)).await.is_err() {
            return Ok(());
        }
    }
}

/// Processes one report. Returns the leader's term and the response.
async fn report(
    cluster: &ServiceContext,
    mut report: wire::StoreReport,
    stream: u64,
) -> Result<(Term, wire::StoreOrders), Status> {
    let (store, transport) = (StoreId(report.store_id), report.transport.take());
    let ReportOutcome { term, mut orders, stale } =
        cluster.execute(Heartbeat::new(report, stream)?).await?;
    orders.rules = transport.and_then(|status| cluster.rules_for(store, *status));
    cluster.metrics.reports.add(1);
    cluster.metrics.orders.add(orders.orders.len() as u64);
    cluster.metrics.stale_regions.add(stale as u64);
    Ok((term, orders))
}
