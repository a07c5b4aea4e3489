//! Collects the next segment (one file of a continuous backup's change log) from the change feed
//! (transactional keys) and a watch (raw keys).

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use prost::Message as _;
use quorate_client::change_feed::{ChangeFeed, FeedError, FeedEvent, FeedOptions};
use quorate_client::history::{FORKED, HistoryGuard, is_fork};
use quorate_client::watch::{TimedEvent, TimedWatcher};
use quorate_client::{Client, KeyRange, Timestamp, WatchEvent};
use quorate_etcd::core::epoch::Stamper;
use quorate_proto::{Tso, key};

use crate::error::BackupError;
use crate::observer::Observer;
use crate::segment::{LoggedChange, SEGMENT_FORMAT, Segment};

/// The memory that the changes of a segment may use before it is written.
const SEGMENT_BYTES: usize = 8 << 20;
/// Minimum interval between messages about errors that are retried.
const NOTE_EVERY: Duration = Duration::from_secs(10);
/// The pause after a retryable error. It is short because it also delays the healthy regions.
const ERROR_PAUSE: Duration = Duration::from_millis(10);

/// The reason why the change log cannot be continued.
#[derive(Debug)]
pub(crate) enum StreamError {
    /// Changes are lost for good. Carries the cause.
    Gap(String),
    Failed(BackupError),
}

impl From<BackupError> for StreamError {
    fn from(failure: BackupError) -> Self {
        Self::Failed(failure)
    }
}

impl From<quorate_client::Error> for StreamError {
    fn from(error: quorate_client::Error) -> Self {
        if is_fork(&error) { Self::Gap(FORKED.to_owned()) } else { Self::Failed(error.into()) }
    }
}

impl From<FeedError> for StreamError {
    fn from(error: FeedError) -> Self {
        match error {
            FeedError::TooOld { .. } => {
                Self::Gap("GC has removed versions that the change log lacks".to_owned())
            }
            FeedError::HistoryGap { range, .. } => Self::Gap(format!(
                "the transactional keys {} were destroyed, ingested or recovered outside a \
                 transaction",
                describe(&range)
            )),
            FeedError::Forked => Self::Gap(FORKED.to_owned()),
            FeedError::Failed(error) => error.into(),
            other => BackupError::new(other.to_string()).into(),
        }
    }
}

/// The sources of changes, and the changes that are not in a segment yet.
pub(crate) struct ChangeCapture {
    feed: ChangeFeed,
    /// The error that ended the feed. The changes before it can still be saved.
    pub(crate) feed_error: Option<StreamError>,
    stamper: Stamper,
    watcher: TimedWatcher,
    buffer: Segment,
    buffered_bytes: usize,
    last_note: Option<Instant>,
    observer: Arc<dyn Observer>,
}

impl ChangeCapture {
    /// Captures all changes after [`Self::feed_position`], which is the current time.
    pub(crate) async fn start(
        client: &Client,
        observer: Arc<dyn Observer>,
    ) -> Result<Self, StreamError> {
        let watcher = client.timed_watch(KeyRange::default()).await?;
        Self::open(client, watcher, FeedOptions::default(), observer).await
    }

    /// Captures the changes that follow `last`.
    pub(crate) async fn resume(
        client: &Client,
        last: &Segment,
        observer: Arc<dyn Observer>,
    ) -> Result<Self, StreamError> {
        let watcher = client.resume_timed_watch(&last.watch_revision.parse()?)?;
        let after = Timestamp::from_u64(last.feed_position);
        Self::open(client, watcher, FeedOptions::default().after(after), observer).await
    }

    async fn open(
        client: &Client,
        watcher: TimedWatcher,
        options: FeedOptions,
        observer: Arc<dyn Observer>,
    ) -> Result<Self, StreamError> {
        let feed = client.change_feed(KeyRange::default(), options).await?;
        let stamper = Stamper::at(client, feed.position()).await.map_err(BackupError::from)?;
        Ok(Self {
            feed,
            stamper,
            feed_error: None,
            watcher,
            buffer: Segment::default(),
            buffered_bytes: 0,
            last_note: None,
            observer,
        })
    }

    pub(crate) fn feed_position(&self) -> Tso {
        Tso(self.feed.position().as_u64())
    }

    /// Returns the time up to which all changes have been received.
    pub(crate) fn complete_until(&self) -> Tso {
        Tso(self.watcher.complete_until().as_u64()).min(self.feed_position())
    }

    /// Returns the position in the cluster's history up to which changes have been received.
    pub(crate) fn history(&self) -> HistoryGuard {
        self.watcher.history().clone()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.buffered_bytes >= SEGMENT_BYTES
    }

    /// Returns the buffered changes, and the positions from which the feed and the watch resume.
    pub(crate) fn take_segment(&mut self) -> Segment {
        self.buffered_bytes = 0;
        Segment {
            format: SEGMENT_FORMAT,
            feed_position: self.feed_position().0,
            watch_revision: self.watcher.revision().to_string(),
            ..std::mem::take(&mut self.buffer)
        }
    }

    /// Waits for changes or progress. Cancel-safe. After an error no further segment may be taken,
    /// because its positions could skip lost changes.
    pub(crate) async fn receive(&mut self) -> Result<(), StreamError> {
        tokio::select! {
            event = self.feed.next(), if self.feed_error.is_none() => match event {
                Some(Ok(event)) => self.add_transactional(event),
                Some(Err(error)) if error.is_retryable() => self.back_off(error.to_string()).await,
                Some(Err(error)) => self.feed_error = Some(error.into()),
                None => return Err(BackupError::new("the change feed closed unexpectedly").into()),
            },
            events = self.watcher.next_events() => match events {
                Ok(events) => events.into_iter().try_for_each(|event| self.add_raw(event))?,
                Err(error) if error.is_retryable() => self.back_off(error.to_string()).await,
                Err(error) => return Err(error.into()),
            },
        }
        Ok(())
    }

    fn add_transactional(&mut self, event: FeedEvent) {
        let FeedEvent::Commit(commit) = event else { return };
        for change in commit.changes {
            let value = self.stamper.follow(&change.key, change.value, commit.commit_ts);
            let (at, key) = (commit.commit_ts.as_u64(), change.key);
            let change = LoggedChange { at, key, value, ..LoggedChange::default() };
            self.buffered_bytes += size_of_val(&change) + change.encoded_len();
            self.buffer.transactional.push(change);
        }
    }

    fn add_raw(
        &mut self,
        TimedEvent { event, time_ms, expires_ms, .. }: TimedEvent,
    ) -> Result<(), StreamError> {
        let (key, value, range_end) = match event {
            WatchEvent::Put { key, value } => (key, Some(value), None),
            WatchEvent::Delete { key } | WatchEvent::Expire { key } => (key, None, None),
            WatchEvent::DeleteRange { range } => (range.start, None, Some(range.end)),
            WatchEvent::Missed { range } => {
                let keys = describe(&range);
                return Err(StreamError::Gap(format!(
                    "the cluster no longer has all changes of the raw keys {keys}"
                )));
            }
        };
        // A raw change has no commit timestamp, only a time in milliseconds. Round it up, so that a
        // restore to a timestamp before the change cannot include it.
        let at = Tso::of_ms(time_ms + 1).prev().0;
        let change = LoggedChange { at, key, value, expires_ms, range_end };
        self.buffered_bytes += size_of_val(&change) + change.encoded_len();
        self.buffer.raw.push(change);
        Ok(())
    }

    async fn back_off(&mut self, error: String) {
        if self.last_note.is_none_or(|at| at.elapsed() >= NOTE_EVERY) {
            self.last_note = Some(Instant::now());
            self.observer.note(&format!("retrying: {error}"));
        }
        tokio::time::sleep(ERROR_PAUSE).await;
    }
}

fn describe(KeyRange { start, end }: &KeyRange) -> String {
    format!("in [\"{}\", \"{}\")", key::display(start), key::display(end))
}
