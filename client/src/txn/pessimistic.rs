//! Pessimistic locks, which a transaction takes before its commit
//! ([`Transaction::get_for_update`](super::Transaction::get_for_update)).
//!
//! Each lock is taken at the start timestamp, so a key written since then causes a conflict
//! immediately instead of at commit. However, a transaction that has read nothing yet can move its
//! start timestamp forward. A transaction that waits for its first lock therefore sees the previous
//! holder's write instead of failing.
//!
//! Heartbeats keep the locks alive. [`TxnShared::keep_alive`] sends them until the commit starts
//! sending its own.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Instant,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::Tso;
use quorate_proto::wire::kvrpcpb::{
    KeyError, LockInfo, Mutation, Op, PessimisticLockRequest, PessimisticLockResponse, TxnContext,
};

use super::{
    RESERVED_TIMESTAMPS, TxnError, TxnResult, TxnShared,
    call::RegionResponse,
    commit_driver::{heartbeat, lock_ttl_ms, renewal_interval},
    error::from_key_error,
    lock::TxnOutcome,
    lock_set::LockSet,
    resolve::LockResolver,
};
use crate::{base::error::Error, dispatch::execute::RetryState};

const OPERATION: &str = "get_for_update";
/// Maximum keys in one lock request.
const MAX_KEYS: usize = 64;
/// Conflicts on its first lock after which a transaction gives way to a retry that can reserve the
/// key. A key that is written in every round trip can be locked only with a reservation.
const MAX_ADVANCES: u32 = 100;

/// The start of a transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct TxnStart {
    pub(super) start: Tso,
    /// For a retry, the start of the first attempt.
    pub(super) first_start: Option<Tso>,
    /// The start by the local clock, or slightly earlier. Lock TTLs are measured from it.
    pub(super) instant: Instant,
    /// True once the transaction has read something, after which its start timestamp cannot change.
    pub(super) is_fixed: bool,
    /// True if a conflict is followed by another attempt, and repeated ones by a reservation.
    pub(super) has_retry: bool,
}

impl TxnStart {
    /// Returns the context of a request that writes or locks keys.
    pub(super) fn context(&self) -> Option<TxnContext> {
        self.first_start
            .map(|first| TxnContext { first_start_ts: first.0, ..TxnContext::default() })
    }
}

impl TxnShared {
    /// Locks keys in key order, and returns the committed values of those that have one.
    pub(super) fn lock_pessimistic<'a>(
        self: &'a Arc<Self>,
        mut keys: Vec<Bytes>,
    ) -> BoxFuture<'a, TxnResult<BTreeMap<Bytes, Bytes>>> {
        keys.sort_unstable();
        keys.dedup();
        let shared = Arc::clone(self);
        let lock = Box::pin(async move {
            // Serialize lock requests, because the first may still move the start timestamp.
            let _guard = shared.lock_requests.lock().await;
            let (mut rest, mut found) = (&keys[..], BTreeMap::new());
            while !rest.is_empty() {
                let (count, response) =
                    shared.lock_prefix(&rest[..rest.len().min(MAX_KEYS)]).await?;
                let results = response.values.into_iter().zip(response.not_founds);
                for (key, (value, not_found)) in rest.iter().zip(results) {
                    found.extend((!not_found).then(|| (key.clone(), value)));
                }
                rest = &rest[count..];
            }
            TxnResult::Ok(found)
        });
        Box::pin(async move { self.client.inner.io.detach(lock).await? })
    }

    /// Locks as many of the sorted `keys` as one request can. Returns their number and the response.
    async fn lock_prefix(
        self: &Arc<Self>,
        mut keys: &[Bytes],
    ) -> TxnResult<(usize, PessimisticLockResponse)> {
        let client = &self.client;
        let mut attempt = client.inner.txn_retry_state(OPERATION);
        let mut advances = 0;
        // An earlier request without a response may have named another primary. A store replaces
        // the lock that it left only for a later `for_update_ts`, which takes a second request.
        let mut must_replace = self
            .with_pending(|pending| keys.iter().any(|key| pending.locks.in_doubt.contains(key)))?;
        let mut replaces = false;
        loop {
            let (mut response, sent) = self.request_locks(&mut attempt, keys, replaces).await?;
            match response.errors.pop() {
                None if must_replace && !replaces => (keys, replaces) = (sent, true),
                None => return Ok((sent.len(), response)),
                Some(KeyError { locked: Some(lock), .. }) => {
                    client.resolve_locks(&mut attempt, vec![lock], LockResolver::Writer).await?;
                }
                // The values may be too large for one response.
                Some(error) if !error.abort.is_empty() && sent.len() > 1 => {
                    keys = &sent[..sent.len() / 2];
                }
                Some(error) => {
                    let error = from_key_error(OPERATION, error);
                    let is_conflict = matches!(error, TxnError::Conflict { .. });
                    advances += 1;
                    let may_advance = advances <= MAX_ADVANCES || !self.txn_start.lock().has_retry;
                    if !(is_conflict && may_advance && self.advance_start().await?) {
                        return Err(error);
                    }
                    must_replace = false;
                }
            }
        }
    }

    /// Requests those of `keys` that lie in the region of the first, and records the result. Returns
    /// the response and those keys.
    async fn request_locks<'k>(
        self: &Arc<Self>,
        attempt: &mut RetryState,
        keys: &'k [Bytes],
        replaces: bool,
    ) -> TxnResult<(PessimisticLockResponse, &'k [Bytes])> {
        let (inner, txn_start) = (&self.client.inner, *self.txn_start.lock());
        let (primary, new_in_doubt) = self.with_pending(|pending| {
            (pending.locks.primary.clone(), pending.locks.on_request(keys))
        })?;
        let (start, op, deadline) = (txn_start.start, Op::PessimisticLock.into(), attempt.deadline);
        let lock = |key: &Bytes| Mutation { op, key: key.clone(), ..Mutation::default() };
        let request = |region_end: &Bytes| {
            // The store must report the holder before the request times out.
            let time_left = deadline.saturating_duration_since(inner.io.now());
            let max_wait = time_left.min(inner.options.read_attempt) / 2;
            PessimisticLockRequest {
                context: txn_start.context(),
                mutations: keys_before(keys, region_end).iter().map(lock).collect(),
                primary_lock: primary.as_ref().unwrap_or(&keys[0]).clone(),
                is_first_lock: primary.is_none(),
                start_version: start.0,
                lock_ttl: lock_ttl_ms(&self.client, txn_start.instant),
                // The transaction has reserved `start + 1`.
                for_update_ts: if replaces { start.next().0 } else { start.0 },
                // Zero would select the store's default.
                wait_timeout: (max_wait.as_millis() as i64).max(1),
                return_values: true,
                // With zero, readers cannot push the commit, which would void a validation.
                min_commit_ts: if self.is_serializable() { 0 } else { start.next().0 },
                ..PessimisticLockRequest::default()
            }
        };
        let result = inner.call(attempt, &keys[0], request).await.and_then(|result| match result {
            RegionResponse::Response(response, end) => Ok((response, keys_before(keys, &end))),
            RegionResponse::TooLarge(reason) => {
                Err(Error::Refused { operation: OPERATION, reason })
            }
        });
        if let Ok((response, sent)) = &result
            && response.errors.is_empty()
        {
            self.on_granted(txn_start, sent)?;
        }
        if !attempt.maybe_applied {
            self.with_pending(|pending| pending.locks.on_response(&new_in_doubt))?;
        }
        Ok(result?)
    }

    /// Fixes the start timestamp, adds `keys` to the commit, and keeps their locks alive.
    fn on_granted(self: &Arc<Self>, txn_start: TxnStart, keys: &[Bytes]) -> TxnResult<()> {
        self.txn_start.lock().is_fixed = true;
        let is_first = self.with_pending(|pending| {
            keys.iter().for_each(|key| pending.writes.lock(key.clone()));
            pending.locks.on_granted(keys)
        })?;
        if is_first {
            self.keep_alive(txn_start.start, txn_start.instant, keys[0].clone());
        }
        Ok(())
    }

    /// Replaces the start timestamp with a fresh one. Returns false if the transaction has already
    /// read something.
    async fn advance_start(&self) -> TxnResult<bool> {
        if self.txn_start.lock().is_fixed {
            return Ok(false);
        }
        let inner = &self.client.inner;
        let instant = inner.io.now();
        let start = inner.io.timestamps(1 + RESERVED_TIMESTAMPS, inner.options.deadline).await?;
        let replaced = self.with_pending(|pending| {
            let mut txn_start = self.txn_start.lock();
            let old = *txn_start;
            (!old.is_fixed).then(|| {
                *txn_start = TxnStart { start, instant, ..old };
                (old.start, pending.locks.take_in_doubt(|_| true))
            })
        })?;
        let Some((old_start, locks)) = replaced else { return Ok(false) };
        self.release_locks(old_start, &locks);
        Ok(true)
    }

    /// Spawns a task that sends heartbeats to the primary lock until the transaction ends.
    fn keep_alive(self: &Arc<Self>, start: Tso, at: Instant, primary: Bytes) {
        let transaction: Weak<Self> = Arc::downgrade(self);
        let client = self.client.clone();
        self.client.inner.io.spawn(async move {
            loop {
                client.inner.io.sleep(renewal_interval(&client)).await;
                if transaction.upgrade().is_none_or(|shared| shared.open.lock().is_none()) {
                    return;
                }
                heartbeat(&client, start, lock_ttl_ms(&client, at), &primary).await;
            }
        });
    }

    /// Releases `locks` in the background. If that fails, another client resolves them after their
    /// TTL expires. The transaction `start` must not commit any of their keys.
    pub(super) fn release_locks(&self, start: Tso, locks: &LockSet) {
        if locks.is_empty() {
            return;
        }
        let (inner, client) = (&self.client.inner, self.client.for_cleanup());
        let keys: Vec<Bytes> = locks.granted.union(&locks.in_doubt).cloned().collect();
        if !locks.in_doubt.is_empty() {
            // Only rollback records stop a request that is late, or waits at its store.
            return inner.spawn_cleanup(client.finish_keys(start, keys, None));
        }
        let lock = |key: Bytes| LockInfo {
            primary_lock: key.clone(),
            lock_version: start.0,
            key,
            lock_type: Op::PessimisticLock.into(),
            lock_for_update_ts: start.0,
            ..LockInfo::default()
        };
        let locks: Vec<LockInfo> = keys.into_iter().map(lock).collect();
        inner.spawn_cleanup(async move {
            let attempt = client.inner.txn_retry_state("rollback");
            client.release(&attempt, locks, TxnOutcome::RolledBack).await;
        });
    }
}

/// Returns those of the sorted `keys` that lie before `end`. An empty `end` is unbounded.
fn keys_before<'a>(keys: &'a [Bytes], end: &Bytes) -> &'a [Bytes] {
    &keys[..keys.partition_point(|key| end.is_empty() || key < end)]
}

impl Drop for TxnShared {
    fn drop(&mut self) {
        if let Some(pending) = self.open.get_mut().take() {
            let start = self.txn_start.get_mut().start;
            self.release_locks(start, &pending.locks);
        }
    }
}
