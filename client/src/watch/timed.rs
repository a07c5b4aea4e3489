//! Timed watches, on which continuous backup is built: raw changes with their time and expiry, and
//! the time up to which all changes have been delivered.
//!
//! Each poll first gets a timestamp. If the poll then reaches the end of the region's *feed* (its
//! record of changes to watched keys), every write that was acknowledged before that timestamp has
//! been delivered.

use std::{collections::BTreeSet, fmt, sync::Arc};

use bytes::Bytes;
use quorate_proto::Tso;
use quorate_proto::limits::PAIR_OVERHEAD;
use quorate_proto::wire::raw::{Bookmark, Change, ChangeTime, Cursor, WatchResponse, WatchTimes};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
};

use super::{
    BUFFER_BYTES, Cursors, Revision, WatchEvent, foreign_revision, progress::WatchProgress,
};
use crate::{
    base::{
        error::{Error, Result},
        range::IntoKeyRange,
    },
    dispatch::client::Client,
    history::HistoryGuard,
    placement::Timestamp,
};

/// A leader without a lease cannot confirm that its feed has the latest write. After this many
/// milliseconds without progress, a poll finds the end by subscribing again, which goes through the
/// Raft log.
const CONFIRM_BY_LOG_MS: u64 = 10_000;
/// The page size for a cursor with a backlog. A store reads about this much for each poll.
const BACKLOG_PAGE_BYTES: usize = 2 << 20;
/// Maximum number of such pages that are requested or unconsumed. Other polls use at most half of a
/// store's request limit per stream, which leaves room for these.
const MAX_BACKLOG_POLLS: usize = BUFFER_BYTES / BACKLOG_PAGE_BYTES;

/// A change with its times, in milliseconds since the Unix epoch by placement's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TimedEvent {
    /// The change.
    pub event: WatchEvent,
    /// When the region's leader accepted the write. If the leader did not know placement's time,
    /// this is a later time.
    pub time_ms: u64,
    /// When the value of a put expires.
    pub expires_ms: Option<u64>,
}

/// Like a [`Watcher`](super::Watcher), but reports times and progress.
pub struct TimedWatcher {
    client: Client,
    cursors: Cursors,
    history: HistoryGuard,
    progress: WatchProgress,
    /// A poll of a backlog keeps its permit until its page is consumed, which bounds memory.
    polls: JoinSet<(Cursor, Result<TimedPage>, Option<OwnedSemaphorePermit>)>,
    /// Start keys of the cursors whose last page was full.
    backlogged: BTreeSet<Bytes>,
    /// Limits the polls of backlogs. They do not use the client's `poll_permits`, where they would
    /// queue behind idle polls that each hold a permit for a second.
    backlog_permits: Arc<Semaphore>,
}

impl fmt::Debug for TimedWatcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TimedWatcher").field("cursors", &self.cursors).finish_non_exhaustive()
    }
}

/// The result of one poll.
struct TimedPage {
    response: WatchResponse,
    times: Vec<ChangeTime>,
    /// The time up to which all changes to the cursor's keys are delivered, including this
    /// response.
    complete_until: Tso,
    /// Whether the response is known to reach the end of the feed.
    is_current: bool,
}

impl Client {
    /// Like [`Client::watch`], with the time and expiry of each change.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn timed_watch(&self, range: impl IntoKeyRange) -> Result<TimedWatcher> {
        let (cursors, history) = self.subscribe(range.into_key_range(), true).await?;
        Ok(TimedWatcher::new(self, cursors, history))
    }

    /// Resumes a watch from a [`TimedWatcher::revision`].
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if the revision belongs to another cluster.
    pub fn resume_timed_watch(&self, revision: &Revision) -> Result<TimedWatcher> {
        if revision.0.cluster_id != self.cluster_id() {
            return Err(foreign_revision());
        }
        let history = HistoryGuard::new(self, revision.1);
        Ok(TimedWatcher::new(self, Cursors::resume(revision.0.cursors.clone()), history))
    }

    /// Polls once. `progress` is `None` if the poll is not expected to reach the end of the feed.
    async fn timed_page(
        &self,
        cursor: &Cursor,
        progress: Option<Tso>,
        limit: u64,
    ) -> Result<TimedPage> {
        if cursor.revision == 0 {
            let response = self.poll_changes(cursor, 0, true).await?;
            return Ok(TimedPage {
                response,
                times: Vec::new(),
                complete_until: Tso::ZERO,
                is_current: false,
            });
        }
        let poll_ts = Tso(self.placement().timestamp().await?.as_u64());
        let is_overdue =
            progress.is_some_and(|at| poll_ts.physical_ms() > at.physical_ms() + CONFIRM_BY_LOG_MS);
        let end = if is_overdue { self.next_revision(cursor).await } else { None };
        let mut response = self.poll_changes(cursor, limit, true).await?;
        let WatchTimes { mut times, is_current } = response
            .times
            .take()
            .filter(|it| it.times.len() == response.changes.len())
            .ok_or_else(|| Error::Refused {
                operation: "watch",
                reason: "the store returned no change timestamps: upgrade the store".to_owned(),
            })?;
        let has_reached = |end: u64| response.next.iter().all(|next| next.revision >= end);
        let last_ms = times.last().map(|last| last.time_ms);
        let is_current = is_current || end.is_some_and(has_reached);
        let complete_until = match is_current {
            true => poll_ts,
            // The times in a feed never decrease, so all changes before the last one's millisecond
            // are delivered. More may follow within that millisecond.
            false => Tso::of_ms(last_ms.unwrap_or(0)).prev().min(poll_ts),
        };
        // Replace each unknown time with the next known one, so that no change is dated too early.
        let mut later_ms = match last_ms {
            Some(0) => self.placement().timestamp().await?.physical_ms,
            Some(_) | None => 0,
        };
        for time in times.iter_mut().rev() {
            match time.time_ms {
                0 => time.time_ms = later_ms,
                known_ms => later_ms = known_ms,
            }
        }
        Ok(TimedPage { response, times, complete_until, is_current })
    }

    /// Subscribes to the cursor's keys again, and returns the revision of their next change.
    /// Returns `None` if that fails or the keys span several regions.
    async fn next_revision(&self, cursor: &Cursor) -> Option<u64> {
        let unsubscribed =
            Cursor { revision: 0, feed_start: cursor.start.clone(), ..cursor.clone() };
        match &self.poll_changes(&unsubscribed, 0, true).await.ok()?.next[..] {
            [only] => Some(only.revision),
            _ => None,
        }
    }
}

impl TimedWatcher {
    fn new(client: &Client, cursors: Cursors, history: HistoryGuard) -> Self {
        let progress = WatchProgress::new(cursors.positions());
        Self {
            client: client.for_long_polls(),
            cursors,
            history,
            progress,
            polls: JoinSet::new(),
            backlogged: BTreeSet::new(),
            backlog_permits: Arc::new(Semaphore::new(MAX_BACKLOG_POLLS)),
        }
    }

    /// Returns the position just after the last returned event.
    pub fn revision(&self) -> Revision {
        let cursors = self.cursors.positions().cloned().collect();
        Revision(
            Bookmark { cluster_id: self.client.cluster_id(), cursors },
            self.history.position(),
        )
    }

    /// Returns the watch's position in the cluster's history. This is not a stable API.
    #[doc(hidden)]
    pub fn history(&self) -> &HistoryGuard {
        &self.history
    }

    /// Returns a time such that every write acknowledged before it has been returned or reported as
    /// missed. It starts at zero, also after resuming, and trails an idle range by up to 2 s.
    pub fn complete_until(&self) -> Timestamp {
        Timestamp::from_u64(self.progress.overall().0)
    }

    /// Returns the next changes of one region, or none if only the progress may have changed.
    /// Cancel-safe.
    ///
    /// # Errors
    /// As [`Client::get`]. The next call continues without loss.
    /// [`Error::InvalidArgument`] if the history has forked, as for [`Client::resume_watch`].
    pub async fn next_events(&mut self) -> Result<Vec<TimedEvent>> {
        self.cursors.due().into_iter().for_each(|cursor| self.spawn_poll(cursor));
        let Some(Ok((polled, page, _permit))) = self.polls.join_next().await else {
            return Err(Error::runtime_ended());
        };
        if self.cursors.covering(&polled.start) != Some(&polled) {
            return Ok(Vec::new());
        }
        let TimedPage { response, times, complete_until, is_current } =
            page.inspect_err(|_| self.spawn_poll(polled.clone()))?;
        if !is_current && is_full(&response.changes, self.buffer_share()) {
            self.backlogged.insert(polled.start.clone());
        }
        let count = response.changes.len();
        self.cursors.handle_response(&polled, response);
        let (mut times, mut events) = (times.into_iter(), Vec::with_capacity(count));
        while let Some(event) = self.cursors.next_event() {
            let ChangeTime { time_ms, expires_ms } = times.next().unwrap_or_default();
            events.push(TimedEvent {
                event,
                time_ms,
                expires_ms: (expires_ms != 0).then_some(expires_ms),
            });
        }
        // After a region merge, `accept` may drop the page's last changes, which a later
        // poll reads again. `complete_until` holds only if none were dropped.
        if events.len() == count {
            self.progress.advance(&polled, complete_until);
        }
        Ok(events)
    }

    /// Returns the page size for a cursor without a backlog.
    fn buffer_share(&self) -> usize {
        BUFFER_BYTES / self.cursors.positions().len()
    }

    fn spawn_poll(&mut self, cursor: Cursor) {
        let (client, limit) = (self.client.clone(), self.buffer_share());
        let progress = self.progress.for_key(&cursor.start);
        let backlog_permits =
            self.backlogged.remove(&cursor.start).then(|| Arc::clone(&self.backlog_permits));
        let history = self.history.clone();
        let poll = async move {
            if let Some(permits) = backlog_permits {
                let permit = permits.acquire_owned().await.ok();
                let page =
                    client.timed_page(&cursor, None, limit.max(BACKLOG_PAGE_BYTES) as u64).await;
                return (cursor, history.check_responses().await.and(page), permit);
            }
            let _permit = client.inner.poll_permits.acquire().await;
            let page = client.timed_page(&cursor, Some(progress), limit as u64).await;
            (cursor, history.check_responses().await.and(page), None)
        };
        self.polls.spawn_on(poll, self.client.inner.io.directory().runtime());
    }
}

/// Returns whether `changes` fill a page of `limit` bytes. Half of [`BACKLOG_PAGE_BYTES`] also
/// counts as full, because a store limits its read by the stored size of the changes, which differs
/// from their size in the response.
fn is_full(changes: &[Change], limit: usize) -> bool {
    let bytes: usize = changes.iter().map(|it| it.key.len() + it.value.len() + PAIR_OVERHEAD).sum();
    bytes >= limit.min(BACKLOG_PAGE_BYTES / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_full_at_its_own_limit_or_at_that_of_the_store() {
        let page = |bytes: usize| [Change { value: vec![0; bytes].into(), ..Change::default() }];
        assert!(is_full(&page(4_096 - PAIR_OVERHEAD), 4_096));
        assert!(!is_full(&page(4_095 - PAIR_OVERHEAD), 4_096));
        assert!(is_full(&page(BACKLOG_PAGE_BYTES), BUFFER_BYTES));
    }
}
