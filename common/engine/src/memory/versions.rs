//! A multi-version sorted map: one column family of a [`MemoryEngine`].
//!
//! A write adds a version under the number of its batch; a reader at number `n` sees the last
//! version at or below `n`. Without open snapshots, a live key has one version and a deleted key
//! normally has none, so reads and writes cost the same as in a plain map. Opening a snapshot
//! copies nothing.
//!
//! [`MemoryEngine`]: crate::MemoryEngine

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use crate::Direction;

/// A batch number and the value that it wrote; `None` is a deletion.
type ValueVersion = (u64, Option<Bytes>);

/// A key and its value, if any.
pub(super) type Entry = (Bytes, Option<Bytes>);

/// One column family in memory.
#[derive(Default, Debug)]
pub(super) struct Versions {
    /// Per key, versions by ascending number; never empty.
    keys: BTreeMap<Bytes, Vec<ValueVersion>>,
    /// Keys that may have old versions to drop once no snapshot is open.
    stale: Vec<Bytes>,
}

impl Versions {
    /// Returns the value of `key` as of batch `number`.
    pub(super) fn get(&self, key: &[u8], number: u64) -> Option<&Bytes> {
        visible(self.keys.get(key)?, number)
    }

    /// Sets or removes `key` as of batch `number`, and returns the previous value. With
    /// `keep_old_versions`, older versions are retained for open snapshots.
    pub(super) fn set(
        &mut self,
        key: &Bytes,
        value: Option<Bytes>,
        number: u64,
        keep_old_versions: bool,
    ) -> Option<Bytes> {
        let Some(versions) = self.keys.get_mut(key) else {
            if value.is_some() {
                self.keys.insert(key.clone(), vec![(number, value)]);
            }
            return None;
        };
        let last = versions.last_mut().expect("a key has at least one version");
        if last.0 == number {
            // Overwritten within one batch, so no reader can have seen the previous version.
            return std::mem::replace(&mut last.1, value);
        }
        let before = last.1.clone();
        if keep_old_versions {
            versions.push((number, value));
            self.stale.push(key.clone());
        } else if value.is_some() {
            versions.clear();
            versions.push((number, value));
        } else {
            self.keys.remove(key);
        }
        before
    }

    /// Drops old versions. Called when the last snapshot is closed.
    pub(super) fn drop_old_versions(&mut self) {
        for key in std::mem::take(&mut self.stale) {
            let Some(versions) = self.keys.get_mut(&key) else { continue };
            versions.drain(..versions.len() - 1);
            if versions[0].1.is_none() {
                self.keys.remove(&key);
            }
        }
    }

    /// Returns up to `limit` entries within the bounds that are visible as of batch `number`.
    pub(super) fn page(
        &self,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
        direction: Direction,
        number: u64,
        limit: usize,
    ) -> Vec<(Bytes, Bytes)> {
        if is_empty(start, end) {
            return Vec::new();
        }
        let range = self.keys.range::<[u8], _>((start, end));
        let visible_entry = |(key, versions): (&Bytes, &Vec<ValueVersion>)| {
            visible(versions, number).map(|value| (key.clone(), value.clone()))
        };
        match direction {
            Direction::Forward => range.filter_map(visible_entry).take(limit).collect(),
            Direction::Reverse => range.rev().filter_map(visible_entry).take(limit).collect(),
        }
    }

    /// Returns the size in bytes of the latest keys and values within the bounds.
    pub(super) fn bytes(&self, start: Bound<&[u8]>, end: Bound<&[u8]>) -> u64 {
        if is_empty(start, end) {
            return 0;
        }
        let range = self.keys.range::<[u8], _>((start, end));
        let bytes = |(key, versions): (&Bytes, &Vec<ValueVersion>)| {
            visible(versions, u64::MAX).map_or(0, |value| key.len() + value.len())
        };
        range.map(bytes).sum::<usize>() as u64
    }
}

fn visible(versions: &[ValueVersion], number: u64) -> Option<&Bytes> {
    // Search from the end, because the newest version is nearly always the visible one.
    versions.iter().rev().find(|version| version.0 <= number)?.1.as_ref()
}

/// Returns true if the range is empty. `BTreeMap::range` panics on some empty ranges.
fn is_empty(start: Bound<&[u8]>, end: Bound<&[u8]>) -> bool {
    match (start, end) {
        (Bound::Included(start), Bound::Excluded(end))
        | (Bound::Excluded(start), Bound::Excluded(end))
        | (Bound::Excluded(start), Bound::Included(end)) => start >= end,
        (Bound::Included(start), Bound::Included(end)) => start > end,
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
    }
}
