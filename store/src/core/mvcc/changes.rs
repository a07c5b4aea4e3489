//! The writes to locks and commit records that all transactional operations are built from.

use bytes::Bytes;
use quorate_engine::{Cf, WriteBatch};
use quorate_proto::Tso;

use super::key::Key;
use super::record::{Lock, LockKind, SHORT_VALUE_BYTES, WriteKind, WriteRecord};

/// The writes to replicate, and the output to return once they are applied. Without writes the
/// operation is a read, so leadership must be confirmed before responding.
#[derive(Clone, Debug, PartialEq)]
pub struct TxnEffect<A> {
    /// Writes to the MVCC column families, to be applied atomically.
    pub writes: WriteBatch,
    /// The operation's output.
    pub output: A,
}

impl<A> TxnEffect<A> {
    pub(in crate::core) fn without_writes(output: A) -> Self {
        Self { writes: WriteBatch::new(), output }
    }
}

/// Writes a key's lock; `value` is the value of a `Put`.
pub(super) fn put_lock(batch: &mut WriteBatch, key: &Key, mut lock: Lock, value: Option<Bytes>) {
    assert_eq!(
        lock.kind == LockKind::Put,
        value.is_some(),
        "a value is required for a put and invalid otherwise"
    );
    lock.value = put_value(batch, key, lock.start_ts, value);
    batch.put(Cf::Lock, key.encoded().clone(), lock.encode());
}

/// Writes a long value to the value column family, or returns a short one to be inlined.
fn put_value(
    batch: &mut WriteBatch,
    key: &Key,
    start_ts: Tso,
    value: Option<Bytes>,
) -> Option<Bytes> {
    let value = value?;
    if value.len() <= SHORT_VALUE_BYTES {
        return Some(value);
    }
    batch.put(Cf::Value, key.start_ts_key(start_ts), value);
    None
}

/// Rewrites a lock with updated metadata, such as its TTL or `min_commit_ts`.
pub(super) fn replace_lock(batch: &mut WriteBatch, key: &Key, lock: &Lock) {
    batch.put(Cf::Lock, key.encoded().clone(), lock.encode());
}

pub(super) fn remove_lock(batch: &mut WriteBatch, key: &Key) {
    batch.delete(Cf::Lock, key.encoded().clone());
}

/// Commits a lock's mutation. A pessimistic lock has none and is just removed.
pub(super) fn commit_lock(batch: &mut WriteBatch, key: &Key, lock: &Lock, commit_ts: Tso) {
    let kind = match lock.kind {
        LockKind::Put => WriteKind::Put(lock.value.as_deref()),
        LockKind::Delete => WriteKind::Delete,
        LockKind::Lock => WriteKind::Lock,
        LockKind::Pessimistic => return remove_lock(batch, key),
    };
    assert!(commit_ts > lock.start_ts, "commit_ts must be above start_ts");
    assert!(commit_ts >= lock.min_commit_ts, "commit_ts must be at least min_commit_ts");
    let record = WriteRecord { start_ts: lock.start_ts, kind };
    batch.put(Cf::Write, key.write_key(commit_ts), record.encode());
    remove_lock(batch, key);
}

/// Commits a mutation without a prior lock (1PC).
pub(in crate::core) fn commit_one_phase(
    batch: &mut WriteBatch,
    key: &Key,
    (start_ts, commit_ts): (Tso, Tso),
    kind: LockKind,
    value: Option<Bytes>,
) {
    assert_eq!(
        kind == LockKind::Put,
        value.is_some(),
        "a value is required for a put and invalid otherwise"
    );
    let value = put_value(batch, key, start_ts, value);
    let kind = match kind {
        LockKind::Put => WriteKind::Put(value.as_deref()),
        LockKind::Delete => WriteKind::Delete,
        LockKind::Lock | LockKind::Pessimistic => WriteKind::Lock,
    };
    batch.put(Cf::Write, key.write_key(commit_ts), WriteRecord { start_ts, kind }.encode());
}

/// Writes a rollback record, so that late requests can never commit the transaction on this key.
/// `lock` is the transaction's lock on it, if any.
pub(super) fn roll_back(batch: &mut WriteBatch, key: &Key, start_ts: Tso, lock: Option<&Lock>) {
    batch.put(Cf::Rollback, key.start_ts_key(start_ts), Bytes::new());
    let Some(lock) = lock else { return };
    assert_eq!(lock.start_ts, start_ts, "cannot roll back the lock of another transaction");
    if lock.has_long_value() {
        batch.delete(Cf::Value, key.start_ts_key(start_ts));
    }
    remove_lock(batch, key);
}
