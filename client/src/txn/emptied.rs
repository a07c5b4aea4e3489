//! The ranges that a transaction has emptied by deleting their keys, which its scans skip.
//!
//! Each key of such a range is either deleted by the transaction, or was absent in one of its scans.
//! The commit thus already checks all of them, and skipping needs no entry in the read set. Only a
//! write can add a range, so their number is bounded like the writes.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::KeyRange;

use super::versioned::has_keys;
use crate::raw::scan::key_after;

/// The end of each range by its start. An empty end is unbounded. No two ranges overlap or touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct EmptiedRanges(BTreeMap<Bytes, Bytes>);

impl EmptiedRanges {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a range in which the transaction sees no key.
    pub(super) fn insert(&mut self, mut range: KeyRange) {
        while let Some(KeyRange { start, end }) = self.touching(&range) {
            self.0.remove(&start);
            range.start = range.start.min(start);
            if end.is_empty() || (!range.end.is_empty() && end > range.end) {
                range.end = end;
            }
        }
        // Keys are copied, because a slice would keep a whole response in memory.
        self.0.insert(Bytes::copy_from_slice(&range.start), Bytes::copy_from_slice(&range.end));
    }

    /// Like [`Self::insert`], but only if `range` touches a known one.
    pub(super) fn extend(&mut self, range: KeyRange) {
        if self.touching(&range).is_some() {
            self.insert(range);
        }
    }

    /// Removes a key that the transaction has set.
    pub(super) fn remove(&mut self, key: &Bytes) {
        let Some(KeyRange { start, end }) = self.containing(key) else { return };
        self.0.remove(&start);
        let parts = [KeyRange { start, end: key.clone() }, KeyRange { start: key_after(key), end }];
        self.0.extend(parts.into_iter().filter(has_keys).map(|part| (part.start, part.end)));
    }

    /// Returns `range` without its emptied start, or end with `reverse`, unless nothing remains.
    pub(super) fn skip(&self, mut range: KeyRange, reverse: bool) -> Option<KeyRange> {
        let (near, beyond) = if reverse {
            let reaches_end =
                |it: &KeyRange| it.end.is_empty() || (!range.end.is_empty() && it.end >= range.end);
            let beyond = self.touching(&range).filter(reaches_end).map(|it| it.start);
            (&mut range.end, beyond)
        } else {
            let beyond = self.containing(&range.start).map(|it| it.end);
            (&mut range.start, beyond)
        };
        match beyond {
            Some(bound) if bound.is_empty() => return None,
            Some(bound) => *near = bound,
            None => {}
        }
        Some(range).filter(has_keys)
    }

    fn containing(&self, key: &Bytes) -> Option<KeyRange> {
        let (start, end) = self.0.range::<Bytes, _>(..=key).next_back()?;
        (end.is_empty() || key < end).then(|| KeyRange::new(start.clone(), end.clone()))
    }

    /// Returns the last range that overlaps or touches `range`.
    fn touching(&self, range: &KeyRange) -> Option<KeyRange> {
        let (start, end) = match range.end.is_empty() {
            true => self.0.last_key_value(),
            false => self.0.range::<Bytes, _>(..=&range.end).next_back(),
        }?;
        (end.is_empty() || range.start <= *end).then(|| KeyRange::new(start.clone(), end.clone()))
    }
}
