//! Two bounded caches. Neither needs invalidation: a count belongs to an immutable snapshot, and the
//! store checks a guess.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use quorate_client::{Timestamp, Versioned};
use quorate_proto::KeyRange;

use crate::core::record::MAX_HEADER_BYTES;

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

/// The presumed newest version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Guess {
    pub(super) version: Versioned,
    /// True if the record is cut after its header, so that the client's value is unknown.
    pub(super) lacks_value: bool,
}

impl From<Versioned> for Guess {
    fn from(version: Versioned) -> Self {
        Self { version, lacks_value: false }
    }
}

/// Predicts whether a key that [`Guesses`] lacks exists nevertheless.
///
/// A write of such a key first presumes that it is new. If the gateway sends a revision with that
/// attempt, the store need not fetch one, but the revision is wasted if the key exists. So the
/// gateway sends one only after a long run of keys that were new.
#[derive(Default)]
pub(super) struct UnknownKeys {
    /// The length of the current run. Concurrent updates may be lost, which is harmless.
    new_in_a_row: AtomicU32,
}

impl UnknownKeys {
    /// At most one revision in this many is wasted.
    const LONG_RUN: u32 = 100;

    pub(super) fn may_exist(&self) -> bool {
        self.new_in_a_row.load(Relaxed) < Self::LONG_RUN
    }

    pub(super) fn record(&self, has_existed: bool) {
        if has_existed {
            self.new_in_a_row.store(0, Relaxed);
        } else if self.may_exist() {
            self.new_in_a_row.fetch_add(1, Relaxed);
        }
    }
}

/// The versions that this gateway saw last, which are probably still the newest. Most writes depend
/// only on a record's header, so a value is kept only if the key's last requests have used it. When
/// the newer of the two generations is full, the older is dropped. No result depends on their order.
#[derive(Default)]
pub(super) struct Guesses {
    newer: HashMap<Box<[u8]>, CachedVersion>,
    older: HashMap<Box<[u8]>, CachedVersion>,
    newer_bytes: usize,
    capacity: usize,
}

struct CachedVersion {
    record: Box<[u8]>,
    commit_ts: u64,
    lacks_value: bool,
    wants_value: bool,
}

impl CachedVersion {
    fn bytes(&self, key: &[u8]) -> usize {
        2 * size_of::<(Box<[u8]>, Self)>() + key.len() + self.record.len()
    }
}

impl Guesses {
    pub(super) fn new(capacity: usize) -> Self {
        Self { capacity, ..Self::default() }
    }

    pub(super) fn take(&mut self, key: &[u8]) -> Option<Guess> {
        let (_, CachedVersion { record, commit_ts, lacks_value, .. }) = self.remove(key)?;
        let version = Versioned { value: record.into(), commit_ts: Timestamp::from_u64(commit_ts) };
        Some(Guess { version, lacks_value })
    }

    /// Records a change, unless a later version is known.
    pub(super) fn update(&mut self, key: &[u8], record: Option<&[u8]>, commit_ts: Timestamp) {
        // This gateway's own changes are known already.
        if self.newer.get(key).is_some_and(|known| known.commit_ts >= commit_ts.as_u64()) {
            return;
        }
        match (self.remove(key), record) {
            (Some((key, known)), _) if known.commit_ts >= commit_ts.as_u64() => {
                self.add(key, known)
            }
            (_, None) => {}
            (known, Some(record)) => {
                let wants_value = known.as_ref().is_some_and(|(_, it)| it.wants_value);
                let version = self.cached(record, commit_ts, wants_value);
                self.add(known.map_or_else(|| key.into(), |(key, _)| key), version);
            }
        }
    }

    /// Adds a key that is not in the cache.
    pub(super) fn insert(&mut self, key: &[u8], guess: &Guess, wants_value: bool) {
        let mut version = self.cached(&guess.version.value, guess.version.commit_ts, wants_value);
        version.lacks_value |= guess.lacks_value;
        self.add(key.into(), version);
    }

    fn cached(&self, record: &[u8], commit_ts: Timestamp, wants_value: bool) -> CachedVersion {
        let keeps_value = wants_value && record.len() <= self.capacity / 64;
        let kept = if keeps_value { record } else { &record[..record.len().min(MAX_HEADER_BYTES)] };
        let lacks_value = kept.len() < record.len();
        CachedVersion {
            record: kept.into(),
            commit_ts: commit_ts.as_u64(),
            lacks_value,
            wants_value,
        }
    }

    fn add(&mut self, key: Box<[u8]>, version: CachedVersion) {
        let bytes = version.bytes(&key);
        if self.newer_bytes + bytes > self.capacity / 2 {
            (self.older, self.newer_bytes) = (std::mem::take(&mut self.newer), 0);
        }
        self.newer_bytes += bytes;
        self.newer.insert(key, version);
    }

    fn remove(&mut self, key: &[u8]) -> Option<(Box<[u8]>, CachedVersion)> {
        let newer = self.newer.remove_entry(key);
        newer
            .inspect(|(_, it)| self.newer_bytes -= it.bytes(key))
            .or_else(|| self.older.remove_entry(key))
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
    fn unknown_keys_count_as_new_only_after_a_long_run_of_new_ones() {
        let keys = UnknownKeys::default();
        for _ in 0..2 {
            let doubtful = (0..1_000).take_while(|_| keys.may_exist());
            assert_eq!(doubtful.inspect(|_| keys.record(false)).count(), 100);
            keys.record(true);
        }
    }

    fn guess(bytes: usize, commit_ts: u64) -> Guess {
        Versioned { value: vec![7; bytes].into(), commit_ts: Timestamp::from_u64(commit_ts) }.into()
    }

    #[test]
    fn a_value_is_kept_only_if_it_is_short_or_wanted() {
        let cases =
            [(30, false, true), (900, false, false), (900, true, true), (9_000, true, false)];
        for (bytes, wants_value, is_whole) in cases {
            let (mut guesses, next) = (Guesses::new(100_000), guess(bytes, 2));
            guesses.insert(b"k", &guess(500, 1), wants_value);
            guesses.update(b"k", Some(&next.version.value), next.version.commit_ts);
            let cut = Guess { lacks_value: true, ..guess(MAX_HEADER_BYTES, 2) };
            let taken = guesses.take(b"k").expect("a guess");
            assert_eq!((&taken, guesses.newer_bytes), (if is_whole { &next } else { &cut }, 0));
            guesses.insert(b"k", &taken, true);
            assert_eq!(guesses.take(b"k"), Some(taken));
        }
    }

    #[test]
    fn guesses_are_bounded_and_keep_recent_keys() {
        for (wants_value, expected) in [(true, 30..100), (false, 350..750)] {
            let (mut guesses, keys) = (Guesses::new(100_000), 0..2_000_u16);
            keys.clone()
                .for_each(|it| guesses.insert(&it.to_be_bytes(), &guess(1_000, 1), wants_value));
            let kept = Vec::from_iter(keys.filter(|it| guesses.take(&it.to_be_bytes()).is_some()));
            assert!(expected.contains(&kept.len()), "{}", kept.len());
            assert_eq!(usize::from(kept[0]), 2_000 - kept.len());
        }
    }
}
