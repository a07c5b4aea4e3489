//! The *journal*, a region's recent history of raw writes: applied [`operations`], for
//! deduplication, and a [`watch_log`] of changed keys, for watchers
//! (`docs/design/feeds.md#the-journal`).
//!
//! Both are replicated state, identical on all replicas at each index. A small part is stored with
//! the applied index. The rest is stored in [`Cf::Journal`] under the region's start key, so that
//! it follows that key through snapshots, splits and merges.
//!
//! [`Cf::Journal`]: quorate_engine::Cf::Journal

pub(in crate::core) mod expiries;
pub mod operations;
mod signals;
pub mod watch_log;
pub mod watched;

use bytes::Bytes;
use quorate_engine::{EngineError, Reader, WriteBatch};
use quorate_proto::wire::command::{FeedState, RawState};
use quorate_proto::{KeyRange, memcomparable};

use self::operations::Operations;
pub use self::signals::RawRegionState;
use self::watch_log::WatchLog;
use crate::core::format::value::NEVER;

/// Returns the engine key of record `number` of type `kind` for a region starting at `start`.
fn key(start: &[u8], kind: u8, number: u64) -> Vec<u8> {
    let mut key = memcomparable::encode(start);
    key.push(kind);
    key.extend(number.to_be_bytes());
    key
}

/// The applier's state of one region's journal.
pub(in crate::core) struct RegionJournal {
    pub(in crate::core) operations: Operations,
    pub(in crate::core) feed: WatchLog,
    has_ttl: bool,
    /// The earliest expiry time of unknown keys since the last update of [`RawRegionState`].
    expires_ms: u64,
    /// The keys that were written with a TTL since then, and their expiry times.
    expiring: Vec<(Bytes, u64)>,
}

impl RegionJournal {
    pub(in crate::core) fn new(range: &KeyRange, state: Option<RawState>) -> Self {
        let RawState { operations, feed, has_ttl } = state.unwrap_or_default();
        Self {
            operations: Operations::new(range.start.clone(), operations),
            feed: WatchLog::new(range.clone(), feed),
            has_ttl,
            // The earliest expiry is unknown, so force a scan for expired keys.
            expires_ms: if has_ttl { 0 } else { NEVER },
            expiring: Vec::new(),
        }
    }

    /// Returns the journal's metadata, which is persisted together with the applied index.
    pub(in crate::core) fn state(&self) -> Option<RawState> {
        let (operations, feed, has_ttl) =
            (self.operations.state(), self.feed.state(), self.has_ttl);
        (operations.is_some() || feed.is_some() || has_ttl).then_some(RawState {
            operations,
            feed,
            has_ttl,
        })
    }

    /// Records that a key was written with this expiry time.
    pub(in crate::core) fn record_key_expiry(&mut self, key: &Bytes, expires_ms: u64) {
        if expires_ms != NEVER {
            self.has_ttl = true;
            self.expiring.push((key.clone(), expires_ms));
        }
    }

    /// Records that unknown keys were written, of which the first expires at `expires_ms`.
    pub(in crate::core) fn record_expiry(&mut self, expires_ms: u64) {
        self.has_ttl |= expires_ms != NEVER;
        self.expires_ms = self.expires_ms.min(expires_ms);
    }

    /// Loads the watched ranges and drops records past their retention. Runs before each write.
    pub(in crate::core) fn trim(
        &mut self,
        time_ms: u64,
        reader: &dyn Reader,
        batch: &mut WriteBatch,
    ) -> Result<(), EngineError> {
        self.feed.load(reader)?;
        self.feed.trim(time_ms, reader, batch)?;
        self.operations.trim(time_ms, reader, batch)
    }

    /// Builds the journal of a region created by unsafe recovery at `time_ms` from the journals
    /// `before`, whose records the batch has already deleted. Their operation records are kept. The
    /// watch log's revision jumps to the time in microseconds, beyond any revision that the lost
    /// replicas issued, so that every watcher detects a gap.
    pub(in crate::core) fn recovered(
        before: &[&Self],
        range: &KeyRange,
        time_ms: u64,
        reader: &dyn Reader,
        batch: &mut WriteBatch,
    ) -> Result<Self, EngineError> {
        let revisions = before.iter().map(|old| old.feed.revision() + 1);
        let revision = revisions.fold(time_ms.saturating_mul(1_000), u64::max);
        let feed = Some(FeedState { revision, ..FeedState::default() });
        let has_ttl = before.iter().any(|old| old.has_ttl);
        let mut new = Self::new(range, Some(RawState { operations: None, feed, has_ttl }));
        let logs = before.iter().map(|old| &old.operations);
        new.operations.inherit(logs, range, reader, batch)?;
        Ok(new)
    }

    /// Redistributes the journals `before` over the ranges `after`, for a split or a merge.
    pub(in crate::core) fn repartition(
        before: &mut [&mut Self],
        after: &[KeyRange],
        time_ms: u64,
        reader: &dyn Reader,
        batch: &mut WriteBatch,
    ) -> Result<Vec<Self>, EngineError> {
        let has_ttl = before.iter().any(|journal| journal.has_ttl);
        let (mut operations, mut feeds): (Vec<_>, Vec<_>) =
            before.iter_mut().map(|journal| (&mut journal.operations, &mut journal.feed)).unzip();
        let operations = Operations::repartition(&mut operations, after, reader, batch)?;
        let feeds = WatchLog::repartition(&mut feeds, after, time_ms, reader, batch)?;
        let expires_ms = if has_ttl { 0 } else { NEVER };
        let parts = operations.into_iter().zip(feeds);
        Ok(parts
            .map(|(operations, feed)| Self {
                operations,
                feed,
                has_ttl,
                expires_ms,
                expiring: Vec::new(),
            })
            .collect())
    }
}
