//! Runs reads on blocking threads, once memory for the response is reserved and a reader permit
//! (from the budget that limits concurrent reads) is available. Callers that wait get equal turns.

use std::sync::Arc;
use std::time::Duration;

use quorate_budgets::Reservation;
use quorate_consensus::api::RaftRefusal;
use quorate_consensus::shell::clock;

use super::RequestHandler;
use super::dispatch::RequestProgress;
use crate::core::execution::result::RequestFailure;
use crate::core::request::ReadRequest;
use crate::core::{ReadMode, RegionError};
use crate::shell::in_flight::budget::{MemoryPermit, ResponseQuota};
use crate::shell::in_flight::response_accounting;
use crate::shell::in_flight::token::{RequestToken, WaitOutcome};

/// The `server_is_busy` reason of a read that timed out waiting for a reader permit or for memory.
pub(super) const READ_BUSY_REASON: &str =
    "all read threads are busy, or the response buffer limit is reached (limits.answer_bytes)";

impl RequestHandler {
    /// Runs a read on a blocking thread and completes `token` with the result. `quota` is the
    /// response quota of the client's connection.
    pub(super) fn read_blocking(
        self: &Arc<Self>,
        read: Box<ReadRequest>,
        token: RequestToken,
        quota: Option<&ResponseQuota>,
    ) {
        if !self.is_large(&read) {
            self.metrics.disk_reads.add(1);
        }
        let bytes = self.readers.expected_bytes(read.max_keys());
        let quota = quota.cloned().unwrap_or_else(|| self.budget.quota(None));
        self.reserve_and_read(bytes, quota, read, token);
    }

    /// Runs the read once `bytes` of response memory are reserved.
    fn reserve_and_read(
        self: &Arc<Self>,
        bytes: usize,
        quota: ResponseQuota,
        read: Box<ReadRequest>,
        token: RequestToken,
    ) {
        // Scans and point reads have separate queues, so neither kind delays the other.
        let readers = if read.is_scan() { &self.readers.scans } else { &self.readers.gets };
        if let Some(reader) = readers.try_acquire(1)
            && let Some(reservation) = self.budget.try_reserve(bytes, &quota)
        {
            return self.spawn_read(reservation, reader, quota, read, token);
        }
        let (handler, readers) = (Arc::clone(self), readers.clone());
        self.runtime.spawn(async move {
            let client = quota.sender().client(read.named_client());
            let reservation = handler.budget.reserve(bytes, &quota, &client, &readers);
            match tokio::time::timeout(handler.max_read_wait(&read, &quota), reservation).await {
                Ok(Some((reservation, reader))) if !token.is_abandoned() => {
                    handler.spawn_read(reservation, reader, quota, read, token)
                }
                Ok(_) | Err(_) => {
                    token.complete(WaitOutcome::Refused(RaftRefusal::Busy {
                        reason: READ_BUSY_REASON,
                    }));
                }
            }
        });
    }

    /// Returns how long a read may wait for its turn. Under overload, every read that starts has
    /// waited almost this long, so the rest of its time must suffice for the read and its response.
    fn max_read_wait(&self, read: &ReadRequest, quota: &ResponseQuota) -> Duration {
        let grpc_timeout = quota.outbox().and_then(|it| it.origin.grpc_timeout);
        match read.timeout().into_iter().chain(grpc_timeout).min() {
            Some(stated) => stated.min(self.limits.timeout()) * 4 / 5,
            None => self.limits.timeout() / 2,
        }
    }

    fn spawn_read(
        self: &Arc<Self>,
        mut reservation: MemoryPermit,
        reader: Reservation,
        quota: ResponseQuota,
        mut read: Box<ReadRequest>,
        token: RequestToken,
    ) {
        let handler = Arc::clone(self);
        self.runtime.spawn_blocking(move || {
            let may_stream =
                quota.outbox().is_some_and(|it| it.may_stream()) && read.allow_paging();
            let progress =
                handler.read(ReadRequest::clone(&read), clock::now(), ReadMode::Blocking);
            if !read.is_scan() {
                handler.readers.on_point_read();
            }
            match progress {
                RequestProgress::Done(
                    Err(RequestFailure::Region(RegionError::ResponseTooLarge { .. })),
                    _,
                ) if may_stream => handler.stream_response(read, token, quota),
                RequestProgress::Done(mut result, _) => {
                    let bytes = response_accounting::memory_size(&result);
                    handler.readers.on_response(bytes, read.max_keys());
                    if !reservation.resize(bytes) {
                        // Retry with a reservation of the size that is now known.
                        drop((result, reservation, reader));
                        return handler.reserve_and_read(bytes, quota, read, token);
                    }
                    response_accounting::attach_reservation(&mut result, reservation);
                    token.complete(WaitOutcome::Completed(Box::new(result)));
                }
                // Response memory is reserved again when the read resumes.
                RequestProgress::Pending(region, op) => handler.dispatch(region, op, token, None),
                RequestProgress::Streamed(response) => {
                    token.complete(WaitOutcome::Streamed(response))
                }
            }
            drop(reader);
        });
    }
}
