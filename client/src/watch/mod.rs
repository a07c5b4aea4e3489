//! Watches: the changes of a range of raw keys, as a stream.
//!
//! Each region records the changes of watched keys and replicates them with its data. A watch reads
//! them with one long poll per region ([`Cursors`]). It polls again only after the previous events
//! are consumed, which provides backpressure.

mod cursors;
mod progress;
mod revision_log;
mod timed;

use std::{
    fmt,
    pin::Pin,
    str::FromStr,
    task::{Context, Poll, ready},
    time::Duration,
};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use bytes::Bytes;
use futures::Stream;
use prost::Message;
use quorate_proto::tikv_checksum::crc64;
use quorate_proto::wire::raw::{Bookmark, Cursor, WatchRequest, WatchResponse};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{KeyRange, Tso};
use tokio::task::JoinSet;

#[doc(hidden)]
pub use self::cursors::Cursors;
#[doc(hidden)]
pub use self::revision_log::RevisionLog;
pub use self::timed::{TimedEvent, TimedWatcher};
use crate::{
    base::{
        error::{Error, Result},
        limits::check_range,
        options::ReadFrom,
        range::IntoKeyRange,
    },
    dispatch::client::{Client, unexpected_response},
    history::HistoryGuard,
};

/// Maximum bytes of changes that a watch requests at a time, across all its regions. Each poll can
/// return at least one change.
const BUFFER_BYTES: usize = 16 << 20;
/// Added to the timeouts of a long poll. It exceeds the time that a store waits for changes before
/// it responds.
const LONG_POLL_MARGIN: Duration = Duration::from_millis(1_500);

/// A change to watched keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// A key was set by a put, a compare-and-swap or an increment.
    Put {
        /// The key that was set.
        key: Bytes,
        /// Its new value.
        value: Bytes,
    },
    /// A key was deleted. It may not have had a value.
    Delete {
        /// The deleted key.
        key: Bytes,
    },
    /// An expired key was garbage-collected. Reads stopped returning it earlier, when its TTL
    /// ended.
    Expire {
        /// The expired key.
        key: Bytes,
    },
    /// All keys of a range were deleted.
    DeleteRange {
        /// The deleted range, clipped to the watched range and to one region.
        range: KeyRange,
    },
    /// The watch fell behind a region's retained history (one hour, or 64 MiB if its own keys are
    /// busy) and continues from the present. Re-read the keys of `range`.
    Missed {
        /// The range in which changes may have been skipped.
        range: KeyRange,
    },
}

/// The position and range of a [`Watcher`]. It can be stored as text and parsed by another process.
#[derive(Clone, Debug, PartialEq)]
pub struct Revision(pub(crate) Bookmark, pub(crate) Tso);

/// The field that follows those of [`Bookmark`] in an encoded revision. Positions that early
/// releases saved lack it.
#[derive(Message)]
struct BookmarkExtension {
    /// See [`HistoryGuard::position`].
    #[prost(fixed64, tag = "3")]
    history_position: u64,
}

/// A stream that yields every change of a range exactly once. The changes of one region arrive in
/// log order, and those of one key stay in order across splits and merges. Transactional keys have
/// [`Client::change_feed`] instead.
///
/// After a retryable error ([`Error::is_retryable`]) the stream continues without loss. After any
/// other error it ends.
pub struct Watcher {
    client: Client,
    cluster_id: u64,
    cursors: Cursors,
    history: HistoryGuard,
    /// Long polls run as tasks, so that they finish even if the consumer is slow. As plain futures
    /// they would stall while holding shared resources, such as the client's `poll_permits`.
    polls: JoinSet<(Cursor, Result<WatchResponse>)>,
    has_failed: bool,
}

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watcher")
            .field("cursors", &self.cursors)
            .field("has_failed", &self.has_failed)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Watches all changes of `range` that happen after this call returns. To mirror a range, start
    /// the watch first and then read the range.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn watch(&self, range: impl IntoKeyRange) -> Result<Watcher> {
        let (cursors, history) = self.subscribe(range.into_key_range(), false).await?;
        Ok(Watcher::new(self, cursors, history))
    }

    /// Makes every region of `keys` record changes. If `is_timed`, it records their times too.
    async fn subscribe(&self, keys: KeyRange, is_timed: bool) -> Result<(Cursors, HistoryGuard)> {
        check_range(&keys.start, &keys.end)?;
        let mut cursors = Cursors::new(keys);
        let history = HistoryGuard::new(self, Tso::ZERO);
        loop {
            let rest = cursors.positions().next_back().filter(|last| last.revision == 0).cloned();
            let Some(rest) = rest else { return Ok((cursors, history)) };
            cursors.handle_response(&rest, self.poll_changes(&rest, 0, is_timed).await?);
            history.check_responses().await?;
            // Discard the initial `Missed` event: a new watch reports no earlier changes.
            cursors.next_event();
        }
    }

    /// Resumes a watch from `revision`, which may come from another process. If the revision
    /// belongs to another cluster, or to a history that this cluster has lost (as after a restore
    /// from a copy), the stream ends with [`Error::InvalidArgument`].
    pub fn resume_watch(&self, revision: &Revision) -> Watcher {
        let history = HistoryGuard::new(self, revision.1);
        let watcher = Watcher::new(self, Cursors::resume(revision.0.cursors.clone()), history);
        Watcher { cluster_id: revision.0.cluster_id, ..watcher }
    }

    fn for_long_polls(&self) -> Self {
        self.clone_with(|inner| {
            let options = &mut inner.options;
            options.deadline = options.deadline.saturating_add(LONG_POLL_MARGIN);
            options.read_attempt = options.read_attempt.saturating_add(LONG_POLL_MARGIN);
        })
    }

    /// Polls for the changes at `cursor`. If `is_timed`, the response has their times.
    pub(crate) async fn poll_changes(
        &self,
        cursor: &Cursor,
        limit_bytes: u64,
        is_timed: bool,
    ) -> Result<WatchResponse> {
        let mut attempt = self.inner.read_retry_state("watch", ReadFrom::Leader);
        let make = |context| {
            let request = WatchRequest {
                context: Some(context),
                cursor: Some(cursor.clone()),
                limit_bytes,
                is_timed,
            };
            RequestCmd::Watch(Box::new(request))
        };
        let response =
            self.inner.send_single_key(&mut attempt, cursor.feed_start.clone(), make).await?;
        match response.other() {
            Some(ResponseCmd::Watch(changes)) if !changes.next.is_empty() => {
                Ok(WatchResponse::clone(changes))
            }
            Some(_) | None => Err(unexpected_response(&attempt, &response)),
        }
    }
}

impl Watcher {
    fn new(client: &Client, cursors: Cursors, history: HistoryGuard) -> Self {
        let client = client.for_long_polls();
        Self {
            cluster_id: client.cluster_id(),
            client,
            cursors,
            history,
            polls: JoinSet::new(),
            has_failed: false,
        }
    }

    /// Returns the position just after the last consumed event. Its size, and the time that this
    /// call takes, grow with the number of regions.
    pub fn revision(&self) -> Revision {
        let cursors = self.cursors.positions().cloned().collect();
        Revision(Bookmark { cluster_id: self.cluster_id, cursors }, self.history.position())
    }

    fn spawn_poll(&mut self, cursor: Cursor) {
        let (client, limit) = (self.client.clone(), BUFFER_BYTES / self.cursors.positions().len());
        let history = self.history.clone();
        let poll = async move {
            let _permit = client.inner.poll_permits.acquire().await;
            let response = client.poll_changes(&cursor, limit as u64, false).await;
            (cursor, history.check_responses().await.and(response))
        };
        self.polls.spawn_on(poll, self.client.inner.io.directory().runtime());
    }
}

impl Stream for Watcher {
    type Item = Result<WatchEvent>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while !self.has_failed {
            if self.cluster_id != self.client.cluster_id() {
                self.has_failed = true;
                return Poll::Ready(Some(Err(foreign_revision())));
            }
            if let Some(event) = self.cursors.next_event() {
                return Poll::Ready(Some(Ok(event)));
            }
            self.cursors.due().into_iter().for_each(|cursor| self.spawn_poll(cursor));
            match ready!(self.polls.poll_join_next(cx)) {
                Some(Ok((cursor, Ok(response)))) => self.cursors.handle_response(&cursor, response),
                Some(Ok((cursor, Err(error)))) => {
                    if error.is_retryable() {
                        self.spawn_poll(cursor)
                    } else {
                        self.has_failed = true
                    }
                    return Poll::Ready(Some(Err(error)));
                }
                Some(Err(_)) => {
                    self.has_failed = true;
                    return Poll::Ready(Some(Err(Error::runtime_ended())));
                }
                None => self.has_failed = true,
            }
        }
        Poll::Ready(None)
    }
}

fn foreign_revision() -> Error {
    Error::InvalidArgument("the revision belongs to another cluster; start a new watch".to_owned())
}

impl fmt::Display for Revision {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = self.0.encode_to_vec();
        bytes.extend(BookmarkExtension { history_position: self.1.0 }.encode_to_vec());
        // The checksum keeps a truncated revision from parsing as that of a smaller range.
        bytes.extend((crc64(&[&bytes]) as u32).to_be_bytes());
        to.write_str(&BASE64.encode(bytes))
    }
}

impl FromStr for Revision {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let bytes = BASE64.decode(text.trim()).unwrap_or_default();
        let verified = bytes
            .split_last_chunk()
            .filter(|(bytes, crc)| crc64(&[bytes]) as u32 == u32::from_be_bytes(**crc));
        let revision = verified.and_then(|(bytes, _)| {
            let position = BookmarkExtension::decode(bytes).ok()?.history_position;
            Some(Self(Bookmark::decode(bytes).ok()?, Tso(position)))
        });
        revision.filter(|it| !it.0.cursors.is_empty()).ok_or_else(|| {
            Error::InvalidArgument(
                "invalid revision; pass the complete text that a watch reported".to_owned(),
            )
        })
    }
}
