//! A set of keys, stored as ranges. As in [`KeyRange`], an empty end means that there is no bound.

#[cfg(test)]
#[path = "range_set_tests.rs"]
mod tests;

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::fmt;
use std::ops::Bound::{Excluded, Included, Unbounded};

use crate::KeyRange;
use bytes::Bytes;

/// The union of some key ranges.
///
/// None of its ranges is empty, and there is a gap between any two. Two sets with the same keys
/// therefore have the same ranges. Finding, adding or removing a range takes logarithmic time.
#[derive(Clone, Default)]
pub struct RangeSet(BTreeSet<ByStart>);

impl RangeSet {
    /// Returns the number of ranges.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns true if the set has no key.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the ranges in key order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &KeyRange> + Clone {
        self.0.iter().map(|entry| &entry.0)
    }

    /// Iterates over the ranges that contain `key` or follow it.
    pub fn iter_from<'a>(
        &'a self,
        key: &[u8],
    ) -> impl Iterator<Item = &'a KeyRange> + Clone + use<'a> {
        let following = self.0.range::<[u8], _>((Excluded(key), Unbounded));
        self.containing(key).into_iter().chain(following.map(|entry| &entry.0))
    }

    /// Returns the range with the smallest keys.
    pub fn first(&self) -> Option<&KeyRange> {
        self.iter().next()
    }

    /// Returns the range with the largest keys.
    pub fn last(&self) -> Option<&KeyRange> {
        self.iter().next_back()
    }

    /// Returns the range that contains `key`.
    pub fn containing(&self, key: &[u8]) -> Option<&KeyRange> {
        self.last_starting_at_or_before(key).filter(|range| range.contains(key))
    }

    /// Returns the last range that overlaps `keys`, or borders on them.
    pub fn last_touching(&self, keys: &KeyRange) -> Option<&KeyRange> {
        let candidate = if keys.end.is_empty() {
            self.last()
        } else {
            self.last_starting_at_or_before(&keys.end)
        };
        candidate.filter(|range| range.end.is_empty() || keys.start <= range.end)
    }

    /// Returns true if `key` is in the set.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.containing(key).is_some()
    }

    /// Returns true if any key of `keys` is in the set.
    pub fn overlaps(&self, keys: &KeyRange) -> bool {
        self.iter_from(&keys.start).next().is_some_and(|range| range.overlaps(keys))
    }

    /// Returns true if all keys of `keys` are in the set.
    pub fn covers(&self, keys: &KeyRange) -> bool {
        self.containing(&keys.start).is_some_and(|range| range.covers(keys))
    }

    /// Adds keys.
    pub fn insert(&mut self, mut keys: KeyRange) {
        if !has_keys(&keys) {
            return;
        }
        while let Some(touching) = self.last_touching(&keys).cloned() {
            self.0.remove(&touching.start[..]);
            if touching.end.is_empty() || (!keys.end.is_empty() && touching.end > keys.end) {
                keys.end = touching.end;
            }
            keys.start = keys.start.min(touching.start);
        }
        self.0.insert(ByStart(keys));
    }

    /// Removes keys.
    pub fn remove(&mut self, keys: &KeyRange) {
        if !has_keys(keys) {
            return;
        }
        let overlapping = self.iter_from(&keys.start).take_while(|range| range.overlaps(keys));
        for range in overlapping.cloned().collect::<Vec<_>>() {
            self.0.remove(&range.start[..]);
            self.0.extend(range.holes([keys]).map(ByStart));
        }
    }

    /// Returns the keys of this set that are not in `other`.
    pub fn without(&self, other: &Self) -> Self {
        self.iter().flat_map(|range| range.holes(other.iter_from(&range.start))).collect()
    }

    /// Returns the ranges in key order.
    pub fn to_vec(&self) -> Vec<KeyRange> {
        self.iter().cloned().collect()
    }

    /// Returns the start and the end of each range.
    pub fn to_bounds(&self) -> Vec<Bytes> {
        self.iter().flat_map(|range| [range.start.clone(), range.end.clone()]).collect()
    }

    /// Reverses [`Self::to_bounds`].
    pub fn from_bounds(bounds: &[Bytes]) -> Self {
        let (pairs, _) = bounds.as_chunks::<2>();
        pairs.iter().map(|[start, end]| KeyRange::new(start.clone(), end.clone())).collect()
    }

    fn last_starting_at_or_before(&self, key: &[u8]) -> Option<&KeyRange> {
        let entry = self.0.range::<[u8], _>((Unbounded, Included(key))).next_back()?;
        Some(&entry.0)
    }
}

/// Returns true unless `range` is empty or reversed.
pub fn has_keys(range: &KeyRange) -> bool {
    range.contains(&range.start)
}

impl Extend<KeyRange> for RangeSet {
    fn extend<I: IntoIterator<Item = KeyRange>>(&mut self, ranges: I) {
        for range in ranges {
            self.insert(range);
        }
    }
}

impl FromIterator<KeyRange> for RangeSet {
    fn from_iter<I: IntoIterator<Item = KeyRange>>(ranges: I) -> Self {
        let mut set = Self::default();
        set.extend(ranges);
        set
    }
}

impl PartialEq for RangeSet {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for RangeSet {}

impl fmt::Debug for RangeSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

/// A range that compares by its start alone, so that the tree can be searched with a key.
#[derive(Clone)]
struct ByStart(KeyRange);

impl Borrow<[u8]> for ByStart {
    fn borrow(&self) -> &[u8] {
        &self.0.start
    }
}

impl Ord for ByStart {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.start.cmp(&other.0.start)
    }
}

impl PartialOrd for ByStart {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ByStart {
    fn eq(&self, other: &Self) -> bool {
        self.0.start == other.0.start
    }
}

impl Eq for ByStart {}
