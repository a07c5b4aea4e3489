//! Scans transaction locks as `quorate txn locks` does, and groups them by transaction.
//!
//! The scan runs with the placement member's own certificate, so this module applies the caller's
//! roles.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_client::{Client, ClientOptions, PlacementClient, TxnError, TxnLock};
use quorate_commands::txn::{waiters, waits};
use quorate_proto::access::{AccessRole, Permissions};
use quorate_proto::wire::placement::LockWait;
use quorate_proto::{KeyRange, key};
use serde_json::{Value, json};

/// Timeout for a scan, including its wait for other scans. It is shorter than the request timeout
/// of the console's web page.
pub(super) const SCAN_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of locks that a scan returns.
const MAX_LOCKS: usize = 500;
/// Maximum keys, and maximum waiters, that are listed for a transaction.
const MAX_LISTED: usize = 5;
/// Longer keys are truncated.
const MAX_SHOWN_KEY_BYTES: usize = 256;

/// The first locks of a key range, and the transactions that wait for them.
pub(super) struct ScannedLocks {
    locks: Vec<TxnLock>,
    is_truncated: bool,
    waits: Vec<LockWait>,
    /// Placement's time at the end of the scan.
    at_ms: u64,
}

impl ScannedLocks {
    /// Scans `range` with a temporary client, so that no routes or connections remain.
    pub(super) async fn scan(
        placement: &PlacementClient,
        range: KeyRange,
    ) -> Result<Self, TxnError> {
        let client = Client::with_placement(placement.clone(), ClientOptions::default()).await?;
        let mut locks = client.txn_locks(range.start, range.end, MAX_LOCKS + 1).await?;
        let is_truncated = locks.len() > MAX_LOCKS;
        locks.truncate(MAX_LOCKS);
        let waits = waits(&client, &locks).await?;
        Ok(Self { locks, is_truncated, waits, at_ms: placement.timestamp().await?.physical_ms })
    }

    /// Lists the transactions, oldest first, without the keys that the caller may not read.
    pub(super) fn to_json(&self, caller: &Permissions) -> Value {
        let mut by_start = BTreeMap::<u64, Vec<&TxnLock>>::new();
        for lock in &self.locks {
            by_start.entry(lock.start.as_u64()).or_default().push(lock);
        }
        let transactions = by_start.into_values().map(|locks| self.transaction(locks, caller));
        json!({
            "at_ms": self.at_ms,
            "locks": self.locks.len(),
            "truncated": self.is_truncated,
            "transactions": transactions.collect::<Value>(),
        })
    }

    fn transaction(&self, mut locks: Vec<&TxnLock>, caller: &Permissions) -> Value {
        let may_read = |key: &[u8]| caller.check_key(AccessRole::Read, key).is_ok();
        let (first, total) = (locks[0], locks.len());
        let is_expired = locks.iter().all(|lock| lock.expired);
        let waiting = locks.iter().flat_map(|lock| waiters(&self.waits, lock));
        let waiting: BTreeSet<u64> = waiting.map(|waiter| waiter.as_u64()).collect();
        let is_contended = |lock: &TxnLock| waiters(&self.waits, lock).next().is_some();
        locks.retain(|lock| may_read(&lock.key));
        locks.sort_by_cached_key(|lock| !is_contended(lock));
        let keys = locks.iter().take(MAX_LISTED).map(|lock| {
            json!({ "key": shortened(&lock.key), "kind": lock.kind, "contended": is_contended(lock) })
        });
        // Timestamps are strings, because JavaScript would round them.
        json!({
            "transaction": first.start.as_u64().to_string(),
            "age_ms": self.at_ms.saturating_sub(first.start.physical_ms),
            "expired": is_expired,
            "primary": may_read(&first.primary).then(|| shortened(&first.primary)),
            "locks": total,
            "hidden": total - locks.len(),
            "keys": keys.collect::<Value>(),
            "waiting": waiting.len(),
            "waiters": waiting.iter().take(MAX_LISTED).map(u64::to_string).collect::<Value>(),
        })
    }
}

fn shortened(key: &[u8]) -> String {
    let more = if key.len() > MAX_SHOWN_KEY_BYTES { "…" } else { "" };
    key::display(&key[..key.len().min(MAX_SHOWN_KEY_BYTES)]) + more
}
