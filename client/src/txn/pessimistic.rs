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
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Instant,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::Tso;
use quorate_wire::kvrpcpb::{KeyError, LockInfo, Mutation, Op, PessimisticLockRequest, TxnContext};

use super::{
    TxnError, TxnResult, TxnShared,
    commit_driver::{heartbeat, heartbeat_interval, lock_ttl_ms},
    error::from_key_error,
    lock::TxnOutcome,
    resolve::LockResolver,
};
use crate::base::error::Error;

/// Conflicts on its first lock after which a serializable transaction stops advancing its start.
/// A key that is written in every round trip can be locked only with a reservation.
const MAX_ADVANCES: u32 = 100;

/// The keys that a transaction has locked or tried to lock.
#[derive(Clone, Debug, Default)]
pub(super) struct PessimisticLocks {
    /// The first locked key, which is the transaction's primary.
    pub(super) primary: Option<Bytes>,
    pub(super) keys: BTreeSet<Bytes>,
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
    /// Locks a key and returns its committed value.
    pub(super) fn lock_pessimistic<'a>(
        self: &'a Arc<Self>,
        key: &'a Bytes,
    ) -> BoxFuture<'a, TxnResult<Option<Bytes>>> {
        Box::pin(async move {
            // Serialize lock requests, because the first may still move the start timestamp.
            let _guard = self.lock_requests.lock().await;
            let client = &self.client;
            let mut attempt = client.inner.txn_retry_state("get_for_update");
            let mut advances = 0;
            loop {
                let txn_start @ TxnStart { start, instant: at, .. } = *self.txn_start.lock();
                // Record the key before sending the request. Whatever the response, the commit then
                // fails if the key has changed, and ending the transaction releases the lock.
                let (primary, is_first) = self.with_pending(|pending| {
                    pending.writes.lock(key.clone());
                    pending.locks.keys.insert(key.clone());
                    let primary = pending.locks.primary.get_or_insert_with(|| key.clone());
                    (primary.clone(), pending.locks.keys.len() == 1)
                })?;
                let request = PessimisticLockRequest {
                    context: txn_start.context(),
                    mutations: vec![Mutation {
                        op: Op::PessimisticLock.into(),
                        key: key.clone(),
                        ..Mutation::default()
                    }],
                    primary_lock: primary.clone(),
                    start_version: start.0,
                    lock_ttl: lock_ttl_ms(client, at),
                    for_update_ts: start.0,
                    is_first_lock: is_first,
                    return_values: true,
                    // With zero, readers cannot push the commit, which would void a validation.
                    min_commit_ts: if self.is_serializable() { 0 } else { start.next().0 },
                    ..PessimisticLockRequest::default()
                };
                let mut response = client.inner.call_one(&mut attempt, key, request).await?;
                match response.errors.pop() {
                    None => {
                        self.txn_start.lock().is_fixed = true;
                        let had_heartbeat_task = self.with_pending(|pending| {
                            std::mem::replace(&mut pending.locks.has_heartbeat_task, true)
                        });
                        match had_heartbeat_task {
                            Ok(true) => {}
                            Ok(false) => self.keep_alive(start, at, primary),
                            // The transaction ended while the request was in flight.
                            Err(ended) => {
                                self.release_locks(start, [key.clone()]);
                                return Err(ended);
                            }
                        }
                        let found = response.not_founds.first().is_some_and(|not_found| !not_found);
                        return Ok(response.values.into_iter().next().filter(|_| found));
                    }
                    Some(KeyError { locked: Some(lock), .. }) => {
                        client
                            .resolve_locks(&mut attempt, vec![lock], LockResolver::Writer)
                            .await?;
                    }
                    Some(error) => {
                        let error = from_key_error("get_for_update", error);
                        let is_conflict = matches!(error, TxnError::Conflict { .. });
                        advances += 1;
                        let may_advance =
                            is_first && !(self.is_serializable() && advances > MAX_ADVANCES);
                        if !(is_conflict && may_advance && self.advance_start().await?) {
                            return Err(into_rollback(error));
                        }
                        if attempt.maybe_applied {
                            self.release_locks(start, [key.clone()]);
                        }
                    }
                }
            }
        })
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

    /// Releases pessimistic locks in the background. If that fails, another client resolves them
    /// after their TTL expires.
    pub(super) fn release_locks(&self, start: Tso, keys: impl IntoIterator<Item = Bytes>) {
        let lock = |key: Bytes| LockInfo {
            primary_lock: key.clone(),
            lock_version: start.0,
            key,
            lock_type: Op::PessimisticLock.into(),
            lock_for_update_ts: start.0,
            ..LockInfo::default()
        };
        let locks: Vec<LockInfo> = keys.into_iter().map(lock).collect();
        if locks.is_empty() {
            return;
        }
        let client = self.client.clone();
        self.client.inner.io.spawn(async move {
            let attempt = client.inner.txn_retry_state("rollback");
            client.release(&attempt, locks, TxnOutcome::RolledBack).await;
        });
    }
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
            self.release_locks(start, pending.locks.keys);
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
