//! What a request does to locks and records, written down once for all requests.

use bytes::Bytes;
use quorate_consensus::engine::{Cf, WriteBatch};
use quorate_proto::Tso;

use super::key::Key;
use super::record::{Lock, LockKind, SHORT_VALUE_BYTES, WriteKind, WriteRecord};

/// What is to be replicated, and the answer that leaves once it is applied. Without changes it is a
/// read: whoever answers must still lead.
#[derive(Clone, Debug, PartialEq)]
pub struct TxnEffect<A> {
    /// Changes of the families of transactions, all of them or none.
    pub writes: WriteBatch,
    /// The answer.
    pub answer: A,
}

impl<A> TxnEffect<A> {
    pub(in crate::core) fn none(answer: A) -> Self {
        Self { writes: WriteBatch::new(), answer }
    }
}

/// Sets the lock of a key; `value` is what a `Put` will put.
pub(super) fn put_lock(batch: &mut WriteBatch, key: &Key, mut lock: Lock, value: Option<Bytes>) {
    assert_eq!(lock.kind == LockKind::Put, value.is_some(), "a put has a value, and only a put");
    lock.value = put_value(batch, key, lock.start_ts, value);
    batch.put(Cf::Lock, key.encoded().clone(), lock.encode());
}

/// Stores a value that is long, and returns one that is short.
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
    batch.put(Cf::Value, key.started(start_ts), value);
    None
}

/// Changes nothing of a lock but its promises.
pub(super) fn replace_lock(batch: &mut WriteBatch, key: &Key, lock: &Lock) {
    batch.put(Cf::Lock, key.encoded().clone(), lock.encode());
}

pub(super) fn remove_lock(batch: &mut WriteBatch, key: &Key) {
    batch.delete(Cf::Lock, key.encoded().clone());
}

/// Commits what a lock holds. A pessimistic one holds nothing: it only goes.
pub(super) fn commit_lock(batch: &mut WriteBatch, key: &Key, lock: &Lock, commit_ts: Tso) {
    let kind = match lock.kind {
        LockKind::Put => WriteKind::Put(lock.value.as_deref()),
        LockKind::Delete => WriteKind::Delete,
        LockKind::Lock => WriteKind::Lock,
        LockKind::Pessimistic => return remove_lock(batch, key),
    };
    assert!(commit_ts > lock.start_ts, "a transaction commits after it began");
    assert!(commit_ts >= lock.min_commit_ts, "readers were promised a later commit");
    let record = WriteRecord { start_ts: lock.start_ts, kind };
    batch.put(Cf::Write, key.committed(commit_ts), record.encode());
    remove_lock(batch, key);
}

/// Commits without a lock before it, in one phase.
pub(in crate::core) fn commit_at_once(
    batch: &mut WriteBatch,
    key: &Key,
    (start_ts, commit_ts): (Tso, Tso),
    kind: LockKind,
    value: Option<Bytes>,
) {
    assert_eq!(kind == LockKind::Put, value.is_some(), "a put has a value, and only a put");
    let value = put_value(batch, key, start_ts, value);
    let kind = match kind {
        LockKind::Put => WriteKind::Put(value.as_deref()),
        LockKind::Delete => WriteKind::Delete,
        LockKind::Lock | LockKind::Pessimistic => WriteKind::Lock,
    };
    batch.put(Cf::Write, key.committed(commit_ts), WriteRecord { start_ts, kind }.encode());
}

/// Makes sure that the transaction never commits on a key, whatever comes late. `lock` is the one it
/// holds there.
pub(super) fn roll_back(batch: &mut WriteBatch, key: &Key, start_ts: Tso, lock: Option<&Lock>) {
    batch.put(Cf::Rollback, key.started(start_ts), Bytes::new());
    let Some(lock) = lock else { return };
    assert_eq!(lock.start_ts, start_ts, "the lock of another transaction is rolled back");
    if lock.has_long_value() {
        batch.delete(Cf::Value, key.started(start_ts));
    }
    remove_lock(batch, key);
}
