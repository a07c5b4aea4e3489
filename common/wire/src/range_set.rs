//! A set of keys, stored as sorted, disjoint ranges.

use prost::bytes::Bytes;
use quorate_proto::KeyRange;

/// The union of some key ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeSet(Vec<KeyRange>);

impl RangeSet {
    /// Returns the ranges in key order. None is empty, and there is a gap between any two.
    pub fn ranges(&self) -> &[KeyRange] {
        &self.0
    }

    /// Returns the ranges that contain `key` or follow it.
    pub fn ranges_from(&self, key: &[u8]) -> &[KeyRange] {
        &self.0[self.0.partition_point(|range| !range.end.is_empty() && range.end <= key)..]
    }

    /// Returns true if a range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.ranges_from(key).first().is_some_and(|range| range.contains(key))
    }

    /// Returns true if any key of `keys` is in the set.
    pub fn overlaps(&self, keys: &KeyRange) -> bool {
        self.ranges_from(&keys.start).first().is_some_and(|range| range.overlaps(keys))
    }

    /// Returns the keys of this set that are not in `other`.
    pub fn without(&self, other: &Self) -> Self {
        self.0.iter().flat_map(|range| range.holes(other.ranges_from(&range.start))).collect()
    }

    /// Returns the start and the end of each range.
    pub fn to_bounds(&self) -> Vec<Bytes> {
        self.0.iter().flat_map(|range| [range.start.clone(), range.end.clone()]).collect()
    }

    /// Reverses [`Self::to_bounds`].
    pub fn from_bounds(bounds: &[Bytes]) -> Self {
        bounds.chunks_exact(2).map(|it| KeyRange::new(it[0].clone(), it[1].clone())).collect()
    }
}

impl Extend<KeyRange> for RangeSet {
    fn extend<I: IntoIterator<Item = KeyRange>>(&mut self, ranges: I) {
        self.0.extend(ranges.into_iter().filter(|range| range.contains(&range.start)));
        self.0.sort_by(|a, b| a.start.cmp(&b.start));
        self.0.dedup_by(|next, kept| {
            let touches = kept.end.is_empty() || next.start <= kept.end;
            if touches && !kept.covers(next) {
                kept.end = next.end.clone();
            }
            touches
        });
        self.0.shrink_to_fit();
    }
}

impl FromIterator<KeyRange> for RangeSet {
    fn from_iter<I: IntoIterator<Item = KeyRange>>(ranges: I) -> Self {
        let mut set = Self::default();
        set.extend(ranges);
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_contains_exactly_the_keys_of_its_ranges() {
        let keys = ["", "a", "b", "c", "d"];
        let all = keys.map(|start| keys.map(|end| KeyRange::new(start, end))).concat();
        for number in 0..25 * 25 * 25 {
            let ranges = [1, 25, 25 * 25].map(|digit| all[number / digit % 25].clone());
            let set = RangeSet::from_iter(ranges.clone());
            assert!(set.ranges().is_sorted_by(|a, b| !a.end.is_empty() && a.end < b.start));
            assert_eq!(RangeSet::from_bounds(&set.to_bounds()), set);
            let rest = set.without(&RangeSet::from_iter([ranges[0].clone()]));
            for key in keys.map(str::as_bytes) {
                assert_eq!(rest.contains(key), set.contains(key) && !ranges[0].contains(key));
                assert_eq!(set.overlaps(&KeyRange::inclusive(key, key)), set.contains(key));
                assert_eq!(set.contains(key), ranges.iter().any(|range| range.contains(key)));
            }
        }
    }
}
