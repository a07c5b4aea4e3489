//! The position of a watch in each part of its range, as a state machine without IO.
//!
//! A region records the changes of watched keys in a *feed*, numbered by revision. A cursor reads
//! the keys `[start, end)` from the feed of the region `[feed_start, feed_end)`. Its `revision` is
//! the next one to read, or 0 if it has yet to subscribe.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_proto::KeyRange;
use quorate_proto::wire::raw::change::Kind;
use quorate_proto::wire::raw::{Change, Cursor, WatchResponse};

use super::WatchEvent;

/// Disjoint cursors that cover a range. A cursor advances only when its event is consumed.
#[derive(Debug, Default)]
pub struct Cursors {
    /// All cursors, by start key.
    all: BTreeMap<Bytes, Cursor>,
    /// Start keys of the cursors without a poll in flight.
    idle: BTreeSet<Bytes>,
    /// Start keys of the cursors that have been set since [`Self::take_changed`].
    changed: BTreeSet<Bytes>,
    /// The response being consumed: its cursor's start key, its changes, and the successor cursors.
    current_page: Option<(Bytes, VecDeque<Change>, Vec<Cursor>)>,
}

impl Cursors {
    /// Creates cursors for a range that is not subscribed yet.
    pub fn new(KeyRange { start, end }: KeyRange) -> Self {
        Self::resume([Cursor { feed_start: start.clone(), start, end, ..Cursor::default() }])
    }

    /// Resumes from [`Self::positions`].
    pub fn resume(positions: impl IntoIterator<Item = Cursor>) -> Self {
        let mut cursors = Self::default();
        positions.into_iter().for_each(|cursor| cursors.insert(cursor));
        cursors
    }

    /// Returns the positions just after the consumed events.
    pub fn positions(&self) -> impl ExactSizeIterator<Item = &Cursor> + DoubleEndedIterator {
        self.all.values()
    }

    /// Returns the cursors that may have changed since the last call. They cover the keys of all
    /// cursors that have been removed since.
    pub(super) fn take_changed(&mut self) -> Vec<Cursor> {
        let starts = std::mem::take(&mut self.changed);
        starts.iter().map(|start| self.all[start].clone()).collect()
    }

    /// Returns the cursor that covers `key`, which must be in the range.
    pub(super) fn covering(&self, key: &Bytes) -> Option<&Cursor> {
        self.all.range::<Bytes, _>(..=key).next_back().map(|(_, cursor)| cursor)
    }

    /// Returns the cursors to poll now, each at the region that contains its `feed_start`. A cursor
    /// is not returned again before its [`Self::handle_response`] call.
    pub fn due(&mut self) -> Vec<Cursor> {
        let idle = self.idle.iter().map(|start| &self.all[start]);
        let due: Vec<Cursor> = idle.filter(|cursor| !self.is_ahead(cursor)).cloned().collect();
        for cursor in &due {
            self.idle.remove(&cursor.start);
        }
        due
    }

    /// Accepts the response to the poll of `polled`, unless that cursor is obsolete.
    ///
    /// # Panics
    /// Panics if the previous response still has events.
    pub fn handle_response(&mut self, polled: &Cursor, mut response: WatchResponse) {
        assert!(self.current_page.is_none(), "the previous response still has events");
        if self.all.get(&polled.start) == Some(polled) {
            // Do not advance past an adjacent cursor that waits further ahead in the same region's
            // feed, or the two cursors might never merge.
            let is_ahead_of_polled = |it: &Cursor| {
                (&it.feed_start, &it.feed_end) == (&polled.feed_start, &polled.feed_end)
                    && it.revision > polled.revision
            };
            let waits_at = self
                .neighbours(polled)
                .filter(|it| is_ahead_of_polled(it))
                .map(|it| it.revision)
                .min();
            if let (Some(revision), [next], 1..) =
                (waits_at, &mut response.next[..], polled.revision)
                && is_ahead_of_polled(next)
            {
                next.revision = next.revision.min(revision);
                response.changes.retain(|change| change.revision < revision);
            }
            self.idle.remove(&polled.start);
            self.current_page =
                Some((polled.start.clone(), response.changes.into(), response.next));
        }
    }

    /// Returns the next event of the last response.
    pub fn next_event(&mut self) -> Option<WatchEvent> {
        let (start, changes, _) = self.current_page.as_mut()?;
        if let Some(change) = changes.pop_front() {
            self.all.get_mut(start)?.revision = change.revision + 1;
            self.changed.insert(start.clone());
            let (kind, Change { key, value, .. }) = (change.kind(), change);
            return Some(match kind {
                Kind::Put => WatchEvent::Put { key, value },
                Kind::Delete => WatchEvent::Delete { key },
                Kind::Expire => WatchEvent::Expire { key },
                Kind::DeleteRange => WatchEvent::DeleteRange { range: KeyRange::new(key, value) },
            });
        }
        let (start, _, next) = self.current_page.take()?;
        let before = self.all.remove(&start)?;
        self.changed.remove(&start);
        // Emit `Missed` only after the cursor has subscribed, so that a caller that then re-reads
        // the range misses no later change.
        let resubscribed = next.first().filter(|_| before.revision == 0);
        let range =
            resubscribed.map(|cursor| KeyRange::new(cursor.start.clone(), cursor.end.clone()));
        next.into_iter().for_each(|cursor| self.insert(cursor));
        range.map(|range| WatchEvent::Missed { range })
    }

    /// Inserts a cursor and merges it with neighbours at the same position.
    fn insert(&mut self, mut cursor: Cursor) {
        let has_same_position = |other: &&Cursor| {
            (&other.feed_start, other.revision) == (&cursor.feed_start, cursor.revision)
        };
        let mergeable: Vec<Cursor> =
            self.neighbours(&cursor).filter(has_same_position).cloned().collect();
        for other in mergeable {
            self.all.remove(&other.start);
            self.idle.remove(&other.start);
            self.changed.remove(&other.start);
            if other.start < cursor.start {
                cursor.start = other.start
            } else {
                cursor.end = other.end
            }
        }
        self.idle.insert(cursor.start.clone());
        self.changed.insert(cursor.start.clone());
        self.all.insert(cursor.start.clone(), cursor);
    }

    /// Returns true if `cursor` must wait, after a region merge, for an adjacent cursor in the same
    /// region to catch up, so that the region's changes are delivered in log order.
    fn is_ahead(&self, cursor: &Cursor) -> bool {
        let region = KeyRange::new(cursor.feed_start.clone(), cursor.feed_end.clone());
        self.neighbours(cursor).any(|other| {
            other.revision < cursor.revision
                && region.overlaps(&KeyRange::new(other.start.clone(), other.end.clone()))
        })
    }

    fn neighbours(&self, of: &Cursor) -> impl Iterator<Item = &Cursor> {
        let left = self.all.range::<Bytes, _>(..&of.start).next_back().map(|(_, cursor)| cursor);
        left.into_iter().chain(self.all.get(&of.end).filter(|_| !of.end.is_empty()))
    }
}
