//! Finds the key ranges that contain a key.
//!
//! Each range is filed under a prefix that all its keys share, and a lookup tries those prefixes of
//! the key whose length is in use. Nearly all watches are on one key or one prefix, so a lookup
//! visits few ranges that do not match.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_proto::KeyRange;

/// Key ranges with unique ids.
#[derive(Default)]
pub(super) struct Intervals<Id> {
    by_prefix_len: BTreeMap<usize, BTreeMap<Bytes, BTreeSet<Id>>>,
}

impl<Id: Copy + Ord> Intervals<Id> {
    pub(super) fn insert(&mut self, range: &KeyRange, id: Id) {
        let prefix = shared_prefix(range);
        self.by_prefix_len.entry(prefix.len()).or_default().entry(prefix).or_default().insert(id);
    }

    pub(super) fn remove(&mut self, range: &KeyRange, id: Id) {
        let prefix = shared_prefix(range);
        let Some(prefixes) = self.by_prefix_len.get_mut(&prefix.len()) else { return };
        if prefixes.get_mut(&prefix).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
            prefixes.remove(&prefix);
        }
        if prefixes.is_empty() {
            self.by_prefix_len.remove(&prefix.len());
        }
    }

    /// Returns the ids of all ranges that contain `key`, and possibly of some others.
    pub(super) fn candidates(&self, key: &[u8]) -> impl Iterator<Item = Id> {
        let lengths = self.by_prefix_len.range(..=key.len());
        lengths.filter_map(|(len, prefixes)| prefixes.get(&key[..*len])).flatten().copied()
    }
}

fn shared_prefix(range: &KeyRange) -> Bytes {
    if KeyRange::with_prefix(&range.start).covers(range) {
        return range.start.clone();
    }
    let common = range.start.iter().zip(&range.end).take_while(|(start, end)| start == end);
    range.start.slice(..common.count())
}
