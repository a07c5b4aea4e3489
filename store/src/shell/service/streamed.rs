//! Streams a large read response ([`PagedRead`]): measures the response's size on a blocking
//! thread, and later encodes it on a thread of its own, one chunk ahead of the transport.
//!
//! A response first acquires one of its connection's slots (a semaphore permit), then one of the
//! store's slots, and then memory for a few chunks. If it needs more memory once it is measured, it
//! releases what it has before waiting. A response that holds the store's memory therefore waits
//! only for its client, so reads cannot deadlock. A read that cannot acquire all three within half
//! of the request timeout is rejected as busy.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::api::RaftRefusal;
use quorate_consensus::shell::clock;
use quorate_proto::limits::{MAX_READ_BYTES, SLOWEST_TRANSFER};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use super::RequestHandler;
use super::blocking_read::READ_BUSY_REASON;
use super::dispatch::RequestProgress;
use crate::core::execution::result::{RequestFailure, RequestOutput};
use crate::core::request::{
    MAX_STREAMED_BYTES, Measurement, PagedRead, PendingOp, ReadRequest, ResponseSize,
};
use crate::core::{ReadError, ReadMode};
use crate::shell::in_flight::budget::ResponseQuota;
use crate::shell::in_flight::outbox::{CHUNK_BYTES, StreamReservation, StreamedResponse};
use crate::shell::in_flight::token::{RequestToken, WaitOutcome};

/// Streamed responses that one connection may have in progress.
const PER_CONNECTION: usize = 4;
/// Memory for the chunks between the encoder and the socket, and for the rows that a scan reads
/// ahead.
const BUFFER_BYTES: usize = 8 * CHUNK_BYTES;
/// Interval at which the watchdog of a response checks for a stalled client.
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(1);

/// Limits the streamed responses of one connection to [`PER_CONNECTION`].
struct ConnectionSlots(Arc<Semaphore>);

impl Default for ConnectionSlots {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(PER_CONNECTION)))
    }
}

/// Returns the bytes to reserve for a response. The largest page counts twice, because it is in
/// memory both decoded and encoded.
fn reservation_bytes(largest_page: usize) -> usize {
    (BUFFER_BYTES + 2 * largest_page).min(MAX_READ_BYTES)
}

impl RequestHandler {
    /// Serves a read whose response has turned out to be large; `token` delivers the outcome.
    pub(super) fn stream_response(
        self: &Arc<Self>,
        read: Box<ReadRequest>,
        token: RequestToken,
        quota: ResponseQuota,
    ) {
        let handler = Arc::clone(self);
        self.runtime.spawn(async move {
            let (done, mut ended) = oneshot::channel();
            match handler.prepare(read, &quota, done).await {
                None => token
                    .complete(WaitOutcome::Refused(RaftRefusal::Busy { reason: READ_BUSY_REASON })),
                Some(RequestProgress::Done(result, _)) => {
                    token.complete(WaitOutcome::Completed(Box::new(result)));
                }
                Some(RequestProgress::Pending(region, op)) => {
                    handler.dispatch(region, op, token, None);
                }
                Some(RequestProgress::Streamed(response)) => {
                    token.complete(WaitOutcome::Streamed(response));
                }
            }
            // The snapshot pins files and memtables, so a stalled client is disconnected even if
            // memory is not short.
            while timeout(WATCHDOG_INTERVAL, &mut ended).await.is_err() {
                quota.outbox().iter().for_each(|it| it.disconnect_if_stalled(SLOWEST_TRANSFER));
            }
        });
    }

    /// Reserves what the response needs and measures it. Returns `None` if the store is too busy.
    async fn prepare(
        self: &Arc<Self>,
        read: Box<ReadRequest>,
        quota: &ResponseQuota,
        done: oneshot::Sender<()>,
    ) -> Option<RequestProgress> {
        let (outbox, deadline) = (quota.outbox()?, Instant::now() + self.limits.timeout() / 2);
        let client = quota.sender().client(read.named_client());
        let reserve = async {
            let connection_slots = Arc::clone(&outbox.caller().attachment::<ConnectionSlots>().0);
            let connection_slot = connection_slots.acquire_owned().await.ok()?;
            let slots = (connection_slot, self.budget.streaming_slot(&client).await?);
            let bytes = reservation_bytes(2 * CHUNK_BYTES);
            let reservation =
                self.budget.reserve(bytes, quota, &client, &self.readers.measurements);
            Some((slots, reservation.await?))
        };
        let (slots, (mut reservation, permit)) = timeout_at(deadline, reserve).await.ok()??;
        let handler = Arc::clone(self);
        let measured = self.runtime.spawn_blocking(move || handler.measure(*read)).await.ok()?;
        drop(permit);
        let (read, size) = match measured {
            Ok(measured) => measured,
            Err(progress) => return Some(*progress),
        };
        let bytes = reservation_bytes(size.largest_page);
        if !reservation.resize(bytes) {
            drop(reservation);
            let larger = self.budget.reserve(bytes, quota, &client, &self.readers.measurements);
            (reservation, _) = timeout_at(deadline, larger).await.ok()??;
        }
        Some(RequestProgress::Streamed(Box::new(StreamedResponse {
            read,
            size,
            reservation: Arc::new(StreamReservation {
                _memory: reservation,
                _slots: slots,
                _done: done,
            }),
            outbox: Arc::downgrade(outbox),
            fatal: self.fatal.clone(),
        })))
    }

    /// Takes an engine snapshot, confirms that this replica may still serve the read, and measures
    /// the response. If the read cannot be streamed now, returns its next step as `Err`.
    fn measure(
        &self,
        read: ReadRequest,
    ) -> Result<(PagedRead, ResponseSize), Box<RequestProgress>> {
        let mut paged = None;
        let progress =
            self.read_with(read.clone(), clock::now(), ReadMode::Blocking, |read, admitted| {
                paged = Some(read.paged(&self.reads, admitted)?);
                Ok(RequestOutput::Done)
            });
        let (RequestProgress::Done(Ok(_), _), Some(paged)) = (&progress, paged) else {
            return Err(Box::new(progress));
        };
        match paged.measure(&self.reads, MAX_STREAMED_BYTES) {
            Measurement::Size(size) => Ok((paged, size)),
            Measurement::Tick(region, command) => {
                let tick = PendingOp::Tick(command, Box::new(read));
                Err(Box::new(RequestProgress::Pending(region, tick)))
            }
            Measurement::Failed(result) => {
                if let Err(RequestFailure::Engine(error)) = &result {
                    self.fatal.report_engine_error(error);
                }
                Err(Box::new(RequestProgress::Done(result, None)))
            }
        }
    }
}

/// Starts encoding a measured response and returns its chunks. Encoding stops when the receiver is
/// dropped.
///
/// # Errors
/// Fails if the encoder thread cannot be started.
pub(super) fn start_encoding(response: StreamedResponse) -> std::io::Result<mpsc::Receiver<Bytes>> {
    let (chunks, receiver) = mpsc::channel(1);
    std::thread::Builder::new().name("large-response".to_owned()).spawn(move || {
        let StreamedResponse { read, fatal, reservation: _reservation, .. } = response;
        let result = read.encode(&mut |page| {
            if page.len() <= 2 * CHUNK_BYTES {
                return page.is_empty() || chunks.blocking_send(page).is_ok();
            }
            // Copy the chunks, because a slice would keep its whole page in memory until the
            // transport has sent it.
            let mut copies = page.chunks(CHUNK_BYTES).map(Bytes::copy_from_slice);
            copies.all(|chunk| chunks.blocking_send(chunk).is_ok())
        });
        if let Err(ReadError::Engine(error)) = result {
            fatal.report_engine_error(&error);
        }
    })?;
    Ok(receiver)
}
