//! The interface through which requests read, and a view that adds a transaction's own writes.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::KeyRange;

use crate::{
    core::{error::Result, limits::Reservation, record::Record},
    pb,
};

/// The client keys at one revision.
pub(super) trait Keys: Sync {
    /// Returns the first pairs of a range that is not empty.
    fn page(&self, range: KeyRange, scan: Scan) -> BoxFuture<'_, Result<Page>>;

    /// Returns the number of keys in a range.
    fn count(&self, range: KeyRange) -> BoxFuture<'_, Result<i64>>;
}

/// Everything that a transaction can depend on.
pub(super) trait View: Keys {
    fn has_lease(&self, lease: i64) -> BoxFuture<'_, Result<bool>>;

    /// Serves a range that names a revision. A negative revision is only checked.
    fn historical<'a>(
        &'a self,
        request: &'a pb::RangeRequest,
        memory: &'a mut Reservation,
    ) -> BoxFuture<'a, Result<pb::RangeResponse>>;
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

/// `base` with `changes` applied at `revision`.
pub(super) struct Overlay<'a> {
    pub(super) base: &'a dyn Keys,
    pub(super) changes: &'a Changes,
    pub(super) revision: i64,
}

impl Overlay<'_> {
    fn changes_in(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, &Change)> {
        let from_start = (Bound::Included(&range.start), Bound::Unbounded);
        self.changes.range::<Bytes, _>(from_start).take_while(|(key, _)| range.contains(key))
    }
}

impl Keys for Overlay<'_> {
    fn page(&self, mut range: KeyRange, scan: Scan) -> BoxFuture<'_, Result<Page>> {
        if self.changes.is_empty() {
            return self.base.page(range, scan);
        }
        Box::pin(async move {
            let limit = scan.limit.saturating_add(self.changes.len());
            let Page { mut pairs, rest } =
                self.base.page(range.clone(), Scan { limit, ..scan }).await?;
            match &rest {
                Some(rest) if !scan.reverse => range.end = rest.start.clone(),
                Some(rest) if !rest.end.is_empty() => range.start = rest.end.clone(),
                Some(_) => return Ok(Page { pairs, rest }),
                None => {}
            }
            pairs.retain(|pair| !self.changes.contains_key(&pair.key));
            pairs.extend(self.changes_in(&range).filter_map(|(key, change)| {
                Some(change.record.clone()?.into_key_value(key.clone(), self.revision))
            }));
            pairs.sort_by(|a, b| if scan.reverse { b.key.cmp(&a.key) } else { a.key.cmp(&b.key) });
            Ok(Page { pairs, rest })
        })
    }

    fn count(&self, range: KeyRange) -> BoxFuture<'_, Result<i64>> {
        let added =
            |it: &Change| i64::from(it.record.is_some()) - i64::from(it.old_lease.is_some());
        let added: i64 = self.changes_in(&range).map(|(_, change)| added(change)).sum();
        Box::pin(async move { Ok(self.base.count(range).await? + added) })
    }
}
