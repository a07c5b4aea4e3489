//! A log of a watch's revisions, for a consumer that needs the revision after every event. This is
//! not a stable API. Does no IO.
//!
//! A [`Revision`] has a cursor for each region. The log's first step lists them all, and each later
//! step only those that have changed, so an event takes about ten bytes however many regions there
//! are. A revision is named by the checksum of the log up to its step. A truncated or damaged log
//! therefore yields the right revision or none.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use quorate_proto::tikv_checksum::crc64;
use quorate_proto::wire::raw::{Bookmark, Cursor};
use quorate_proto::{KeyRange, Tso};

use super::{Cursors, Revision, Watcher};

/// The state after the steps that have been written or read.
#[derive(Debug, Default)]
pub struct RevisionLog {
    /// The cursors, by start key.
    cursors: BTreeMap<Bytes, NumberedCursor>,
    /// The start key of every cursor that a step has listed, by its number.
    starts: Vec<Bytes>,
    history_position: Tso,
    checksum: u64,
}

#[derive(Debug)]
struct NumberedCursor {
    number: u64,
    cursor: Cursor,
}

/// The difference between two revisions.
#[derive(PartialEq, Message)]
struct Step {
    /// The cursors with new bounds. Each replaces those that start among its keys.
    #[prost(message, repeated, tag = "1")]
    cursors: Vec<Cursor>,
    #[prost(message, repeated, tag = "2")]
    advances: Vec<Advance>,
    #[prost(fixed64, optional, tag = "3")]
    history_position: Option<u64>,
}

/// A cursor of which only the revision has changed.
#[derive(PartialEq, Message)]
struct Advance {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(uint64, tag = "2")]
    revision: u64,
}

impl RevisionLog {
    /// Appends the step to the watcher's revision to `bytes`, and returns that revision's checksum.
    /// Once a watcher has been passed to another log, it must not be passed to this one again.
    pub fn append(&mut self, watcher: &mut Watcher, bytes: &mut Vec<u8>) -> u64 {
        self.append_cursors(&mut watcher.cursors, watcher.history.position(), bytes)
    }

    /// Returns the revision that has `checksum` in the log `bytes`, if any. `other` is any revision
    /// from the same cluster.
    pub fn find(mut bytes: &[u8], checksum: u64, other: &Revision) -> Option<Revision> {
        let mut log = Self::default();
        while log.cursors.is_empty() || log.checksum != checksum {
            let start = bytes;
            let step = Step::decode_length_delimited(&mut bytes).ok()?;
            log.apply(step, &start[..start.len() - bytes.len()]);
        }
        let cursors = log.cursors.into_values().map(|it| it.cursor).collect();
        Some(Revision(Bookmark { cluster_id: other.0.cluster_id, cursors }, log.history_position))
    }

    fn append_cursors(&mut self, cursors: &mut Cursors, position: Tso, bytes: &mut Vec<u8>) -> u64 {
        let mut changed = cursors.take_changed();
        if self.cursors.is_empty() {
            changed = cursors.positions().cloned().collect();
        }
        let history_position = (position != self.history_position).then_some(position.0);
        let mut step = Step { history_position, ..Step::default() };
        for cursor in changed {
            match self.cursors.get(&cursor.start) {
                Some(logged) if logged.cursor == cursor => {}
                Some(logged) if has_same_bounds(&logged.cursor, &cursor) => {
                    step.advances
                        .push(Advance { number: logged.number, revision: cursor.revision });
                }
                Some(_) | None => step.cursors.push(cursor),
            }
        }
        if step != Step::default() {
            let encoded = step.encode_length_delimited_to_vec();
            self.apply(step, &encoded);
            bytes.extend(encoded);
        }
        self.checksum
    }

    fn apply(&mut self, step: Step, encoded: &[u8]) {
        self.checksum = crc64(&[&self.checksum.to_be_bytes(), encoded]);
        self.history_position = step.history_position.map_or(self.history_position, Tso);
        for cursor in step.cursors {
            let keys = KeyRange::new(cursor.start.clone(), cursor.end.clone());
            while let Some((start, _)) = self.cursors.range::<Bytes, _>(&keys.start..).next()
                && keys.contains(start)
            {
                let start = start.clone();
                self.cursors.remove(&start);
            }
            let number = self.starts.len() as u64;
            self.starts.push(keys.start.clone());
            self.cursors.insert(keys.start, NumberedCursor { number, cursor });
        }
        for Advance { number, revision } in step.advances {
            let start = self.starts.get(number as usize);
            if let Some(logged) = start.and_then(|start| self.cursors.get_mut(start)) {
                logged.cursor.revision = revision;
            }
        }
    }
}

impl Watcher {
    /// Returns [`Self::revision`] if its cursors take at most `bytes`, in a time that is bounded by
    /// `bytes`. This is not a stable API.
    #[doc(hidden)]
    pub fn revision_within(&self, bytes: usize) -> Option<Revision> {
        let spend = |left: usize, cursor: &Cursor| left.checked_sub(cursor.encoded_len());
        self.cursors.positions().try_fold(bytes, spend).map(|_| self.revision())
    }

    /// Returns a revision that names only the watched range, so that a watch from it begins by
    /// reporting all keys as missed. This is not a stable API.
    #[doc(hidden)]
    pub fn range_revision(&self) -> Revision {
        let start = self.cursors.positions().next().map(|first| first.start.clone());
        let end = self.cursors.positions().next_back().map(|last| last.end.clone());
        let range = KeyRange::new(start.unwrap_or_default(), end.unwrap_or_default());
        let cursors = Cursors::new(range).positions().cloned().collect();
        Revision(Bookmark { cluster_id: self.cluster_id, cursors }, Tso::ZERO)
    }
}

fn has_same_bounds(left: &Cursor, right: &Cursor) -> bool {
    left.end == right.end && left.feed_start == right.feed_start && left.feed_end == right.feed_end
}

#[cfg(test)]
#[path = "revision_log_tests.rs"]
mod tests;
