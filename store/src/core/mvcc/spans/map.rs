//! The disjoint spans of one kind in a region.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::KeyRange;

use super::{SEEK_RECORDS, Span};
use crate::core::mvcc::key::VERSIONS_END;

/// Memory of a span besides its bounds: its share of a tree node, and its allocations' overhead.
const SPAN_OVERHEAD: usize = 256;

/// A span, and the version of the cache from which on it holds.
pub(super) type VersionedSpan = (Span, u64);

/// Spans by their start.
#[derive(Debug, Default)]
pub(super) struct SpanMap {
    spans: BTreeMap<Bytes, VersionedSpan>,
    bytes: usize,
}

impl SpanMap {
    /// Returns the memory in use.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the first span in scan order that overlaps `range`.
    pub(super) fn first(&self, range: &KeyRange, reverse: bool) -> Option<&VersionedSpan> {
        let found = if reverse {
            let end = if range.end.is_empty() { Unbounded } else { Excluded(&range.end[..]) };
            self.spans.range::<[u8], _>((Unbounded, end)).next_back().map(|(_, span)| span)
        } else {
            self.containing(&range.start).or_else(|| {
                let after = (Excluded(&range.start[..]), Unbounded);
                self.spans.range::<[u8], _>(after).next().map(|(_, span)| span)
            })
        };
        found.filter(|(span, _)| span.range.overlaps(range))
    }

    /// Adds a span in place of those that it overlaps, unless one of them covers it.
    pub(super) fn replace(&mut self, span: Span, version: u64) {
        while let Some((old, _)) = self.first(&span.range, false) {
            if old.range.covers(&span.range) {
                return;
            }
            self.remove(&old.range.start.clone());
        }
        self.insert(span, version);
    }

    /// Removes an encoded key from its span. If `may_divide`, the parts on both sides of the key
    /// remain for as long as they save more than their seeks cost.
    pub(super) fn exclude(&mut self, key: &[u8], may_divide: bool) {
        let start = self.containing(key).map(|(span, _)| span.range.start.clone());
        let Some((span, version)) = start.and_then(|start| self.remove(&start)) else { return };
        let has_room = |whole: &Arc<usize>| Arc::strong_count(whole) < **whole / SEEK_RECORDS;
        if !(may_divide && span.whole.as_ref().is_some_and(has_room)) {
            return;
        }
        let below = KeyRange::new(Bytes::new(), key.to_vec());
        let above = KeyRange::new([key, &VERSIONS_END].concat(), Bytes::new());
        for range in [below, above].iter().filter_map(|side| span.range.intersection(side)) {
            self.insert(Span { range, size: span.size / 2, ..span.clone() }, version);
        }
    }

    fn containing(&self, key: &[u8]) -> Option<&VersionedSpan> {
        let (_, found) = self.spans.range::<[u8], _>((Unbounded, Included(key))).next_back()?;
        found.0.range.contains(key).then_some(found)
    }

    fn insert(&mut self, span: Span, version: u64) {
        self.bytes += span_bytes(&span);
        self.spans.insert(span.range.start.clone(), (span, version));
    }

    fn remove(&mut self, start: &[u8]) -> Option<VersionedSpan> {
        self.spans.remove(start).inspect(|(span, _)| self.bytes -= span_bytes(span))
    }
}

/// Returns the memory that a span takes.
pub(super) fn span_bytes(span: &Span) -> usize {
    SPAN_OVERHEAD + span.range.start.len() + span.range.end.len()
}
