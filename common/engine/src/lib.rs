//! The storage engine interface: reads and atomic write batches.
//!
//! One engine serves all regions of a store (or one placement member). Its column families
//! ([`Cf`]) share **one write-ahead log**, so a batch is atomic across them and one
//! [`Engine::sync`] makes all earlier writes durable.
//!
//! There are two implementations, tested by the same golden scripts (`tests/engine/`):
//! [`RocksEngine`] for production, and [`MemoryEngine`] for the simulator.
//!
//! Invariants:
//! * After a crash the engine holds all synced batches and a prefix of the unsynced ones, in the
//!   order in which they were written, never a part of a batch. That holds whichever unsynced
//!   sectors and directory entries the disk has kept.
//! * A failed write or sync poisons the engine. After a failed fsync the kernel marks the unwritten
//!   pages clean, so nothing is retried and every later write returns the first error.
//! * An ingested file is durable, and so is everything written before it.
//!
//! Deliberately not used: compaction filters (replicas would diverge), RocksDB transactions, merge
//! operators, RocksDB's TTL, and writes that bypass the write-ahead log.

mod batch;
mod damage;
mod debt;
mod durable;
mod error;
mod family;
mod memory;
mod nonblocking;
mod rocks;
mod space;
mod stats;
pub mod writeback;

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_proto::KeyRange;

pub use self::batch::{Op, WriteBatch};
pub use self::damage::{Damage, LogDamageHandler, ScrubStep};
pub use self::debt::{Backlog, WriteDebt};
pub use self::durable::{
    create_dir_durably, remove_durably, rename_durably, sync_dir, write_durably,
    write_durably_with_mode,
};
pub use self::error::EngineError;
pub use self::family::{Cf, commit_ts_of};
pub use self::memory::MemoryEngine;
pub use self::nonblocking::NonBlocking;
pub use self::rocks::{ExpendableKeys, RocksEngine, RocksOptions, check_reopen};
pub use self::space::{Space, inodes, space};
pub use self::stats::{EngineStats, SyncNumbers};

/// The direction of a scan.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Direction {
    /// Ascending, from the start of the range.
    Forward,
    /// Descending, from the greatest key below the end of the range.
    Reverse,
}

/// Maximum number of bytes that a non-blocking read copies (about 0.1 ms of work).
pub const MAX_NONBLOCKING_BYTES: usize = 1 << 20;

/// A scan's callback, called with each key and value. `Break` ends the scan.
pub type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// Reads from an engine or from a snapshot of it.
///
/// A range has an inclusive start and an exclusive end; an empty end means no bound.
pub trait Reader {
    /// Returns the value of a key.
    ///
    /// # Errors
    /// The stored bytes cannot be read or are damaged.
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Like [`Reader::get`], but for latency-sensitive threads: fails instead of doing disk IO or
    /// copying a large value.
    ///
    /// # Errors
    /// [`EngineError::Incomplete`] or [`EngineError::TooLarge`], or as [`Reader::get`].
    fn get_nonblocking(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.get(cf, key)
    }

    /// Returns the values of several keys from one consistent view, in the order of `keys`.
    ///
    /// # Errors
    /// As [`Reader::get`]; the call fails if any key cannot be read.
    fn multi_get(&self, cf: Cf, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError>;

    /// The non-blocking form of [`Reader::multi_get`].
    ///
    /// # Errors
    /// As [`Reader::get_nonblocking`]; the size limit applies to the total.
    fn multi_get_nonblocking(
        &self,
        cf: Cf,
        keys: &[&[u8]],
    ) -> Result<Vec<Option<Bytes>>, EngineError> {
        self.multi_get(cf, keys)
    }

    /// Visits the entries of `[start, end)` as of the time of the call, in the given direction,
    /// until `visit` returns `Break`. `visit` may use the engine, even write to it.
    ///
    /// # Errors
    /// As [`Reader::get`]. The entries before the unreadable one have already been visited.
    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        direction: Direction,
        visit: Visit<'_>,
    ) -> Result<(), EngineError>;

    /// Like [`Reader::scan`], but for latency-sensitive threads: fails instead of skipping many
    /// tombstones or overwritten entries, doing disk IO, or copying a large amount of data.
    ///
    /// # Errors
    /// [`EngineError::Incomplete`] or [`EngineError::TooLarge`], or as [`Reader::scan`].
    fn scan_nonblocking(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        direction: Direction,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        self.scan(cf, start, end, direction, visit)
    }

    /// Scans forward without filling the block cache. Use it for long passes over cold data.
    ///
    /// # Errors
    /// As [`Reader::scan`].
    fn scan_uncached(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        self.scan(cf, start, end, Direction::Forward, visit)
    }

    /// Returns the first `limit` keys of `[start, end)`. An engine reads no blob for this.
    ///
    /// # Errors
    /// As [`Reader::scan`].
    fn first_keys(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        limit: usize,
    ) -> Result<Vec<Bytes>, EngineError> {
        scan_first_keys(self, cf, start, end, limit)
    }

    /// Returns the total number of tombstones that the calling thread's scans have stepped over.
    /// The difference between two calls measures the work of a scan that its visitor does not see.
    fn skipped_tombstones(&self) -> u64 {
        0
    }
}

/// A resumed staged file, and the caller-defined note saved with its last checkpoint.
pub type ResumedStage = (Box<dyn Stage>, Bytes);

/// An ordered key-value store. Shared as `Arc<dyn Engine>`.
pub trait Engine: Reader + Send + Sync + 'static {
    /// Returns a consistent view of all column families. It keeps the engine alive and prevents
    /// overwritten data from being reclaimed, so do not hold it for long.
    fn snapshot(&self) -> Box<dyn Reader + Send>;

    /// Appends a batch to the write-ahead log and makes it visible, atomically across column
    /// families, **without** making it durable. Any process exit before the next sync may lose it.
    ///
    /// # Errors
    /// [`EngineError::Fatal`], [`EngineError::Full`]: the engine is poisoned, stop the process.
    fn write(&self, batch: WriteBatch) -> Result<(), EngineError>;

    /// Makes every write that returned before this call durable. Does not block writers during the
    /// fsync.
    ///
    /// # Errors
    /// As [`Engine::write`]. Never retry: a later success does not restore the lost writes.
    fn sync(&self) -> Result<(), EngineError>;

    /// Equivalent to [`Engine::write`] followed by [`Engine::sync`], but cheaper. Used for the Raft
    /// log.
    ///
    /// # Errors
    /// As [`Engine::write`].
    fn write_synced(&self, batch: WriteBatch) -> Result<(), EngineError> {
        self.write(batch)?;
        self.sync()
    }

    /// Creates a staged file: sorted entries of region data ([`Cf::REGIONAL`]), kept outside the
    /// database until they are ingested. An unfinished file of the same name is removed; a finished
    /// one is kept until the new file replaces it. Only one [`Stage`] per name may exist at a time.
    ///
    /// # Errors
    /// The file cannot be created.
    ///
    /// # Panics
    /// `name` is not 1 to 100 bytes of ASCII letters, digits, `-` and `_`.
    fn stage(&self, name: &str) -> Result<Box<dyn Stage>, EngineError>;

    /// Resumes an unfinished staged file, possibly of an earlier process, after its last
    /// checkpoint, and returns the `note` that was passed to [`Stage::checkpoint`]. Verifies the
    /// contents, and returns `None` if the file is missing or damaged. A damaged file is removed.
    ///
    /// # Errors
    /// The file cannot be read.
    ///
    /// # Panics
    /// As [`Engine::stage`].
    fn resume_stage(&self, name: &str) -> Result<Option<ResumedStage>, EngineError>;

    /// Returns the sorted names of the unfinished staged files that have a checkpoint, each with
    /// the `note` that was last passed to [`Stage::checkpoint`].
    ///
    /// # Errors
    /// The directory cannot be read.
    fn unfinished_files(&self) -> Result<Vec<(String, Bytes)>, EngineError>;

    /// Returns the names of the finished staged files, sorted.
    ///
    /// # Errors
    /// The directory cannot be read.
    fn staged_files(&self) -> Result<Vec<String>, EngineError>;

    /// Removes a staged file, finished or not, if it exists.
    ///
    /// # Errors
    /// The file cannot be removed.
    fn discard_staged(&self, name: &str) -> Result<(), EngineError>;

    /// Replaces the data of the region `[start, end)` ([`Cf::region`]) with the named staged file,
    /// whose keys must lie inside it. All earlier writes become durable first, and the new data is
    /// durable on return. The call is idempotent and can be repeated after a crash, which may leave
    /// each family unchanged, empty or complete. The staged file stays until
    /// [`Engine::discard_staged`]. There must be no concurrent writes to the range.
    ///
    /// # Errors
    /// [`EngineError::NotStaged`], [`EngineError::BadStaged`]; otherwise as
    /// [`Engine::write`].
    fn ingest(&self, name: &str, start: &[u8], end: &[u8]) -> Result<(), EngineError>;

    /// Like [`Engine::ingest`], but overwrites only the keys in the file and clears no range.
    ///
    /// # Errors
    /// As [`Engine::ingest`].
    fn ingest_overwriting(&self, name: &str) -> Result<(), EngineError> {
        let reason = "this engine can only ingest whole regions".to_owned();
        Err(EngineError::BadStaged { name: name.to_owned(), reason })
    }

    /// Returns the range of a finished staged file's keys in [`Cf::Write`], if it has any, and
    /// their highest timestamp, which is `u64::MAX` if it is unknown.
    ///
    /// # Errors
    /// As [`Engine::ingest`].
    fn staged_commits(&self, _name: &str) -> Result<Option<(KeyRange, u64)>, EngineError> {
        Ok(Some((KeyRange::default(), u64::MAX)))
    }

    /// Flushes the memtables that overlap a staged file, so that its [`Engine::ingest`] does not
    /// stall writers. Optional; call it from a background thread shortly before the ingest.
    ///
    /// # Errors
    /// As [`Engine::ingest`].
    fn prepare_ingest(&self, name: &str) -> Result<(), EngineError>;

    /// Estimates the size of a range in bytes. Exact up to a few hundred entries; beyond that,
    /// RocksDB counts the compressed size of SST files, samples blob files and ignores memtables.
    /// Costs up to a few milliseconds, so call it periodically per region, not per write.
    ///
    /// # Errors
    /// As [`Reader::get`].
    fn approximate_size(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<u64, EngineError>;

    /// Returns the [`Engine::approximate_size`] of the user data of the region `[start, end)`.
    ///
    /// # Errors
    /// As [`Reader::get`].
    fn approximate_region_size(&self, start: &[u8], end: &[u8]) -> Result<u64, EngineError> {
        let parts = Cf::user_data_ranges(start, end).into_iter();
        parts.map(|(cf, range)| self.approximate_size(cf, &range.start, &range.end)).sum()
    }

    /// Hints that most keys of some range of the family were deleted, and starts compacting away
    /// the tombstones, which slow down scans. Optional; returns immediately.
    fn purge_deletions(&self, _cf: Cf) {}

    /// Limits the size of files, flushes and compactions to what the disk has room for. Call it at
    /// least once a second from a background thread. `reserved_bytes` is the free space where the
    /// caller stops storing values, or 0 if it never does.
    fn fit_to_disk(&self, _free_bytes: u64, _reserved_bytes: u64) {}

    /// Frees the space of deleted data, and blocks meanwhile. One call does a bounded amount of
    /// work, so repeat it while the disk is full. `free_bytes` returns the disk space that is free
    /// at that moment; returning 0 stops the work.
    fn reclaim_space(&self, _free_bytes: &dyn Fn() -> u64) {}

    /// Runs periodic maintenance. Call it every few seconds from a background thread: it starts and
    /// stops the garbage collection of blob files. After four consecutive calls with almost no
    /// writes in between, it also compacts deleted data and blocks until done. `free_bytes` returns
    /// the disk space that compactions may use.
    ///
    /// # Errors
    /// A file cannot be read or written. A failure that poisons the engine also fails the next
    /// write.
    fn maintain(&self, _free_bytes: &dyn Fn() -> u64) -> Result<(), EngineError> {
        Ok(())
    }

    /// Returns an error if the engine is poisoned, or if writes are stalled and a background flush
    /// or compaction has failed. If this persists, the process must stop. Poll it about once a
    /// second from a thread that does not write.
    fn stall_error(&self) -> Option<EngineError> {
        None
    }

    /// Returns the flush and compaction work that is outstanding. Takes microseconds, but may wait
    /// for an engine lock, so poll it from a background thread.
    fn write_debt(&self) -> WriteDebt {
        WriteDebt::default()
    }

    /// Returns true while the engine delays or stops writes because of its [`WriteDebt`].
    fn is_write_stalled(&self) -> bool {
        false
    }

    /// Returns the sequence numbers of the last WAL sync before the engine was opened and of the
    /// latest completed one. Does not block. Both are zero for an engine without a data directory.
    fn sync_numbers(&self) -> SyncNumbers {
        SyncNumbers::default()
    }

    /// Lists the damaged ranges that reads, compactions and the scrub have found. Cheap if there
    /// are none; otherwise it may block while it examines files. Poll it from a background thread.
    fn damage(&self) -> Vec<Damage>;

    /// Returns the names of the damaged files that the engine has replaced without loss since the
    /// last call. [`Engine::damage`] never lists those.
    fn take_repaired(&self) -> Vec<String> {
        Vec::new()
    }

    /// Makes a range listed by [`Engine::damage`] readable again by deleting the keys that it
    /// [contains](Damage::contains). All other keys are unchanged. The caller must first record
    /// durably that they must not be served. May block.
    ///
    /// If `damage` is only a part of a listed range ([`Damage::intersection`]), only that part is
    /// deleted. The rest stays listed, and from then on every read of it fails.
    ///
    /// # Errors
    /// [`EngineError::Damaged`]: retry with the current list. Otherwise as [`Engine::write`].
    fn excise(&self, damage: &Damage) -> Result<(), EngineError>;

    /// Sets the handler for damaged blocks of [`Cf::Raft`]. Only the first call has an effect.
    fn on_log_damage(&self, _handler: LogDamageHandler) {}

    /// Verifies the checksums of about `budget_bytes` of files on disk, continuing where the
    /// last call ended. Findings in [`Cf::REGIONAL`] appear in [`Engine::damage`].
    ///
    /// # Errors
    /// [`EngineError::Corrupt`] if another column family has lost data.
    fn scrub(&self, budget_bytes: u64) -> Result<ScrubStep, EngineError>;

    /// Returns counters and gauges. Cheap enough for a scrape, not for the hot path.
    fn stats(&self) -> EngineStats;
}

/// A staged file being written. If it is dropped unfinished, only the data up to its last
/// checkpoint remains.
pub trait Stage: Send {
    /// Adds an entry to a family of [`Cf::REGIONAL`]. Families must be added in the order of that
    /// list.
    ///
    /// # Errors
    /// [`EngineError::Unordered`] if the family or key is out of order;
    /// [`EngineError::Full`] or [`EngineError::Fatal`] if the file cannot be written.
    fn add(&mut self, cf: Cf, key: &[u8], value: &[u8]) -> Result<(), EngineError>;

    /// Adds an entry to [`Cf::Data`].
    ///
    /// # Errors
    /// As [`Stage::add`].
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        self.add(Cf::Data, key, value)
    }

    /// Makes all entries so far durable, together with an opaque `note` that
    /// [`Engine::resume_stage`] returns. Each checkpoint closes a file on disk, so take one every
    /// few MiB, not for every entry.
    ///
    /// # Errors
    /// The file cannot be written.
    fn checkpoint(&mut self, note: &[u8]) -> Result<(), EngineError>;

    /// Finishes the file. On return it is durable and listed by [`Engine::staged_files`].
    ///
    /// # Errors
    /// The file cannot be written.
    fn finish(self: Box<Self>) -> Result<StagedFile, EngineError>;
}

/// A finished staged file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StagedFile {
    /// The name it was staged under.
    pub name: String,
    /// Number of entries.
    pub entries: u64,
    /// Total size of its keys and values in bytes.
    pub bytes: u64,
}

/// Implements [`Reader::first_keys`] with an ordinary scan.
fn scan_first_keys(
    reader: &(impl Reader + ?Sized),
    cf: Cf,
    start: &[u8],
    end: &[u8],
    limit: usize,
) -> Result<Vec<Bytes>, EngineError> {
    let mut keys = Vec::new();
    reader
        .scan(cf, start, end, Direction::Forward, &mut |key, _| push_key(&mut keys, key, limit))?;
    Ok(keys)
}

/// Collects a scanned key, and ends the scan at `limit` keys.
fn push_key(keys: &mut Vec<Bytes>, key: &[u8], limit: usize) -> ControlFlow<()> {
    keys.extend((limit > 0).then(|| Bytes::copy_from_slice(key)));
    if keys.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
}

/// Panics unless `name` is a portable file name. Names never come from user input.
fn check_staged_name(name: &str) {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    assert!(
        (1..=100).contains(&name.len()) && name.bytes().all(plain),
        "a staged file's name must be 1 to 100 letters, digits, '-' and '_', got {name:?}"
    );
}
