//! Operations on one key.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::{
    checksum::crc64,
    limits::MAX_VALUE_BYTES,
    wire::{
        kvrpcpb::{
            self, Context, RawCasRequest, RawDeleteRequest, RawGetKeyTtlRequest, RawPutRequest,
        },
        raw::IncrementRequest,
        tikvpb::{
            batch_commands_request::request::Cmd as Command,
            batch_commands_response::response::Cmd as Wire,
        },
    },
};

use crate::{
    Client, Error, ReadOptions, Result,
    client::{Inner, check_key, check_pair, unexpected},
    command::StoreResponse,
    once,
};

/// What came of a compare-and-swap.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "nothing may have been written"]
pub enum Swap {
    /// The key had the expected value, and has the new one now.
    Swapped,
    /// It had this instead, and nothing was written.
    Found(Option<Bytes>),
}

/// How long a key has to live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ttl {
    /// Until it is deleted.
    Forever,
    /// Whole seconds, rounded up.
    Left(Duration),
}

impl Client {
    /// The value of `key`, none where there is none. Linearizable.
    ///
    /// # Errors
    /// [`Error::Timeout`], [`Error::Unavailable`], [`Error::InvalidArgument`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>> {
        self.get_with(key, self.inner.reads).await
    }

    /// As [`Self::get`], from the replica that `options` names.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn get_with(
        &self,
        key: impl Into<Bytes>,
        options: ReadOptions,
    ) -> Result<Option<Bytes>> {
        let key = key.into();
        check_key(&key)?;
        let mut attempt = self.inner.read("get", options);
        let make = |context| {
            let key = key.clone();
            Command::RawGet(kvrpcpb::RawGetRequest {
                context: Some(context),
                key,
                cf: String::new(),
            })
        };
        match self.inner.single(&mut attempt, key.clone(), make).await? {
            StoreResponse::Value(value) => Ok(value),
            other => Err(unexpected(&attempt, &other)),
        }
    }

    /// How long `key` has to live, none where it has no value.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn ttl(&self, key: impl Into<Bytes>) -> Result<Option<Ttl>> {
        let key = key.into();
        check_key(&key)?;
        let mut attempt = self.inner.read("ttl", self.inner.reads);
        let make = |context| {
            Command::RawGetKeyTtl(RawGetKeyTtlRequest {
                context: Some(context),
                key: key.clone(),
                cf: String::new(),
            })
        };
        let answer = self.inner.single(&mut attempt, key.clone(), make).await?;
        let Some(Wire::RawGetKeyTtl(found)) = answer.other() else {
            return Err(unexpected(&attempt, &answer));
        };
        Ok((!found.not_found).then_some(match found.ttl {
            0 => Ttl::Forever,
            seconds => Ttl::Left(Duration::from_secs(seconds)),
        }))
    }

    /// Sets `key` to `value`, for good.
    ///
    /// # Errors
    /// [`Error::Undetermined`] (see [`Client`]), else as [`Self::get`]; [`Error::Refused`] where
    /// the store has no room.
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<()> {
        self.inner.put(None, key.into(), value.into(), 0).await
    }

    /// Sets `key` to `value` for so long, rounded up to whole seconds.
    ///
    /// # Errors
    /// As [`Self::put`].
    pub async fn put_with_ttl(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<()> {
        self.inner.put(None, key.into(), value.into(), seconds(ttl)?).await
    }

    /// Removes `key`, whether it was there or not.
    ///
    /// # Errors
    /// As [`Self::put`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<()> {
        self.inner.delete(None, key.into()).await
    }

    /// Sets `key` to `value`, for good, if it has the `expected` value; with `None`, if it has none. Both
    /// values together may be as long as one.
    ///
    /// # Errors
    /// As [`Self::put`].
    pub async fn compare_and_swap(
        &self,
        key: impl Into<Bytes>,
        expected: Option<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Swap> {
        self.inner.swap(None, key.into(), expected, value.into(), 0).await
    }

    /// As [`Self::compare_and_swap`], for so long: takes a lease, or renews one.
    ///
    /// # Errors
    /// As [`Self::put`].
    pub async fn compare_and_swap_with_ttl(
        &self,
        key: impl Into<Bytes>,
        expected: Option<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Swap> {
        self.inner.swap(None, key.into(), expected, value.into(), seconds(ttl)?).await
    }

    /// Adds to the decimal integer that `key` holds, 0 where it has no value, and returns the sum. Its time
    /// to live runs on.
    ///
    /// # Errors
    /// As [`Self::put`]; [`Error::Refused`] where the value or the sum is no `i64`.
    pub async fn increment(&self, key: impl Into<Bytes>, by: i64) -> Result<i64> {
        self.inner.increment(None, key.into(), by).await
    }
}

/// A time to live as the wire has it, where 0 is none.
pub(crate) fn seconds(ttl: Duration) -> Result<u64> {
    match ttl.as_secs().saturating_add(u64::from(ttl.subsec_nanos() > 0)) {
        0 => Err(Error::InvalidArgument(
            "a time to live of zero: give at least a second, or delete the key".to_owned(),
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
             {MAX_VALUE_BYTES}: swap a key that points to the value"
        ))),
    }
}

fn done(answer: &StoreResponse) -> Option<()> {
    matches!(answer, StoreResponse::Done).then_some(())
}

/// `name` is that of an [`Operation`](crate::Operation).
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
            Command::RawPut(RawPutRequest {
                context,
                key: key.clone(),
                value: value.clone(),
                ttl,
                ..Default::default()
            })
        };
        self.write_one("put", name, &key, make, done).await
    }

    pub(crate) async fn delete(&self, name: Option<&str>, key: Bytes) -> Result<()> {
        check_key(&key)?;
        let make = |context| {
            Command::RawDelete(RawDeleteRequest { context, key: key.clone(), ..Default::default() })
        };
        self.write_one("delete", name, &key, make, done).await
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
            Command::RawCas(Box::new(RawCasRequest {
                context,
                key: key.clone(),
                value: value.clone(),
                previous_not_exist: expected.is_none(),
                previous_value: expected.clone().unwrap_or_default(),
                cf: String::new(),
                ttl,
            }))
        };
        let read = |answer: &StoreResponse| match answer.other()? {
            Wire::RawCas(it) if it.succeed => Some(Swap::Swapped),
            Wire::RawCas(it) => {
                Some(Swap::Found((!it.previous_not_exist).then(|| it.previous_value.clone())))
            }
            _ => None,
        };
        self.write_one("compare_and_swap", name, &key, make, read).await
    }

    pub(crate) async fn increment(&self, name: Option<&str>, key: Bytes, by: i64) -> Result<i64> {
        check_key(&key)?;
        let make = |context| Command::Increment(IncrementRequest { context, key: key.clone(), by });
        let read = |answer: &StoreResponse| match answer.other()? {
            Wire::Increment(it) => Some(it.value),
            _ => None,
        };
        self.write_one("increment", name, &key, make, read).await
    }

    async fn write_one<T>(
        &self,
        operation: &'static str,
        name: Option<&str>,
        key: &Bytes,
        make: impl Fn(Option<Context>) -> Command + Sync,
        read: impl FnOnce(&StoreResponse) -> Option<T>,
    ) -> Result<T> {
        let mut attempt = self.write(operation);
        if let Some(name) = name {
            let mut asked = Vec::new();
            make(None).encode(&mut asked);
            attempt.name = Some(Box::new(once::named(name, crc64(&[&asked]))));
        }
        let answer = self.single(&mut attempt, key.clone(), |context| make(Some(context))).await?;
        read(&answer).ok_or_else(|| unexpected(&attempt, &answer))
    }
}
