//! Key ranges in Rust's range syntax, and the coarsening of sets of them.

use std::cmp::Reverse;
use std::ops::{
    Bound, Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive,
};

use quorate_proto::{KeyRange, RangeSet};

/// A key range: `"a".."b"`, `"a"..`, `..=b"z"`, `..`, a pair of [`Bound`]s, [`prefix`] or [`only`].
pub trait IntoKeyRange {
    /// Converts the value to a half-open key range.
    fn into_key_range(self) -> KeyRange;
}

/// Returns the range of all keys that start with `prefix`.
pub fn prefix(prefix: impl AsRef<[u8]>) -> KeyRange {
    KeyRange::with_prefix(prefix.as_ref())
}

/// Returns the range that contains only `key`.
pub fn only(key: impl AsRef<[u8]>) -> KeyRange {
    KeyRange::inclusive(key.as_ref().to_vec(), key.as_ref())
}

/// Closes the gaps between the most similar keys until `set` has at most `max` ranges.
pub(crate) fn close_gaps(set: &mut RangeSet, max: usize) {
    let Some(excess @ 1..) = set.len().checked_sub(max) else { return };
    let gap = |pair: &[KeyRange]| KeyRange::new(pair[0].end.clone(), pair[1].start.clone());
    let mut gaps: Vec<KeyRange> = set.to_vec().windows(2).map(gap).collect();
    gaps.sort_by_cached_key(|gap| Reverse(shared_prefix(&gap.start, &gap.end)));
    set.extend(gaps.into_iter().take(excess));
}

/// Returns the length of the longest common prefix.
pub(crate) fn shared_prefix(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

impl IntoKeyRange for KeyRange {
    fn into_key_range(self) -> KeyRange {
        self
    }
}

impl IntoKeyRange for &KeyRange {
    fn into_key_range(self) -> KeyRange {
        self.clone()
    }
}

impl IntoKeyRange for RangeFull {
    fn into_key_range(self) -> KeyRange {
        KeyRange::default()
    }
}

macro_rules! ranges {
    ($($range:ty),*) => {$(
        impl<K: AsRef<[u8]>> IntoKeyRange for $range {
            fn into_key_range(self) -> KeyRange {
                between::<K>(self.start_bound(), self.end_bound())
            }
        }
    )*};
}

ranges!(
    Range<K>,
    RangeFrom<K>,
    RangeInclusive<K>,
    RangeTo<K>,
    RangeToInclusive<K>,
    (Bound<K>, Bound<K>)
);

fn between<K: AsRef<[u8]>>(start: Bound<&K>, end: Bound<&K>) -> KeyRange {
    if let (Bound::Excluded(start), Bound::Excluded(end)) = (start, end)
        && start.as_ref() == end.as_ref()
    {
        return KeyRange::new(only(start).end, only(end).end);
    }
    let start = match start {
        Bound::Included(key) => only(key).start,
        Bound::Excluded(key) => only(key).end,
        Bound::Unbounded => "".into(),
    };
    let end = match end {
        // `..""` contains no key, but an empty end key would mean unbounded. It gets the end `"\0"`
        // instead, which includes only the empty key.
        Bound::Excluded(key) if !key.as_ref().is_empty() => only(key).start,
        Bound::Excluded(key) | Bound::Included(key) => only(key).end,
        Bound::Unbounded => "".into(),
    };
    KeyRange { start, end }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_match_the_bounds_of_std_ranges() {
        let keys: [&[u8]; 7] = [b"", b"\0", b"a", b"a\0", b"a\xff", b"b", b"\xff"];
        let bounds = keys
            .iter()
            .flat_map(|key| [Bound::Included(*key), Bound::Excluded(*key), Bound::Unbounded]);
        for range in bounds.clone().flat_map(|start| bounds.clone().map(move |end| (start, end))) {
            for key in &keys[1..] {
                let wanted = RangeBounds::<&[u8]>::contains(&range, key);
                assert_eq!(range.into_key_range().contains(key), wanted, "{key:?} in {range:?}");
            }
        }
        for (begin, key) in keys.iter().flat_map(|begin| keys.map(|key| (begin, key))) {
            assert_eq!(prefix(begin).contains(key), key.starts_with(begin), "{key:?} in {begin:?}");
        }
    }
}
