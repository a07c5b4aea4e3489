//! Stores' streams: reports in, answers and orders out.
//!
//! A report is answered with placement's clock and what the store is to do; what is planned in
//! between is pushed at once (with sequence 0 and no clock). A stream ends with the session of the
//! leader that holds it, so that the store looks for the next leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_proto::wire::placement as wire;
use quorate_proto::{StoreId, Term};
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tonic::{Status, Streaming};

use super::cluster::ServiceContext;
use super::server::told_to_stop;
use super::streams::Orders;
use crate::core::driver::DriverEvent;
use crate::core::driver::requests::stores::{Heartbeat, ReportOutcome};

/// Messages that wait for a slow store. What does not fit is sent again later.
const QUEUE: usize = 16;
/// A stream that brings nothing for so long is given up.
const SILENCE: Duration = Duration::from_secs(60);

static STREAMS: AtomicU64 = AtomicU64::new(1);

type OrdersResult = Result<wire::StoreOrders, Status>;

/// Serves a store's stream from its first report on.
///
/// # Errors
/// The stream brought no report, or one that is refused.
pub(crate) async fn serve(
    cluster: Arc<ServiceContext>,
    mut reports: Streaming<wire::StoreReport>,
) -> Result<mpsc::Receiver<OrdersResult>, Status> {
    let first = tokio::time::timeout(SILENCE, reports.next())
        .await
        .map_err(|_| Status::deadline_exceeded("a stream begins with a report; none came"))?
        .ok_or_else(|| Status::invalid_argument("a stream begins with a report; it ended"))??;
    let (store, number) = (StoreId(first.store_id), STREAMS.fetch_add(1, Ordering::Relaxed));
    let (term, answer) = report(&cluster, first, number).await?;
    let (sender, receiver) = mpsc::channel(QUEUE);
    // The queue is empty: there is room.
    let _ = sender.try_send(Ok(answer));
    cluster.streams.open(store, number, sender.clone());
    tracing::debug!(%store, "stream opened");
    tokio::spawn(async move {
        let ended = follow(&cluster, reports, &sender, (store, number, term)).await;
        cluster.streams.close(store, number);
        // Nobody listens any more where the process ends.
        let _ = cluster.events.send(DriverEvent::Disconnected(store, number));
        match ended {
            Ok(()) => tracing::debug!(%store, "stream closed"),
            Err(status) => {
                tracing::debug!(%store, reason = status.message(), "stream ended");
                // Nobody may be listening any more.
                let _ = sender.try_send(Err(status));
            }
        }
    });
    Ok(receiver)
}

async fn follow(
    cluster: &Arc<ServiceContext>,
    mut reports: Streaming<wire::StoreReport>,
    sender: &Orders,
    (store, number, term): (StoreId, u64, Term),
) -> Result<(), Status> {
    let mut stopped = std::pin::pin!(told_to_stop(cluster));
    loop {
        let next = tokio::select! {
            next = tokio::time::timeout(SILENCE, reports.next()) => next,
            () = cluster.is_over(term) => return Err(cluster.not_leader()),
            () = &mut stopped => return Err(cluster.not_leader()),
            () = sender.closed() => return Ok(()),
        };
        let next = next
            .map_err(|_| Status::deadline_exceeded("no report for a minute; open a new stream"))?;
        let Some(next) = next else { return Ok(()) };
        let next = next?;
        if next.store_id != store.0 {
            return Err(Status::invalid_argument("a stream carries one store's reports"));
        }
        let (_, answer) = report(cluster, next, number).await?;
        // Waits where the store does not read: its reports wait with it.
        if sender.send(Ok(answer)).await.is_err() {
            return Ok(());
        }
    }
}

/// Hands a report in. Returns the leader's term with its answer.
async fn report(
    cluster: &ServiceContext,
    mut report: wire::StoreReport,
    stream: u64,
) -> Result<(Term, wire::StoreOrders), Status> {
    let (store, transport) = (StoreId(report.store_id), report.transport.take());
    let ReportOutcome { term, mut orders, stale } =
        cluster.ask(Heartbeat::new(report, stream)?).await?;
    orders.rules = transport.and_then(|told| cluster.rules_for(store, *told));
    cluster.metrics.reports.add(1);
    cluster.metrics.orders.add(orders.orders.len() as u64);
    cluster.metrics.stale_regions.add(stale as u64);
    Ok((term, orders))
}
