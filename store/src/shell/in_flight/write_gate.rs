//! Shares the store's [`WriteQueue`] between the threads that start and finish writes.
//!
//! While writes wait, one task polls the queue. A Raft worker that finishes a write only wakes that
//! task, and never starts the next write itself.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use quorate_consensus::shell::clock;
use quorate_consensus::time::Instant;
use quorate_proto::RegionId;
use quorate_server::metrics::Exposition;
use tokio::sync::Notify;

use super::budget::ResponseQuota;
use super::token::RequestToken;
use crate::core::request::PendingOp;
use crate::core::request::write_queue::{
    Ending, QueueLimits, SWEEP_INTERVAL, Ticket, Waiter, WriteInfo, WriteQueue,
};

/// A write that has not started yet.
#[derive(Debug)]
pub(crate) struct QueuedWrite {
    pub(crate) region: RegionId,
    pub(crate) op: PendingOp,
    pub(crate) token: RequestToken,
    pub(crate) quota: Option<ResponseQuota>,
}

/// The write queue, and the state of the task that polls it.
#[derive(Debug)]
pub(crate) struct WriteGate {
    queue: Mutex<WriteQueue<Box<QueuedWrite>>>,
    /// Changed only while `queue` is locked.
    has_poller: AtomicBool,
    changed: Notify,
}

impl WriteGate {
    pub(super) fn new(limits: QueueLimits) -> Self {
        let queue = Mutex::new(WriteQueue::new(limits));
        Self { queue, has_poller: AtomicBool::new(false), changed: Notify::new() }
    }

    /// Locks the queue. Completing a token locks it too.
    pub(crate) fn lock(&self) -> MutexGuard<'_, WriteQueue<Box<QueuedWrite>>> {
        self.queue.lock()
    }

    /// Adds a write. Returns true if the caller must spawn the polling task.
    #[must_use]
    pub(crate) fn enqueue(&self, info: WriteInfo, waiter: Waiter, write: QueuedWrite) -> bool {
        let mut queue = self.lock();
        queue.enqueue(info, waiter, Box::new(write));
        self.changed.notify_one();
        !self.has_poller.swap(true, Ordering::Relaxed)
    }

    /// Ends a write, and returns the tokens of its copies; see [`WriteQueue::finish`].
    pub(crate) fn finish(&self, ticket: Ticket, ending: Ending, now: Instant) -> Vec<RequestToken> {
        let copies = self.lock().finish(ticket, ending, now);
        if self.has_poller.load(Ordering::Relaxed) {
            self.changed.notify_one();
        }
        copies.into_iter().map(|copy| copy.token).collect()
    }

    /// Writes the queue's metrics to `page`.
    pub(crate) fn write_metrics(&self, page: &mut Exposition) {
        let queue = self.lock();
        let ((writes, _), window) = (queue.waiting(), queue.window_bytes());
        let saturation = queue.saturation(clock::now());
        drop(queue);
        page.gauge("quorate_store_writes_queued", "Writes that wait to enter Raft.", writes);
        let help = "Bytes of writes in Raft at which further writes wait.";
        page.gauge("quorate_store_write_window_bytes", help, window);
        let help = "1 while writes keep waiting to enter Raft; client has the most waiting bytes.";
        let client = saturation.as_ref().map_or("", |it| &it.client);
        page.labeled_gauge("quorate_store_saturated", help)
            .sample(&[("client", client)], u8::from(saturation.is_some()));
    }

    /// Waits until the next poll is due. Returns false if the polling task must end instead.
    pub(crate) async fn next_poll(&self) -> bool {
        {
            let queue = self.lock();
            if !queue.needs_poll() {
                self.has_poller.store(false, Ordering::Relaxed);
                return false;
            }
        }
        _ = tokio::time::timeout(SWEEP_INTERVAL, self.changed.notified()).await;
        true
    }
}
