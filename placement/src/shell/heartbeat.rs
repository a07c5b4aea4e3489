//! Serves the stores' heartbeat streams: receives reports and sends responses and *orders*
//! (operator steps for the store to execute).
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
    context: Arc<ServiceContext>,
    mut reports: Streaming<wire::StoreReport>,
) -> Result<mpsc::Receiver<OrdersResult>, Status> {
    let first = tokio::time::timeout(IDLE_TIMEOUT, reports.next())
        .await
        .map_err(|_| Status::deadline_exceeded("timed out waiting for the first store report"))?
        .ok_or_else(|| Status::invalid_argument("the stream ended before its first report"))??;
    let (store, stream_id) =
        (StoreId(first.store_id), NEXT_STREAM_ID.fetch_add(1, Ordering::Relaxed));
    let (term, response) = report(&context, first, stream_id).await?;
    let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
    // Cannot fail: the queue is empty.
    let _ = sender.try_send(Ok(response));
    context.streams.open(store, stream_id, sender.clone());
    tracing::debug!(%store, "stream opened");
    tokio::spawn(async move {
        let result = serve_reports(&context, reports, &sender, (store, stream_id, term)).await;
        context.streams.close(store, stream_id);
        // The receiver is gone during shutdown.
        let _ = context.events.send(DriverEvent::Disconnected(store, stream_id));
        match result {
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
    context: &Arc<ServiceContext>,
    mut reports: Streaming<wire::StoreReport>,
    sender: &OrderSender,
    (store, stream_id, term): (StoreId, u64, Term),
) -> Result<(), Status> {
    let mut stopped = std::pin::pin!(shutdown_signal(context));
    loop {
        let next = tokio::select! {
            next = tokio::time::timeout(IDLE_TIMEOUT, reports.next()) => next,
            () = context.leadership_lost(term) => return Err(context.not_leader()),
            () = &mut stopped => return Err(context.not_leader()),
            () = sender.closed() => return Ok(()),
        };
        let next = next
            .map_err(|_| Status::deadline_exceeded("no report for a minute; open a new stream"))?;
        let Some(next) = next else { return Ok(()) };
        let next = next?;
        if next.store_id != store.0 {
            return Err(Status::invalid_argument("the store id changed within a stream"));
        }
        let (_, response) = report(context, next, stream_id).await?;
        // Backpressure: while the store does not read, its reports are not processed.
        if sender.send(Ok(response)).await.is_err() {
            return Ok(());
        }
    }
}

/// Processes one report. Returns the leader's term and the response.
async fn report(
    context: &ServiceContext,
    mut report: wire::StoreReport,
    stream: u64,
) -> Result<(Term, wire::StoreOrders), Status> {
    let (store, transport) = (StoreId(report.store_id), report.transport.take());
    let ReportOutcome { term, mut orders, stale } =
        context.execute(Heartbeat::new(report, stream)?).await?;
    orders.rules = transport.and_then(|status| context.rules_for(store, *status));
    context.metrics.reports.add(1);
    context.metrics.orders.add(orders.orders.len() as u64);
    context.metrics.stale_regions.add(stale as u64);
    Ok((term, orders))
}
