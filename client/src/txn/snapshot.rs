//! Reads of transactional keys at a chosen timestamp, outside any transaction.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use futures::TryStreamExt as _;
use quorate_proto::{KeyRange, Tso};

use super::{TxnResult, read::TxnSnapshot, resolve::ResolvedLocks};
use crate::{
    base::{bytes::IntoBytes, limits::check_key},
    dispatch::client::{Client, KvPair},
    placement::Timestamp,
};

/// A read-only view of the transactional keys at one timestamp, created by [`Client::snapshot`].
/// Cheap to clone.
#[derive(Clone)]
pub struct Snapshot {
    client: Client,
    at: Timestamp,
    resolved_locks: Arc<ResolvedLocks>,
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot").field("at", &self.at).finish_non_exhaustive()
    }
}

impl Client {
    /// Returns a view of everything that was committed at or before `at`, which must not be later
    /// than the current [timestamp](crate::PlacementClient::timestamp). Reads fail once the
    /// [safe point](crate::PlacementClient::safe_point) has passed `at`.
    pub fn snapshot(&self, at: Timestamp) -> Snapshot {
        Snapshot { client: self.clone(), at, resolved_locks: Arc::default() }
    }
}

impl Snapshot {
    /// Returns the read timestamp.
    pub fn timestamp(&self) -> Timestamp {
        self.at
    }

    /// Returns the value of `key`, or `None` if it is absent.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn get<K>(&self, key: impl IntoBytes<K>) -> TxnResult<Option<Bytes>> {
        let key = key.into_owned_bytes();
        check_key(&key)?;
        self.reader().get(&key).await
    }

    /// Returns the first `limit` pairs of `[start, end)` in key order. An empty `end` is unbounded.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn scan<S, E>(
        &self,
        start: impl IntoBytes<S>,
        end: impl IntoBytes<E>,
        limit: usize,
    ) -> TxnResult<Vec<KvPair>> {
        let range = KeyRange { start: start.into_owned_bytes(), end: end.into_owned_bytes() };
        self.range(range).limit(limit).try_collect().await
    }

    /// Like [`Self::scan`], but returns the last `limit` pairs in descending key order.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn reverse_scan<S, E>(
        &self,
        start: impl IntoBytes<S>,
        end: impl IntoBytes<E>,
        limit: usize,
    ) -> TxnResult<Vec<KvPair>> {
        let range = KeyRange { start: start.into_owned_bytes(), end: end.into_owned_bytes() };
        self.range(range).rev().limit(limit).try_collect().await
    }

    pub(super) fn reader(&self) -> TxnSnapshot<'_> {
        let Self { client, at, resolved_locks } = self;
        TxnSnapshot { client, read_ts: Tso(at.as_u64()), resolved_locks }
    }
}
