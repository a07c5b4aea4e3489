//! The raw key-value API as a trait, so that application tests need no cluster.

pub(crate) mod fake;

use std::{
    future::{Ready, ready},
    time::Duration,
};

use bytes::Bytes;
use futures::Stream;
use quorate_proto::checksum::Checksum;

use crate::{
    base::{
        error::{Error, Result},
        range::IntoKeyRange,
    },
    dispatch::client::{Client, KvPair},
    raw::{
        scan::Scan,
        single::{Swap, Ttl},
    },
    watch::{Revision, WatchEvent, Watcher},
};

/// The raw key-value API of [`Client`] and [`Fake`](crate::Fake). Clones access the same data.
pub trait RawKv: Clone + Send + Sync + 'static {
    /// The stream that [`Self::watch`] returns.
    type Watcher: WatchStream;

    /// See [`Client::get`].
    fn get(
        &self,
        key: impl Into<Bytes> + Send,
    ) -> impl Future<Output = Result<Option<Bytes>>> + Send;

    /// See [`Client::put`].
    fn put(
        &self,
        key: impl Into<Bytes> + Send,
        value: impl Into<Bytes> + Send,
    ) -> impl Future<Output = Result<()>> + Send;

    /// See [`Client::put_with_ttl`].
    fn put_with_ttl(
        &self,
        key: impl Into<Bytes> + Send,
        value: impl Into<Bytes> + Send,
        ttl: Duration,
    ) -> impl Future<Output = Result<()>> + Send;

    /// See [`Client::ttl`].
    fn ttl(&self, key: impl Into<Bytes> + Send)
    -> impl Future<Output = Result<Option<Ttl>>> + Send;

    /// See [`Client::delete`].
    fn delete(&self, key: impl Into<Bytes> + Send) -> impl Future<Output = Result<()>> + Send;

    /// See [`Client::compare_and_swap`].
    fn compare_and_swap(
        &self,
        key: impl Into<Bytes> + Send,
        expected: Option<Bytes>,
        value: impl Into<Bytes> + Send,
    ) -> impl Future<Output = Result<Swap>> + Send;

    /// See [`Client::compare_and_swap_with_ttl`].
    fn compare_and_swap_with_ttl(
        &self,
        key: impl Into<Bytes> + Send,
        expected: Option<Bytes>,
        value: impl Into<Bytes> + Send,
        ttl: Duration,
    ) -> impl Future<Output = Result<Swap>> + Send;

    /// See [`Client::compare_and_delete`]. Unless it is implemented, it fails with
    /// [`Error::Refused`], because the other methods cannot do this atomically.
    fn compare_and_delete(
        &self,
        key: impl Into<Bytes> + Send,
        expected: impl Into<Bytes> + Send,
    ) -> impl Future<Output = Result<Swap>> + Send {
        drop((key, expected));
        unsupported("compare_and_delete")
    }

    /// See [`Client::increment`].
    fn increment(
        &self,
        key: impl Into<Bytes> + Send,
        by: i64,
    ) -> impl Future<Output = Result<i64>> + Send;

    /// See [`Client::increment_with_ttl`]. Unless it is implemented, it fails with
    /// [`Error::Refused`].
    fn increment_with_ttl(
        &self,
        key: impl Into<Bytes> + Send,
        by: i64,
        ttl: Duration,
    ) -> impl Future<Output = Result<i64>> + Send {
        drop((key, by, ttl));
        let reason = "this implementation of RawKv does not support a TTL".to_owned();
        ready(Err(Error::Refused { operation: "increment", reason }))
    }

    /// See [`Client::batch_get`].
    fn batch_get(
        &self,
        keys: Vec<Bytes>,
    ) -> impl Future<Output = Result<Vec<(Bytes, Option<Bytes>)>>> + Send;

    /// See [`Client::batch_put`].
    fn batch_put(&self, pairs: Vec<KvPair>) -> impl Future<Output = Result<()>> + Send;

    /// See [`Client::batch_put_with_ttl`].
    fn batch_put_with_ttl(
        &self,
        pairs: Vec<KvPair>,
        ttl: Duration,
    ) -> impl Future<Output = Result<()>> + Send;

    /// See [`Client::batch_delete`].
    fn batch_delete(&self, keys: Vec<Bytes>) -> impl Future<Output = Result<()>> + Send;

    /// See [`Client::delete_range`].
    fn delete_range(
        &self,
        start: impl Into<Bytes> + Send,
        end: impl Into<Bytes> + Send,
    ) -> impl Future<Output = Result<()>> + Send;

    /// See [`Client::delete_from`]. Unless it is implemented, it fails with [`Error::Refused`].
    fn delete_from(
        &self,
        start: impl Into<Bytes> + Send,
    ) -> impl Future<Output = Result<()>> + Send {
        drop(start);
        unsupported("delete_from")
    }

    /// See [`Client::delete_before`]. Unless it is implemented, it fails with [`Error::Refused`].
    fn delete_before(
        &self,
        end: impl Into<Bytes> + Send,
    ) -> impl Future<Output = Result<()>> + Send {
        drop(end);
        unsupported("delete_before")
    }

    /// See [`Client::delete_all`]. Unless it is implemented, it fails with [`Error::Refused`].
    fn delete_all(&self) -> impl Future<Output = Result<()>> + Send {
        unsupported("delete_all")
    }

    /// See [`Client::checksum`].
    fn checksum(
        &self,
        range: impl IntoKeyRange + Send,
    ) -> impl Future<Output = Result<Checksum>> + Send;

    /// See [`Client::watch`].
    fn watch(
        &self,
        range: impl IntoKeyRange + Send,
    ) -> impl Future<Output = Result<Self::Watcher>> + Send;

    /// See [`Client::resume_watch`].
    fn resume_watch(&self, revision: &Revision) -> Self::Watcher;

    /// See [`Client::range`].
    fn range(&self, range: impl IntoKeyRange) -> Scan;
}

fn unsupported<T>(operation: &'static str) -> Ready<Result<T>> {
    let reason = "this implementation of RawKv does not support it".to_owned();
    ready(Err(Error::Refused { operation, reason }))
}

/// A stream of changes from a [`RawKv`].
pub trait WatchStream: Stream<Item = Result<WatchEvent>> + Send + Unpin + 'static {
    /// See [`Watcher::revision`].
    fn revision(&self) -> Revision;
}

impl WatchStream for Watcher {
    fn revision(&self) -> Revision {
        Watcher::revision(self)
    }
}

impl RawKv for Client {
    type Watcher = Watcher;

    async fn get(&self, key: impl Into<Bytes> + Send) -> Result<Option<Bytes>> {
        Client::get(self, key).await
    }

    async fn put(
        &self,
        key: impl Into<Bytes> + Send,
        value: impl Into<Bytes> + Send,
    ) -> Result<()> {
        Client::put(self, key, value).await
    }

    async fn put_with_ttl(
        &self,
        key: impl Into<Bytes> + Send,
        value: impl Into<Bytes> + Send,
        ttl: Duration,
    ) -> Result<()> {
        Client::put_with_ttl(self, key, value, ttl).await
    }

    async fn ttl(&self, key: impl Into<Bytes> + Send) -> Result<Option<Ttl>> {
        Client::ttl(self, key).await
    }

    async fn delete(&self, key: impl Into<Bytes> + Send) -> Result<()> {
        Client::delete(self, key).await
    }

    async fn compare_and_swap(
        &self,
        key: impl Into<Bytes> + Send,
        expected: Option<Bytes>,
        value: impl Into<Bytes> + Send,
    ) -> Result<Swap> {
        Client::compare_and_swap(self, key, expected, value).await
    }

    async fn compare_and_swap_with_ttl(
        &self,
        key: impl Into<Bytes> + Send,
        expected: Option<Bytes>,
        value: impl Into<Bytes> + Send,
        ttl: Duration,
    ) -> Result<Swap> {
        Client::compare_and_swap_with_ttl(self, key, expected, value, ttl).await
    }

    async fn compare_and_delete(
        &self,
        key: impl Into<Bytes> + Send,
        expected: impl Into<Bytes> + Send,
    ) -> Result<Swap> {
        Client::compare_and_delete(self, key, expected).await
    }

    async fn increment(&self, key: impl Into<Bytes> + Send, by: i64) -> Result<i64> {
        Client::increment(self, key, by).await
    }

    async fn increment_with_ttl(
        &self,
        key: impl Into<Bytes> + Send,
        by: i64,
        ttl: Duration,
    ) -> Result<i64> {
        Client::increment_with_ttl(self, key, by, ttl).await
    }

    async fn batch_get(&self, keys: Vec<Bytes>) -> Result<Vec<(Bytes, Option<Bytes>)>> {
        Client::batch_get(self, keys).await
    }

    async fn batch_put(&self, pairs: Vec<KvPair>) -> Result<()> {
        Client::batch_put(self, pairs).await
    }

    async fn batch_put_with_ttl(&self, pairs: Vec<KvPair>, ttl: Duration) -> Result<()> {
        Client::batch_put_with_ttl(self, pairs, ttl).await
    }

    async fn batch_delete(&self, keys: Vec<Bytes>) -> Result<()> {
        Client::batch_delete(self, keys).await
    }

    async fn delete_range(
        &self,
        start: impl Into<Bytes> + Send,
        end: impl Into<Bytes> + Send,
    ) -> Result<()> {
        Client::delete_range(self, start, end).await
    }

    async fn delete_from(&self, start: impl Into<Bytes> + Send) -> Result<()> {
        Client::delete_from(self, start).await
    }

    async fn delete_before(&self, end: impl Into<Bytes> + Send) -> Result<()> {
        Client::delete_before(self, end).await
    }

    async fn delete_all(&self) -> Result<()> {
        Client::delete_all(self).await
    }

    async fn checksum(&self, range: impl IntoKeyRange + Send) -> Result<Checksum> {
        Client::checksum(self, range).await
    }

    async fn watch(&self, range: impl IntoKeyRange + Send) -> Result<Self::Watcher> {
        Client::watch(self, range).await
    }

    fn resume_watch(&self, revision: &Revision) -> Watcher {
        Client::resume_watch(self, revision)
    }

    fn range(&self, range: impl IntoKeyRange) -> Scan {
        Client::range(self, range)
    }
}
