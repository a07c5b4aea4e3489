//! A cache of small raw values, and of the lock state and newest commit record of transactional keys.
//!
//! Nearly every point read needs only these. For the commit record RocksDB needs an
//! iterator over all levels, which costs as much as the rest of the read, and its own row cache
//! serves neither iterators nor absent keys. A general-purpose cache is unsuitable too, because
//! cache fills must be ordered with writes.
//!
//! To avoid stale values, a shard serves no hits while a write to it is in flight, and caches a
//! value only if no write to the shard overlapped the read from RocksDB. Snapshots bypass the
//! cache.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use super::blob::MIN_BLOB_BYTES;
use super::options::without_version;
use crate::{Cf, EngineError, Op};

const SHARDS: usize = 256;
/// Memory overhead of a row in bytes, in addition to its key and value.
const ROW_OVERHEAD: usize = 168;

/// A key's newest record in [`Cf::Write`], if any: the 8-byte version followed by the value.
pub(super) type NewestRecord = Option<Bytes>;

/// The cached state of one key.
#[derive(Default)]
struct CachedRow {
    is_unlocked: bool,
    newest: Option<NewestRecord>,
    /// The value in [`Cf::Data`], if it is cached.
    raw: Option<Bytes>,
}

#[derive(Default)]
struct CacheShard {
    /// Numbers of writes in flight and of finished writes.
    writes_in_flight: usize,
    finished_writes: u64,
    /// Two generations. The young one replaces the old one when it reaches half of the shard's
    /// capacity. Accessing an old row moves it to the young generation.
    young: HashMap<Box<[u8]>, CachedRow>,
    old: HashMap<Box<[u8]>, CachedRow>,
    young_bytes: usize,
}

/// A sharded cache of each key's raw value, lock state and newest commit record.
pub(super) struct RowCache {
    shards: Vec<Mutex<CacheShard>>,
    hasher: RandomState,
    bytes: AtomicUsize,
}

/// Builds a [`NewestRecord`] from a stored key and its value.
pub(super) fn encode_record(stored: &[u8], value: &[u8]) -> Bytes {
    [version(stored), value].concat().into()
}

/// Returns the last eight bytes of a stored key. Newer versions sort lower.
fn version(stored: &[u8]) -> &[u8] {
    &stored[stored.len().saturating_sub(8)..]
}

impl RowCache {
    pub(super) fn new(bytes: usize) -> Self {
        let shards = (0..SHARDS).map(|_| Mutex::default()).collect();
        Self { shards, hasher: RandomState::new(), bytes: bytes.into() }
    }

    /// Sets the capacity in bytes. Shrinking clears the cache.
    pub(super) fn resize(&self, bytes: usize) {
        if self.bytes.swap(bytes, Ordering::Relaxed) > bytes {
            self.clear(|| ());
        }
    }

    /// Returns the capacity in bytes of one shard's young generation.
    fn young_capacity(&self) -> usize {
        self.bytes.load(Ordering::Relaxed) / SHARDS / 2
    }

    /// Returns the value of a key in any family. Calls `read` on a cache miss.
    pub(super) fn get(
        &self,
        cf: Cf,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, EngineError>,
    ) -> Result<Option<Bytes>, EngineError> {
        match cf {
            Cf::Lock => self.get_lock(key, read),
            Cf::Data => self.read_through(
                key,
                |row| row.raw.clone().map(Some),
                read,
                // Skip large values: the block cache already holds each blob as a separate entry.
                |found| found.as_ref().is_some_and(|it| (it.len() as u64) < MIN_BLOB_BYTES),
                |row, found| row.raw.clone_from(found),
            ),
            Cf::Raft | Cf::Meta | Cf::Write | Cf::Value | Cf::Rollback | Cf::Journal => read(),
        }
    }

    /// Returns the lock of a key. Calls `read` unless the key is cached as unlocked.
    pub(super) fn get_lock(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, EngineError>,
    ) -> Result<Option<Bytes>, EngineError> {
        self.read_through(
            key,
            |row| row.is_unlocked.then_some(None),
            read,
            |_| true,
            |row, lock| row.is_unlocked = lock.is_none(),
        )
    }

    /// Returns the newest commit record of a key. Calls `read` on a cache miss.
    pub(super) fn get_newest(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<NewestRecord, EngineError>,
    ) -> Result<NewestRecord, EngineError> {
        self.read_through(
            key,
            |row| row.newest.clone(),
            read,
            |_| true,
            |row, found| row.newest = Some(found.clone()),
        )
    }

    fn read_through<T>(
        &self,
        key: &[u8],
        lookup: impl FnOnce(&CachedRow) -> Option<T>,
        read: impl FnOnce() -> Result<T, EngineError>,
        is_cacheable: impl FnOnce(&T) -> bool,
        fill: impl FnOnce(&mut CachedRow, &T),
    ) -> Result<T, EngineError> {
        let shard = &self.shards[self.shard_of(key)];
        let finished_writes = {
            let mut shard = shard.lock();
            if shard.writes_in_flight == 0
                && let Some(Some(cached)) =
                    shard.with(key, self.young_capacity(), |row| lookup(row))
            {
                return Ok(cached);
            }
            shard.finished_writes
        };
        let found = read()?;
        if !is_cacheable(&found) {
            return Ok(found);
        }
        let mut shard = shard.lock();
        if shard.writes_in_flight == 0 && shard.finished_writes == finished_writes {
            if !shard.young.contains_key(key) {
                shard.old.entry(key.into()).or_default();
            }
            shard.with(key, self.young_capacity(), |row| fill(row, &found));
        }
        Ok(found)
    }

    /// Runs `write`, which must apply `ops`, and updates or invalidates the affected rows.
    pub(super) fn write<E>(
        &self,
        ops: &[Op],
        write: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        let mut changes = Vec::new();
        for op in ops {
            let (row, record) = match op {
                Op::DeleteRange { cf: Cf::Data | Cf::Lock | Cf::Write, .. } => {
                    return self.clear(write);
                }
                Op::Put { cf: Cf::Write, key, value } => (without_version(key), Some((key, value))),
                Op::Delete { cf: Cf::Write, key } => (without_version(key), None),
                Op::Put { cf: Cf::Data | Cf::Lock, key, .. }
                | Op::Delete { cf: Cf::Data | Cf::Lock, key } => (Some(&key[..]), None),
                Op::Put { .. } | Op::Delete { .. } | Op::DeleteRange { .. } => continue,
            };
            changes.extend(row.map(|key| (self.shard_of(key), key, record)));
        }
        // The changes to one shard count as one write and keep their order.
        changes.sort_by_key(|(shard, ..)| *shard);
        let by_shard = || {
            let chunks = changes.chunk_by(|one, next| one.0 == next.0);
            chunks.map(|changes| (&self.shards[changes[0].0], changes))
        };
        let begin = |(shard, _): (&Mutex<CacheShard>, _)| {
            let mut shard = shard.lock();
            shard.writes_in_flight += 1;
            shard.finished_writes
        };
        let before: Vec<u64> = by_shard().map(begin).collect();
        let result = write();
        for ((shard, changes), finished_writes) in by_shard().zip(before) {
            let mut shard = shard.lock();
            // Update rows in place only if this write succeeded and overlapped no other write to
            // the shard: the order in which RocksDB applied concurrent writes is unknown.
            let is_only_write = result.is_ok()
                && shard.writes_in_flight == 1
                && shard.finished_writes == finished_writes;
            for &(_, key, put) in changes {
                shard.with(key, self.young_capacity(), |row| match (put, &mut row.newest) {
                    (Some((stored, value)), Some(newest)) if is_only_write => {
                        if newest.as_ref().is_none_or(|newest| version(stored) <= &newest[..8]) {
                            *newest = Some(encode_record(stored, value));
                        }
                    }
                    _ => *row = CachedRow::default(),
                });
            }
            shard.end_write();
        }
        result
    }

    /// Clears the cache and runs `write`, which may change any key.
    pub(super) fn clear<T>(&self, write: impl FnOnce() -> T) -> T {
        for shard in &self.shards {
            let mut shard = shard.lock();
            *shard = CacheShard {
                writes_in_flight: shard.writes_in_flight + 1,
                finished_writes: shard.finished_writes,
                ..CacheShard::default()
            };
        }
        let result = write();
        self.shards.iter().for_each(|shard| shard.lock().end_write());
        result
    }

    fn shard_of(&self, key: &[u8]) -> usize {
        self.hasher.hash_one(key) as usize % SHARDS
    }
}

impl CachedRow {
    fn bytes(&self) -> usize {
        self.newest.iter().flatten().chain(&self.raw).map(Bytes::len).sum()
    }
}

impl CacheShard {
    /// Calls `act` on the row of a key, if cached. Rotates the generations if the young one then
    /// exceeds `young_capacity` bytes.
    fn with<T>(
        &mut self,
        key: &[u8],
        young_capacity: usize,
        act: impl FnOnce(&mut CachedRow) -> T,
    ) -> Option<T> {
        let row = match self.young.get_mut(key) {
            Some(row) => {
                self.young_bytes -= row.bytes();
                row
            }
            None => {
                let (key, row) = self.old.remove_entry(key)?;
                self.young_bytes += ROW_OVERHEAD + key.len();
                self.young.entry(key).or_insert(row)
            }
        };
        let result = act(row);
        self.young_bytes += row.bytes();
        if self.young_bytes > young_capacity {
            (self.old, self.young_bytes) = (std::mem::take(&mut self.young), 0);
        }
        Some(result)
    }

    fn end_write(&mut self) {
        self.writes_in_flight -= 1;
        self.finished_writes += 1;
    }
}

#[cfg(test)]
#[path = "row_cache_tests.rs"]
mod tests;
