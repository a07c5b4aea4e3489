//! The ranges that a transaction has emptied by deleting their keys, which its scans skip.
//!
//! Each key of such a range is either deleted by the transaction, or was absent in one of its scans.
//! The commit thus already checks all of them, and skipping needs no entry in the read set. Only a
//! write can add a range, so their number is bounded like the writes.

use bytes::Bytes;
use quorate_proto::range_set::has_keys;
use quorate_proto::{KeyRange, RangeSet};

use crate::base::range::only;

/// The emptied ranges of one transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct EmptiedRanges(RangeSet);

impl EmptiedRanges {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a range in which the transaction sees no key.
    pub(super) fn insert(&mut self, range: KeyRange) {
        // Keys are copied, because a slice would keep a whole response in memory.
        self.0.insert(KeyRange::new(range.start.to_vec(), range.end.to_vec()));
    }

    /// Like [`Self::insert`], but only if `range` touches a known one.
    pub(super) fn extend(&mut self, range: KeyRange) {
        if self.0.last_touching(&range).is_some() {
            self.insert(range);
        }
    }

    /// Removes a key that the transaction has set.
    pub(super) fn remove(&mut self, key: &Bytes) {
        if self.0.contains(key) {
            self.0.remove(&only(key));
        }
    }

    /// Returns `range` without its emptied start, or end with `reverse`, unless nothing remains.
    pub(super) fn skip(&self, range: KeyRange, reverse: bool) -> Option<KeyRange> {
        let rest = if reverse { self.skip_end(range) } else { self.skip_start(range) };
        rest.filter(has_keys)
    }

    fn skip_start(&self, range: KeyRange) -> Option<KeyRange> {
        match self.0.containing(&range.start) {
            None => Some(range),
            Some(emptied) if emptied.end.is_empty() => None,
            Some(emptied) => Some(KeyRange::new(emptied.end.clone(), range.end)),
        }
    }

    fn skip_end(&self, range: KeyRange) -> Option<KeyRange> {
        let reaches_end = |emptied: &&KeyRange| {
            emptied.end.is_empty() || (!range.end.is_empty() && emptied.end >= range.end)
        };
        match self.0.last_touching(&range).filter(reaches_end) {
            None => Some(range),
            // As an end, the empty key would mean that there is no bound.
            Some(emptied) if emptied.start.is_empty() => None,
            Some(emptied) => Some(KeyRange::new(range.start, emptied.start.clone())),
        }
    }
}
