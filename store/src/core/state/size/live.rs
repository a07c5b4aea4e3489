//! A region's *live size*: its raw keys, and the newest committed version of each transactional key
//! that exists, as they are stored. Quotas limit it (`docs/design/placement.md#quotas`).
//!
//! Its sample has one record for each key, chosen by the hash of that key without a timestamp. So a
//! commit replaces or removes the key's previous version in the sample, again without a read. Locks,
//! rollbacks and GC change nothing.

use std::collections::BTreeMap;

use quorate_engine::{Cf, Op, commit_ts_of};
use quorate_proto::Tso;

use super::RegionSize;
use super::sample::{SizeSample, SizedRecord, hash_key};
use crate::core::mvcc::{Lock, WriteKind, WriteRecord, key_of, start_ts_of};

/// What a put or delete of one record means for the live size. Keys are given by their hashes.
#[derive(Clone, Copy, Debug)]
pub(super) enum LiveChange {
    /// A raw key now has this size, or a transactional key has lost all its versions.
    Set { key: u64, bytes: u64 },
    /// A transaction has put or deleted a key.
    Commit(Commit),
    /// A long value was stored ahead of its commit.
    PutValue { id: ValueId, bytes: u64 },
    /// A long value was rolled back or collected.
    DeleteValue(ValueId),
    /// A key was locked.
    Lock { key: u64 },
    /// A key's lock was released.
    Unlock { key: u64 },
}

/// A version of a transactional key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Commit {
    key: u64,
    commit_ts: Tso,
    /// The size of the commit record, or 0 for a deletion.
    bytes: u64,
    /// The value, unless the record contains it.
    long_value: Option<ValueId>,
}

/// Identifies a record of [`Cf::Value`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ValueId {
    key: u64,
    start_ts: Tso,
}

/// The reason for which a command deletes commit records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::core) enum VersionRemoval {
    /// GC, which spares the newest version of a key that exists.
    Obsolete,
    /// The deletion of a range outside MVCC, which removes all versions.
    All,
}

impl LiveChange {
    /// Interprets an applied operation. A range tombstone names no records, and makes the whole
    /// measurement stale instead.
    pub(super) fn of(op: &Op, removal: VersionRemoval) -> Option<Self> {
        match op {
            Op::Put { cf, key, value } => Self::of_put(*cf, key, value),
            Op::Delete { cf, key } => Self::of_delete(*cf, key, removal),
            Op::DeleteRange { .. } => None,
        }
    }

    fn of_put(cf: Cf, stored: &[u8], value: &[u8]) -> Option<Self> {
        let bytes = (stored.len() + value.len()) as u64;
        match cf {
            Cf::Data => Some(Self::Set { key: hash_of(cf, stored), bytes }),
            Cf::Lock => Some(Self::Lock { key: hash_of(cf, stored) }),
            Cf::Value => Some(Self::PutValue { id: ValueId::of(stored)?, bytes }),
            Cf::Write => Commit::parse(stored, value).map(Self::Commit),
            Cf::Rollback | Cf::Raft | Cf::Meta | Cf::Journal => None,
        }
    }

    fn of_delete(cf: Cf, stored: &[u8], removal: VersionRemoval) -> Option<Self> {
        match cf {
            Cf::Write if removal == VersionRemoval::Obsolete => None,
            Cf::Data | Cf::Write => Some(Self::Set { key: hash_of(cf, stored), bytes: 0 }),
            Cf::Lock => Some(Self::Unlock { key: hash_of(cf, stored) }),
            Cf::Value => ValueId::of(stored).map(Self::DeleteValue),
            Cf::Rollback | Cf::Raft | Cf::Meta | Cf::Journal => None,
        }
    }
}

impl Commit {
    /// Returns `None` for a record that changes no value, or that no read could return.
    fn parse(stored: &[u8], value: &[u8]) -> Option<Self> {
        let WriteRecord { start_ts, kind } = WriteRecord::decode(value).ok()?;
        let key = hash_of(Cf::Write, stored);
        let bytes = match kind {
            WriteKind::Put(_) => (stored.len() + value.len()) as u64,
            WriteKind::Delete => 0,
            WriteKind::Lock => return None,
        };
        let long_value = (kind == WriteKind::Put(None)).then_some(ValueId { key, start_ts });
        Some(Self { key, commit_ts: Tso(commit_ts_of(stored)), bytes, long_value })
    }
}

impl ValueId {
    fn of(stored: &[u8]) -> Option<Self> {
        Some(Self { key: hash_of(Cf::Value, stored), start_ts: start_ts_of(stored)? })
    }
}

/// Returns a hash that all records of one raw or transactional key share.
fn hash_of(cf: Cf, stored: &[u8]) -> u64 {
    let family = if cf == Cf::Data { Cf::Data } else { Cf::Write };
    hash_key(family, key_of(cf, stored))
}

/// The sample of a region's live keys. Its maps have entries only for the keys that are locked.
#[derive(Debug, Default)]
pub(super) struct LiveSample {
    sample: SizeSample,
    /// The exact size when the region was scanned.
    scanned_bytes: u64,
    /// Whether a key was put or deleted since that scan began.
    has_changed: bool,
    /// The size of each long value that awaits its commit, whose record does not repeat that size.
    uncommitted: BTreeMap<ValueId, u64>,
    /// The newest commit of each locked key. The deletion of a range passes over older locks, so a
    /// lock can still commit below a deletion that was applied before it.
    locked: BTreeMap<u64, Tso>,
}

impl LiveSample {
    /// Follows a change. The scan may have seen it already.
    pub(super) fn apply(&mut self, change: LiveChange) {
        match change {
            LiveChange::Set { key, bytes } => self.set(key, bytes),
            LiveChange::Commit(commit) => self.commit(commit),
            LiveChange::PutValue { id, bytes } => _ = self.uncommitted.insert(id, bytes),
            LiveChange::DeleteValue(id) => _ = self.uncommitted.remove(&id),
            LiveChange::Lock { key } => _ = self.locked.entry(key).or_default(),
            LiveChange::Unlock { key } => _ = self.locked.remove(&key),
        }
    }

    pub(super) fn estimate(&self) -> u64 {
        self.sample.estimate().bytes
    }

    pub(super) fn scanned_bytes(&self) -> u64 {
        self.scanned_bytes
    }

    pub(super) fn has_changed(&self) -> bool {
        self.has_changed
    }

    pub(super) fn is_precise(&self) -> bool {
        self.sample.is_precise()
    }

    fn commit(&mut self, commit: Commit) {
        let value_bytes = match commit.long_value {
            Some(id) => self.uncommitted.remove(&id),
            None => Some(0),
        };
        // A value is unknown only if the scan has found it committed, and has counted it.
        let Some(value_bytes) = value_bytes else { return };
        if let Some(newest) = self.locked.get_mut(&commit.key) {
            if commit.commit_ts < *newest {
                return;
            }
            *newest = commit.commit_ts;
        }
        self.set(commit.key, commit.bytes + value_bytes);
    }

    fn set(&mut self, key: u64, bytes: u64) {
        self.sample.set(SizedRecord::of_bytes(key, bytes));
        self.has_changed = true;
    }
}

/// Measures the live size during a scan, which must pass the locks, then the commit records, and
/// then the long values.
#[derive(Debug, Default)]
pub(in crate::core) struct LiveScan {
    live: LiveSample,
    /// The last key whose newest version was found. Its older ones follow it.
    last_key: Option<u64>,
    /// The size of the commit record of each newest version whose long value is still to come.
    awaited: BTreeMap<ValueId, u64>,
}

impl LiveScan {
    /// Adds the next record.
    pub(in crate::core) fn visit(&mut self, cf: Cf, stored: &[u8], value: &[u8]) {
        match LiveChange::of_put(cf, stored, value) {
            Some(LiveChange::Set { key, bytes }) => self.count(key, bytes),
            Some(LiveChange::Lock { key }) => self.visit_lock(key, value),
            Some(LiveChange::Commit(commit)) => self.visit_commit(commit),
            Some(LiveChange::PutValue { id, bytes }) => self.visit_value(id, bytes),
            Some(LiveChange::DeleteValue(_) | LiveChange::Unlock { .. }) | None => {}
        }
    }

    pub(super) fn finish(self) -> LiveSample {
        let mut live = self.live;
        live.sample.calibrate(RegionSize { bytes: live.scanned_bytes, keys: 0 });
        live
    }

    fn visit_lock(&mut self, key: u64, stored_lock: &[u8]) {
        self.live.locked.insert(key, Tso::ZERO);
        if let Ok(lock) = Lock::decode(stored_lock.to_vec().into())
            && lock.has_long_value()
        {
            self.live.uncommitted.insert(ValueId { key, start_ts: lock.start_ts }, 0);
        }
    }

    fn visit_commit(&mut self, commit: Commit) {
        if self.last_key.replace(commit.key) == Some(commit.key) {
            return;
        }
        if let Some(newest) = self.live.locked.get_mut(&commit.key) {
            *newest = commit.commit_ts;
        }
        match commit.long_value {
            Some(id) => _ = self.awaited.insert(id, commit.bytes),
            None => self.count(commit.key, commit.bytes),
        }
    }

    fn visit_value(&mut self, id: ValueId, bytes: u64) {
        if let Some(record_bytes) = self.awaited.remove(&id) {
            self.count(id.key, record_bytes + bytes);
        } else if let Some(uncommitted) = self.live.uncommitted.get_mut(&id) {
            *uncommitted = bytes;
        }
    }

    fn count(&mut self, key: u64, bytes: u64) {
        self.live.sample.set(SizedRecord::of_bytes(key, bytes));
        self.live.scanned_bytes += bytes;
    }
}
