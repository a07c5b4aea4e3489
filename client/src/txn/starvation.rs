//! Keeps a serializable transaction from losing every conflict.
//!
//! A large or slow transaction cannot commit optimistically while others keep writing what it
//! reads. So after repeated conflicts, an attempt first locks the keys that earlier attempts used,
//! and takes its snapshot afterwards. There are no range locks, so a key that is newly inserted into
//! a scanned range can still fail it.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};

use super::{TxnError, TxnResult, TxnShared, pessimistic::LockMode};
use crate::{base::options::Isolation, dispatch::client::Client};

/// Conflicts after which a slow transaction locks its keys.
const MIN_CONFLICTS: u32 = 2;
/// Conflicts after which any transaction locks its keys.
const MAX_CONFLICTS: u32 = 12;
/// Locking takes this many rounds of requests, unless that exceeds [`MAX_CONCURRENT_LOCKS`]. A small
/// set is therefore locked strictly in key order, which avoids deadlocks.
const LOCK_ROUNDS: usize = 16;
const MAX_CONCURRENT_LOCKS: usize = 1_024;

/// The conflicts of one transaction across its attempts.
pub(super) struct Contention {
    /// The time left for failed attempts until the transaction counts as slow. `None` if it never
    /// locks its keys.
    optimistic_for: Option<Duration>,
    conflicts: u32,
    is_starving: bool,
    /// The keys that attempts have used since the first conflict.
    keys: BTreeSet<Bytes>,
}

impl Contention {
    pub(super) fn new(client: &Client) -> Self {
        let optimistic_for = match client.inner.isolation {
            Isolation::Snapshot => None,
            // One second by default. Short transactions on hot keys do better with backoff alone.
            Isolation::Serializable => Some(client.inner.txn_limits.lock_ttl / 3),
        };
        Self { optimistic_for, conflicts: 0, is_starving: false, keys: BTreeSet::new() }
    }

    /// Records the keys of an attempt whose body has ended.
    pub(super) fn record_keys(&mut self, attempt: &TxnShared) {
        if self.conflicts > 0
            && let Some(pending) = &*attempt.open.lock()
        {
            self.keys.extend(pending.reads.keys().chain(pending.writes.keys()).cloned());
        }
    }

    /// Records a failed attempt that took `duration`. Returns true if the
    /// transaction is slow, has lost to another's commit and has yet to try with locks. It then gets
    /// another attempt even after its time limit.
    pub(super) fn on_failure(&mut self, error: &TxnError, duration: Duration) -> bool {
        let Some(optimistic_for) = &mut self.optimistic_for else { return false };
        if !error.is_retryable() || matches!(error, TxnError::Failed(_)) {
            return false;
        }
        self.conflicts += 1;
        *optimistic_for = optimistic_for.saturating_sub(duration);
        let (has_locked, is_slow) = (self.is_starving, optimistic_for.is_zero());
        self.is_starving = self.conflicts >= if is_slow { MIN_CONFLICTS } else { MAX_CONFLICTS };
        let TxnError::Conflict { key } = error else { return false };
        self.keys.insert(key.clone());
        is_slow && !has_locked
    }

    /// Returns the keys that the next attempt must lock first, if any.
    pub(super) fn keys_to_lock(&self) -> Option<&BTreeSet<Bytes>> {
        self.is_starving.then_some(&self.keys)
    }
}

impl TxnShared {
    /// Locks `keys` in a transaction that has read nothing, and moves its snapshot past the locks.
    pub(super) fn lock_before_reading<'a>(
        self: &'a Arc<Self>,
        keys: &'a BTreeSet<Bytes>,
    ) -> BoxFuture<'a, TxnResult<()>> {
        Box::pin(async move {
            let concurrency = keys.len().div_ceil(LOCK_ROUNDS).min(MAX_CONCURRENT_LOCKS);
            // A scan can find the empty key, which cannot be the primary of other keys.
            let mut keys = keys.range(Bytes::from_static(b"\0")..).peekable();
            while keys.peek().is_some() {
                // The primary lock must exist before the locks that name it.
                let has_primary = self.with_pending(|pending| pending.locks.primary.is_some())?;
                let round = keys.by_ref().take(if has_primary { concurrency } else { 1 });
                let requests: Vec<_> = round.map(|key| self.lock_if_permitted(key)).collect();
                // Wait for all of them, or a lock could arrive after the rollback.
                join_all(requests).await.into_iter().collect::<TxnResult<()>>()?;
            }
            let read_ts = self.client.inner.io.timestamp().await?;
            let mut txn_start = self.txn_start.lock();
            (txn_start.read_ts, txn_start.is_fixed) = (read_ts, true);
            Ok(())
        })
    }

    /// Locks a key, unless the client's roles allow only reading it. It is then validated as usual.
    async fn lock_if_permitted(self: &Arc<Self>, key: &Bytes) -> TxnResult<()> {
        match self.lock_pessimistic(key, LockMode::DespiteChanges).await {
            Err(TxnError::Failed(error)) if error.is_permission_denied() => {
                self.with_pending(|pending| {
                    pending.writes.forget(key);
                    pending.locks.keys.remove(key);
                    pending.locks.primary.take_if(|primary| primary == key);
                })
            }
            result => result.map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns, after a lost attempt of each duration, whether it locks and gets extra time.
    fn decisions<const N: usize>(seconds: [u64; N]) -> [(bool, bool); N] {
        let (optimistic_for, keys) = (Some(Duration::from_secs(1)), BTreeSet::new());
        let mut contention = Contention { optimistic_for, conflicts: 0, is_starving: false, keys };
        seconds.map(|seconds| {
            let conflict = TxnError::Conflict { key: "k".into() };
            let has_extra_time = contention.on_failure(&conflict, Duration::from_secs(seconds));
            (contention.keys_to_lock().is_some(), has_extra_time)
        })
    }

    #[test]
    fn a_short_transaction_stays_optimistic_for_a_while() {
        assert_eq!(decisions([0, 0, 0, 1]).map(|(locks, _)| locks), [false, false, false, true]);
        assert_eq!(decisions([0; 12]).iter().position(|(locks, _)| *locks), Some(11));
    }

    #[test]
    fn a_slow_transaction_gets_time_for_one_attempt_with_locks() {
        assert_eq!(decisions([60; 3]), [(false, true), (true, true), (true, false)]);
    }
}
