//! The production engine, on RocksDB.
//!
//! Writers do not wait for an fsync in flight. Concurrent callers of [`Engine::sync`] share one
//! fsync if possible (group commit). See [`RocksOptions`] for the options, and the module `open`
//! for the directory layout.

mod blob;
mod blob_damage;
mod blob_gc;
mod blob_orphans;
mod blob_references;
mod chain;
mod compaction_limit;
mod damage;
mod debt;
mod deletions;
mod directory_lock;
mod excise;
mod expendable;
mod ffi;
mod idle;
mod ingest;
mod leftovers;
mod list;
mod log_file;
mod lost;
mod manifest;
mod memtable_overlap;
pub(crate) mod message;
mod open;
mod options;
mod output_size;
mod read;
mod reclaim;
mod row_cache;
mod scrub;
mod size;
mod sizing;
mod sst;
mod sst_empty;
mod stage;
mod stepwise;
mod suspects;
mod synced;
mod torn;
mod verify;
mod view;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::KeyRange;
use rocksdb::{Cache, ColumnFamily, DB, ReadOptions, WriteOptions, properties};

pub use self::expendable::ExpendableKeys;
pub use self::open::check_reopen;
pub use self::options::RocksOptions;

use self::blob_gc::BlobCollector;
use self::blob_orphans::Orphans;
use self::chain::SyncChain;
use self::compaction_limit::CompactionLimit;
use self::damage::DamageTracker;
use self::debt::StallThresholds;
use self::directory_lock::DirectoryLock;
use self::idle::IdleReclaimer;
use self::manifest::ManifestPrefix;
use self::memtable_overlap::RangeTombstones;
use self::options::{DEFAULT_FAMILY, StagedOptions};
use self::read::RocksSnapshot;
use self::reclaim::ReclaimState;
use self::row_cache::RowCache;
use self::sizing::Sizing;
use self::stage::RocksStage;
use self::stepwise::Stepwise;
use self::synced::SyncedFile;
use crate::{
    Cf, Damage, Engine, EngineError, EngineStats, LogDamageHandler, Op, Reader, ResumedStage,
    ScrubStep, Stage, SyncNumbers, WriteBatch, WriteDebt, check_staged_name,
};

/// Maximum bytes that RocksDB adds to an operation in a batch: tag, family and two lengths.
const OP_OVERHEAD: usize = 12;

/// The RocksDB engine. Clones are handles of the same engine. The directory is unlocked when the
/// last handle and the last snapshot are dropped.
#[derive(Clone)]
pub struct RocksEngine {
    shared: Arc<RocksShared>,
}

/// State shared by handles, snapshots and the writers of staged files. A *staged file* is a named
/// set of SST files that are ingested together.
struct RocksShared {
    /// Handles that point into `database`, indexed by [`Cf::index`].
    families: [&'static ColumnFamily; Cf::ALL.len()],
    default: &'static ColumnFamily,
    database: Box<DB>,
    /// Released after `database` is closed: fields drop in this order.
    _lock: DirectoryLock,
    manifest: Mutex<ManifestPrefix>,
    idle_reclaimer: IdleReclaimer,
    blob_collector: BlobCollector,
    orphans: Orphans,
    compaction_limit: CompactionLimit,
    sizing: Sizing,
    stepwise: Stepwise,
    reclaim: ReclaimState,
    range_tombstones: RangeTombstones,
    /// See [`RocksOptions::memtable_bytes`].
    memtable_bytes: u64,
    read_options: ReadOptions,
    /// Options for point reads that must not do disk IO.
    nonblocking_reads: ReadOptions,
    write_options: WriteOptions,
    cache: Cache,
    row_cache: RowCache,
    damage: DamageTracker,
    /// Indexed by [`Cf::index`].
    stall_thresholds: [StallThresholds; Cf::ALL.len()],
    /// Options for staged files, for each family of [`Cf::REGIONAL`].
    staged_options: Vec<StagedOptions>,
    staged_dir: PathBuf,
    /// True on the real file system, where files can be hard-linked and read directly. False if a
    /// test has injected another one ([`RocksOptions::env`]).
    can_link: bool,
    /// Number of the next segment (one of the SST files that make up a staged file).
    next_segment: AtomicU64,
    /// Finished staged files whose segments this process wrote or has checked.
    verified: Mutex<BTreeSet<String>>,
    /// RocksDB's background error count at the last time that no flush or compaction was pending.
    recovered_errors: AtomicU64,
    /// The first failure, which every later write returns.
    poison: Arc<OnceLock<EngineError>>,
    /// Number of calls of `sync` so far.
    sync_calls: AtomicU64,
    sync_state: Mutex<SyncState>,
    /// See [`SyncNumbers`].
    recovered_sync: u64,
    durable_sync: AtomicU64,
    batches: AtomicU64,
    written_bytes: AtomicU64,
    syncs: AtomicU64,
}

/// The state that is locked for the duration of a sync.
struct SyncState {
    file: SyncedFile,
    chain: SyncChain,
    /// Number of calls of `sync` covered by the last fsync.
    covered_calls: u64,
}

impl RocksEngine {
    /// Opens the engine in a directory, creating it if necessary, and runs crash recovery.
    ///
    /// # Errors
    /// [`EngineError::Locked`], [`EngineError::NewerFormat`], [`EngineError::LostWrites`],
    /// [`EngineError::Corrupt`], or another error if the directory cannot be read or written.
    pub fn open(path: impl AsRef<Path>, options: &RocksOptions) -> Result<Self, EngineError> {
        let opened = open::open(path.as_ref(), options)?;
        let database = Box::new(opened.database);
        let family = |name: &str| -> Result<&'static ColumnFamily, EngineError> {
            let found = database.cf_handle(name).ok_or_else(|| EngineError::Corrupt {
                what: path.as_ref().display().to_string(),
                reason: format!("no column family {name}"),
            })?;
            // SAFETY: the handles live in a heap-allocated map that the boxed database owns. The
            // database is never borrowed mutably, so the handles do not move until `RocksShared`
            // drops it. `RocksShared` lends them out only for as long as it is borrowed itself.
            Ok(unsafe { &*std::ptr::from_ref(found) })
        };
        let default = family(DEFAULT_FAMILY)?;
        let mut families = [default; Cf::ALL.len()];
        for cf in Cf::ALL {
            families[cf.index()] = family(cf.name())?;
        }
        let stall_thresholds =
            Cf::ALL.map(|cf| StallThresholds::of(&options.family(cf, &opened.cache)));
        let shared = RocksShared {
            families,
            default,
            database,
            _lock: opened.lock,
            manifest: Mutex::default(),
            idle_reclaimer: IdleReclaimer::default(),
            blob_collector: BlobCollector::default(),
            orphans: Orphans::default(),
            compaction_limit: opened.compaction_limit,
            sizing: Sizing::new(options),
            stepwise: Stepwise::default(),
            reclaim: ReclaimState::default(),
            range_tombstones: RangeTombstones::default(),
            memtable_bytes: options.memtable_bytes as u64,
            read_options: ReadOptions::default(),
            nonblocking_reads: read::cache_only_options(),
            write_options: WriteOptions::default(),
            cache: opened.cache,
            row_cache: RowCache::new(RocksOptions::row_cache_bytes(options.block_cache_bytes)),
            damage: DamageTracker {
                suspects: opened.suspects,
                expendable: options.expendable.clone(),
                ..DamageTracker::default()
            },
            stall_thresholds,
            staged_options: opened.staged_options,
            staged_dir: opened.staged_dir,
            can_link: options.env.is_none(),
            next_segment: AtomicU64::new(opened.next_segment),
            verified: Mutex::default(),
            recovered_errors: AtomicU64::new(0),
            poison: opened.poison,
            sync_calls: AtomicU64::new(0),
            sync_state: Mutex::new(SyncState {
                file: opened.synced_file,
                chain: opened.chain,
                covered_calls: 0,
            }),
            recovered_sync: opened.chain.number,
            durable_sync: AtomicU64::new(opened.chain.number),
            batches: AtomicU64::new(0),
            written_bytes: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
        };
        manifest::record_checksum(&shared)?;
        shared.write_synced(&WriteBatch::new(), &mut shared.sync_state.lock())?;
        let engine = Self { shared: Arc::new(shared) };
        damage::check_at_start(&engine).map(|()| engine)
    }
}

impl RocksShared {
    fn database(&self) -> &DB {
        &self.database
    }

    fn family(&self, cf: Cf) -> &ColumnFamily {
        self.families[cf.index()]
    }

    fn staged_options(&self, cf: Cf) -> &StagedOptions {
        let found = self.staged_options.iter().find(|options| options.cf == cf);
        found.expect("only region column families can be staged")
    }

    fn staged_dir(&self) -> &Path {
        &self.staged_dir
    }

    fn can_link(&self) -> bool {
        self.can_link
    }

    fn next_segment(&self) -> &AtomicU64 {
        &self.next_segment
    }

    fn verified(&self) -> &Mutex<BTreeSet<String>> {
        &self.verified
    }

    /// Fails all further writes. Returns the first failure, which may be an earlier one.
    fn poison(&self, error: EngineError) -> EngineError {
        self.poison.get_or_init(|| error).clone()
    }

    fn check_writable(&self) -> Result<(), EngineError> {
        self.poison.get().cloned().map_or(Ok(()), Err)
    }

    /// Writes the batch. If `sync` is given, the batch also carries the next sync's marker keys,
    /// which detect lost writes (module `chain`).
    fn write(&self, batch: &WriteBatch, sync: Option<&SyncChain>) -> Result<(), EngineError> {
        let _gate = self.damage.write_gate.read();
        self.write_ungated(batch, sync)
    }

    /// Like `write`, for a caller that already holds `DamageTracker::write_gate`.
    fn write_ungated(
        &self,
        batch: &WriteBatch,
        sync: Option<&SyncChain>,
    ) -> Result<(), EngineError> {
        self.check_writable()?;
        let capacity = batch.bytes() + OP_OVERHEAD * (batch.len() + 8);
        let mut converted = rocksdb::WriteBatch::with_capacity_bytes(capacity);
        for op in batch.ops() {
            match op {
                Op::Put { cf, key, value } => converted.put_cf(&self.family(*cf), key, value),
                Op::Delete { cf, key } => converted.delete_cf(&self.family(*cf), key),
                Op::DeleteRange { cf, start, end } => {
                    converted.delete_range_cf(&self.family(*cf), start, end);
                }
            }
        }
        expendable::add_fence(self, &mut converted);
        if let Some(chain) = sync {
            chain.append_to(&mut converted);
        }
        self.row_cache
            .write(batch.ops(), || self.database.write_opt(converted, &self.write_options))
            .map_err(|error| self.poison(EngineError::from_rocks("writing a batch", &error)))?;
        self.batches.fetch_add(1, Ordering::Relaxed);
        let written = self.written_bytes.fetch_add(batch.bytes() as u64, Ordering::Relaxed);
        self.idle_reclaimer.record_deletions(batch.ops(), written);
        self.range_tombstones.record(batch.ops());
        Ok(())
    }

    /// Writes the batch, then makes it and everything before it durable.
    fn write_synced(&self, batch: &WriteBatch, syncing: &mut SyncState) -> Result<(), EngineError> {
        // All callers of `sync` so far have completed their writes, so this fsync covers them.
        let covered_calls = self.sync_calls.load(Ordering::Acquire);
        self.write(batch, Some(&syncing.chain))?;
        self.database
            .flush_wal(true)
            .map_err(|error| self.poison(EngineError::from_rocks("syncing the log", &error)))?;
        syncing.file.set(syncing.chain.advance());
        self.durable_sync.store(syncing.chain.number, Ordering::Release);
        syncing.covered_calls = covered_calls;
        self.syncs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Changes options of a family.
    fn set_options<const N: usize>(
        &self,
        cf: Cf,
        options: [(&str, String); N],
    ) -> Result<(), EngineError> {
        let options = options.each_ref().map(|(name, value)| (*name, value.as_str()));
        let result = self.database.set_options_cf(self.family(cf), &options);
        result.map_err(|error| EngineError::from_rocks("changing compaction options", &error))
    }

    /// Returns the disk space that a flush of all memtables may need.
    fn unflushed_bytes(&self) -> u64 {
        self.sum_property(properties::CUR_SIZE_ALL_MEM_TABLES)
    }

    fn property(&self, cf: Cf, name: &properties::PropName) -> u64 {
        self.database.property_int_value_cf(self.family(cf), name).ok().flatten().unwrap_or(0)
    }

    /// Returns the sum of an integer property over all column families.
    fn sum_property(&self, name: &properties::PropName) -> u64 {
        let property = |family: &&ColumnFamily| self.database.property_int_value_cf(family, name);
        self.families
            .iter()
            .chain([&self.default])
            .filter_map(|family| property(family).ok()?)
            .sum()
    }
}

impl Engine for RocksEngine {
    fn snapshot(&self) -> Box<dyn Reader + Send> {
        Box::new(RocksSnapshot::new(Arc::clone(&self.shared)))
    }

    fn write(&self, batch: WriteBatch) -> Result<(), EngineError> {
        if batch.is_empty() {
            return self.shared.check_writable();
        }
        self.shared.write(&batch, None)
    }

    fn sync(&self) -> Result<(), EngineError> {
        let call = self.shared.sync_calls.fetch_add(1, Ordering::AcqRel) + 1;
        let mut syncing = self.shared.sync_state.lock();
        if syncing.covered_calls >= call {
            return Ok(());
        }
        self.shared.write_synced(&WriteBatch::new(), &mut syncing)
    }

    fn write_synced(&self, batch: WriteBatch) -> Result<(), EngineError> {
        if let Some(mut syncing) = self.shared.sync_state.try_lock() {
            return self.shared.write_synced(&batch, &mut syncing);
        }
        // Another fsync is in flight. Write now, and share the next fsync with other waiters.
        self.write(batch)?;
        self.sync()
    }

    fn stage(&self, name: &str) -> Result<Box<dyn Stage>, EngineError> {
        check_staged_name(name);
        self.shared.check_writable()?;
        Ok(Box::new(RocksStage::new(Arc::clone(&self.shared), name)?))
    }

    fn resume_stage(&self, name: &str) -> Result<Option<ResumedStage>, EngineError> {
        check_staged_name(name);
        self.shared.check_writable()?;
        let stage = RocksStage::resume(Arc::clone(&self.shared), name)?;
        Ok(stage.map(|stage| {
            let note = stage.note();
            (Box::new(stage) as Box<dyn Stage>, note)
        }))
    }

    fn unfinished_files(&self) -> Result<Vec<(String, Bytes)>, EngineError> {
        stage::list_unfinished(&self.shared.staged_dir)
            .map_err(|error| EngineError::from_io("listing staged files", &error))
    }

    fn staged_files(&self) -> Result<Vec<String>, EngineError> {
        list::names(&self.shared.staged_dir, "done")
            .map_err(|error| EngineError::from_io("listing staged files", &error))
    }

    fn discard_staged(&self, name: &str) -> Result<(), EngineError> {
        check_staged_name(name);
        stage::discard(&self.shared, name)
            .map_err(|error| EngineError::from_io("removing a staged file", &error))
    }

    fn ingest(&self, name: &str, start: &[u8], end: &[u8]) -> Result<(), EngineError> {
        ingest::ingest(self, name, &Cf::region(start, end))
    }

    fn ingest_overwriting(&self, name: &str) -> Result<(), EngineError> {
        ingest::ingest(self, name, &[])
    }

    fn staged_commits(&self, name: &str) -> Result<Option<(KeyRange, u64)>, EngineError> {
        check_staged_name(name);
        let list = stage::load_finished(&self.shared, name)?;
        let part = list.parts.into_iter().find(|part| part.cf == Cf::Write);
        Ok(part.map(|part| (part.range(), list.max_commit_ts)))
    }

    fn prepare_ingest(&self, name: &str) -> Result<(), EngineError> {
        memtable_overlap::flush_overlapping(&self.shared, name)
    }

    fn purge_deletions(&self, cf: Cf) {
        reclaim::purge_deletions(&self.shared, cf);
    }

    fn reclaim_space(&self, free_bytes: &dyn Fn() -> u64) {
        if let Err(error) = reclaim::reclaim_space(self, free_bytes) {
            tracing::warn!(%error, "cannot reclaim disk space");
        }
    }

    fn fit_to_disk(&self, free_bytes: u64, reserved_bytes: u64) {
        // `maintain` repeats a failed change of options, and returns the error.
        let _ = sizing::fit_to_disk(&self.shared, free_bytes, reserved_bytes);
    }

    fn maintain(&self, free_bytes: &dyn Fn() -> u64) -> Result<(), EngineError> {
        idle::maintain(self, free_bytes)
    }

    fn approximate_size(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<u64, EngineError> {
        size::approximate_size(self, cf, start, end)
    }

    fn write_debt(&self) -> WriteDebt {
        debt::measure(&self.shared)
    }

    fn is_write_stalled(&self) -> bool {
        debt::is_stalled(&self.shared)
    }

    fn sync_numbers(&self) -> SyncNumbers {
        let durable = self.shared.durable_sync.load(Ordering::Acquire);
        SyncNumbers { recovered: self.shared.recovered_sync, durable }
    }

    fn damage(&self) -> Vec<Damage> {
        damage::list(self)
    }

    fn take_repaired(&self) -> Vec<String> {
        std::mem::take(&mut self.shared.damage.repaired.lock())
    }

    fn excise(&self, damage: &Damage) -> Result<(), EngineError> {
        excise::excise(self, damage)
    }

    fn on_log_damage(&self, handler: LogDamageHandler) {
        let _ = self.shared.damage.log_handler.set(handler);
    }

    fn scrub(&self, budget_bytes: u64) -> Result<ScrubStep, EngineError> {
        scrub::scrub(self, budget_bytes)
    }

    fn stall_error(&self) -> Option<EngineError> {
        let shared = &self.shared;
        if let Err(error) = shared.check_writable() {
            return Some(error);
        }
        let failures = shared.sum_property(properties::BACKGROUND_ERRORS);
        if shared.sum_property(properties::IS_WRITE_STOPPED) == 0 {
            let pending = shared.sum_property(properties::MEM_TABLE_FLUSH_PENDING)
                + shared.sum_property(properties::COMPACTION_PENDING);
            if pending == 0 {
                // No work is pending, so RocksDB has recovered from all earlier errors.
                shared.recovered_errors.store(failures, Ordering::Relaxed);
            }
            return None;
        }
        let has_new_failures = failures > shared.recovered_errors.load(Ordering::Relaxed);
        has_new_failures
            .then(|| open::background_failure(shared.database.path(), shared.memtable_bytes))
    }

    fn stats(&self) -> EngineStats {
        let shared = &self.shared;
        let snapshots = shared.database.property_int_value(properties::NUM_SNAPSHOTS);
        let blobs = blob::FAMILIES.map(|cf| blob::usage(shared, cf));
        EngineStats {
            syncs: shared.syncs.load(Ordering::Relaxed),
            batches: shared.batches.load(Ordering::Relaxed),
            written_bytes: shared.written_bytes.load(Ordering::Relaxed),
            memtable_bytes: shared.sum_property(properties::CUR_SIZE_ALL_MEM_TABLES),
            block_cache_bytes: shared.cache.get_usage() as u64,
            table_reader_bytes: shared.sum_property(properties::ESTIMATE_TABLE_READERS_MEM),
            sst_bytes: shared.sum_property(properties::LIVE_SST_FILES_SIZE),
            blob_bytes: blobs.iter().map(|(total, _)| total).sum(),
            blob_garbage_bytes: blobs.iter().map(|(_, garbage)| garbage).sum(),
            wal_bytes: open::wal_bytes(shared.database.path()),
            pending_compaction_bytes: shared
                .sum_property(properties::ESTIMATE_PENDING_COMPACTION_BYTES),
            snapshots: snapshots.ok().flatten().unwrap_or(0),
        }
    }
}
