//! Operations on one key.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::limits::MAX_VALUE_BYTES;
use quorate_proto::tikv_checksum::crc64;
use quorate_proto::wire::kvrpcpb::{
    self, Context, RawCasRequest, RawDeleteRequest, RawGetKeyTtlRequest, RawPutRequest,
};
use quorate_proto::wire::raw::IncrementRequest;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use crate::{
    base::{
        bytes::IntoBytes,
        error::{Error, Result},
        limits::{check_key, check_pair},
    },
    dispatch::{
        client::{Client, Inner, unexpected_response},
        execute::RetryState,
    },
    idempotency,
    transport::command::StoreResponse,
};

/// The result of a compare-and-swap or a compare-and-delete.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the comparison may have failed"]
pub enum Swap {
    /// The key had the expected value, and now has the new one or is deleted.
    Swapped,
    /// The comparison failed, and nothing was written. Holds the current value.
    Found(Option<Bytes>),
}

/// The remaining time to live (TTL) of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ttl {
    /// The key does not expire.
    Forever,
    /// The key expires after this time, rounded up to whole seconds.
    Left(Duration),
}

impl Client {
    /// Returns the value of `key`, or `None` if it is absent. Linearizable.
    ///
    /// # Errors
    /// [`Error::Timeout`], [`Error::Unavailable`], [`Error::InvalidArgument`].
    pub async fn get<K>(&self, key: impl IntoBytes<K>) -> Result<Option<Bytes>> {
        let key = key.into_owned_bytes();
        check_key(&key)?;
        let mut attempt = self.inner.read_retry_state("get", self.inner.read_from);
        let make = |context| {
            let key = key.clone();
            RequestCmd::RawGet(kvrpcpb::RawGetRequest {
                context: Some(context),
                key,
                cf: String::new(),
            })
        };
        match self.inner.send_single_key(&mut attempt, key.clone(), make).await? {
            StoreResponse::Value(value) => Ok(value),
            other => Err(unexpected_response(&attempt, &other)),
        }
    }

    /// Returns the remaining TTL of `key`, or `None` if it is absent.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn ttl<K>(&self, key: impl IntoBytes<K>) -> Result<Option<Ttl>> {
        let key = key.into_owned_bytes();
        check_key(&key)?;
        let mut attempt = self.inner.read_retry_state("ttl", self.inner.read_from);
        let make = |context| {
            RequestCmd::RawGetKeyTtl(RawGetKeyTtlRequest {
                context: Some(context),
                key: key.clone(),
                cf: String::new(),
            })
        };
        let response = self.inner.send_single_key(&mut attempt, key.clone(), make).await?;
        let Some(ResponseCmd::RawGetKeyTtl(found)) = response.other() else {
            return Err(unexpected_response(&attempt, &response));
        };
        Ok((!found.not_found).then_some(match found.ttl {
            0 => Ttl::Forever,
            seconds => Ttl::Left(Duration::from_secs(seconds)),
        }))
    }

    /// Sets `key` to `value`, without expiry.
    ///
    /// # Errors
    /// As [`Self::get`], and also [`Error::Undetermined`] (see [`Client`]) and [`Error::Refused`]
    /// if the store's disk is full.
    pub async fn put<K, V>(&self, key: impl IntoBytes<K>, value: impl IntoBytes<V>) -> Result<()> {
        self.inner.put(None, key.into_owned_bytes(), value.into_owned_bytes(), 0).await
    }

    /// Sets `key` to `value` with a TTL, which is rounded up to whole seconds.
    ///
    /// # Errors
    /// As [`Self::put`].
    pub async fn put_with_ttl<K, V>(
        &self,
        key: impl IntoBytes<K>,
        value: impl IntoBytes<V>,
        ttl: Duration,
    ) -> Result<()> {
        self.inner
            .put(None, key.into_owned_bytes(), value.into_owned_bytes(), ttl_to_seconds(ttl)?)
            .await
    }

    /// Deletes `key`. Deleting an absent key succeeds.
    ///
    /// # Errors
    /// As [`Self::put`].
    pub async fn delete<K>(&self, key: impl IntoBytes<K>) -> Result<()> {
        self.inner.delete(None, key.into_owned_bytes()).await
    }

    /// Sets `key` to `value`, without expiry, if its current value is `expected`. `None` expects
    /// the key to be absent. The value size limit applies to both values combined.
    ///
    /// # Errors
    /// As [`Self::put`].
    pub async fn compare_and_swap<K, V>(
        &self,
        key: impl IntoBytes<K>,
        expected: Option<Bytes>,
        value: impl IntoBytes<V>,
    ) -> Result<Swap> {
        self.inner.swap(None, key.into_owned_bytes(), expected, value.into_owned_bytes(), 0).await
    }

    /// Like [`Self::compare_and_swap`], with a TTL. Use it to acquire or renew a lease.
    ///
    /// # Errors
    /// As [`Self::put`].
    pub async fn compare_and_swap_with_ttl<K, V>(
        &self,
        key: impl IntoBytes<K>,
        expected: Option<Bytes>,
        value: impl IntoBytes<V>,
        ttl: Duration,
    ) -> Result<Swap> {
        self.inner
            .swap(
                None,
                key.into_owned_bytes(),
                expected,
                value.into_owned_bytes(),
                ttl_to_seconds(ttl)?,
            )
            .await
    }

    /// Deletes `key` if its current value is `expected`. Use it to release a lease, which may have
    /// expired and have another holder.
    ///
    /// # Errors
    /// As [`Self::put`].
    pub async fn compare_and_delete<K, V>(
        &self,
        key: impl IntoBytes<K>,
        expected: impl IntoBytes<V>,
    ) -> Result<Swap> {
        self.inner.delete_if(None, key.into_owned_bytes(), expected.into_owned_bytes()).await
    }

    /// Adds `by` to the decimal integer stored at `key` and returns the sum. An absent key counts
    /// as 0. The key's expiry is unchanged.
    ///
    /// # Errors
    /// As [`Self::put`], and [`Error::Refused`] if the value or the sum is not an `i64`.
    pub async fn increment<K>(&self, key: impl IntoBytes<K>, by: i64) -> Result<i64> {
        self.inner.increment(None, key.into_owned_bytes(), by, 0).await
    }

    /// Like [`Self::increment`], but a key that this call creates expires after `ttl`, rounded up
    /// to whole seconds. An existing key keeps its expiry, or its lack of one. So a counter covers a
    /// fixed window, as a rate limiter needs.
    ///
    /// # Errors
    /// As [`Self::increment`], and [`Error::InvalidArgument`] if `ttl` is zero.
    pub async fn increment_with_ttl<K>(
        &self,
        key: impl IntoBytes<K>,
        by: i64,
        ttl: Duration,
    ) -> Result<i64> {
        self.inner.increment(None, key.into_owned_bytes(), by, ttl_to_seconds(ttl)?).await
    }
}

/// Rounds a TTL up to whole seconds. Rejects zero, which the protocol uses for no expiry.
pub(crate) fn ttl_to_seconds(ttl: Duration) -> Result<u64> {
    match ttl.as_secs().saturating_add(u64::from(ttl.subsec_nanos() > 0)) {
        0 => Err(Error::InvalidArgument(
            "the time to live is zero; use at least one second, or delete the key".to_owned(),
        )),
        seconds => Ok(seconds),
    }
}

pub(crate) fn check_swap(key: &[u8], expected: Option<&Bytes>, value: &[u8]) -> Result<()> {
    check_pair(key, value)?;
    match expected.map_or(0, Bytes::len) + value.len() {
        ..=MAX_VALUE_BYTES => Ok(()),
        bytes => Err(Error::InvalidArgument(format!(
            "the expected and the new value have {bytes} bytes together, over the limit of \
             {MAX_VALUE_BYTES}; store the value under another key and swap a reference to it"
        ))),
    }
}

fn parse_done(response: &StoreResponse) -> Option<()> {
    matches!(response, StoreResponse::Done).then_some(())
}

fn parse_swap(response: &StoreResponse) -> Option<Swap> {
    match response.other()? {
        ResponseCmd::RawCas(it) if it.succeed => Some(Swap::Swapped),
        ResponseCmd::RawCas(it) => {
            Some(Swap::Found((!it.previous_not_exist).then(|| it.previous_value.clone())))
        }
        _ => None,
    }
}

/// Single-key writes. `name` is the idempotency key of an [`Operation`](crate::Operation), if any.
impl Inner {
    pub(crate) async fn put(
        &self,
        name: Option<&str>,
        key: Bytes,
        value: Bytes,
        ttl: u64,
    ) -> Result<()> {
        check_pair(&key, &value)?;
        let make = |context| {
            RequestCmd::RawPut(RawPutRequest {
                context,
                key: key.clone(),
                value: value.clone(),
                ttl,
                ..Default::default()
            })
        };
        self.write_one(self.write_retry_state("put"), name, &key, make, parse_done).await
    }

    pub(crate) async fn delete(&self, name: Option<&str>, key: Bytes) -> Result<()> {
        check_key(&key)?;
        let make = |context| {
            RequestCmd::RawDelete(RawDeleteRequest {
                context,
                key: key.clone(),
                ..Default::default()
            })
        };
        self.write_one(self.write_retry_state("delete"), name, &key, make, parse_done).await
    }

    pub(crate) async fn swap(
        &self,
        name: Option<&str>,
        key: Bytes,
        expected: Option<Bytes>,
        value: Bytes,
        ttl: u64,
    ) -> Result<Swap> {
        check_swap(&key, expected.as_ref(), &value)?;
        let make = |context| {
            RequestCmd::RawCas(Box::new(RawCasRequest {
                context,
                key: key.clone(),
                value: value.clone(),
                previous_not_exist: expected.is_none(),
                previous_value: expected.clone().unwrap_or_default(),
                cf: String::new(),
                ttl,
                delete: false,
            }))
        };
        self.write_one(self.write_retry_state("compare_and_swap"), name, &key, make, parse_swap)
            .await
    }

    pub(crate) async fn delete_if(
        &self,
        name: Option<&str>,
        key: Bytes,
        expected: Bytes,
    ) -> Result<Swap> {
        check_pair(&key, &expected)?;
        let make = |context| {
            RequestCmd::RawCas(Box::new(RawCasRequest {
                context,
                key: key.clone(),
                previous_value: expected.clone(),
                delete: true,
                ..Default::default()
            }))
        };
        self.write_one(self.write_retry_state("compare_and_delete"), name, &key, make, parse_swap)
            .await
    }

    pub(crate) async fn increment(
        &self,
        name: Option<&str>,
        key: Bytes,
        by: i64,
        ttl: u64,
    ) -> Result<i64> {
        check_key(&key)?;
        let make = |context| {
            let request = IncrementRequest { context, key: key.clone(), by, ttl };
            if ttl == 0 {
                RequestCmd::Increment(request)
            } else {
                RequestCmd::ExpiringIncrement(request)
            }
        };
        let parse = |response: &StoreResponse| match response.other()? {
            ResponseCmd::Increment(it) => Some(it.value),
            _ => None,
        };
        self.write_one(self.write_retry_state("increment"), name, &key, make, parse).await
    }

    async fn write_one<T>(
        &self,
        mut attempt: RetryState,
        name: Option<&str>,
        key: &Bytes,
        make: impl Fn(Option<Context>) -> RequestCmd + Sync,
        parse: impl FnOnce(&StoreResponse) -> Option<T>,
    ) -> Result<T> {
        if let Some(name) = name {
            let mut encoded = Vec::new();
            make(None).encode(&mut encoded);
            attempt.named_operation_id =
                Some(Box::new(idempotency::named(name, crc64(&[&encoded]))));
        }
        let response =
            self.send_single_key(&mut attempt, key.clone(), |context| make(Some(context))).await?;
        parse(&response).ok_or_else(|| unexpected_response(&attempt, &response))
    }
}
