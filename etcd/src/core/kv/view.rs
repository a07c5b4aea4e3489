//! The interface through which requests read, and the views that build on another.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use bytes::Bytes;
use futures::{TryFutureExt, future::BoxFuture};
use quorate_proto::KeyRange;

use crate::{
    core::{
        error::{Error, Result},
        record::Record,
    },
    pb,
};

/// The page size of a scan with a small limit, of whose pairs most may be rejected.
pub(super) const FILTERED_PAGE: usize = 256;

pub(super) type SharedKeys = Arc<dyn Keys>;

/// The client keys at one revision.
pub(super) trait Keys: Send + Sync {
    /// Returns the first pairs of a range that is not empty.
    fn page(&self, range: KeyRange, scan: Scan) -> BoxFuture<'_, Result<Page>>;

    /// Returns the number of keys in a range.
    fn count(&self, range: KeyRange) -> BoxFuture<'_, Result<i64>>;

    /// Returns the same keys, for reads that outlast the request's evaluation.
    fn share(&self) -> SharedKeys;
}

/// Everything that a transaction can depend on.
pub(super) trait View: Keys {
    fn has_lease(&self, lease: i64) -> BoxFuture<'_, Result<bool>>;

    /// Returns the keys for a range that names a revision. A negative one means this view's.
    fn historical<'a>(&'a self, request: &'a pb::RangeRequest)
    -> BoxFuture<'a, Result<SharedKeys>>;
}

#[derive(Clone, Copy)]
pub(super) struct Scan {
    /// The number of pairs that the caller needs. A page may have more or fewer.
    pub(super) limit: usize,
    pub(super) reverse: bool,
    /// If false, a page may omit the values.
    pub(super) with_values: bool,
}

impl Scan {
    pub(super) fn all(with_values: bool) -> Self {
        Self { limit: usize::MAX, reverse: false, with_values }
    }
}

pub(super) struct Page {
    pub(super) pairs: Vec<pb::KeyValue>,
    /// The part of the range that remains to be read.
    pub(super) rest: Option<KeyRange>,
}

/// Returns the memory that a pair takes in a growing vector.
pub(super) fn pair_bytes(pair: &pb::KeyValue) -> usize {
    2 * size_of::<pb::KeyValue>() + pair.key.len() + pair.value.len()
}

/// A transaction's net effect on one key.
#[derive(Clone, Debug)]
pub(super) struct Change {
    /// The key's lease before the transaction, or `None` if the key was absent.
    pub(super) old_lease: Option<i64>,
    /// The new record, or `None` for a deletion.
    pub(super) record: Option<Record>,
}

impl Change {
    /// Returns the old and the new lease if they differ. Zero is no lease.
    pub(super) fn lease_change(&self) -> Option<(i64, i64)> {
        let new = self.record.as_ref().map_or(0, |record| record.lease);
        Some((self.old_lease.unwrap_or(0), new)).filter(|(old, new)| old != new)
    }
}

pub(super) type Changes = BTreeMap<Bytes, Change>;

/// A transaction's writes so far. Their size does not depend on the keys in a deleted range.
#[derive(Clone, Default)]
pub(super) struct Edits {
    /// The keys that were written one by one. They take precedence over `cleared`.
    pub(super) changes: Changes,
    /// The deleted ranges that had keys.
    pub(super) cleared: Vec<KeyRange>,
}

impl Edits {
    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.cleared.is_empty()
    }

    pub(super) fn clear(&mut self, range: KeyRange) {
        let from_start = self.changes.range_mut(range.start.clone()..);
        from_start.take_while(|(key, _)| range.contains(key)).for_each(|(_, it)| it.record = None);
        self.cleared.push(range);
    }

    pub(super) fn is_cleared(&self, key: &[u8]) -> bool {
        self.cleared.iter().any(|range| range.contains(key))
    }

    fn changes_in(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, &Change)> {
        let from_start = (Bound::Included(&range.start), Bound::Unbounded);
        self.changes.range::<Bytes, _>(from_start).take_while(|(key, _)| range.contains(key))
    }

    /// Returns the parts of `range` that were not cleared, in order.
    fn uncleared(&self, mut range: KeyRange) -> Vec<KeyRange> {
        let mut cleared = Vec::from_iter(self.cleared.iter().filter(|it| it.overlaps(&range)));
        cleared.sort_by_key(|it| &it.start);
        let mut parts = Vec::new();
        for gap in cleared {
            if range.start < gap.start {
                parts.push(KeyRange::new(range.start.clone(), gap.start.clone()));
            }
            if gap.end.is_empty() || (!range.end.is_empty() && range.end <= gap.end) {
                return parts;
            }
            range.start = range.start.max(gap.end.clone());
        }
        parts.push(range);
        parts
    }
}

/// `base` with `edits` applied at `revision`.
pub(super) struct Overlay<'a> {
    pub(super) base: &'a dyn Keys,
    pub(super) edits: &'a Edits,
    pub(super) revision: i64,
}

/// An [`Overlay`] that owns its parts.
#[derive(Clone)]
struct SharedOverlay {
    base: SharedKeys,
    edits: Arc<Edits>,
    revision: i64,
}

impl Keys for Overlay<'_> {
    fn page(&self, mut range: KeyRange, scan: Scan) -> BoxFuture<'_, Result<Page>> {
        if self.edits.is_empty() {
            return self.base.page(range, scan);
        }
        Box::pin(async move {
            let Edits { changes, cleared } = self.edits;
            let limit = scan.limit.saturating_add(changes.len());
            let limit = if cleared.is_empty() { limit } else { limit.max(FILTERED_PAGE) };
            let Page { mut pairs, rest } =
                self.base.page(range.clone(), Scan { limit, ..scan }).await?;
            match &rest {
                Some(rest) if !scan.reverse => range.end = rest.start.clone(),
                Some(rest) if !rest.end.is_empty() => range.start = rest.end.clone(),
                Some(_) => return Ok(Page { pairs, rest }),
                None => {}
            }
            let kept = self.edits.uncleared(range.clone());
            pairs.retain(|pair| {
                !changes.contains_key(&pair.key) && kept.iter().any(|it| it.contains(&pair.key))
            });
            pairs.extend(self.edits.changes_in(&range).filter_map(|(key, change)| {
                Some(change.record.clone()?.into_key_value(key.clone(), self.revision))
            }));
            pairs.sort_by(|a, b| if scan.reverse { b.key.cmp(&a.key) } else { a.key.cmp(&b.key) });
            Ok(Page { pairs, rest })
        })
    }

    fn count(&self, range: KeyRange) -> BoxFuture<'_, Result<i64>> {
        Box::pin(async move {
            let mut count = 0;
            for (key, change) in self.edits.changes_in(&range) {
                let is_in_base = change.old_lease.is_some() && !self.edits.is_cleared(key);
                count += i64::from(change.record.is_some()) - i64::from(is_in_base);
            }
            for part in self.edits.uncleared(range) {
                count += self.base.count(part).await?;
            }
            Ok(count)
        })
    }

    fn share(&self) -> SharedKeys {
        let (base, edits) = (self.base.share(), Arc::new(self.edits.clone()));
        Arc::new(SharedOverlay { base, edits, revision: self.revision })
    }
}

impl SharedOverlay {
    fn borrowed(&self) -> Overlay<'_> {
        Overlay { base: &*self.base, edits: &self.edits, revision: self.revision }
    }
}

impl Keys for SharedOverlay {
    fn page(&self, range: KeyRange, scan: Scan) -> BoxFuture<'_, Result<Page>> {
        Box::pin(async move { self.borrowed().page(range, scan).await })
    }

    fn count(&self, range: KeyRange) -> BoxFuture<'_, Result<i64>> {
        Box::pin(async move { self.borrowed().count(range).await })
    }

    fn share(&self) -> SharedKeys {
        Arc::new(self.clone())
    }
}

/// Keys at a revision that the client chose. If GC passes it, it counts as compacted.
#[derive(Clone)]
pub(super) struct Past(pub(super) SharedKeys);

impl Past {
    fn error(error: Error) -> Error {
        if error == Error::overtaken_by_gc() { Error::Compacted } else { error }
    }
}

impl Keys for Past {
    fn page(&self, range: KeyRange, scan: Scan) -> BoxFuture<'_, Result<Page>> {
        Box::pin(self.0.page(range, scan).map_err(Self::error))
    }

    fn count(&self, range: KeyRange) -> BoxFuture<'_, Result<i64>> {
        Box::pin(self.0.count(range).map_err(Self::error))
    }

    fn share(&self) -> SharedKeys {
        Arc::new(self.clone())
    }
}
