//! Reads of many transactional keys, with one request for each region.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::BoxFuture;

use super::{Snapshot, Transaction, TxnResult, read_set::Fingerprint};
use crate::base::{error::Result, limits::check_key};

/// Each requested key, with its value unless it is absent.
type Values = Vec<(Bytes, Option<Bytes>)>;

impl Snapshot {
    /// Returns `keys` with their values, in the same order.
    ///
    /// # Errors
    /// As [`Self::get`]. There are no partial results.
    pub fn batch_get(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> BoxFuture<'_, TxnResult<Values>> {
        let keys = checked(keys);
        Box::pin(async move {
            let keys = keys?;
            let stored = self.reader().batch_get(keys.clone()).await?;
            Ok(keys.into_iter().map(|key| with_value(key, &stored)).collect())
        })
    }
}

impl Transaction {
    /// Returns `keys` with their values, in the same order. Each counts as a [`Self::get`].
    ///
    /// # Errors
    /// As [`Self::get`]. There are no partial results.
    pub fn batch_get(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> BoxFuture<'_, TxnResult<Values>> {
        let keys = checked(keys);
        Box::pin(async move {
            let keys = keys?;
            let unwritten: Vec<Bytes> = self.shared.with_pending(|pending| {
                keys.iter().filter(|key| pending.writes.get(key).is_none()).cloned().collect()
            })?;
            let mut stored = BTreeMap::new();
            if !unwritten.is_empty() {
                let read = self.snapshot().batch_get(unwritten.clone()).await;
                stored = self.shared.observe(read)?;
            }
            self.shared.with_pending(|pending| {
                for key in unwritten.iter().filter(|_| self.shared.is_serializable()) {
                    let found = stored.get(key).map(|value| Fingerprint::of_value(value));
                    pending.reads.record_point(key, found);
                }
                let read = |key| match pending.writes.get(&key) {
                    Some(own) => (key, own),
                    None => with_value(key, &stored),
                };
                keys.into_iter().map(read).collect()
            })
        })
    }
}

/// Copies the keys before the future is created, so that it does not depend on the iterator's type.
fn checked(keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Vec<Bytes>> {
    let copy = |key: &[u8]| check_key(key).map(|()| Bytes::copy_from_slice(key));
    keys.into_iter().map(|key| copy(key.as_ref())).collect()
}

fn with_value(key: Bytes, stored: &BTreeMap<Bytes, Bytes>) -> (Bytes, Option<Bytes>) {
    let value = stored.get(&key).cloned();
    (key, value)
}
