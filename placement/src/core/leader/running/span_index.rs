//! Finds the regions whose recorded key spans may overlap a range. The spans may overlap each other.
//!
//! A span is indexed by the common prefix of its bounds. If it overlaps a range, that prefix either
//! lies in the range or is a prefix of the range's start.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_proto::{KeyRange, RegionId};

#[derive(Clone, Debug, Default)]
pub(super) struct SpanIndex(BTreeSet<(Bytes, RegionId)>);

impl SpanIndex {
    /// Replaces all spans of a region.
    pub(super) fn replace<'a>(
        &mut self,
        region: RegionId,
        old: impl IntoIterator<Item = &'a KeyRange>,
        new: impl IntoIterator<Item = &'a KeyRange>,
    ) {
        for span in old {
            self.0.remove(&(common_prefix(span), region));
        }
        self.0.extend(new.into_iter().map(|span| (common_prefix(span), region)));
    }

    /// Returns all regions with a span that overlaps `range`, and some nearby ones.
    pub(super) fn near(&self, range: &KeyRange) -> BTreeSet<RegionId> {
        let enclosing = (0..range.start.len()).flat_map(|length| {
            let prefix = range.start.slice(..length);
            self.0.range((prefix.clone(), RegionId(0))..=(prefix, RegionId(u64::MAX)))
        });
        let later = self.0.range((range.start.clone(), RegionId(0))..);
        let inside = later.take_while(|(prefix, _)| range.contains(prefix));
        enclosing.chain(inside).map(|(_, region)| *region).collect()
    }
}

fn common_prefix(KeyRange { start, end }: &KeyRange) -> Bytes {
    start.slice(..start.iter().zip(end.iter()).take_while(|(one, other)| one == other).count())
}
