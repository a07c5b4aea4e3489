//! What a region remembers for a while about its raw writes: which [`operations`] it has applied, and the
//! [`feed`] of changes for watchers (`docs/adr/0046`).
//!
//! Both are part of the replicated state, equal on all replicas at every index. A small part is written with
//! the applied index. The rest lies in [`Cf::Journal`] under the region's first key, so that it goes wherever
//! that key goes: into snapshots, and through splits and merges.
//!
//! [`Cf::Journal`]: quorate_consensus::engine::Cf::Journal

pub mod feed;
pub mod operations;
mod signals;
pub mod watched;

use quorate_consensus::engine::{EngineError, Reader, WriteBatch};
use quorate_proto::{KeyRange, memcomparable};
use quorate_wire::command::{FeedState, RawState};

use self::feed::Feed;
use self::operations::Operations;
pub use self::signals::RawSignals;
use super::value::NEVER;

/// Where record `number` of that kind lies, of a region that began at `start`.
fn key(start: &[u8], kind: u8, number: u64) -> Vec<u8> {
    let mut key = memcomparable::encode(start);
    key.push(kind);
    key.extend(number.to_be_bytes());
    key
}

/// The journal of one region, as the applier has it.
pub(super) struct RegionJournal {
    pub(super) operations: Operations,
    pub(super) feed: Feed,
    has_ttl: bool,
    /// The earliest expiry that was written and is not published yet.
    expires_ms: u64,
}

impl RegionJournal {
    pub(super) fn new(range: &KeyRange, state: Option<RawState>) -> Self {
        let RawState { operations, feed, has_ttl } = state.unwrap_or_default();
        Self {
            operations: Operations::new(range.start.clone(), operations),
            feed: Feed::new(range.clone(), feed),
            has_ttl,
            // Nobody here knows when: it takes a look.
            expires_ms: if has_ttl { 0 } else { NEVER },
        }
    }

    /// What is written with the applied index.
    pub(super) fn state(&self) -> Option<RawState> {
        let (operations, feed, has_ttl) =
            (self.operations.state(), self.feed.state(), self.has_ttl);
        (operations.is_some() || feed.is_some() || has_ttl).then_some(RawState {
            operations,
            feed,
            has_ttl,
        })
    }

    /// A value is written that expires then.
    pub(super) fn note_expiry(&mut self, expires_ms: u64) {
        self.has_ttl |= expires_ms != NEVER;
        self.expires_ms = self.expires_ms.min(expires_ms);
    }

    /// Before each write: reads what is watched, and drops what has been kept long enough.
    pub(super) fn trim(
        &mut self,
        time_ms: u64,
        reader: &dyn Reader,
        batch: &mut WriteBatch,
    ) -> Result<(), EngineError> {
        self.feed.load(reader)?;
        self.feed.trim(time_ms, batch);
        self.operations.trim(time_ms, reader, batch)
    }

    /// The journal of a region that is recovered at `time_ms` from these, whose records are removed earlier in
    /// the batch. It remembers their operations. Its revisions leap to the time in microseconds, beyond any that
    /// lost replicas gave, so that every watcher is told that it has missed something.
    pub(super) fn recovered(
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

    /// The journals of the regions that these become: of one that splits, or of two that are merged.
    pub(super) fn regroup(
        before: &mut [&mut Self],
        after: &[KeyRange],
        time_ms: u64,
        reader: &dyn Reader,
        batch: &mut WriteBatch,
    ) -> Result<Vec<Self>, EngineError> {
        let has_ttl = before.iter().any(|journal| journal.has_ttl);
        let (mut operations, mut feeds): (Vec<_>, Vec<_>) =
            before.iter_mut().map(|journal| (&mut journal.operations, &mut journal.feed)).unzip();
        let operations = Operations::regroup(&mut operations, after, reader, batch)?;
        let feeds = Feed::regroup(&mut feeds, after, time_ms, reader, batch)?;
        let expires_ms = if has_ttl { 0 } else { NEVER };
        let parts = operations.into_iter().zip(feeds);
        Ok(parts.map(|(operations, feed)| Self { operations, feed, has_ttl, expires_ms }).collect())
    }
}
