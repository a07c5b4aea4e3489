//! Locks that a transaction takes ahead of its commit ([`Transaction::get_for_update`]).
//!
//! Each is as of the transaction's beginning: a key that was changed since is a conflict at once, not at the
//! end. As long as the transaction has read nothing, though, it may as well begin later. So whoever waits in
//! line for a key goes on with what the one before has left, and does not fail.
//!
//! Locks live for as long as somebody says that they shall: [`TxnShared::stay_alive`] until the commit, then
//! that does.

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Instant,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::{
    Tso,
    wire::kvrpcpb::{KeyError, LockInfo, Mutation, Op, PessimisticLockRequest},
};

use super::{
    TxnError, TxnResult, TxnShared,
    error::refused,
    finish::{SIGN, heartbeat, life},
    lock::TxnOutcome,
    resolve::LockResolver,
};
use crate::Error;

/// The keys that a transaction has asked for.
#[derive(Clone, Debug, Default)]
pub(super) struct HeldLocks {
    /// The first one, which decides what becomes of the transaction.
    pub(super) primary: Option<Bytes>,
    pub(super) keys: BTreeSet<Bytes>,
    /// Somebody says that the transaction lives.
    is_alive: bool,
}

/// When a transaction began.
#[derive(Clone, Copy, Debug)]
pub(super) struct Beginning {
    pub(super) start: Tso,
    /// By our own clock, or a little earlier: the life of a lock counts from there.
    pub(super) at: Instant,
    /// It has read something, so it cannot begin later any more.
    pub(super) is_fixed: bool,
}

impl TxnShared {
    /// Locks a key, and returns its committed value.
    pub(super) fn hold<'a>(
        self: &'a Arc<Self>,
        key: &'a Bytes,
    ) -> BoxFuture<'a, TxnResult<Option<Bytes>>> {
        Box::pin(async move {
            // One after the other: the first may still move the beginning.
            let _turn = self.holding.lock().await;
            let client = &self.client;
            let mut attempt = client.inner.transactional("get_for_update");
            loop {
                let Beginning { start, at, .. } = *self.beginning.lock();
                // From here on the commit counts on it, whatever becomes of the request: it fails if the key
                // was changed. And whoever ends the transaction releases it.
                let (primary, is_first) = self.with(|pending| {
                    pending.writes.hold(key.clone());
                    pending.held.keys.insert(key.clone());
                    let primary = pending.held.primary.get_or_insert_with(|| key.clone());
                    (primary.clone(), pending.held.keys.len() == 1)
                })?;
                let request = PessimisticLockRequest {
                    mutations: vec![Mutation {
                        op: Op::PessimisticLock.into(),
                        key: key.clone(),
                        ..Mutation::default()
                    }],
                    primary_lock: primary.clone(),
                    start_version: start.0,
                    lock_ttl: life(at),
                    for_update_ts: start.0,
                    is_first_lock: is_first,
                    return_values: true,
                    min_commit_ts: start.next().0,
                    ..PessimisticLockRequest::default()
                };
                let mut answer = client.inner.call_one(&mut attempt, key, request).await?;
                match answer.errors.pop() {
                    None => {
                        self.beginning.lock().is_fixed = true;
                        let was_alive = self
                            .with(|pending| std::mem::replace(&mut pending.held.is_alive, true));
                        match was_alive {
                            Ok(true) => {}
                            Ok(false) => self.stay_alive(start, at, primary),
                            // It has ended meanwhile.
                            Err(ended) => {
                                self.let_go(start, [key.clone()]);
                                return Err(ended);
                            }
                        }
                        let found = answer.not_founds.first().is_some_and(|not_found| !not_found);
                        return Ok(answer.values.into_iter().next().filter(|_| found));
                    }
                    Some(KeyError { locked: Some(lock), .. }) => {
                        client.clear(&mut attempt, vec![lock], LockResolver::Writer).await?;
                    }
                    Some(error) => {
                        let error = refused("get_for_update", error);
                        let is_late = matches!(error, TxnError::Conflict { .. });
                        if !(is_late && is_first && self.begin_later().await?) {
                            return Err(over(error));
                        }
                        if attempt.open {
                            self.let_go(start, [key.clone()]);
                        }
                    }
                }
            }
        })
    }

    /// Moves the beginning to now. False where the transaction has read something.
    async fn begin_later(&self) -> TxnResult<bool> {
        let at = Instant::now();
        let start = Tso(self.client.placement().timestamp().await?.as_u64());
        let mut beginning = self.beginning.lock();
        let moves = !beginning.is_fixed;
        if moves {
            *beginning = Beginning { start, at, is_fixed: false };
        }
        Ok(moves)
    }

    /// Tells the primary now and then that its client is there, until the transaction ends.
    fn stay_alive(self: &Arc<Self>, start: Tso, at: Instant, primary: Bytes) {
        let transaction: Weak<Self> = Arc::downgrade(self);
        let client = self.client.clone();
        self.runtime().spawn(async move {
            loop {
                tokio::time::sleep(SIGN).await;
                if transaction.upgrade().is_none_or(|shared| shared.open.lock().is_none()) {
                    return;
                }
                heartbeat(&client, start, at, &primary).await;
            }
        });
    }

    /// Releases locks behind the caller's back. What is left when that fails, whoever meets it releases once
    /// its time is over.
    pub(super) fn let_go(&self, start: Tso, keys: impl IntoIterator<Item = Bytes>) {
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
        self.runtime().spawn(async move {
            let attempt = client.inner.transactional("rollback");
            client.release(&attempt, locks, TxnOutcome::RolledBack).await;
        });
    }

    fn runtime(&self) -> tokio::runtime::Handle {
        self.client.inner.stores.directory().runtime().clone()
    }
}

/// What a store refuses in words, it says of the transaction as a whole.
fn over(error: TxnError) -> TxnError {
    match error {
        TxnError::Failed(Error::Refused { reason, .. }) => TxnError::RolledBack { reason },
        error => error,
    }
}

impl Drop for TxnShared {
    fn drop(&mut self) {
        if let Some(pending) = self.open.get_mut().take() {
            let start = self.beginning.get_mut().start;
            self.let_go(start, pending.held.keys);
        }
    }
}
