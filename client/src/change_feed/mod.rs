//! The change feed: the commits of a range of transactional keys, in timestamp order.
//!
//! ```no_run
//! # use quorate_client::change_feed::{FeedError, FeedEvent, FeedOptions};
//! # async fn example(client: quorate_client::Client) -> Result<(), FeedError> {
//! use futures::TryStreamExt;
//!
//! let accounts = quorate_client::prefix("account/");
//! let mut feed = client.change_feed(accounts, FeedOptions::default()).await?;
//! while let Some(event) = feed.try_next().await? {
//!     if let FeedEvent::Commit(commit) = event {
//!         println!("{} keys changed at {}", commit.changes.len(), commit.commit_ts.as_u64());
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! A background task (`driver`) reads one page from each store per round, and `merger` puts the
//! pages in order. The task pauses while the consumer is behind.

mod blocked;
mod budget;
mod driver;
mod error;
mod merger;
mod pacer;

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::Stream;
use quorate_proto::KeyRange;

#[doc(hidden)]
pub use self::blocked::Blocked;
#[doc(hidden)]
pub use self::budget::PageBudget;
use self::driver::{EventBatch, FeedDriver};
pub use self::error::FeedError;
#[doc(hidden)]
pub use self::merger::{FeedMerger, NextRound};
use crate::{
    base::{error::Error, limits::check_range, range::IntoKeyRange},
    dispatch::client::Client,
    placement::Timestamp,
    transport::feed::{Notify, mpsc},
};

/// The options of [`Client::change_feed`].
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct FeedOptions {
    after: Option<Timestamp>,
    previous_values: bool,
    buffer_bytes: usize,
    ignored_prefix: Option<&'static [u8]>,
}

impl Default for FeedOptions {
    fn default() -> Self {
        Self { after: None, previous_values: false, buffer_bytes: 16 << 20, ignored_prefix: None }
    }
}

impl FeedOptions {
    /// Starts with the first commit after `timestamp`, instead of now. To resume a feed, pass its
    /// [`ChangeFeed::position`]. To mirror a range, pass the timestamp at which it was read.
    pub fn after(self, timestamp: Timestamp) -> Self {
        Self { after: Some(timestamp), ..self }
    }

    /// Sets whether [`KeyChange::previous`] is filled in, which costs a store one seek per change.
    pub fn previous_values(self, previous_values: bool) -> Self {
        Self { previous_values, ..self }
    }

    /// Sets about how much the feed reads ahead, and the size above which a commit is
    /// [cut into parts](Commit::is_partial). The default is 16 MiB.
    pub fn buffer_bytes(self, buffer_bytes: usize) -> Self {
        Self { buffer_bytes, ..self }
    }

    /// Lets the stores leave out the changes and locks of the keys with `prefix`. The feed still
    /// fails at their history gaps. This is not a stable API.
    #[doc(hidden)]
    pub fn ignoring(self, prefix: &'static [u8]) -> Self {
        Self { ignored_prefix: Some(prefix), ..self }
    }
}

/// An item of a [`ChangeFeed`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FeedEvent {
    /// Keys have changed.
    Commit(Commit),
    /// No commit at or below this timestamp follows. Sent several times a second, even if nothing
    /// changes.
    Resolved(Timestamp),
}

/// All changes of the watched range at one commit timestamp. They usually belong to one
/// transaction, but several transactions can share a timestamp.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Commit {
    /// The commit timestamp.
    pub commit_ts: Timestamp,
    /// The changes, in key order.
    pub changes: Vec<KeyChange>,
    /// True if the changes exceed [`FeedOptions::buffer_bytes`], and continue in the next event.
    pub is_partial: bool,
}

/// A put or delete of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyChange {
    /// The changed key.
    pub key: Bytes,
    /// The new value, or `None` if the key was deleted.
    pub value: Option<Bytes>,
    /// The value before the commit. `None` if there was none, or without
    /// [`FeedOptions::previous_values`].
    pub previous: Option<Bytes>,
    /// The commit timestamp of `previous`.
    pub previous_commit_ts: Option<Timestamp>,
    /// The start timestamp, which identifies the transaction.
    pub start_ts: Timestamp,
}

/// A stream that yields every commit of a range exactly once, in timestamp order.
///
/// After a [retryable](FeedError::is_retryable) error it continues without loss. After any other
/// error it ends.
#[derive(Debug)]
pub struct ChangeFeed {
    batches: mpsc::Receiver<EventBatch>,
    events: std::vec::IntoIter<FeedEvent>,
    position: Timestamp,
    trigger: FeedTrigger,
    has_failed: bool,
}

/// Makes a [`ChangeFeed`] read the stores early. See [`ChangeFeed::trigger`].
#[derive(Clone, Debug)]
pub struct FeedTrigger(Arc<Demand>);

/// What the consumer asks of the background task.
#[derive(Debug, Default)]
struct Demand {
    round: Notify,
    is_low_latency: AtomicBool,
}

impl FeedTrigger {
    /// Makes the feed read up to a fresh timestamp now, so that a [`FeedEvent::Resolved`] above all
    /// earlier timestamps follows without the usual pause. Calls in quick succession share a read.
    pub fn request_round(&self) {
        self.0.round.notify_one();
    }

    /// Sets whether the feed reads every 2 to 15 ms instead of every 10 to 35 ms while keys change,
    /// which takes CPU time from writers. Busier stores are read less often. The default is false.
    pub fn set_low_latency(&self, is_low_latency: bool) {
        self.0.is_low_latency.store(is_low_latency, Ordering::Relaxed);
    }
}

impl Client {
    /// Opens a feed of the transactional keys in `range`. [`Client::watch`] is for raw keys.
    ///
    /// # Errors
    /// Any [`FeedError`]: the call returns only after every region's leader has accepted the feed.
    pub async fn change_feed(
        &self,
        range: impl IntoKeyRange,
        options: FeedOptions,
    ) -> Result<ChangeFeed, FeedError> {
        self.change_feed_within(range.into_key_range(), options, None).await
    }

    /// Opens a feed whose memory `budget` limits. Public only for stores: this is not a stable API.
    #[doc(hidden)]
    pub async fn change_feed_within(
        &self,
        range: KeyRange,
        options: FeedOptions,
        budget: Option<Arc<dyn PageBudget>>,
    ) -> Result<ChangeFeed, FeedError> {
        self.open_feed(range, &[], options, budget).await
    }

    /// Opens a feed that does not depend on the regions and locks within the sorted, disjoint ranges
    /// `skipped`, and may lack their changes. This is not a stable API.
    #[doc(hidden)]
    pub async fn change_feed_except(
        &self,
        range: KeyRange,
        skipped: &[KeyRange],
        options: FeedOptions,
    ) -> Result<ChangeFeed, FeedError> {
        self.open_feed(range, skipped, options, None).await
    }

    async fn open_feed(
        &self,
        range: KeyRange,
        skipped: &[KeyRange],
        options: FeedOptions,
        budget: Option<Arc<dyn PageBudget>>,
    ) -> Result<ChangeFeed, FeedError> {
        check_range(&range.start, &range.end)?;
        if !range.contains(&range.start) {
            return Err(Error::InvalidArgument("the range contains no keys".to_owned()).into());
        }
        // The first round opens connections that other feeds and lookups wait for.
        let (client, skipped) = (self.clone(), skipped.into());
        let open = async move { FeedDriver::open(&client, range, skipped, options, budget).await };
        let (driver, position) = self.inner.io.detach(Box::pin(open)).await??;
        let (sender, batches) = mpsc::channel(1);
        let trigger = FeedTrigger(Arc::default());
        driver.spawn(sender, Arc::clone(&trigger.0));
        Ok(ChangeFeed {
            batches,
            events: Vec::new().into_iter(),
            position,
            trigger,
            has_failed: false,
        })
    }
}

impl ChangeFeed {
    /// Returns the timestamp up to which all commits have been yielded completely. A feed that
    /// starts [after](FeedOptions::after) it continues with the next commit.
    pub fn position(&self) -> Timestamp {
        self.position
    }

    /// Returns a handle with which any task can ask this feed for a resolved timestamp.
    pub fn trigger(&self) -> FeedTrigger {
        self.trigger.clone()
    }
}

impl Stream for ChangeFeed {
    type Item = Result<FeedEvent, FeedError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(event) = self.events.next() {
                self.position = match event {
                    FeedEvent::Commit(Commit { is_partial: true, .. }) => self.position,
                    FeedEvent::Commit(Commit { commit_ts: at, .. }) | FeedEvent::Resolved(at) => at,
                };
                return Poll::Ready(Some(Ok(event)));
            }
            if self.has_failed {
                return Poll::Ready(None);
            }
            // The task sends an error before it ends, unless its runtime drops it.
            let batch = ready!(self.batches.poll_recv(cx));
            let batch = batch.unwrap_or_else(|| Err(Error::runtime_ended().into()));
            self.has_failed = batch.as_ref().is_err_and(|error| !error.is_retryable());
            self.events = batch?.into_iter();
        }
    }
}
