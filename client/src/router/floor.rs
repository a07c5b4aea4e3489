//! A cache-friendly sorted map from start keys to routes, with floor lookup: it finds the greatest
//! start key at or below a given key.
//!
//! A tree search follows a pointer, and misses the CPU cache, for nearly every key comparison. This
//! map compares **abbreviated keys** instead: the 16 bytes after a prefix that most start keys
//! share, read as an integer. They are stored in one contiguous array, and full keys are compared
//! only if their abbreviations are equal.
//!
//! Abbreviation is *monotone*: `a <= b` implies `abbreviate(a) <= abbreviate(b)` for any prefix.
//! The prefix therefore affects only speed. It is recomputed each time the number of regions
//! doubles.

use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::KeyRange;

use super::Route;

/// Number of key bytes in an abbreviated key.
const ABBREVIATED_BYTES: usize = size_of::<u128>();

/// Routes sorted by start key. No two regions have the same start key.
#[derive(Default)]
pub(super) struct FloorMap {
    prefix: Bytes,
    /// Abbreviated start keys, ascending.
    starts: Vec<u128>,
    /// Abbreviated end keys, with `u128::MAX` for an unbounded region.
    ends: Vec<u128>,
    routes: Vec<Arc<Route>>,
    /// The number of regions at which the prefix is next recomputed.
    recompute_prefix_at: usize,
}

impl FloorMap {
    /// Returns the region that contains `key`.
    pub(super) fn containing(&self, key: &[u8]) -> Option<&Arc<Route>> {
        let abbreviated = abbreviate(&self.prefix, key);
        let at = self.count_up_to(key, abbreviated).checked_sub(1)?;
        let route = &self.routes[at];
        (abbreviated < self.ends[at] || is_below(key, &route.region.range.end)).then_some(route)
    }

    /// Returns the region with the greatest start key below `end`. An empty `end` is unbounded.
    pub(super) fn last_below(&self, end: &[u8]) -> Option<&Arc<Route>> {
        self.routes[..self.count_below(end)].last()
    }

    /// Returns the region that starts exactly at `start`.
    pub(super) fn starting_at(&self, start: &[u8]) -> Option<&Arc<Route>> {
        self.position(start).map(|at| &self.routes[at])
    }

    /// Like [`Self::starting_at`], but mutable. The caller must not change the region's range.
    pub(super) fn at_mut(&mut self, start: &[u8]) -> Option<&mut Arc<Route>> {
        self.position(start).map(|at| &mut self.routes[at])
    }

    /// Returns the regions that overlap `range`, in descending order.
    pub(super) fn overlapping(&self, range: &KeyRange) -> Vec<Arc<Route>> {
        let before = self.routes[..self.count_below(&range.end)].iter().rev();
        before.take_while(|route| route.region.range.overlaps(range)).cloned().collect()
    }

    /// Adds a region, or replaces the one with the same start.
    pub(super) fn insert(&mut self, route: Arc<Route>) {
        let range = &route.region.range;
        let start = abbreviate(&self.prefix, &range.start);
        let end = abbreviate_end(&self.prefix, &range.end);
        match self.position(&range.start) {
            Some(at) => (self.ends[at], self.routes[at]) = (end, route),
            None => {
                let at = self.count_up_to(&range.start, start);
                self.starts.insert(at, start);
                self.ends.insert(at, end);
                self.routes.insert(at, route);
                if self.routes.len() >= self.recompute_prefix_at {
                    self.choose_prefix();
                }
            }
        }
    }

    /// Removes the region that starts exactly at `start`.
    pub(super) fn remove(&mut self, start: &[u8]) {
        if let Some(at) = self.position(start) {
            self.starts.remove(at);
            self.ends.remove(at);
            self.routes.remove(at);
        }
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.routes.len()
    }

    fn position(&self, start: &[u8]) -> Option<usize> {
        let at = self.count_up_to(start, abbreviate(&self.prefix, start)).checked_sub(1)?;
        (self.routes[at].region.range.start == start).then_some(at)
    }

    /// Returns the number of regions that start at or below `key`.
    fn count_up_to(&self, key: &[u8], abbreviated: u128) -> usize {
        let low = self.starts.partition_point(|start| *start < abbreviated);
        let equal = self.starts[low..].partition_point(|start| *start == abbreviated);
        let tied = &self.routes[low..low + equal];
        low + tied.partition_point(|route| route.region.range.start.as_ref() <= key)
    }

    /// Returns the number of regions that start below `end`. An empty `end` is unbounded.
    fn count_below(&self, end: &[u8]) -> usize {
        if end.is_empty() {
            return self.routes.len();
        }
        let count_up_to = self.count_up_to(end, abbreviate(&self.prefix, end));
        count_up_to
            - usize::from(
                self.routes[..count_up_to].last().is_some_and(|r| r.region.range.start == end),
            )
    }

    /// Picks the common prefix of the middle half of the start keys, so that outliers do not
    /// shorten it.
    fn choose_prefix(&mut self) {
        let count = self.routes.len();
        self.recompute_prefix_at = count * 2;
        let start = |at: usize| &self.routes[at].region.range.start;
        let (low, high) = (start(count / 4), start(count - 1 - count / 4));
        let shared = low.iter().zip(high.iter()).take_while(|(a, b)| a == b).count();
        self.prefix = low.slice(..shared);
        let prefix = &self.prefix;
        let ranges = || self.routes.iter().map(|route| &route.region.range);
        self.starts = ranges().map(|range| abbreviate(prefix, &range.start)).collect();
        self.ends = ranges().map(|range| abbreviate_end(prefix, &range.end)).collect();
    }
}

fn is_below(key: &[u8], end: &[u8]) -> bool {
    end.is_empty() || key < end
}

/// Returns the order-preserving abbreviation of `key`: its 16 bytes after `prefix`, as an integer.
fn abbreviate(prefix: &[u8], key: &[u8]) -> u128 {
    let Some(rest) = key.strip_prefix(prefix) else {
        return if key < prefix { 0 } else { u128::MAX };
    };
    if let Some(first) = rest.first_chunk::<ABBREVIATED_BYTES>() {
        return u128::from_be_bytes(*first);
    }
    let mut bytes = [0; ABBREVIATED_BYTES];
    bytes[..rest.len()].copy_from_slice(rest);
    u128::from_be_bytes(bytes)
}

fn abbreviate_end(prefix: &[u8], end: &[u8]) -> u128 {
    if end.is_empty() { u128::MAX } else { abbreviate(prefix, end) }
}
