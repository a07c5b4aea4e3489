//! Operations on many keys, in any number of regions.
//!
//! They run in parts ([`parts`](crate::parts)). **Not atomic**: each part is, the whole is not, and
//! other clients may see some parts before others.

use std::{collections::HashMap, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::wire::{kvrpcpb, tikvpb::batch_commands_request::request::Cmd as Command};

use crate::{
    Client, Error, KvPair, ReadOptions, Result,
    client::{Inner, check_key, check_pair, unexpected},
    command::StoreResponse,
    parts::{PartShape, WRITE_ITEMS},
    single::seconds,
};

/// Most keys of one part that reads. Where the answer is still too large, the part is halved.
const READ_ITEMS: usize = 256;
/// Most items of one call.
const MAX_ITEMS: usize = 10_000_000;

impl Client {
    /// The values of many keys, in the order of `keys`. Each is linearizable, all together are no
    /// snapshot.
    ///
    /// # Errors
    /// As [`Client::get`]; all or nothing.
    pub async fn batch_get(&self, keys: Vec<Bytes>) -> Result<Vec<(Bytes, Option<Bytes>)>> {
        self.batch_get_with(keys, self.inner.reads).await
    }

    /// As [`Self::batch_get`], from the replicas that `options` names.
    ///
    /// # Errors
    /// As [`Self::batch_get`].
    pub async fn batch_get_with(
        &self,
        keys: Vec<Bytes>,
        options: ReadOptions,
    ) -> Result<Vec<(Bytes, Option<Bytes>)>> {
        check_count(keys.len())?;
        for key in &keys {
            check_key(key)?;
        }
        let mut wanted = keys.clone();
        wanted.sort_unstable();
        wanted.dedup();
        let attempt = self.inner.read("batch_get", options);
        let shape = PartShape {
            key: |key| key,
            bytes: Bytes::len,
            most_items: READ_ITEMS,
            make: |keys: &[Bytes], context| {
                Command::RawBatchGet(kvrpcpb::RawBatchGetRequest {
                    context: Some(context),
                    keys: keys.to_vec(),
                    cf: String::new(),
                })
            },
        };
        let mut found = HashMap::with_capacity(wanted.len());
        for part in self.inner.run_parts(&attempt, wanted, &shape).await {
            let pairs = match part.result? {
                StoreResponse::Pairs(pairs) => pairs,
                other => return Err(unexpected(&attempt, &other)),
            };
            for pair in pairs {
                if let Some(error) = pair.error {
                    let operation = attempt.operation;
                    return Err(Error::Refused { operation, reason: error.abort });
                }
                found.insert(pair.key, pair.value);
            }
        }
        Ok(keys
            .into_iter()
            .map(|key| {
                let value = found.get(&key).cloned();
                (key, value)
            })
            .collect())
    }

    /// Sets many pairs; of pairs with one key the last counts. Not atomic across regions, nor
    /// across the parts (of at most 1,024 pairs and 512 KiB) that one region's pairs are cut into.
    ///
    /// # Errors
    /// As [`Client::put`], and [`Error::Partial`] where some parts were applied and others not.
    pub async fn batch_put(&self, pairs: Vec<KvPair>) -> Result<()> {
        self.put_all(pairs, 0).await
    }

    /// As [`Self::batch_put`], for so long, rounded up to whole seconds.
    ///
    /// # Errors
    /// As [`Self::batch_put`].
    pub async fn batch_put_with_ttl(&self, pairs: Vec<KvPair>, ttl: Duration) -> Result<()> {
        self.put_all(pairs, seconds(ttl)?).await
    }

    fn put_all(&self, pairs: Vec<KvPair>, ttl: u64) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            check_count(pairs.len())?;
            for (key, value) in &pairs {
                check_pair(key, value)?;
            }
            let pairs = last_of_each(pairs, |pair| &pair.0);
            let shape = PartShape {
                key: |pair: &KvPair| &pair.0,
                bytes: |pair| pair.0.len() + pair.1.len() + 8,
                most_items: WRITE_ITEMS,
                make: |pairs: &[KvPair], context| {
                    let pair = |(key, value): &KvPair| kvrpcpb::KvPair {
                        error: None,
                        key: key.clone(),
                        value: value.clone(),
                    };
                    Command::RawBatchPut(kvrpcpb::RawBatchPutRequest {
                        context: Some(context),
                        pairs: pairs.iter().map(pair).collect(),
                        cf: String::new(),
                        ttl,
                        for_cas: false,
                        ttls: Vec::new(),
                    })
                },
            };
            self.inner.write_parts("batch_put", pairs, &shape).await
        })
    }

    /// Removes many keys, whether they were there or not. Not atomic, as [`Self::batch_put`].
    ///
    /// # Errors
    /// As [`Self::batch_put`].
    pub async fn batch_delete(&self, keys: Vec<Bytes>) -> Result<()> {
        check_count(keys.len())?;
        for key in &keys {
            check_key(key)?;
        }
        let shape = PartShape {
            key: |key| key,
            bytes: |key: &Bytes| key.len() + 4,
            most_items: WRITE_ITEMS,
            make: |keys: &[Bytes], context| {
                Command::RawBatchDelete(kvrpcpb::RawBatchDeleteRequest {
                    context: Some(context),
                    keys: keys.to_vec(),
                    cf: String::new(),
                    for_cas: false,
                })
            },
        };
        let keys = last_of_each(keys, |key| key);
        self.inner.write_parts("batch_delete", keys, &shape).await
    }
}

impl Inner {
    pub(crate) async fn write_parts<T: Clone + Sync>(
        &self,
        operation: &'static str,
        items: Vec<T>,
        shape: &PartShape<T, impl Fn(&[T], kvrpcpb::Context) -> Command + Sync>,
    ) -> Result<()> {
        let attempt = self.write(operation);
        let total = items.len();
        let parts = self.run_parts(&attempt, items, shape).await;
        let only = parts.len() == 1;
        let mut done = 0;
        let mut failures = Vec::new();
        for part in parts {
            match part.result {
                Ok(StoreResponse::Done) => done += part.items.len(),
                Ok(other) => failures.push(unexpected(&attempt, &other)),
                Err(error) => failures.push(error),
            }
        }
        let gravest = failures.iter().position(Error::is_undetermined).unwrap_or(0);
        match failures.into_iter().nth(gravest) {
            None => Ok(()),
            Some(error) if only || (done == 0 && !error.is_undetermined()) => Err(error),
            Some(error) => Err(Error::Partial { operation, done, total, first: Box::new(error) }),
        }
    }
}

/// Sorted by key; of equal keys the last.
pub(crate) fn last_of_each<T>(mut items: Vec<T>, key: fn(&T) -> &Bytes) -> Vec<T> {
    // Stable, so that equal keys keep their order; then the last of each comes first.
    items.sort_by(|a, b| key(a).cmp(key(b)));
    items.reverse();
    items.dedup_by(|later, kept| key(later) == key(kept));
    items.reverse();
    items
}

pub(crate) fn check_count(count: usize) -> Result<()> {
    if count > MAX_ITEMS {
        return Err(Error::InvalidArgument(format!(
            "{count} items in one batch, the limit is {MAX_ITEMS}; use several batches"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_equal_keys_the_last_counts() {
        let pair = |key: &'static str, value: &'static str| (Bytes::from(key), Bytes::from(value));
        let pairs =
            vec![pair("b", "1"), pair("a", "1"), pair("b", "2"), pair("a", "2"), pair("b", "3")];
        let kept = last_of_each(pairs, |pair| &pair.0);
        assert_eq!(kept, vec![pair("a", "2"), pair("b", "3")]);
    }
}
