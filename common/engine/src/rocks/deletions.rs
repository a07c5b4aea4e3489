//! A bounded record of recent deletions, from which the `idle` module estimates the reclaimable
//! disk space.
//!
//! RocksDB's own statistics count tombstones, not the bytes that a range deletion or the deletion
//! of a large value makes obsolete. Ranges are recorded exactly. Keys are sampled by their hash, at
//! a rate that halves whenever the sample is full.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::{Cf, Op};

/// Maximum number of sampled keys of a family.
const MAX_KEYS: usize = 2_048;
/// Maximum number of disjoint ranges of a family. Further ones are left to RocksDB's own
/// compactions.
const MAX_RANGES: usize = 32_768;

/// A deleted key in the sample.
#[derive(Clone, Copy, Debug)]
pub(super) struct SampledKey {
    /// The sampling level: this key represents `2^level` deleted keys.
    pub(super) level: u32,
    /// Bytes that the engine had written when the key was deleted.
    pub(super) written: u64,
}

/// The deletions of one column family.
#[derive(Debug, Default)]
pub(super) struct FamilyDeletions {
    pub(super) keys: BTreeMap<Vec<u8>, SampledKey>,
    /// Disjoint ranges: the exclusive end for each start.
    pub(super) ranges: BTreeMap<Vec<u8>, Vec<u8>>,
    /// One key in `2^level` is sampled.
    level: u32,
}

impl FamilyDeletions {
    pub(super) fn add_key(&mut self, key: &[u8], sampled: SampledKey) {
        if rank(key) < self.level {
            return;
        }
        let level = sampled.level.max(self.level);
        self.keys.insert(key.to_vec(), SampledKey { level, ..sampled });
        while self.keys.len() > MAX_KEYS {
            self.level += 1;
            self.keys.retain(|key, sampled| {
                sampled.level = sampled.level.max(self.level);
                rank(key) >= self.level
            });
        }
    }

    /// Adds a range, and merges it with overlapping and adjacent ones.
    pub(super) fn add_range(&mut self, start: &[u8], end: &[u8]) {
        if start >= end {
            return;
        }
        let (mut start, mut end) = (start.to_vec(), end.to_vec());
        loop {
            let up_to_end = (Bound::Unbounded, Bound::Included(end.as_slice()));
            let last = self.ranges.range::<[u8], _>(up_to_end).next_back();
            let Some((from, to)) = last.filter(|(_, to)| **to >= start) else { break };
            let (from, to) = (from.clone(), to.clone());
            self.ranges.remove(&from);
            (start, end) = (start.min(from), end.max(to));
        }
        if self.ranges.len() < MAX_RANGES {
            self.ranges.insert(start, end);
        }
    }
}

/// The deletions of all column families.
#[derive(Debug, Default)]
pub(super) struct Deletions {
    /// Indexed by [`Cf::index`].
    pub(super) families: [FamilyDeletions; Cf::ALL.len()],
    /// Whether anything was deleted since the last estimate.
    pub(super) changed: bool,
}

impl Deletions {
    /// Records the deletions among `ops`. The engine has written `written` bytes so far.
    pub(super) fn add(&mut self, ops: &[Op], written: u64) {
        for op in ops {
            match op {
                Op::Put { .. } => continue,
                Op::Delete { cf, key } => {
                    self.families[cf.index()].add_key(key, SampledKey { level: 0, written });
                }
                Op::DeleteRange { cf, start, end } => {
                    self.families[cf.index()].add_range(start, end);
                }
            }
            self.changed = true;
        }
    }
}

/// Returns a key's sampling rank, a hash that is at least `n` for one key in `2^n`.
fn rank(key: &[u8]) -> u32 {
    crc32fast::hash(key).wrapping_mul(0x9e37_79b9).leading_zeros()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_that_touch_are_merged() {
        let mut family = FamilyDeletions::default();
        for [start, end] in [b"ab", b"bc", b"ef", b"hi", b"xy", b"dh", b"zz"] {
            family.add_range(&[*start], &[*end]);
        }
        let ranges: Vec<_> = family.ranges.iter().map(|(start, end)| [start[0], end[0]]).collect();
        assert_eq!(ranges, [*b"ac", *b"di", *b"xy"]);
    }

    #[test]
    fn the_sample_is_bounded_and_estimates_the_key_count() {
        let mut family = FamilyDeletions::default();
        for number in 0..100_000 {
            family.add_key(format!("key{number}").as_bytes(), SampledKey { level: 0, written: 0 });
        }
        assert!(family.keys.len() <= MAX_KEYS);
        let total: u64 = family.keys.values().map(|key| 1 << key.level).sum();
        assert!((90_000..110_000).contains(&total), "{total}");
    }
}
