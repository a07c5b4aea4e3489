//! Inspection of MVCC versions and locks, for troubleshooting.

use std::collections::btree_map::{BTreeMap, Entry};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::Tso;
use quorate_proto::wire::kvrpcpb::{
    CheckTxnStatusRequest, GetRequest, IsolationLevel, LockInfo, Op, ScanLockRequest, ScanRequest,
    TxnContext,
};

use super::{TxnError, TxnResult, call::RegionResponse, error::from_key_error, lock::is_expired};
use crate::{
    base::{
        bytes::IntoBytes,
        error::Error,
        limits::{check_key, check_range},
    },
    dispatch::client::Client,
    placement::Timestamp,
    raw::scan::{key_after, lower_end},
};

/// Maximum locks per scan request.
const PAGE: usize = 1_024;

/// One MVCC version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyVersion {
    /// The commit timestamp.
    pub committed: Timestamp,
    /// The value.
    pub value: Bytes,
}

/// A transaction's lock on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TxnLock {
    /// The locked key.
    pub key: Bytes,
    /// The lock type: `put`, `delete`, `lock`, or `update` for a pessimistic lock.
    pub kind: &'static str,
    /// The start timestamp, which identifies the transaction.
    pub start: Timestamp,
    /// The transaction's primary key.
    pub primary: Bytes,
    /// The lock's TTL, measured from the start timestamp.
    pub life: Duration,
    /// True if the TTL has expired, so the next client that needs the key resolves the transaction.
    pub expired: bool,
}

impl Client {
    /// Returns up to `limit` retained versions of a transactional key, newest first. Versions older
    /// than a deletion are not returned: each read is just below the commit timestamp that the
    /// previous read returned, and a read that finds a deletion returns no timestamp.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn key_versions<K>(
        &self,
        key: impl IntoBytes<K>,
        limit: usize,
    ) -> TxnResult<Vec<KeyVersion>> {
        self.key_versions_before(key.into_owned_bytes(), None, limit).await
    }

    /// Like [`Client::key_versions`], but continues after the version that was committed at `newer`.
    /// This is not a stable API.
    #[doc(hidden)]
    pub async fn key_versions_before(
        &self,
        key: Bytes,
        newer: Option<Timestamp>,
        limit: usize,
    ) -> TxnResult<Vec<KeyVersion>> {
        check_key(&key)?;
        let mut attempt = self.inner.txn_retry_state("key_versions");
        let mut found = Vec::new();
        let mut at = match newer.map(|newer| Tso(newer.as_u64())) {
            Some(newer) if newer.is_zero() => return Ok(found),
            Some(newer) => newer.prev(),
            None => Tso::MAX,
        };
        while found.len() < limit {
            // Read committed ignores locks, which `txn_locks` shows instead.
            let isolation_level = IsolationLevel::Rc.into();
            let context = Some(TxnContext { isolation_level, ..TxnContext::default() });
            let request =
                GetRequest { context, key: key.clone(), version: at.0, need_commit_ts: false };
            let response = self.inner.call_one(&mut attempt, &key, request).await?;
            match response.error {
                // Older versions have been garbage-collected.
                Some(error) if at != Tso::MAX && !error.abort.is_empty() => break,
                Some(error) => return Err(from_key_error("key_versions", *error)),
                None if response.not_found => break,
                None => {}
            }
            let committed = Tso(response.commit_ts);
            found.push(KeyVersion {
                committed: Timestamp::from_u64(committed.0),
                value: response.value,
            });
            // Without a commit timestamp in the response, the previous version cannot be requested.
            if committed.is_zero() || committed > at {
                break;
            }
            at = committed.prev();
        }
        Ok(found)
    }

    /// Returns the first committed transactional key in `[start, end)`. Unlike a snapshot's scan,
    /// this waits for no lock and requests no timestamp. This is not a stable API.
    #[doc(hidden)]
    pub async fn first_txn_key(&self, mut start: Bytes, end: Bytes) -> TxnResult<Option<Bytes>> {
        check_range(&start, &end)?;
        let mut attempt = self.inner.txn_retry_state("scan");
        let isolation_level = IsolationLevel::Rc.into();
        loop {
            let make = |region_end: &Bytes| ScanRequest {
                context: Some(TxnContext { isolation_level, ..TxnContext::default() }),
                start_key: start.clone(),
                end_key: lower_end(&end, region_end),
                key_only: true,
                limit: 1,
                version: Tso::MAX.0,
                ..ScanRequest::default()
            };
            let (response, region_end) = match self.inner.call(&mut attempt, &start, make).await? {
                RegionResponse::Response(response, region_end) => (response, region_end),
                RegionResponse::TooLarge(reason) => {
                    return Err(Error::Refused { operation: "scan", reason }.into());
                }
            };
            if let Some(error) = response.error {
                return Err(from_key_error("scan", error));
            }
            if let Some(pair) = response.pairs.into_iter().next() {
                return Ok(Some(pair.key));
            }
            start = lower_end(&end, &region_end);
            if start == end {
                return Ok(None);
            }
        }
    }

    /// Returns the first `limit` locks in `[start, end)` in key order, without resolving them. An
    /// empty `end` is unbounded.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn txn_locks<S, E>(
        &self,
        start: impl IntoBytes<S>,
        end: impl IntoBytes<E>,
        limit: usize,
    ) -> TxnResult<Vec<TxnLock>> {
        let (start, end) = (start.into_owned_bytes(), end.into_owned_bytes());
        check_range(&start, &end)?;
        let now = self.inner.io.timestamp().await?;
        let mut locks = self.scan_locks(start, end, limit).await?;
        // Heartbeats extend only the primary lock, so secondaries take their TTL from it.
        let mut primary_ttls = BTreeMap::new();
        for lock in locks.iter_mut().filter(|lock| lock.key != lock.primary_lock) {
            if let Entry::Vacant(entry) = primary_ttls.entry(lock.lock_version) {
                entry.insert(self.primary_ttl(lock).await?);
            }
            lock.lock_ttl = lock.lock_ttl.max(primary_ttls[&lock.lock_version]);
        }
        Ok(locks.into_iter().map(|lock| to_txn_lock(lock, now)).collect())
    }

    /// Returns the TTL of the primary lock of `lock`'s transaction, or 0 if there is none.
    async fn primary_ttl(&self, lock: &LockInfo) -> TxnResult<u64> {
        let (key, lock_ts) = (&lock.primary_lock, lock.lock_version);
        match self.scan_locks(key.clone(), key_after(key), 1).await {
            Err(TxnError::Failed(error)) if error.is_permission_denied() => {}
            found => {
                let own = found?.into_iter().find(|it| it.lock_version == lock_ts);
                return Ok(own.map_or(0, |it| it.lock_ttl));
            }
        }
        // A reader of other keys may still check the status. Without a current timestamp and a
        // caller's timestamp, the check neither expires the lock nor pushes it.
        let request = CheckTxnStatusRequest {
            primary_key: key.clone(),
            lock_ts,
            resolving_pessimistic_lock: true,
            verify_is_primary: true,
            ..CheckTxnStatusRequest::default()
        };
        let mut attempt = self.inner.txn_retry_state("txn_locks");
        Ok(self.inner.call_one(&mut attempt, key, request).await?.lock_ttl)
    }

    pub(crate) async fn scan_locks(
        &self,
        mut cursor: Bytes,
        end: Bytes,
        limit: usize,
    ) -> TxnResult<Vec<LockInfo>> {
        let mut attempt = self.inner.txn_retry_state("txn_locks");
        let (mut found, mut max_page) = (Vec::new(), PAGE);
        while found.len() < limit {
            let page = (limit - found.len()).min(max_page);
            let make = |region_end: &Bytes| ScanLockRequest {
                max_version: Tso::MAX.0,
                start_key: cursor.clone(),
                end_key: lower_end(&end, region_end),
                limit: page as u32,
                ..ScanLockRequest::default()
            };
            let reply = self.inner.call(&mut attempt, &cursor, make).await?;
            let (response, region_end) = match reply {
                RegionResponse::Response(response, region_end) => (response, region_end),
                RegionResponse::TooLarge(_) if page > 1 => {
                    max_page = page / 2;
                    continue;
                }
                RegionResponse::TooLarge(reason) => {
                    return Err(Error::Refused { operation: "txn_locks", reason }.into());
                }
            };
            if let Some(error) = response.error {
                return Err(from_key_error("txn_locks", error));
            }
            let next = match response.locks.last() {
                Some(last) if response.locks.len() >= page => key_after(&last.key),
                Some(_) | None => lower_end(&end, &region_end),
            };
            found.extend(response.locks);
            if next.is_empty() || (!end.is_empty() && next >= end) {
                break;
            }
            cursor = next;
        }
        Ok(found)
    }
}

fn to_txn_lock(lock: LockInfo, now: Tso) -> TxnLock {
    let kind = match lock.lock_type() {
        Op::Put | Op::Insert => "put",
        Op::Del => "delete",
        Op::PessimisticLock => "update",
        Op::Lock | Op::Rollback | Op::CheckNotExists => "lock",
    };
    TxnLock {
        kind,
        start: Timestamp::from_u64(lock.lock_version),
        life: Duration::from_millis(lock.lock_ttl),
        expired: is_expired(&lock, now),
        key: lock.key,
        primary: lock.primary_lock,
    }
}
