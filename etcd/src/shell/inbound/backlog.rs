//! Reads a stream's requests as they arrive, even while the call does not take them.
//!
//! Backpressure would leave up to a flow control window of each stream in h2's buffers, where no
//! budget can count it.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures::Stream;
use parking_lot::Mutex;
use tokio::task::AbortHandle;

use super::{Inbound, Request};
use crate::core::error::{Error, Result};
use crate::core::limits::{Budget, Reservation};

/// The requests of a stream. They end at the first error.
pub(in crate::shell) struct Backlog<T> {
    queue: Arc<Mutex<Queue<T>>>,
    reader: AbortHandle,
}

/// A request, an error or the end, with its memory.
type Entry<T> = (Option<Result<T>>, usize);

struct Queue<T> {
    entries: VecDeque<Entry<T>>,
    /// Covers the entries and `taken_bytes`.
    memory: Reservation,
    /// The memory of the request that is being served.
    taken_bytes: usize,
    waker: Option<Waker>,
}

impl<T: Request> Backlog<T> {
    pub(in crate::shell) fn start(mut inbound: Inbound, memory: &Budget) -> Self {
        let (entries, memory) = (VecDeque::new(), memory.reservation());
        let queue = Arc::new(Mutex::new(Queue { entries, memory, taken_bytes: 0, waker: None }));
        let filled = Arc::clone(&queue);
        let reader = tokio::spawn(async move {
            loop {
                let next = inbound.next().await.transpose();
                // The queue doubles its capacity when it grows.
                let bytes = inbound.memory.amount() + 2 * size_of::<Entry<T>>();
                if !filled.lock().push(next, bytes) {
                    return;
                }
                tokio::task::coop::consume_budget().await;
            }
        });
        Self { queue, reader: reader.abort_handle() }
    }
}

impl<T> Queue<T> {
    /// Returns true if more may follow. Without memory, a refusal replaces all waiting requests.
    fn push(&mut self, next: Option<Result<T>>, bytes: usize) -> bool {
        self.waker.take().into_iter().for_each(Waker::wake);
        let error = match next {
            Some(Ok(_)) if self.memory.grow(bytes).is_ok() => {
                self.entries.push_back((next, bytes));
                return true;
            }
            Some(Ok(_)) => {
                self.entries = VecDeque::new();
                self.memory.set(self.taken_bytes);
                Some(Err(Error::TooManyRequests))
            }
            end => end,
        };
        self.entries.extend([(error, 0), (None, 0)]);
        false
    }
}

impl<T> Stream for Backlog<T> {
    type Item = Result<T>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<T>>> {
        let Queue { entries, memory, taken_bytes, waker } = &mut *self.queue.lock();
        memory.set(memory.amount() - std::mem::take(taken_bytes));
        if entries.len() < entries.capacity() / 4 {
            entries.shrink_to_fit();
        }
        let Some((next, bytes)) = entries.pop_front() else {
            *waker = Some(cx.waker().clone());
            return Poll::Pending;
        };
        *taken_bytes = bytes;
        Poll::Ready(next)
    }
}

impl<T> Drop for Backlog<T> {
    fn drop(&mut self) {
        self.reader.abort();
    }
}
