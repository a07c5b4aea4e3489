//! The stored MVCC records, by column family. `M(key)` is the memcomparable key.
//!
//! ```text
//! lock       M(key)               → StoredLock (protobuf)
//! write      M(key) !commit_ts    → kind (1 byte), start_ts (8), the value if it is short
//! value      M(key) start_ts      → a value that is longer than 1 KiB
//! rollback   M(key) start_ts      → empty: the transaction is rolled back on this key
//! ```
//!
//! Unknown record kinds from later versions are errors and are never ignored.

use bytes::{BufMut, Bytes};
use prost::Message;
use quorate_engine::EngineError;
use quorate_proto::Tso;
use quorate_proto::wire::command::{StoredLock, stored_lock};

use crate::core::format::keys::corrupt;

/// Longest TTL of a lock, in milliseconds: 400 days. A TTL counts from the start of the
/// transaction, which may run for as long as the longest `gc.retention_ms`, a year.
pub const MAX_LOCK_TTL_MS: u64 = 400 * 86_400_000;

/// Maximum length in bytes of a value inlined in lock and write records. It is four times TiKV's,
/// because copying that many bytes is cheaper than a second lookup in the value column family.
pub const SHORT_VALUE_BYTES: usize = 1_024;

/// The mutation that a lock stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockKind {
    /// A put.
    Put,
    /// A delete.
    Delete,
    /// No change; the lock only conflicts with other transactions.
    Lock,
    /// A pessimistic lock on a key that is not prewritten yet.
    Pessimistic,
}

/// A transaction's lock on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock {
    /// The mutation that the lock stands for.
    pub kind: LockKind,
    /// The user key of the primary, whose records decide the transaction's outcome.
    pub primary: Bytes,
    /// The transaction's start timestamp.
    pub start_ts: Tso,
    /// The TTL in milliseconds from `start_ts`. After it, others may roll the transaction back.
    pub ttl_ms: u64,
    /// The timestamp up to which a pessimistic transaction checked for conflicts; otherwise zero.
    pub for_update_ts: Tso,
    /// The lowest allowed commit timestamp, or zero if there is no bound.
    pub min_commit_ts: Tso,
    /// The number of keys in the transaction, according to the client.
    pub txn_size: u64,
    /// The value of a `Put`, if it is short.
    pub value: Option<Bytes>,
    /// Set for async commit: the user keys of the secondaries on the primary lock, and empty on the
    /// others.
    pub async_commit: Option<Vec<Bytes>>,
}

impl Lock {
    /// Returns true if the transaction has not prewritten this key.
    pub fn is_pessimistic(&self) -> bool {
        self.kind == LockKind::Pessimistic
    }

    /// Returns true if the TTL has passed, so that others may roll the transaction back.
    pub fn is_expired(&self, current_ts: Tso) -> bool {
        // GC checks at `Tso::MAX`, which must expire every lock, whatever its start and TTL.
        current_ts.is_max()
            || self.start_ts.physical_ms().saturating_add(self.ttl_ms) < current_ts.physical_ms()
    }

    /// Returns true if the value is stored in the value column family.
    pub(in crate::core) fn has_long_value(&self) -> bool {
        self.kind == LockKind::Put && self.value.is_none()
    }

    pub(super) fn encode(&self) -> Bytes {
        let kind = match self.kind {
            LockKind::Put => stored_lock::Kind::Put,
            LockKind::Delete => stored_lock::Kind::Delete,
            LockKind::Lock => stored_lock::Kind::Lock,
            LockKind::Pessimistic => stored_lock::Kind::Pessimistic,
        };
        let stored = StoredLock {
            kind: kind.into(),
            primary: self.primary.clone(),
            start_ts: self.start_ts.0,
            ttl_ms: self.ttl_ms,
            for_update_ts: self.for_update_ts.0,
            min_commit_ts: self.min_commit_ts.0,
            txn_size: self.txn_size,
            value: self.value.clone(),
            async_commit: self.async_commit.is_some(),
            secondaries: self.async_commit.clone().unwrap_or_default(),
        };
        Bytes::from(stored.encode_to_vec())
    }

    pub(in crate::core) fn decode(stored: Bytes) -> Result<Self, EngineError> {
        let stored = StoredLock::decode(stored).map_err(|error| corrupt("a lock", &error))?;
        let kind = match stored_lock::Kind::try_from(stored.kind) {
            Ok(stored_lock::Kind::Put) => LockKind::Put,
            Ok(stored_lock::Kind::Delete) => LockKind::Delete,
            Ok(stored_lock::Kind::Lock) => LockKind::Lock,
            Ok(stored_lock::Kind::Pessimistic) => LockKind::Pessimistic,
            Ok(stored_lock::Kind::None) | Err(_) => {
                let reason = format!("unknown kind {}: a later version wrote it", stored.kind);
                return Err(corrupt("a lock", &reason));
            }
        };
        Ok(Self {
            kind,
            primary: stored.primary,
            start_ts: Tso(stored.start_ts),
            // Earlier releases stored any TTL, and clients overflow on the largest ones.
            ttl_ms: stored.ttl_ms.min(MAX_LOCK_TTL_MS),
            for_update_ts: Tso(stored.for_update_ts),
            min_commit_ts: Tso(stored.min_commit_ts),
            txn_size: stored.txn_size,
            value: stored.value,
            async_commit: stored.async_commit.then_some(stored.secondaries),
        })
    }
}

/// The mutation that a write record commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind<'a> {
    /// A put, with its inlined value, or `None` if that is in the value column family.
    Put(Option<&'a [u8]>),
    /// A delete.
    Delete,
    /// A lock without a change.
    Lock,
}

/// The commit record of a key at one timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteRecord<'a> {
    /// The transaction's start timestamp.
    pub start_ts: Tso,
    /// The committed mutation.
    pub kind: WriteKind<'a>,
}

/// Tags of write records.
mod tag {
    pub(super) const PUT_SHORT: u8 = b'P';
    pub(super) const PUT_LONG: u8 = b'V';
    pub(super) const DELETE: u8 = b'D';
    pub(super) const LOCK: u8 = b'L';
}

impl<'a> WriteRecord<'a> {
    pub(super) fn encode(&self) -> Bytes {
        let (tag, value): (u8, &[u8]) = match self.kind {
            WriteKind::Put(Some(value)) => (tag::PUT_SHORT, value),
            WriteKind::Put(None) => (tag::PUT_LONG, &[]),
            WriteKind::Delete => (tag::DELETE, &[]),
            WriteKind::Lock => (tag::LOCK, &[]),
        };
        let mut out = Vec::with_capacity(9 + value.len());
        out.put_u8(tag);
        out.put_u64(self.start_ts.0);
        out.put_slice(value);
        Bytes::from(out)
    }

    pub(in crate::core) fn decode(stored: &'a [u8]) -> Result<Self, EngineError> {
        let bad = |reason: &str| corrupt("a write record", &reason);
        let (tag, rest) = stored.split_first().ok_or_else(|| bad("it is empty"))?;
        let (start_ts, value) = rest.split_first_chunk().ok_or_else(|| bad("it is truncated"))?;
        let kind = match *tag {
            tag::PUT_SHORT => WriteKind::Put(Some(value)),
            tag::PUT_LONG => WriteKind::Put(None),
            tag::DELETE => WriteKind::Delete,
            tag::LOCK => WriteKind::Lock,
            other => {
                return Err(bad(&format!("unknown kind {other:#04x}: a later version wrote it")));
            }
        };
        Ok(Self { start_ts: Tso(u64::from_be_bytes(*start_ts)), kind })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip_and_unknown_kinds_are_errors() {
        let start_ts = Tso(7);
        let kinds = [
            WriteKind::Put(Some(b"value")),
            WriteKind::Put(Some(b"")),
            WriteKind::Put(None),
            WriteKind::Delete,
            WriteKind::Lock,
        ];
        for kind in kinds {
            let record = WriteRecord { start_ts, kind };
            assert_eq!(WriteRecord::decode(&record.encode()).unwrap(), record);
        }
        for bad in [&b""[..], b"P123", b"X12345678"] {
            assert!(matches!(WriteRecord::decode(bad), Err(EngineError::Corrupt { .. })));
        }
        let lock = Lock {
            kind: LockKind::Put,
            primary: Bytes::from_static(b"primary"),
            start_ts,
            ttl_ms: 3000,
            for_update_ts: Tso(8),
            min_commit_ts: Tso(9),
            txn_size: 2,
            value: Some(Bytes::new()),
            async_commit: Some(Vec::new()),
        };
        assert_eq!(
            Lock::decode(lock.encode()).unwrap(),
            lock,
            "empty fields must not decode as `None`"
        );
        let unknown = StoredLock { kind: 9, ..StoredLock::default() };
        let error = Lock::decode(Bytes::from(unknown.encode_to_vec())).unwrap_err();
        assert!(error.to_string().contains("unknown kind 9: a later version wrote it"), "{error}");
    }
}
