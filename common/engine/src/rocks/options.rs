//! RocksDB options, and the measurements behind them.
//!
//! Measured with `examples/engine_bench.rs` on two cores. Each figure is the median cost with the
//! option divided by the median without it, from alternating runs. Wall time was measured on an
//! idle machine, and CPU time also on a busy one.
//! * Memtable insert hints for the Raft log, with 100 regions: 0.83 of the time for a synced batch
//!   of 16, 0.74 for a batch of 128, and 0.8 of the CPU.
//! * Pipelined writes: no difference with one writer. With a concurrent applying thread, 0.9 of the
//!   time on an idle machine and 1.3 on a busy one. Inconclusive, so disabled.
//! * Memtables of 64 MiB instead of 32: 0.8 of the CPU for synced batches of 128, on the busy
//!   machine only; no difference otherwise.
//! * The hyper clock cache instead of LRU: 0.9 of the CPU for an SST read on the busy machine.
//! * SST files of 8 MiB instead of 32: deleting a file delays WAL fsyncs, by 8 ms for 32 MiB and
//!   2 ms for 8 MiB (`scripts/snapshot-impact.sh`, and counted with strace).
//! * RocksDB's auto-tuned rate limiter: flushes fell behind and writes stalled for seconds. Not
//!   used.
//! * Hash indexes in data blocks: no difference beyond noise. Not used.
//!
//! A writing thread spends a third of its CPU in the skip list, a fifth on checksums (if RocksDB is
//! compiled without SSE 4.2), and less than 4% converting our batch to RocksDB's.

use std::sync::{Arc, OnceLock};

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BlockBasedTablePinningTier, Cache,
    ColumnFamilyDescriptor, DBCompressionType, DBRecoveryMode, Env, LogLevel, Options,
    SliceTransform,
};

use super::sizing::FamilySizes;
use super::suspects::SuspectQueue;
use super::{blob, ffi};
use crate::{Cf, EngineError, ExpendableKeys, RocksEngine};

/// Bounds of the target size of an SST file, which grows with the memtables.
const MIN_FILE_BYTES: u64 = 8 << 20;
const MAX_FILE_BYTES: u64 = 64 << 20;
/// Lower bound of the target size of the first level below level 0. RocksDB's default.
const MIN_LEVEL_BASE_BYTES: u64 = 256 << 20;
/// `(window, tombstones)`: an SST file is marked for compaction if any `window` consecutive entries
/// include that many tombstones. MVCC garbage collection and expiry delete long runs of keys, which
/// every scan would otherwise have to skip.
const DELETION_TRIGGER: (usize, usize) = (4_096, 2_048);
/// Number of level-0 files that triggers compaction of an append-mostly family. Twice RocksDB's
/// default, because each such compaction rewrites the whole next level.
const APPEND_MOSTLY_L0_TRIGGER: i32 = 8;
/// Maximum number of memtables of a family. RocksDB delays writes if all but one wait for a flush.
/// Families are flushed together, so a lower limit in one of them would stall all.
const MAX_MEMTABLES: i32 = 5;
/// The row cache grows more slowly beyond this size, because it holds only small records.
const ROW_CACHE_BASE_BYTES: usize = 128 << 20;
/// RocksDB's mandatory column family. It holds the keys that detect lost WAL syncs (module `chain`)
/// and the MANIFEST's checksum.
pub(super) const DEFAULT_FAMILY: &str = "default";
/// Length of the prefixes `link` and `sync` of the keys that every sync writes to that family.
const SYNC_PREFIX_BYTES: usize = 4;

/// Tunable RocksDB options. The defaults suit a small, shared machine.
#[derive(Clone)]
pub struct RocksOptions {
    /// Block cache size in bytes, for uncompressed blocks, blobs, indexes and filters. Default 64
    /// MiB. The row cache uses up to half as much in addition.
    pub block_cache_bytes: usize,
    /// Total memtable size in bytes. One column family may use half of it. Default 48 MiB. The
    /// sizes of files and levels follow from it.
    pub memtable_bytes: usize,
    /// WAL size in bytes at which the column families that pin the oldest WAL file are flushed.
    /// Bounds recovery time. Default 64 MiB.
    pub wal_bytes: u64,
    /// Size in bytes beyond which the MANIFEST is replaced with a compact one. Default 16 MiB.
    pub manifest_bytes: usize,
    /// Threads that flush and compact. Default 2.
    pub background_jobs: i32,
    /// Maximum number of open SST and blob files. Default 2,048, about 16 GiB of data.
    pub open_files: i32,
    /// Bytes written by a flush or compaction after which writeback is started, so that a WAL fsync
    /// never waits for a large backlog of dirty pages. Default 1 MiB.
    pub bytes_per_sync: u64,
    /// Length in bytes of the key prefix shared by one region's Raft log, used for memtable insert
    /// hints: the region's next entry or applied index is inserted without a search. Correct for
    /// any keys, and fast if they ascend within a prefix. 0 disables it. Default 9: a tag byte and
    /// the region id.
    pub log_prefix_bytes: usize,
    /// Lets a group of writers fill memtables while the next group writes the log. Default false.
    pub pipelined_write: bool,
    /// Lets the engine drop damaged metadata that can be rebuilt. Default none.
    pub expendable: Option<ExpendableKeys>,
    /// A replacement file system, for tests that inject faults. It covers the database and the SST
    /// files staged for ingestion, but no other files in the data directory.
    pub env: Option<Env>,
}

impl Default for RocksOptions {
    fn default() -> Self {
        Self {
            block_cache_bytes: 64 << 20,
            memtable_bytes: 48 << 20,
            wal_bytes: 64 << 20,
            manifest_bytes: 16 << 20,
            background_jobs: 2,
            open_files: 2048,
            bytes_per_sync: 1 << 20,
            log_prefix_bytes: 9,
            pipelined_write: false,
            expendable: None,
            env: None,
        }
    }
}

impl RocksEngine {
    /// Maximum factor by which the block cache can grow after opening. RocksDB sizes its hash table
    /// at that time for 450-byte entries, so the table has about nine times as many entries as our
    /// 4 KiB blocks need.
    pub const CACHE_GROWTH: u64 = 6;

    /// Changes [`RocksOptions::block_cache_bytes`]. Excess blocks are evicted as new ones arrive.
    pub fn resize_cache(&self, bytes: usize) {
        self.shared.cache.clone().set_capacity(bytes);
        self.shared.row_cache.resize(RocksOptions::row_cache_bytes(bytes));
    }
}

/// The RocksDB options and shared objects needed to open a database.
pub(super) struct PreparedOptions {
    pub(super) database: Options,
    pub(super) families: Vec<ColumnFamilyDescriptor>,
    pub(super) cache: Cache,
    /// Options of SST files to ingest, for each family of [`Cf::REGIONAL`].
    pub(super) staged: Vec<StagedOptions>,
    pub(super) suspects: Arc<SuspectQueue>,
    pub(super) poison: Arc<OnceLock<EngineError>>,
}

/// Options of files that are to be ingested into a family.
pub(super) struct StagedOptions {
    pub(super) cf: Cf,
    pub(super) compressed: Options,
    /// For incompressible data.
    pub(super) uncompressed: Options,
}

impl RocksOptions {
    /// Returns the size of the row cache that accompanies a block cache of this size.
    pub fn row_cache_bytes(block_cache_bytes: usize) -> usize {
        (block_cache_bytes / 2).min(ROW_CACHE_BASE_BYTES + block_cache_bytes / 16)
    }

    pub(super) fn prepare(&self) -> PreparedOptions {
        let cache = Cache::new_hyper_clock_cache(self.block_cache_bytes, 0);
        let families = self.families(&cache);
        let staged = |cf| {
            let mut options = self.family(cf, &cache);
            if let Some(env) = &self.env {
                options.set_env(env);
            }
            let mut uncompressed = options.clone();
            never_compress(&mut uncompressed);
            StagedOptions { cf, compressed: options, uncompressed }
        };
        let staged = Cf::REGIONAL.into_iter().map(staged).collect();
        let mut database = self.database_options();
        let (suspects, poison) = (Arc::default(), Arc::default());
        ffi::handle_background_errors(&mut database, &suspects, &poison);
        PreparedOptions { database, families, cache, staged, suspects, poison }
    }

    pub(super) fn families(&self, cache: &Cache) -> Vec<ColumnFamilyDescriptor> {
        let default = with_insert_hints(self.metadata_options(cache), SYNC_PREFIX_BYTES);
        let mut families = vec![ColumnFamilyDescriptor::new(DEFAULT_FAMILY, default)];
        for cf in Cf::ALL {
            families.push(ColumnFamilyDescriptor::new(cf.name(), self.family(cf, cache)));
        }
        families
    }

    pub(super) fn family(&self, cf: Cf, cache: &Cache) -> Options {
        let mut options = match cf {
            Cf::Raft => self.raft_options(cache),
            Cf::Meta => with_insert_hints(self.metadata_options(cache), self.log_prefix_bytes),
            // Lookups in these families usually hit.
            Cf::Data | Cf::Value | Cf::Journal => self.data_options(cache),
            Cf::Lock | Cf::Rollback => self.miss_optimized(cache),
            Cf::Write => self.versions_options(cache),
        };
        let sizes = self.sizes(cf);
        options.set_write_buffer_size(sizes.memtable as usize);
        options.set_target_file_size_base(sizes.sst_file);
        options.set_max_bytes_for_level_base(sizes.level_base);
        options.set_max_compaction_bytes(sizes.compaction);
        // The module `blob_gc` enables garbage collection while it is needed.
        if blob::FAMILIES.contains(&cf) {
            options.set_enable_blob_files(true);
            options.set_min_blob_size(blob::MIN_BLOB_BYTES);
            options.set_blob_file_size(sizes.blob_file);
            options.set_blob_compression_type(DBCompressionType::Lz4);
            options.set_blob_cache(cache);
            // Otherwise every overwrite of a cached value causes a miss. Values that are never read
            // are evicted first.
            ffi::cache_flushed_blobs(&mut options);
        }
        if matches!(cf, Cf::Raft | Cf::Journal | Cf::Write) {
            options.set_level_zero_file_num_compaction_trigger(APPEND_MOSTLY_L0_TRIGGER);
        }
        // Raft logs and journals (recent operation ids and changes to watched keys) are bounded per
        // region and soon deleted, so compression gains little.
        if matches!(cf, Cf::Raft | Cf::Journal) {
            never_compress(&mut options);
        }
        // Use a memtable Bloom filter: most reads miss the memtable, and each skip list step is a
        // CPU cache miss.
        if cf == Cf::Data {
            options.set_memtable_prefix_bloom_ratio(0.01);
            options.set_memtable_whole_key_filtering(true);
        }
        if matches!(cf, Cf::Data | Cf::Write | Cf::Value | Cf::Rollback) {
            let (window, deletions) = DELETION_TRIGGER;
            options.add_compact_on_deletion_collector_factory(window, deletions, 0.5);
        }
        options
    }

    /// Returns a family's sizes before the module `sizing` adapts them.
    pub(super) fn sizes(&self, cf: Cf) -> FamilySizes {
        let memtables = self.memtable_bytes as u64;
        let sst_file = (memtables / 8).clamp(MIN_FILE_BYTES, MAX_FILE_BYTES);
        FamilySizes {
            memtable: match cf {
                Cf::Raft | Cf::Data | Cf::Value | Cf::Journal | Cf::Write => memtables / 2,
                Cf::Meta => (memtables / 2).max(1 << 20),
                Cf::Lock | Cf::Rollback => (memtables / 4).max(1 << 20),
            },
            sst_file,
            blob_file: 4 * sst_file,
            // Each compaction of level 0 rewrites this level, so it equals the four flushes that
            // are merged into it.
            level_base: memtables.saturating_mul(2).max(MIN_LEVEL_BASE_BYTES),
            // RocksDB's default.
            compaction: 25 * sst_file,
        }
    }

    fn database_options(&self) -> Options {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        if let Some(env) = &self.env {
            options.set_env(env);
        }
        // The module `torn` cuts off what a crash leaves incomplete. The mode matters only for the
        // recycled WAL files of releases before 0.1.5, which end in old records. Files are not
        // recycled, because their old bytes are users' values and could pass for records.
        options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        ffi::record_wal_predecessors(&mut options);
        // Otherwise recovery skips a closed WAL file that is missing or ends early.
        options.set_track_and_verify_wals_in_manifest(true);
        // WAL records are buffered until the next sync writes them with one system call. That is
        // enough for applied data, which can be replayed from the synced Raft log.
        options.set_manual_wal_flush(true);
        options.set_max_total_wal_size(self.wal_bytes);
        // Flushing all memtables together frees the whole WAL at once; see
        // `docs/design/engine.md#durability`.
        options.set_atomic_flush(true);
        options.set_db_write_buffer_size(self.memtable_bytes);
        options.set_bytes_per_sync(self.bytes_per_sync);
        options.set_wal_bytes_per_sync(self.bytes_per_sync);
        options.set_enable_pipelined_write(self.pipelined_write);
        options.set_max_background_jobs(self.background_jobs);
        // Level 0 has one compaction at a time, which only subcompactions can speed up.
        options.set_max_subcompactions((self.background_jobs.unsigned_abs() / 2).max(1));
        options.set_max_open_files(self.open_files);
        options.set_max_file_opening_threads(self.background_jobs);
        // Disable periodic statistics, so that an idle engine does no work.
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        options.set_log_level(LogLevel::Info);
        options.set_max_log_file_size(4 << 20);
        options.set_keep_log_file_num(2);
        options.set_max_manifest_file_size(self.manifest_bytes);
        options
    }

    /// Options for the Raft log, which is written once, soon deleted by range, and read only for a
    /// lagging follower. Large memtables keep much of it out of SST files. No Bloom filters.
    fn raft_options(&self, cache: &Cache) -> Options {
        let mut options = with_insert_hints(family(), self.log_prefix_bytes);
        options.set_block_based_table_factory(&table_options(cache, 16 << 10));
        options
    }

    /// Options for metadata: a few hundred bytes per region, constantly overwritten. The memtable
    /// is still full-sized, because every write adds an applied index, so a small memtable would
    /// fill first and force an early flush of all column families.
    fn metadata_options(&self, cache: &Cache) -> Options {
        let mut options = family();
        options.set_write_buffer_size(self.sizes(Cf::Meta).memtable as usize);
        options.set_block_based_table_factory(&table_options(cache, 4 << 10));
        options
    }

    /// Options for user data: whole-key Bloom filters, except in the last level, where most reads
    /// hit and filters would take the most memory.
    fn data_options(&self, cache: &Cache) -> Options {
        let mut options = family();
        options.set_optimize_filters_for_hits(true);
        options.set_block_based_table_factory(&table_with_filter(cache));
        options
    }

    /// Options for families whose lookups mostly miss: Bloom filters in every level.
    fn miss_optimized(&self, cache: &Cache) -> Options {
        let mut options = family();
        options.set_block_based_table_factory(&table_with_filter(cache));
        options
    }

    /// Options for MVCC commit records: prefix Bloom filters over the key without its version.
    fn versions_options(&self, cache: &Cache) -> Options {
        let mut options = family();
        options.set_prefix_extractor(SliceTransform::create(
            "quorate.WithoutVersion",
            |key| without_version(key).unwrap_or(key),
            Some(|key| without_version(key).is_some()),
        ));
        let mut table = table_with_filter(cache);
        table.set_whole_key_filtering(false);
        options.set_block_based_table_factory(&table);
        options
    }
}

/// Strips the 8-byte version from a key of [`Cf::Write`].
pub(super) fn without_version(key: &[u8]) -> Option<&[u8]> {
    key.split_last_chunk::<8>().map(|(key, _)| key)
}

fn family() -> Options {
    let mut options = Options::default();
    options.set_max_write_buffer_number(MAX_MEMTABLES);
    options.set_level_compaction_dynamic_level_bytes(true);
    // Level-0 files live for minutes and are not worth compressing. All other levels are
    // compressed, or a compaction's output could be many times larger than its input.
    let (none, lz4) = (DBCompressionType::None, DBCompressionType::Lz4);
    options.set_compression_per_level(&[none, lz4, lz4, lz4, lz4, lz4, lz4]);
    options.set_compression_type(lz4);
    options
}

/// Makes a memtable insert start its search at the last key with the same first `prefix_bytes`,
/// unless that is 0. RocksDB exposes this only through option strings.
fn with_insert_hints(mut options: Options, prefix_bytes: usize) -> Options {
    if prefix_bytes == 0 {
        return options;
    }
    let hint =
        format!("memtable_insert_with_hint_prefix_extractor=rocksdb.FixedPrefix.{prefix_bytes}");
    // The hint is only an optimization, so ignore a failure to set it.
    options.get_options_from_string(hint).unwrap_or(options)
}

fn never_compress(options: &mut Options) {
    options.set_compression_per_level(&[]);
    options.set_compression_type(DBCompressionType::None);
}

fn table_options(cache: &Cache, block_bytes: usize) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_block_size(block_bytes);
    // The module `sst` can parse only this version, with the default checksum.
    table.set_format_version(6);
    // Indexes and filters count against the cache. Unpartitioned ones are pinned, so that a read
    // does not have to look them up.
    table.set_cache_index_and_filter_blocks(true);
    table.set_unpartitioned_pinning_tier(BlockBasedTablePinningTier::All);
    table
}

/// Returns table options for region data, with a whole-key Bloom filter. The index and the filter
/// grow with the data, so they are partitioned. Only their top-level blocks and the partitions of
/// level-0 files, which every read consults, are pinned in the cache.
fn table_with_filter(cache: &Cache) -> BlockBasedOptions {
    let mut table = table_options(cache, 4 << 10);
    table.set_bloom_filter(10.0, false);
    table.set_whole_key_filtering(true);
    table.set_optimize_filters_for_memory(true);
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    table.set_top_level_index_pinning_tier(BlockBasedTablePinningTier::All);
    table.set_partition_pinning_tier(BlockBasedTablePinningTier::FlushAndSimilar);
    table
}
