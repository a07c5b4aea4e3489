//! The key ranges whose events the ring lacks, because their regions were unavailable.

use quorate_proto::KeyRange;

/// Ranges of client keys that the feed skips, or has skipped.
#[derive(Debug, Default)]
pub(super) struct Holes {
    open: Vec<KeyRange>,
    /// Each with the last revision of which the ring may lack events.
    closed: Vec<(KeyRange, i64)>,
}

impl Holes {
    /// Returns the ranges that the feed skips now.
    pub(super) fn open(&self) -> &[KeyRange] {
        &self.open
    }

    /// Replaces those. The ring has the revisions `first..=resolved`.
    pub(super) fn set(&mut self, open: Vec<KeyRange>, first: i64, resolved: i64) {
        let before = std::mem::replace(&mut self.open, open);
        self.closed
            .retain(|(range, last)| *last >= first && !before.iter().any(|it| it.covers(range)));
        self.closed.extend(before.into_iter().map(|range| (range, resolved)));
    }

    /// Returns true if the feed skips a key of `range`.
    pub(super) fn blocks(&self, range: &KeyRange) -> bool {
        overlaps(&self.open, range)
    }

    /// Returns true if the ring may lack an event in `range` at `revision` or later.
    pub(super) fn hides(&self, range: &KeyRange, revision: i64) -> bool {
        self.blocks(range) || self.last_skipped(range).is_some_and(|last| last >= revision)
    }

    /// Returns the last revision that a closed hole hides in `range`.
    pub(super) fn last_skipped(&self, range: &KeyRange) -> Option<i64> {
        self.closed.iter().filter(|(it, _)| it.overlaps(range)).map(|(_, last)| *last).max()
    }
}

pub(super) fn overlaps(holes: &[KeyRange], range: &KeyRange) -> bool {
    holes.iter().any(|hole| hole.overlaps(range))
}
