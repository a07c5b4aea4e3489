//! The records of deletions that take several revisions, from which any gateway can finish them.
//!
//! The gateway that does the work *owns* the record, and rewrites it until it is done. Another takes
//! over a record that has stopped changing. Both delete only versions from before the deletion began,
//! so it is safe if they overlap. Records are committed at revisions, because gateways of release
//! 0.1.5 then ignore them.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::{Either, select};
use prost::Message;
use quorate_client::{KeyRange, PageOptions, Snapshot, Timestamp};

use crate::core::{
    context::Context,
    error::{Error, Result},
    layout,
};

/// Interval at which owners rewrite their records, and at which all gateways read them.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// The stored record.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Deletion {
    /// The client keys, as in the request.
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) range_end: Bytes,
    #[prost(uint64, tag = "3")]
    began: u64,
    /// The cluster that issued that timestamp. A backup may bring the record to another.
    #[prost(fixed64, tag = "4")]
    cluster_id: u64,
    #[prost(fixed64, tag = "5")]
    owner: u64,
}

impl Deletion {
    /// Returns the key, the commit timestamp and the content of each of this cluster's records.
    pub(crate) async fn all(
        snapshot: &Snapshot,
        cluster_id: u64,
    ) -> Result<Vec<(Bytes, Timestamp, Self)>> {
        let (mut rest, mut found) = (Some(layout::deletions()), Vec::new());
        while let Some(range) = rest {
            let page = snapshot.scan_versioned(range, PageOptions::default()).await?;
            for (key, row) in page.rows {
                let record = Self::decode(row.value).ok().filter(|it| it.cluster_id == cluster_id);
                found.extend(record.map(|record| (key, row.commit_ts, record)));
            }
            rest = page.rest;
        }
        Ok(found)
    }

    /// Returns true if it deletes this version of a stored key.
    pub(crate) fn covers(&self, key: &[u8], commit_ts: Timestamp) -> bool {
        commit_ts <= self.began()
            && self.range().is_some_and(|it| layout::data_range(&it).contains(key))
    }

    pub(super) fn began(&self) -> Timestamp {
        Timestamp::from_u64(self.began)
    }

    pub(super) fn range(&self) -> Option<KeyRange> {
        layout::span(&self.key, &self.range_end)
    }
}

/// A deletion that this gateway works on.
pub(super) struct Ownership {
    context: Arc<Context>,
    key: Bytes,
    pub(super) record: Deletion,
    /// False while a full disk has kept the record from being stored.
    is_stored: bool,
}

impl Ownership {
    /// Records a new deletion. On a full disk it begins without a record, because it frees space.
    pub(super) async fn begin(
        context: &Arc<Context>,
        key: Bytes,
        range_end: Bytes,
    ) -> Result<Self> {
        let (began, owner) = (context.io().timestamp().await?.as_u64(), context.io().random());
        let record =
            Deletion { key, range_end, began, cluster_id: context.identity.cluster_id, owner };
        let (context, key) = (Arc::clone(context), layout::deletion_key(owner));
        let mut new = Self { context, key, record, is_stored: false };
        match new.replace(owner, true).await {
            Ok(_) | Err(Error::NoSpace) => Ok(new),
            Err(error) => Err(error),
        }
    }

    /// Takes over the record at `key`. Returns `None` if it is gone or has a new owner.
    pub(super) async fn take_over(
        context: &Arc<Context>,
        key: Bytes,
        mut record: Deletion,
    ) -> Result<Option<Self>> {
        let previous = std::mem::replace(&mut record.owner, context.io().random());
        let mut new = Self { context: Arc::clone(context), key, record, is_stored: true };
        Ok(new.replace(previous, true).await?.then_some(new))
    }

    /// Renews the record during `work`, and removes it if that succeeds. Fails if another gateway
    /// has taken over, because the result would lack the keys which that one has deleted.
    pub(super) async fn keep_during<T>(
        mut self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let owner = self.record.owner;
        let lost = || Error::Timeout("another gateway has taken over the deletion".to_owned());
        let renewals = async {
            loop {
                self.context.io().sleep(INTERVAL).await;
                if self.replace(owner, true).await == Ok(false) {
                    return;
                }
            }
        };
        let done = match select(pin!(work), pin!(renewals)).await {
            Either::Left((done, _)) => done?,
            Either::Right(_) => return Err(lost()),
        };
        self.replace(owner, false).await?.then_some(done).ok_or_else(lost)
    }

    /// Stores the record if it `remains`, and otherwise deletes it. Returns false, and does nothing,
    /// if the stored one does not belong to `owner`.
    async fn replace(&mut self, owner: u64, remains: bool) -> Result<bool> {
        let (key, may_be_absent) = (self.key.clone(), !self.is_stored);
        let value = remains.then(|| Bytes::from(self.record.encode_to_vec()));
        let replaced = self.context.transact(move |txn| {
            let (key, value) = (key.clone(), value.clone());
            async move {
                let stored = txn.get(key.clone()).await?.and_then(|it| Deletion::decode(it).ok());
                if !stored.map_or(may_be_absent, |it| it.owner == owner) {
                    return Ok(false);
                }
                match value {
                    Some(value) => txn.put(key, value)?,
                    None => txn.delete(key)?,
                }
                Ok(true)
            }
        });
        let (is_replaced, _) = replaced.await?;
        self.is_stored = true;
        Ok(is_replaced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_record_covers_only_earlier_versions_in_its_range() {
        let record = Deletion::decode(&b"\x0a\x01b\x12\x01d\x18\x07"[..]).unwrap();
        let covered = [(b"a", 7), (b"b", 7), (b"b", 8), (b"d", 1)]
            .map(|(key, at)| record.covers(&layout::data_key(key), Timestamp::from_u64(at)));
        assert_eq!(covered, [false, true, false, false]);
    }
}
