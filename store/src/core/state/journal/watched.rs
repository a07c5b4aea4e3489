//! The set of watched keys in a region. The set only grows, and expires as a whole.
//!
//! The smallest range that covers it is stored with the applied index. The set may have gaps
//! (*holes*) between its ranges. It is then also stored as a log of added ranges, which is loaded on
//! first use. With `thins_history`, that log also has the ranges that lie inside others, because the
//! watch log is thinned along their bounds.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use bytes::Bytes;
use prost::Message;
use quorate_engine::{Cf, EngineError, Reader, WriteBatch};
use quorate_proto::KeyRange;
use quorate_proto::wire::kvrpcpb;
use rustc_hash::FxBuildHasher;

use crate::core::format::keys::corrupt;

/// Maximum ranges and key bytes in the log. Beyond either, the whole covering range is watched.
pub const LOG_LIMITS: (u64, usize) = (4_096, 1 << 20);
const RANGE_KEY_TAG: u8 = b'w';

/// The watched ranges of a region and their expiry time.
pub(super) struct WatchedKeys {
    /// The first key of the region.
    start: Bytes,
    pub(super) covering_range: KeyRange,
    pub(super) until_ms: u64,
    /// Number of ranges in the log, or 0 if the whole covering range is watched.
    pub(super) logged: u64,
    logged_bytes: usize,
    /// The start and end of each range in the log. Empty until loaded.
    subscriptions: BTreeSet<(Bytes, Bytes)>,
    /// Disjoint ranges by start key. Empty until loaded.
    ranges: BTreeMap<Bytes, KeyRange>,
    /// The single-key ranges, hashed because every write checks them and a tree lookup misses the
    /// CPU cache at each level. A client can force collisions in this unkeyed hash, but
    /// [`LOG_LIMITS`] bounds the number of keys that a lookup then scans.
    single_keys: HashSet<Bytes, FxBuildHasher>,
}

/// Returns the smallest range that contains both.
pub(super) fn bounding_range(one: &KeyRange, other: &KeyRange) -> KeyRange {
    let is_open = one.end.is_empty() || other.end.is_empty();
    let end = if is_open { Bytes::new() } else { (&one.end).max(&other.end).clone() };
    KeyRange::new((&one.start).min(&other.start).clone(), end)
}

impl WatchedKeys {
    /// Restores the set from the stored state of the region that starts at `start`.
    pub(super) fn new(start: Bytes, covering_range: KeyRange, until_ms: u64, logged: u64) -> Self {
        let (ranges, single) = Default::default();
        let mut watched = Self {
            start,
            covering_range,
            until_ms,
            logged,
            logged_bytes: 0,
            subscriptions: BTreeSet::new(),
            ranges,
            single_keys: single,
        };
        if logged == 0 {
            watched.insert(watched.covering_range.clone());
        }
        watched
    }

    /// Creates a set with its first range; see [`Self::add`].
    pub(super) fn with_range(
        start: Bytes,
        keys: KeyRange,
        keeps_holes: bool,
        batch: &mut WriteBatch,
    ) -> Self {
        let mut first = Self::new(start, keys.clone(), 0, 0);
        if keeps_holes {
            first.log(keys, batch);
        }
        first
    }

    pub(super) fn load(&mut self, reader: &dyn Reader) -> Result<(), EngineError> {
        if !self.ranges.is_empty() {
            return Ok(());
        }
        let what = "a region's watched keys";
        for number in 0..self.logged {
            let stored = reader.get(Cf::Journal, &self.key(number))?;
            let stored = stored.ok_or_else(|| corrupt(what, &"a range is missing"))?;
            let range = kvrpcpb::KeyRange::decode(stored).map_err(|error| corrupt(what, &error))?;
            self.logged_bytes += range.start_key.len() + range.end_key.len();
            self.subscriptions.insert((range.start_key.clone(), range.end_key.clone()));
            self.insert(KeyRange::new(range.start_key, range.end_key));
        }
        Ok(())
    }

    pub(super) fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.loaded().values()
    }

    /// Returns the ranges as they were added, if they are logged.
    pub(super) fn subscriptions(&self) -> impl Iterator<Item = &(Bytes, Bytes)> {
        self.subscriptions.iter()
    }

    /// Logs `keys`, which are already watched, as a range of their own. That may fill only half of
    /// the log, so that ranges with new keys still fit.
    pub(super) fn distinguish(&mut self, keys: KeyRange, batch: &mut WriteBatch) {
        let is_known = self.subscriptions.contains(&(keys.start.clone(), keys.end.clone()));
        let has_room = self.logged < LOG_LIMITS.0 / 2 && self.logged_bytes < LOG_LIMITS.1 / 2;
        if !is_known && keys != self.covering_range && has_room {
            if self.logged == 0 {
                self.log(self.covering_range.clone(), batch);
            }
            self.log(keys, batch);
        }
    }

    fn has_room(&self) -> bool {
        self.logged < LOG_LIMITS.0 && self.logged_bytes < LOG_LIMITS.1
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        match self.loaded().len() == self.single_keys.len() {
            true => self.single_keys.contains(key),
            false => self.floor_range(key).is_some_and(|range| range.contains(key)),
        }
    }

    /// Adds `keys`. Unless `keeps_holes` is set, which old log entries lack, the whole covering
    /// range is watched.
    pub(super) fn add(&mut self, keys: KeyRange, keeps_holes: bool, batch: &mut WriteBatch) {
        if self.floor_range(&keys.start).is_some_and(|range| range.covers(&keys)) {
            return;
        }
        let before = std::mem::take(&mut self.covering_range);
        self.covering_range = bounding_range(&before, &keys);
        self.insert(keys.clone());
        if keeps_holes && self.has_room() {
            if self.logged == 0 {
                self.log(before, batch);
            }
            self.log(keys, batch);
        } else {
            self.erase(batch);
            *self = Self::new(self.start.clone(), self.covering_range.clone(), self.until_ms, 0);
        }
    }

    /// Deletes the stored log of added ranges.
    pub(super) fn erase(&self, batch: &mut WriteBatch) {
        if self.logged > 0 {
            batch.delete_range(Cf::Journal, self.key(0), self.key(self.logged));
        }
    }

    fn loaded(&self) -> &BTreeMap<Bytes, KeyRange> {
        assert!(!self.ranges.is_empty(), "watched keys were used before they were loaded");
        &self.ranges
    }

    /// Returns the last range that starts at or below `key`.
    fn floor_range(&self, key: &[u8]) -> Option<&KeyRange> {
        let below = (std::ops::Bound::Unbounded, std::ops::Bound::Included(key));
        self.loaded().range::<[u8], _>(below).next_back().map(|(_, range)| range)
    }

    /// Inserts a range, coalescing it with those that it overlaps or touches.
    fn insert(&mut self, mut keys: KeyRange) {
        loop {
            let last = match keys.end.is_empty() {
                true => self.ranges.last_key_value(),
                false => self.ranges.range::<Bytes, _>(..=&keys.end).next_back(),
            };
            let touching = last.filter(|(_, it)| it.end.is_empty() || it.end >= keys.start);
            let Some((start, other)) = touching else { break };
            keys = bounding_range(&keys, other);
            self.single_keys.remove(start);
            self.ranges.remove(&start.clone());
        }
        if keys.end.split_last() == Some((&0, &keys.start)) {
            self.single_keys.insert(keys.start.clone());
        }
        self.ranges.insert(keys.start.clone(), keys);
    }

    fn log(&mut self, KeyRange { start, end }: KeyRange, batch: &mut WriteBatch) {
        self.logged_bytes += start.len() + end.len();
        self.subscriptions.insert((start.clone(), end.clone()));
        let range = kvrpcpb::KeyRange { start_key: start, end_key: end };
        batch.put(Cf::Journal, self.key(self.logged), range.encode_to_vec());
        self.logged += 1;
    }

    fn key(&self, number: u64) -> Vec<u8> {
        super::key(&self.start, RANGE_KEY_TAG, number)
    }
}
