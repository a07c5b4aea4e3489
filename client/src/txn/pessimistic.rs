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
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Instant,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::Tso;
use quorate_wire::kvrpcpb::{
    KeyError, LockInfo, Mutation, Op, PessimisticLockRequest, PessimisticLockResponse, TxnContext,
};

use super::{
    TxnError, TxnResult, TxnShared,
    call::RegionResponse,
    commit_driver::{heartbeat, heartbeat_interval, lock_ttl_ms},
    error::from_key_error,
    lock::TxnOutcome,
    resolve::LockResolver,
};
use crate::base::error::Error;

const OPERATION: &str = "get_for_update";
/// Maximum keys in one lock request.
const MAX_KEYS: usize = 64;
/// Conflicts on its first lock after which a serializable transaction stops advancing its start.
/// A key that is written in every round trip can be locked only with a reservation.
const MAX_ADVANCES: u32 = 100;

/// The keys that a transaction has locked or tried to lock.
#[derive(Clone, Debug, Default)]
pub(super) struct PessimisticLocks {
    /// The first locked key, which is the transaction's primary.
    pub(super) primary: Option<Bytes>,
    pub(super) keys: BTreeSet<Bytes>,
    /// True if a lock request has had no response, and so may still take its locks.
    pub(super) is_in_doubt: bool,
    /// True once the heartbeat task is running.
    has_heartbeat_task: bool,
}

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
        Box::pin(async move {
            // Serialize lock requests, because the first may still move the start timestamp.
            let _guard = self.lock_requests.lock().await;
            let (mut rest, mut found) = (&keys[..], BTreeMap::new());
            while !rest.is_empty() {
                let (count, response) = self.lock_prefix(&rest[..rest.len().min(MAX_KEYS)]).await?;
                let results = response.values.into_iter().zip(response.not_founds);
                for (key, (value, not_found)) in rest.iter().zip(results) {
                    found.extend((!not_found).then(|| (key.clone(), value)));
                }
                rest = &rest[count..];
            }
            Ok(found)
        })
    }

    /// Locks as many of the sorted `keys` as one request can. Returns their number and the response.
    async fn lock_prefix(
        self: &Arc<Self>,
        mut keys: &[Bytes],
    ) -> TxnResult<(usize, PessimisticLockResponse)> {
        let client = &self.client;
        let mut attempt = client.inner.txn_retry_state(OPERATION);
        let (requested, mut advances) = (keys, 0);
        loop {
            let txn_start = *self.txn_start.lock();
            // Record the keys before sending the request. Whatever the response, the commit then
            // fails if one has changed, and ending the transaction releases the locks.
            let (primary, is_first, was_in_doubt) = self.with_pending(|pending| {
                keys.iter().for_each(|key| pending.writes.lock(key.clone()));
                pending.locks.keys.extend(keys.iter().cloned());
                let was_in_doubt = std::mem::replace(&mut pending.locks.is_in_doubt, true);
                let primary = pending.locks.primary.get_or_insert_with(|| keys[0].clone());
                (primary.clone(), pending.locks.keys.len() == requested.len(), was_in_doubt)
            })?;
            let request = |region_end: &Bytes| PessimisticLockRequest {
                primary_lock: primary.clone(),
                is_first_lock: is_first,
                ..self.lock_request(txn_start, keys_before(keys, region_end))
            };
            let (mut response, sent) =
                match client.inner.call(&mut attempt, &keys[0], request).await? {
                    RegionResponse::Response(response, end) => (response, keys_before(keys, &end)),
                    RegionResponse::TooLarge(reason) => {
                        return Err(Error::Refused { operation: OPERATION, reason }.into());
                    }
                };
            let is_in_doubt = was_in_doubt || attempt.maybe_applied;
            self.with_pending(|pending| pending.locks.is_in_doubt = is_in_doubt)?;
            match response.errors.pop() {
                None => {
                    self.on_locked(txn_start, primary)?;
                    return Ok((sent.len(), response));
                }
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
                    let may_advance =
                        is_first && !(self.is_serializable() && advances > MAX_ADVANCES);
                    if !(is_conflict && may_advance && self.advance_start().await?) {
                        return Err(into_rollback(error));
                    }
                    if is_in_doubt {
                        self.release_locks(txn_start.start, requested.iter().cloned(), is_in_doubt);
                    }
                }
            }
        }
    }

    fn lock_request(&self, txn_start: TxnStart, keys: &[Bytes]) -> PessimisticLockRequest {
        let (start, op) = (txn_start.start, Op::PessimisticLock.into());
        let lock = |key: &Bytes| Mutation { op, key: key.clone(), ..Mutation::default() };
        PessimisticLockRequest {
            context: txn_start.context(),
            mutations: keys.iter().map(lock).collect(),
            start_version: start.0,
            lock_ttl: lock_ttl_ms(&self.client, txn_start.instant),
            for_update_ts: start.0,
            return_values: true,
            // With zero, readers cannot push the commit, which would void a validation.
            min_commit_ts: if self.is_serializable() { 0 } else { start.next().0 },
            ..PessimisticLockRequest::default()
        }
    }

    /// Fixes the start timestamp and keeps the new locks alive.
    fn on_locked(self: &Arc<Self>, txn_start: TxnStart, primary: Bytes) -> TxnResult<()> {
        self.txn_start.lock().is_fixed = true;
        let had_heartbeat_task = self.with_pending(|pending| {
            std::mem::replace(&mut pending.locks.has_heartbeat_task, true)
        })?;
        if !had_heartbeat_task {
            self.keep_alive(txn_start.start, txn_start.instant, primary);
        }
        Ok(())
    }

    /// Replaces the start timestamp with a fresh one. Returns false if the transaction has already
    /// read something.
    async fn advance_start(&self) -> TxnResult<bool> {
        let at = self.client.inner.io.now();
        let start = self.client.inner.io.timestamp().await?;
        let mut txn_start = self.txn_start.lock();
        let can_advance = !txn_start.is_fixed;
        if can_advance {
            *txn_start = TxnStart { start, instant: at, ..*txn_start };
        }
        Ok(can_advance)
    }

    /// Spawns a task that sends heartbeats to the primary lock until the transaction ends.
    fn keep_alive(self: &Arc<Self>, start: Tso, at: Instant, primary: Bytes) {
        let transaction: Weak<Self> = Arc::downgrade(self);
        let client = self.client.clone();
        self.client.inner.io.spawn(async move {
            loop {
                heartbeat_interval(&client).await;
                if transaction.upgrade().is_none_or(|shared| shared.open.lock().is_none()) {
                    return;
                }
                heartbeat(&client, start, at, &primary).await;
            }
        });
    }

    /// Releases the pessimistic locks on the sorted `keys` in the background. If that fails, another
    /// client resolves them after their TTL expires. Nothing may commit with this `start`.
    pub(super) fn release_locks(
        &self,
        start: Tso,
        keys: impl IntoIterator<Item = Bytes>,
        is_in_doubt: bool,
    ) {
        let (io, keys) = (&self.client.inner.io, Vec::from_iter(keys));
        if keys.is_empty() {
            return;
        }
        let client = self.client.for_cleanup();
        if is_in_doubt {
            // Only rollback records stop a request that is late, or waits at its store.
            return io.spawn(client.finish_keys(start, keys, None));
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
        io.spawn(async move {
            let attempt = client.inner.txn_retry_state("rollback");
            client.release(&attempt, locks, TxnOutcome::RolledBack).await;
        });
    }
}

/// Returns those of the sorted `keys` that lie before `end`. An empty `end` is unbounded.
fn keys_before<'a>(keys: &'a [Bytes], end: &Bytes) -> &'a [Bytes] {
    &keys[..keys.partition_point(|key| end.is_empty() || key < end)]
}

/// Converts a store's rejection to `RolledBack`, because the rejection affects the whole
/// transaction. A missing role stays a refusal, because a retry would not help.
fn into_rollback(error: TxnError) -> TxnError {
    match error {
        TxnError::Failed(error) if error.is_permission_denied() => TxnError::Failed(error),
        TxnError::Failed(Error::Refused { reason, .. }) => TxnError::RolledBack { reason },
        error => error,
    }
}

impl Drop for TxnShared {
    fn drop(&mut self) {
        if let Some(pending) = self.open.get_mut().take() {
            let start = self.txn_start.get_mut().start;
            self.release_locks(start, pending.locks.keys, pending.locks.is_in_doubt);
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::access::AccessDenial;

    use super::*;

    #[test]
    fn a_missing_role_is_not_reported_as_a_retryable_rollback() {
        let refused = |reason| {
            into_rollback(TxnError::Failed(Error::Refused { operation: "get_for_update", reason }))
        };
        let denial = AccessDenial::Forbidden("shop lacks the role write".to_owned());
        assert!(matches!(refused(denial.to_string()), TxnError::Failed(Error::Refused { .. })));
        assert!(matches!(refused("already rolled back".to_owned()), TxnError::RolledBack { .. }));
    }
}
