//! The segments of watch logs that a split or a merge has ended.
//!
//! They no longer grow, so only their age removes them. A region can inherit any number of them.
//! Their list is therefore stored under its own key, and not rewritten with the applied index.

use bytes::Bytes;
use prost::Message as _;
use quorate_engine::{Cf, EngineError, Reader, WriteBatch};
use quorate_proto::wire::command::FeedState;
use quorate_proto::wire::command::feed_state::Segment;

use super::{RETENTION_MS, delete_records};
use crate::core::format::keys::corrupt;
use crate::core::state::journal;

const LIST_KEY_TAG: u8 = b'e';

/// The segments that one region has inherited.
pub(super) struct EndedSegments {
    /// The first key of the region.
    start: Bytes,
    /// The time of the oldest segment, if there is one.
    pub(super) oldest_ms: Option<u64>,
    /// Oldest first. Empty until loaded.
    segments: Vec<Segment>,
}

impl EndedSegments {
    pub(super) fn new(start: Bytes, oldest_ms: Option<u64>) -> Self {
        Self { start, oldest_ms, segments: Vec::new() }
    }

    /// Loads the list. Call it before the other methods.
    pub(super) fn load(&mut self, reader: &dyn Reader) -> Result<(), EngineError> {
        if self.oldest_ms.is_some() && self.segments.is_empty() {
            let what = "a region's list of ended feeds";
            let stored = reader.get(Cf::Journal, &self.key())?;
            let stored = stored.ok_or_else(|| corrupt(what, &"it is missing"))?;
            let list = FeedState::decode(&stored[..]).map_err(|error| corrupt(what, &error))?;
            self.segments = list.segments;
        }
        Ok(())
    }

    /// Stores `segments`, which are ordered by time, and returns the previous ones.
    pub(super) fn replace(
        &mut self,
        segments: Vec<Segment>,
        batch: &mut WriteBatch,
    ) -> Vec<Segment> {
        let list = FeedState { segments, ..FeedState::default() };
        if !list.segments.is_empty() {
            batch.put(Cf::Journal, self.key(), list.encode_to_vec());
        } else if self.oldest_ms.is_some() {
            batch.delete(Cf::Journal, self.key());
        }
        self.oldest_ms = list.segments.first().map(|oldest| oldest.time_ms);
        std::mem::replace(&mut self.segments, list.segments)
    }

    /// Deletes the segments whose retention has ended.
    pub(super) fn trim(&mut self, time_ms: u64, batch: &mut WriteBatch) {
        let expired =
            self.segments.iter().take_while(|it| it.time_ms + RETENTION_MS < time_ms).count();
        if expired > 0 {
            let kept = self.segments.split_off(expired);
            for segment in self.replace(kept, batch) {
                delete_records(&segment, 0, batch);
            }
        }
    }

    /// Returns a revision above those that these segments store under `feed_start`.
    pub(super) fn next_revision(&self, feed_start: &Bytes) -> u64 {
        let same_start = self.segments.iter().filter(|it| it.feed_start == feed_start);
        same_start.map(|it| it.last_revision + 1).max().unwrap_or(0)
    }

    fn key(&self) -> Vec<u8> {
        journal::key(&self.start, LIST_KEY_TAG, 0)
    }
}
