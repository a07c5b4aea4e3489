//! An in-memory fake of a cluster, for application tests. It validates arguments like the real
//! client, and [`state`] models the stores.

mod calls;
mod state;
#[cfg(test)]
mod tests;

use std::{
    collections::VecDeque,
    fmt,
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll},
    time::Duration,
};

use futures::{Stream, task::AtomicWaker};
use parking_lot::Mutex;
use quorate_proto::KeyRange;
use quorate_proto::wire::raw::{Bookmark, Cursor};

use self::state::FakeState;
use super::WatchStream;
use crate::{
    base::error::{Error, Result},
    watch::{Revision, WatchEvent},
};

/// An in-memory [`RawKv`](crate::RawKv) with a manual clock ([`Fake::advance`]) and fault
/// injection. Clones share their state. It behaves like one region, so batches are atomic.
///
/// ```
/// # futures::executor::block_on(async {
/// use std::time::Duration;
/// use quorate_client::{Fake, RawKv};
///
/// let kv = Fake::new();
/// kv.put_with_ttl("session", "ada", Duration::from_secs(60)).await?;
/// kv.advance(Duration::from_secs(60));
/// assert_eq!(kv.get("session").await?, None);
/// # quorate_client::Result::<()>::Ok(()) }).unwrap();
/// ```
#[derive(Clone, Default)]
pub struct Fake(Arc<Mutex<FakeShared>>);

impl fmt::Debug for Fake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fake").finish_non_exhaustive()
    }
}

#[derive(Default)]
struct FakeShared {
    state: FakeState,
    failures: VecDeque<Error>,
    responses_to_lose: usize,
    watchers: Vec<Weak<AtomicWaker>>,
}

impl Fake {
    /// Creates an empty fake.
    pub fn new() -> Self {
        Self::default()
    }

    /// Advances the clock, expiring keys and notifying watchers.
    pub fn advance(&self, by: Duration) {
        self.change(|shared| shared.state.advance(by));
    }

    /// Makes the next call with valid arguments, or the next item of a scan, fail with `error` and
    /// change nothing. Several errors are used in order.
    pub fn fail_next(&self, error: Error) {
        self.0.lock().failures.push_back(error);
    }

    /// Makes the next write fail with [`Error::Undetermined`] after it is applied.
    pub fn lose_next_response(&self) {
        self.0.lock().responses_to_lose += 1;
    }

    /// Discards the change history, so that lagging watchers get [`WatchEvent::Missed`].
    pub fn forget_changes(&self) {
        self.0.lock().state.forget_changes();
    }

    /// Yields to other tasks, as a network call would, so that calls can race.
    async fn simulate_call(&self) -> Result<()> {
        tokio::task::yield_now().await;
        self.0.lock().failures.pop_front().map_or(Ok(()), Err)
    }

    async fn read<T>(&self, read: impl FnOnce(&FakeState) -> T) -> Result<T> {
        self.simulate_call().await?;
        Ok(read(&self.0.lock().state))
    }

    async fn write<T>(
        &self,
        operation: &'static str,
        write: impl FnOnce(&mut FakeState) -> T,
    ) -> Result<T> {
        self.simulate_call().await?;
        self.change(|shared| {
            let response = write(&mut shared.state);
            if shared.responses_to_lose == 0 {
                return Ok(response);
            }
            shared.responses_to_lose -= 1;
            Err(Error::Undetermined { operation, cause: "the fake lost the response".to_owned() })
        })
    }

    fn change<T>(&self, change: impl FnOnce(&mut FakeShared) -> T) -> T {
        let mut shared = self.0.lock();
        let response = change(&mut shared);
        shared.watchers.iter().filter_map(Weak::upgrade).for_each(|waker| waker.wake());
        response
    }

    fn watch_from(&self, range: KeyRange, seen: u64) -> FakeWatch {
        let waker = Arc::default();
        let watchers = &mut self.0.lock().watchers;
        watchers.retain(|waker| waker.strong_count() > 0);
        watchers.push(Arc::downgrade(&waker));
        FakeWatch { fake: self.clone(), range, seen, waker }
    }
}

/// A watch on a [`Fake`].
pub struct FakeWatch {
    fake: Fake,
    range: KeyRange,
    /// Number of changes, of any key, that the watch has already yielded or skipped.
    seen: u64,
    waker: Arc<AtomicWaker>,
}

impl fmt::Debug for FakeWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FakeWatch").field("range", &self.range).finish_non_exhaustive()
    }
}

impl Stream for FakeWatch {
    type Item = Result<WatchEvent>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { fake, range, seen, waker } = self.get_mut();
        waker.register(context.waker());
        let change = fake.0.lock().state.next_change(range, seen);
        change.map_or(Poll::Pending, |change| Poll::Ready(Some(Ok(change))))
    }
}

impl WatchStream for FakeWatch {
    fn revision(&self) -> Revision {
        let KeyRange { start, end } = self.range.clone();
        let cursor = Cursor { start, end, revision: self.seen + 1, ..Cursor::default() };
        Revision(Bookmark { cluster_id: 0, cursors: vec![cursor] }, quorate_proto::Tso::ZERO)
    }
}
