//! Watches: the changes of a range of raw keys, as a stream.
//!
//! Regions record the changes of keys that are watched, replicated as the data is. A watch reads them with
//! one long poll for each region ([`Cursors`]), and asks for more only when its reader has taken what came.

mod cursors;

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
use quorate_proto::{
    KeyRange,
    checksum::crc64,
    wire::{
        raw::{Bookmark, Cursor, WatchRequest, WatchResponse},
        tikvpb::{
            batch_commands_request::request::Cmd as Command,
            batch_commands_response::response::Cmd as Wire,
        },
    },
};
use tokio::task::JoinSet;

pub use self::cursors::Cursors;
use crate::{
    Client, Error, IntoKeyRange, ReadOptions, Result, client::unexpected, scan::check_range,
};

/// Bytes of changes that one watch asks for at a time, over all its regions; of each at least one change.
const BUFFER_BYTES: usize = 16 << 20;
/// More than a store holds a poll.
const HELD: Duration = Duration::from_millis(1_500);

/// What has happened to watched keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// A key was set: by a put, a compare-and-swap or an increment.
    Put {
        /// The key.
        key: Bytes,
        /// Its new value.
        value: Bytes,
    },
    /// A key was deleted, whether it had a value or not.
    Delete {
        /// The key.
        key: Bytes,
    },
    /// A key whose time to live was over has been collected. Reads stopped showing it earlier.
    Expire {
        /// The key.
        key: Bytes,
    },
    /// All keys of a range were deleted.
    DeleteRange {
        /// As far as it is watched, and lies in one region.
        range: KeyRange,
    },
    /// The watch fell behind what a region keeps (an hour, 64 MiB), and goes on from now: read these keys anew.
    Missed {
        /// Where changes may have been left out.
        range: KeyRange,
    },
}

/// A place in a [`Watcher`], with its range. As text it can be stored, and parsed by another process.
#[derive(Clone, Debug, PartialEq)]
pub struct Revision(pub(crate) Bookmark);

/// Every change of a range once: those of one region in the order of its log, and so those of one key, through
/// splits and merges. Transactions' keys are not watched.
///
/// After an error that [`Error::is_retryable`] it goes on, with nothing lost; after any other it ends.
pub struct Watcher {
    client: Client,
    cluster_id: u64,
    cursors: Cursors,
    /// Tasks, since a future that a slow reader does not poll would hold what other calls wait for.
    polls: JoinSet<(Cursor, Result<WatchResponse>)>,
    has_failed: bool,
}

impl Client {
    /// All changes of `range` from the return of this call on. To mirror a range, watch it first and then
    /// read it.
    ///
    /// # Errors
    /// As [`Client::get`]; [`Error::Refused`] below `cluster_version` 8.
    pub async fn watch(&self, range: impl IntoKeyRange) -> Result<Watcher> {
        let keys = range.into_key_range();
        check_range(&keys.start, &keys.end)?;
        let mut cursors = Cursors::new(keys);
        loop {
            let rest = cursors.positions().next_back().filter(|last| last.revision == 0).cloned();
            let Some(rest) = rest else { return Ok(Watcher::new(self, cursors)) };
            cursors.answered(&rest, self.changes(&rest, 0).await?);
            // That it has missed the past is no news.
            cursors.next_event();
        }
    }

    /// Goes on where a watch was, of this process or of another. With a revision of another cluster it
    /// ends at once, with [`Error::InvalidArgument`].
    pub fn resume_watch(&self, revision: &Revision) -> Watcher {
        let watcher = Watcher::new(self, Cursors::resume(revision.0.cursors.clone()));
        Watcher { cluster_id: revision.0.cluster_id, ..watcher }
    }

    async fn changes(&self, cursor: &Cursor, limit_bytes: u64) -> Result<WatchResponse> {
        let mut attempt = self.inner.read("watch", ReadOptions::default());
        let make = |context| {
            Command::Watch(Box::new(WatchRequest {
                context: Some(context),
                cursor: Some(cursor.clone()),
                limit_bytes,
            }))
        };
        let answer = self.inner.single(&mut attempt, cursor.feed_start.clone(), make).await?;
        match answer.other() {
            Some(Wire::Watch(news)) if !news.next.is_empty() => Ok(WatchResponse::clone(news)),
            Some(_) | None => Err(unexpected(&attempt, &answer)),
        }
    }
}

impl Watcher {
    fn new(client: &Client, cursors: Cursors) -> Self {
        let client = client.with(|inner| {
            let options = &mut inner.options;
            options.deadline = options.deadline.saturating_add(HELD);
            options.read_attempt = options.read_attempt.saturating_add(HELD);
        });
        Self {
            cluster_id: client.cluster_id(),
            client,
            cursors,
            polls: JoinSet::new(),
            has_failed: false,
        }
    }

    /// The place just behind the last event that was taken. It grows with the number of regions.
    pub fn revision(&self) -> Revision {
        let cursors = self.cursors.positions().cloned().collect();
        Revision(Bookmark { cluster_id: self.cluster_id, cursors })
    }

    fn ask(&mut self, cursor: Cursor) {
        let (client, limit) = (self.client.clone(), BUFFER_BYTES / self.cursors.positions().len());
        let poll = async move {
            let _turn = client.inner.polling.acquire().await;
            let answer = client.changes(&cursor, limit as u64).await;
            (cursor, answer)
        };
        self.polls.spawn_on(poll, self.client.inner.stores.directory().runtime());
    }
}

impl Stream for Watcher {
    type Item = Result<WatchEvent>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while !self.has_failed {
            if self.cluster_id != self.client.cluster_id() {
                self.has_failed = true;
                let words = "the revision is one of another cluster: begin a new watch";
                return Poll::Ready(Some(Err(Error::InvalidArgument(words.to_owned()))));
            }
            if let Some(event) = self.cursors.next_event() {
                return Poll::Ready(Some(Ok(event)));
            }
            self.cursors.due().into_iter().for_each(|cursor| self.ask(cursor));
            match ready!(self.polls.poll_join_next(cx)) {
                Some(Ok((cursor, Ok(answer)))) => self.cursors.answered(&cursor, answer),
                Some(Ok((cursor, Err(error)))) => {
                    if error.is_retryable() {
                        self.ask(cursor)
                    } else {
                        self.has_failed = true
                    }
                    return Poll::Ready(Some(Err(error)));
                }
                // The client's runtime has ended.
                Some(Err(_)) | None => self.has_failed = true,
            }
        }
        Poll::Ready(None)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = self.0.encode_to_vec();
        // One that was cut short must not pass for that of a smaller range.
        bytes.extend((crc64(&[&bytes]) as u32).to_be_bytes());
        to.write_str(&BASE64.encode(bytes))
    }
}

impl FromStr for Revision {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let bytes = BASE64.decode(text.trim()).unwrap_or_default();
        let whole = bytes
            .split_last_chunk()
            .filter(|(bytes, crc)| crc64(&[bytes]) as u32 == u32::from_be_bytes(**crc));
        let bookmark = whole.and_then(|(bytes, _)| Bookmark::decode(bytes).ok());
        bookmark.filter(|it| !it.cursors.is_empty()).map(Self).ok_or_else(|| {
            Error::InvalidArgument(
                "this is no revision: pass one whole, as a watch has told it".to_owned(),
            )
        })
    }
}
