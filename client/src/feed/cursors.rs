//! How far a watch has come in each part of its range. A plain value: requests out, answers in, events out.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_proto::{
    KeyRange,
    wire::raw::{Change, Cursor, WatchResponse, change::Kind},
};

use super::WatchEvent;

/// Cursors that cover a range without overlaps. They move with each event that is taken, and no sooner.
#[derive(Debug, Default)]
pub struct Cursors {
    /// By their first keys.
    all: BTreeMap<Bytes, Cursor>,
    /// Those that are not being asked for.
    idle: BTreeSet<Bytes>,
    /// The answer whose events are being taken: whose it is, its changes, and what follows them.
    reading: Option<(Bytes, VecDeque<Change>, Vec<Cursor>)>,
}

impl Cursors {
    /// Of a range that has missed everything so far.
    pub fn new(KeyRange { start, end }: KeyRange) -> Self {
        Self::resume([Cursor { feed_start: start.clone(), start, end, ..Cursor::default() }])
    }

    /// Goes on from [`Self::positions`].
    pub fn resume(positions: impl IntoIterator<Item = Cursor>) -> Self {
        let mut cursors = Self::default();
        positions.into_iter().for_each(|cursor| cursors.insert(cursor));
        cursors
    }

    /// Just behind the events that were taken.
    pub fn positions(&self) -> impl ExactSizeIterator<Item = &Cursor> + DoubleEndedIterator {
        self.all.values()
    }

    /// What is to be asked for now, each of the region at its `feed_start`, until it is [`Self::answered`].
    pub fn due(&mut self) -> Vec<Cursor> {
        let idle = self.idle.iter().map(|start| &self.all[start]);
        let due: Vec<Cursor> = idle.filter(|cursor| !self.is_ahead(cursor)).cloned().collect();
        for cursor in &due {
            self.idle.remove(&cursor.start);
        }
        due
    }

    /// Takes the answer to `asked`, unless that has been overtaken.
    ///
    /// # Panics
    /// The answer before still has events.
    pub fn answered(&mut self, asked: &Cursor, mut answer: WatchResponse) {
        assert!(self.reading.is_none(), "events are taken before the next answer is");
        if self.all.get(&asked.start) == Some(asked) {
            // It stops at a neighbour that waits in the same feed, or the two might never meet.
            let is_further = |it: &Cursor| {
                (&it.feed_start, &it.feed_end) == (&asked.feed_start, &asked.feed_end)
                    && it.revision > asked.revision
            };
            let waits_at =
                self.neighbours(asked).filter(|it| is_further(it)).map(|it| it.revision).min();
            if let (Some(revision), [next], 1..) = (waits_at, &mut answer.next[..], asked.revision)
                && is_further(next)
            {
                next.revision = next.revision.min(revision);
                answer.changes.retain(|change| change.revision < revision);
            }
            self.idle.remove(&asked.start);
            self.reading = Some((asked.start.clone(), answer.changes.into(), answer.next));
        }
    }

    /// The next event of the last answer.
    pub fn next_event(&mut self) -> Option<WatchEvent> {
        let (start, changes, _) = self.reading.as_mut()?;
        if let Some(change) = changes.pop_front() {
            self.all.get_mut(start)?.revision = change.revision + 1;
            let (kind, Change { key, value, .. }) = (change.kind(), change);
            return Some(match kind {
                Kind::Put => WatchEvent::Put { key, value },
                Kind::Delete => WatchEvent::Delete { key },
                Kind::Expire => WatchEvent::Expire { key },
                Kind::DeleteRange => WatchEvent::DeleteRange { range: KeyRange::new(key, value) },
            });
        }
        let (start, _, next) = self.reading.take()?;
        let before = self.all.remove(&start)?;
        // Told only once changes are recorded again: whoever reads the range now misses no more.
        let anew = next.first().filter(|_| before.revision == 0);
        let range = anew.map(|cursor| KeyRange::new(cursor.start.clone(), cursor.end.clone()));
        next.into_iter().for_each(|cursor| self.insert(cursor));
        range.map(|range| WatchEvent::Missed { range })
    }

    /// Neighbours that have come to the same place become one.
    fn insert(&mut self, mut cursor: Cursor) {
        let is_level = |other: &&Cursor| {
            (&other.feed_start, other.revision) == (&cursor.feed_start, cursor.revision)
        };
        let level: Vec<Cursor> = self.neighbours(&cursor).filter(is_level).cloned().collect();
        for other in level {
            self.all.remove(&other.start);
            self.idle.remove(&other.start);
            if other.start < cursor.start {
                cursor.start = other.start
            } else {
                cursor.end = other.end
            }
        }
        self.idle.insert(cursor.start.clone());
        self.all.insert(cursor.start.clone(), cursor);
    }

    /// After a merge, who comes first waits for the rest of the region: its log is told in one order.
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
