//! The time up to which a watch has delivered all changes (is *complete*), for each part of its
//! range. Does no IO.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::Tso;
use quorate_proto::wire::raw::Cursor;

/// Maps the start key of each part to its end key and its time.
#[derive(Debug)]
pub(super) struct WatchProgress(BTreeMap<Bytes, (Bytes, Tso)>);

impl WatchProgress {
    pub(super) fn new<'a>(cursors: impl Iterator<Item = &'a Cursor>) -> Self {
        Self(cursors.map(|it| (it.start.clone(), (it.end.clone(), Tso::ZERO))).collect())
    }

    /// Returns the time up to which the whole range is complete.
    pub(super) fn overall(&self) -> Tso {
        self.0.values().map(|(_, at)| *at).min().unwrap_or_default()
    }

    /// Returns the time up to which the changes of `key` are complete.
    pub(super) fn for_key(&self, key: &Bytes) -> Tso {
        self.0.range::<Bytes, _>(..=key).next_back().map_or(Tso::ZERO, |(_, (_, at))| *at)
    }

    /// Records that the cursor's keys are complete up to `at`.
    pub(super) fn advance(&mut self, Cursor { start, end, .. }: &Cursor, at: Tso) {
        self.split(start);
        self.split(end);
        let starts = self.0.range::<Bytes, _>(start..).map(|(key, _)| key.clone());
        let inside: Vec<_> = starts.take_while(|key| end.is_empty() || key < end).collect();
        let before = inside.iter().filter_map(|key| self.0.remove(key)).map(|(_, at)| at).min();
        self.0.insert(start.clone(), (end.clone(), at.max(before.unwrap_or_default())));
    }

    fn split(&mut self, key: &Bytes) {
        if let Some((_, (end, at))) = self.0.range_mut::<Bytes, _>(..key).next_back()
            && (end.is_empty() || *key < *end)
        {
            let upper = (std::mem::replace(end, key.clone()), *at);
            self.0.insert(key.clone(), upper);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slowest_part_determines_the_progress_across_splits_and_merges() {
        let cursor = |start: &'static str, end: &'static str| Cursor {
            start: start.into(),
            end: end.into(),
            ..Cursor::default()
        };
        for (first, last) in [("", ""), ("a", "z")] {
            let mut progress = WatchProgress::new([cursor(first, last)].iter());
            for (start, end, at, overall) in [
                ("f", "m", 5, 0),
                (first, "f", 7, 0),
                ("m", last, 6, 5),
                ("c", last, 9, 7),
                (first, last, 3, 7),
            ] {
                progress.advance(&cursor(start, end), Tso(at));
                assert_eq!(progress.overall(), Tso(overall), "{progress:?}");
            }
            assert_eq!(progress.0.len(), 1);
        }
    }
}
