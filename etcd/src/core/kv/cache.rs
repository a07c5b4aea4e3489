//! Two bounded caches. Neither needs invalidation: a count belongs to an immutable snapshot, and the
//! store checks a guess.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use quorate_client::{Timestamp, Versioned};
use quorate_proto::KeyRange;

/// The sizes of recently counted ranges. Each page of a list reports the number of remaining keys,
/// so counting them anew would take quadratic time.
#[derive(Default)]
pub(super) struct Counts(VecDeque<(Timestamp, KeyRange, u64)>);

impl Counts {
    /// The number of concurrent lists that keep their counts.
    const CAPACITY: usize = 256;
    /// A smaller range is counted as quickly as a difference.
    const MIN_KEYS: u64 = 256;

    /// Removes the smallest entry that extends `range` in one direction. Returns its count, and the
    /// extension, whose keys the caller must subtract. All ranges must have an upper bound.
    pub(super) fn take(&mut self, at: Timestamp, range: &KeyRange) -> Option<(u64, KeyRange)> {
        let usable = self.0.iter().enumerate().filter(|(_, (known_at, known, _))| {
            *known_at == at
                && known.covers(range)
                && (known.start == range.start || known.end == range.end)
        });
        let (index, _) = usable.min_by_key(|(_, (_, _, count))| *count)?;
        let (_, known, count) = self.0.remove(index)?;
        Some(match known.end == range.end {
            true => (count, KeyRange::new(known.start, range.start.clone())),
            false => (count, KeyRange::new(range.end.clone(), known.end)),
        })
    }

    pub(super) fn insert(&mut self, at: Timestamp, range: KeyRange, count: u64) {
        if count >= Self::MIN_KEYS {
            self.0.truncate(Self::CAPACITY - 1);
            self.0.push_front((at, range, count));
        }
    }
}

/// The versions that this gateway saw last, which are probably still the newest. When the newer of
/// its two generations is full, the older is dropped.
#[derive(Default)]
pub(super) struct Guesses {
    newer: BTreeMap<Bytes, Versioned>,
    older: BTreeMap<Bytes, Versioned>,
    newer_bytes: usize,
    capacity: usize,
}

impl Guesses {
    pub(super) fn new(capacity: usize) -> Self {
        Self { capacity, ..Self::default() }
    }

    pub(super) fn take(&mut self, key: &[u8]) -> Option<Versioned> {
        let newer = self.newer.remove(key).inspect(|it| self.newer_bytes -= Self::bytes(key, it));
        newer.or_else(|| self.older.remove(key))
    }

    /// Records a change, unless a later version is known.
    pub(super) fn update(&mut self, key: &[u8], value: Option<&[u8]>, commit_ts: Timestamp) {
        // Most changes are this gateway's own, or replace a recent value of the same size.
        if let Some(known) = self.newer.get_mut(key) {
            if known.commit_ts >= commit_ts {
                return;
            }
            if let Some(value) = value.filter(|it| it.len() <= known.value.len()) {
                self.newer_bytes -= known.value.len() - value.len();
                *known = Versioned { value: Bytes::copy_from_slice(value), commit_ts };
                return;
            }
        }
        let known = self.take(key).filter(|known| known.commit_ts >= commit_ts);
        let copy = |value: &[u8]| Versioned { value: Bytes::copy_from_slice(value), commit_ts };
        if let Some(version) = known.or_else(|| value.map(copy)) {
            self.insert(Bytes::copy_from_slice(key), version);
        }
    }

    /// Adds a key that is not in the cache.
    pub(super) fn insert(&mut self, key: Bytes, version: Versioned) {
        let bytes = Self::bytes(&key, &version);
        if bytes > self.capacity / 64 {
            return;
        }
        if self.newer_bytes + bytes > self.capacity / 2 {
            (self.older, self.newer_bytes) = (std::mem::take(&mut self.newer), 0);
        }
        self.newer_bytes += bytes;
        self.newer.insert(key, version);
    }

    fn bytes(key: &[u8], version: &Versioned) -> usize {
        3 * size_of::<(Bytes, Versioned)>() + key.len() + version.value.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_page_of_a_list_counts_only_the_previous_page() {
        let (mut counts, at) = (Counts::default(), Timestamp::from_u64(1));
        counts.insert(at, KeyRange::new("b", "y"), 9_000);
        counts.insert(at, KeyRange::new("m", "y"), 5_000);
        assert_eq!(counts.take(Timestamp::from_u64(2), &KeyRange::new("n", "y")), None);
        let mut take = |start, end| counts.take(at, &KeyRange::new(start, end));
        assert_eq!(take("a", "y"), None);
        assert_eq!(take("c", "x"), None);
        assert_eq!(take("n", "y"), Some((5_000, KeyRange::new("m", "n"))));
        assert_eq!(take("b", "x"), Some((9_000, KeyRange::new("x", "y"))));
    }

    #[test]
    fn a_late_change_does_not_replace_a_newer_guess() {
        for (deleted_at, is_kept) in [(1, true), (3, false)] {
            let mut guesses = Guesses::new(100_000);
            guesses.update(b"k", Some(b"v".as_slice()), Timestamp::from_u64(2));
            guesses.update(b"k", None, Timestamp::from_u64(deleted_at));
            assert_eq!(guesses.take(b"k").is_some(), is_kept);
        }
    }

    #[test]
    fn a_replaced_guess_is_charged_at_its_new_size() {
        for value in ["a", "bb", "ccc"] {
            let (mut guesses, commit_ts) = (Guesses::new(100_000), Timestamp::from_u64(2));
            guesses.update(b"k", Some(b"vv".as_slice()), Timestamp::from_u64(1));
            guesses.update(b"k", Some(value.as_bytes()), commit_ts);
            assert_eq!(guesses.take(b"k"), Some(Versioned { value: value.into(), commit_ts }));
            assert_eq!(guesses.newer_bytes, 0);
        }
    }

    #[test]
    fn guesses_are_bounded_and_keep_recent_keys() {
        let mut guesses = Guesses::new(100_000);
        let version = Versioned { value: vec![0; 1_000].into(), commit_ts: Timestamp::from_u64(1) };
        (0..=255).for_each(|key| guesses.insert(vec![key].into(), version.clone()));
        let kept: Vec<u8> = (0..=255).filter(|key| guesses.take(&[*key]).is_some()).collect();
        assert!((30..100).contains(&kept.len()) && kept[0] > 155, "{kept:?}");
    }
}
