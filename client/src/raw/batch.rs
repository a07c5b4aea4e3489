//! Operations on many keys, in any number of regions.
//!
//! A batch is split into [`parts`](crate::dispatch::parts), each one request to one region. Each
//! part is atomic, but **the batch is not**: other clients may see some parts before others.

use std::{collections::HashMap, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::wire::kvrpcpb;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;

use super::single::ttl_to_seconds;
use crate::{
    base::{
        error::{Error, Result},
        limits::{check_key, check_pair},
    },
    dispatch::{
        client::{Client, Inner, KvPair, unexpected_response},
        parts::{BatchSpec, WRITE_ITEMS},
    },
    transport::command::StoreResponse,
};

/// Maximum keys per read request. A part whose response is still too large is halved.
pub(crate) const MAX_READ_KEYS: usize = 256;
/// Maximum items per call.
const MAX_ITEMS: usize = 10_000_000;

impl Client {
    /// Returns the values of `keys`, in the same order. Each read is linearizable, but together
    /// they are not a snapshot.
    ///
    /// # Errors
    /// As for [`Client::get`]. There are no partial results.
    pub async fn batch_get(&self, keys: Vec<Bytes>) -> Result<Vec<(Bytes, Option<Bytes>)>> {
        check_count(keys.len())?;
        for key in &keys {
            check_key(key)?;
        }
        let mut wanted = keys.clone();
        wanted.sort_unstable();
        wanted.dedup();
        let attempt = self.inner.read_retry_state("batch_get", self.inner.read_from);
        let spec = BatchSpec {
            key: |key| key,
            bytes: Bytes::len,
            max_items: MAX_READ_KEYS,
            make_request: |keys: &[Bytes], context| {
                RequestCmd::RawBatchGet(kvrpcpb::RawBatchGetRequest {
                    context: Some(context),
                    keys: keys.to_vec(),
                    cf: String::new(),
                })
            },
        };
        let mut found = HashMap::with_capacity(wanted.len());
        for part in self.inner.run_parts(&attempt, wanted, &spec).await {
            let pairs = match part.result? {
                StoreResponse::Pairs(pairs) => pairs,
                other => return Err(unexpected_response(&attempt, &other)),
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

    /// Writes many pairs. If a key is repeated, its last value wins. The batch is not atomic across
    /// regions, or across the parts (at most 1,024 pairs and 512 KiB) of one region.
    ///
    /// # Errors
    /// As for [`Client::put`], and [`Error::Partial`] if only some parts were applied.
    pub async fn batch_put(&self, pairs: Vec<KvPair>) -> Result<()> {
        self.put_all(pairs, 0).await
    }

    /// Like [`Self::batch_put`], with a TTL that is rounded up to whole seconds.
    ///
    /// # Errors
    /// As [`Self::batch_put`].
    pub async fn batch_put_with_ttl(&self, pairs: Vec<KvPair>, ttl: Duration) -> Result<()> {
        self.put_all(pairs, ttl_to_seconds(ttl)?).await
    }

    fn put_all(&self, pairs: Vec<KvPair>, ttl: u64) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            check_count(pairs.len())?;
            for (key, value) in &pairs {
                check_pair(key, value)?;
            }
            let pairs = last_of_each(pairs, |pair| &pair.0);
            let spec = BatchSpec {
                key: |pair: &KvPair| &pair.0,
                bytes: |pair| pair.0.len() + pair.1.len() + 8,
                max_items: WRITE_ITEMS,
                make_request: |pairs: &[KvPair], context| {
                    let pair = |(key, value): &KvPair| kvrpcpb::KvPair {
                        error: None,
                        key: key.clone(),
                        value: value.clone(),
                        commit_ts: 0,
                    };
                    RequestCmd::RawBatchPut(kvrpcpb::RawBatchPutRequest {
                        context: Some(context),
                        pairs: pairs.iter().map(pair).collect(),
                        cf: String::new(),
                        ttl,
                        for_cas: false,
                        ttls: Vec::new(),
                        expires_ms: Vec::new(),
                    })
                },
            };
            self.inner.write_parts("batch_put", pairs, &spec).await
        })
    }

    /// Deletes many keys; absent keys are ignored. Like [`Self::batch_put`], it is not atomic.
    ///
    /// # Errors
    /// As [`Self::batch_put`].
    pub async fn batch_delete(&self, keys: Vec<Bytes>) -> Result<()> {
        check_count(keys.len())?;
        for key in &keys {
            check_key(key)?;
        }
        let spec = BatchSpec {
            key: |key| key,
            bytes: |key: &Bytes| key.len() + 4,
            max_items: WRITE_ITEMS,
            make_request: |keys: &[Bytes], context| {
                RequestCmd::RawBatchDelete(kvrpcpb::RawBatchDeleteRequest {
                    context: Some(context),
                    keys: keys.to_vec(),
                    cf: String::new(),
                    for_cas: false,
                })
            },
        };
        let keys = last_of_each(keys, |key| key);
        self.inner.write_parts("batch_delete", keys, &spec).await
    }
}

impl Inner {
    pub(crate) async fn write_parts<T: Clone + Sync>(
        &self,
        operation: &'static str,
        items: Vec<T>,
        spec: &BatchSpec<T, impl Fn(&[T], kvrpcpb::Context) -> RequestCmd + Sync>,
    ) -> Result<()> {
        let attempt = self.write_retry_state(operation);
        let total = items.len();
        let parts = self.run_parts(&attempt, items, spec).await;
        let is_single_part = parts.len() == 1;
        let mut done = 0;
        let mut failures = Vec::new();
        for part in parts {
            match part.result {
                Ok(StoreResponse::Done) => done += part.items.len(),
                Ok(other) => failures.push(unexpected_response(&attempt, &other)),
                Err(error) => failures.push(error),
            }
        }
        let most_severe = failures.iter().position(Error::is_undetermined).unwrap_or(0);
        match failures.into_iter().nth(most_severe) {
            None => Ok(()),
            Some(error) if is_single_part || (done == 0 && !error.is_undetermined()) => Err(error),
            Some(error) => Err(Error::Partial { operation, done, total, first: Box::new(error) }),
        }
    }
}

/// Sorts `items` by key and keeps the last item of each key.
pub(crate) fn last_of_each<T>(mut items: Vec<T>, key: fn(&T) -> &Bytes) -> Vec<T> {
    // The sort is stable, so reversing puts the last item of each key first.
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
    fn last_value_of_a_duplicate_key_wins() {
        let pair = |key: &'static str, value: &'static str| (Bytes::from(key), Bytes::from(value));
        let pairs =
            vec![pair("b", "1"), pair("a", "1"), pair("b", "2"), pair("a", "2"), pair("b", "3")];
        let kept = last_of_each(pairs, |pair| &pair.0);
        assert_eq!(kept, vec![pair("a", "2"), pair("b", "3")]);
    }
}
