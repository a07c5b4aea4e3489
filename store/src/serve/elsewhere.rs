//! Runs reads on blocking threads, once response memory and a reader permit are available.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::FutureExt;
use quorate_consensus::multi_raft::RaftRefusal;
use quorate_consensus::node::clock;
use quorate_proto::limits::MAX_ANSWER_BYTES;
use tokio::sync::OwnedSemaphorePermit;

use super::steps::RequestProgress;
use super::token::{RequestToken, WaitOutcome};
use super::{Serving, reply};
use crate::budget::{AnswerPlaces, Room, VALUE_BYTES};
use crate::core::serving::{ReadRequest, RequestFailure};
use crate::core::{Effort, RegionError};

/// The `server_is_busy` reason of a read that timed out waiting for a reader permit or for memory.
pub(super) const UNREAD: &str =
    "all read threads are busy, or the response buffer limit is reached (limits.answer_bytes)";

impl Serving {
    /// Runs a read on a blocking thread and completes `token` with the result. `lines` is the
    /// response quota of the client's connection.
    pub(super) fn read_elsewhere(
        self: &Arc<Self>,
        read: Box<ReadRequest>,
        token: RequestToken,
        lines: Option<&AnswerPlaces>,
    ) {
        if !self.is_large(&read) {
            self.metrics.disk_reads.fetch_add(1, Ordering::Relaxed);
        }
        let one = !read.scans() && read.items() <= 1;
        let bytes = if one { VALUE_BYTES } else { MAX_ANSWER_BYTES };
        let lines = lines.cloned().unwrap_or_else(|| self.budget.lines(None));
        self.read_with(bytes, lines, read, token);
    }

    /// Runs the read once `bytes` of response memory are reserved.
    fn read_with(
        self: &Arc<Self>,
        bytes: usize,
        lines: AnswerPlaces,
        read: Box<ReadRequest>,
        token: RequestToken,
    ) {
        // Scans and point reads have separate queues, so neither kind delays the other.
        let readers = Arc::clone(if read.scans() { &self.scans } else { &self.disk_reads });
        let room = self.budget.room(bytes, &lines, &readers).now_or_never();
        if let Some((room, reader)) = room.flatten() {
            return self.read_into(room, reader, lines, read, token);
        }
        let serving = Arc::clone(self);
        self.blocking.spawn(async move {
            let room = serving.budget.room(bytes, &lines, &readers);
            // Wait for half of the request timeout: a busy error is more informative than a
            // timeout.
            match tokio::time::timeout(serving.limits.timeout() / 2, room).await {
                Ok(Some((room, reader))) => serving.read_into(room, reader, lines, read, token),
                Ok(None) | Err(_) => {
                    token.answer(WaitOutcome::Refused(RaftRefusal::Busy { reason: UNREAD }));
                }
            }
        });
    }

    fn read_into(
        self: &Arc<Self>,
        mut room: Room,
        reader: OwnedSemaphorePermit,
        lines: AnswerPlaces,
        mut read: Box<ReadRequest>,
        token: RequestToken,
    ) {
        let serving = Arc::clone(self);
        self.blocking.spawn_blocking(move || {
            let may_stream =
                lines.outbox().is_some_and(|it| it.may_stream()) && read.allow_paging();
            match serving.read(ReadRequest::clone(&read), clock::now(), Effort::Whole) {
                RequestProgress::Ended(
                    Err(RequestFailure::Region(RegionError::AnswerTooLarge { .. })),
                    _,
                ) if may_stream => serving.stream_response(read, token, lines),
                RequestProgress::Ended(mut answer, _) => {
                    let bytes = reply::weight(&answer);
                    if !room.fit(bytes) {
                        // Retry with a reservation of the size that is now known.
                        drop((answer, room, reader));
                        return serving.read_with(bytes, lines, read, token);
                    }
                    reply::hold(&mut answer, room);
                    token.answer(WaitOutcome::Read(Box::new(answer)));
                }
                // Response memory is reserved again when the read resumes.
                RequestProgress::Waits(region, errand) => serving.send(region, errand, token, None),
                RequestProgress::Streamed(response) => {
                    token.answer(WaitOutcome::Streamed(response))
                }
            }
            drop(reader);
        });
    }
}
