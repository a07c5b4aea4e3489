//! How RocksDB is set up, and why.
//!
//! Measured with `examples/engine_bench.rs` on two cores, as ratios between runs that alternated
//! (medians; time on a quiet machine, CPU also on a busy one):
//! * Reusing log files: 0.75 of the time and 0.72 of the CPU of a synced batch of 1, 0.68 of the
//!   time of one of 16.
//! * Insert hints for the log, entries of 100 regions: 0.83 of the time of a synced batch of 16,
//!   0.74 of one of 128, and 0.8 of the CPU.
//! * Flushing all memtables together: 0.2 writes of an inode for each sync instead of 0.7 (one client)
//!   and 0.34 (64 clients), counted in the block layer; see `docs/adr/0031`.
//! * Pipelined writes: no difference alone; beside a thread that applies 0.9 of the time when
//!   quiet, 1.3 when busy. Undecided, so off.
//! * Memtables of 64 MiB instead of 32: 0.8 of the CPU of synced batches of 128, on the busy
//!   machine only; no difference otherwise.
//! * The hyper clock cache instead of LRU: 0.9 of the CPU of a read from files (busy).
//! * Files of 8 MiB instead of 32: while the kernel removes a file, syncs of the log wait, 8 ms for
//!   32 MiB and 2 ms for 8 (`scripts/snapshot-impact.sh`, and counted with strace).
//! * A limit on what flushes and compactions write (RocksDB's rate limiter, tuned by itself): flushes
//!   came too late, and writers stood still for seconds. Left out.
//! * No difference beyond noise: hash indexes in data blocks. Left out.
//!
//! Of what a writing thread burns, the skip list takes a third, checksums a fifth as long as
//! RocksDB is compiled without SSE 4.2, and making RocksDB's batch out of ours less than 4 %.

use std::sync::Arc;

use rocksdb::{
    BlockBasedOptions, BlockBasedTablePinningTier, Cache, ColumnFamilyDescriptor,
    DBCompressionType, DBRecoveryMode, Env, LogLevel, Options, SliceTransform,
};

use super::rocks_suspects::SuspectQueue;
use super::{Cf, RocksEngine, rocks_ffi};

/// Bytes of a sorted file, before compression.
const FILE_BYTES: u64 = 8 << 20;
/// Of so many entries in a row so many are deletions: the file is compacted soon, though nothing else asks for
/// it. Old versions and expired keys go in such runs, and every scan would pass what is left of them.
const DELETED: (usize, usize) = (4_096, 2_048);
/// Files of the first level at which a family that mostly grows at its ends is compacted: twice RocksDB's
/// default, since each such compaction rewrites all of the next level.
const APPENDED_FILES: i32 = 8;
/// The column family that RocksDB insists on. It holds the sync chain and the MANIFEST's checksum.
pub(super) const DEFAULT_FAMILY: &str = "default";

/// What can be tuned. The defaults suit a small machine that also runs other things.
#[derive(Clone)]
pub struct RocksOptions {
    /// Bytes of uncompressed blocks, indexes and filters to keep in memory. Default 64 MiB. Half as much
    /// again is for the newest versions of transactional keys, once there are any.
    pub block_cache_bytes: usize,
    /// Bytes of memtables, all column families together; half of it for any one of them.
    /// Default 48 MiB.
    pub memtable_bytes: usize,
    /// Bytes of write-ahead log at which the column families that hold back the oldest file are
    /// flushed. Bounds the time that recovery takes. Default 64 MiB.
    pub wal_bytes: u64,
    /// Threads that flush and compact. Default 2.
    pub background_jobs: i32,
    /// Sorted files kept open. Default 2,048: about 16 GiB of data.
    pub open_files: i32,
    /// Bytes of a flush or compaction after which the kernel is asked to begin writing, so that
    /// a sync of the log never waits for a mountain of other pages. Default 1 MiB.
    pub bytes_per_sync: u64,
    /// Write-ahead log files kept for reuse. A sync of a file that does not grow needs no journal
    /// commit of the file system. 0: none. Default 4.
    pub recycled_logs: usize,
    /// How long the common start of the keys of one region's log is, in bytes. The next entry or applied
    /// index of a region then finds its place in the memtable without a search. Only a hint: right for any
    /// keys, fast for keys that ascend behind that start. 0: none. Default 9, a byte that tells
    /// the kind and a region's number.
    pub log_prefix_bytes: usize,
    /// Lets a group of writers fill memtables while the next group writes the log. Default false.
    pub pipelined_write: bool,
    /// The file system to use instead of the real one, for tests that inject faults. Files beside
    /// the database (staged files excepted) are not covered.
    pub env: Option<Env>,
}

impl Default for RocksOptions {
    fn default() -> Self {
        Self {
            block_cache_bytes: 64 << 20,
            memtable_bytes: 48 << 20,
            wal_bytes: 64 << 20,
            background_jobs: 2,
            open_files: 2048,
            bytes_per_sync: 1 << 20,
            recycled_logs: 4,
            log_prefix_bytes: 9,
            pipelined_write: false,
            env: None,
        }
    }
}

impl RocksEngine {
    /// How many times its size at the opening the block cache can take. RocksDB reserves its table then,
    /// for entries of 450 bytes; our blocks have 4 KiB.
    pub const CACHE_GROWTH: u64 = 6;

    /// Changes [`RocksOptions::block_cache_bytes`]. Blocks beyond that go as others come in.
    pub fn resize_cache(&self, bytes: usize) {
        self.shared.cache.clone().set_capacity(bytes);
        self.shared.rows.resize(bytes / 2);
    }
}

/// What an open database shares with the engine around it.
pub(super) struct Prepared {
    pub(super) database: Options,
    pub(super) families: Vec<ColumnFamilyDescriptor>,
    pub(super) cache: Cache,
    /// For each family of [`Cf::REGIONAL`].
    pub(super) staged: Vec<StagedOptions>,
    pub(super) suspects: Arc<SuspectQueue>,
}

/// Options of files that are to be ingested into a family.
pub(super) struct StagedOptions {
    pub(super) cf: Cf,
    pub(super) usual: Options,
    /// For what would not shrink.
    pub(super) uncompressed: Options,
}

impl RocksOptions {
    pub(super) fn prepare(&self) -> Prepared {
        let cache = Cache::new_hyper_clock_cache(self.block_cache_bytes, 0);
        let families = self.families(&cache);
        let staged = |cf| {
            let mut options = self.family(cf, &cache);
            if let Some(env) = &self.env {
                options.set_env(env);
            }
            let mut uncompressed = options.clone();
            never_compress(&mut uncompressed);
            StagedOptions { cf, usual: options, uncompressed }
        };
        let staged = Cf::REGIONAL.into_iter().map(staged).collect();
        let (mut database, suspects) = (self.database(), Arc::default());
        rocks_ffi::tolerate_damage(&mut database, &suspects);
        Prepared { database, families, cache, staged, suspects }
    }

    pub(super) fn families(&self, cache: &Cache) -> Vec<ColumnFamilyDescriptor> {
        let mut families = vec![ColumnFamilyDescriptor::new(DEFAULT_FAMILY, self.small(cache))];
        for cf in Cf::ALL {
            families.push(ColumnFamilyDescriptor::new(cf.name(), self.family(cf, cache)));
        }
        families
    }

    fn family(&self, cf: Cf, cache: &Cache) -> Options {
        let mut options = match cf {
            Cf::Raft => self.raft(cache),
            Cf::Meta => self.hinted(self.small(cache)),
            // Their readers know, or may expect, that the key is there.
            Cf::Data | Cf::Value | Cf::Journal => self.data(cache),
            Cf::Lock | Cf::Rollback => self.absent(cache),
            Cf::Write => self.versions(cache),
        };
        if matches!(cf, Cf::Raft | Cf::Journal | Cf::Write) {
            options.set_level_zero_file_num_compaction_trigger(APPENDED_FILES);
        }
        // Both are bounded for each region, and soon deleted.
        if matches!(cf, Cf::Raft | Cf::Journal) {
            never_compress(&mut options);
        }
        // Most keys that are read were not written lately, and a skip list misses the cache at every step.
        if cf == Cf::Data {
            options.set_memtable_prefix_bloom_ratio(0.01);
            options.set_memtable_whole_key_filtering(true);
        }
        if matches!(cf, Cf::Data | Cf::Write | Cf::Value | Cf::Rollback) {
            let (of, deletions) = DELETED;
            options.add_compact_on_deletion_collector_factory(of, deletions, 0.5);
        }
        options
    }

    fn database(&self) -> Options {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        if let Some(env) = &self.env {
            options.set_env(env);
        }
        // Recycling needs point-in-time recovery: a recycled file ends in old records, which look
        // like a torn tail. The file `SYNCED` tells such a tail from synced entries that vanished.
        options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        options.set_recycle_log_file_num(self.recycled_logs);
        // Otherwise recovery skips a closed WAL file that is missing or ends early.
        options.set_track_and_verify_wals_in_manifest(true);
        // Records wait in memory until the next sync writes them out, with one system call for all.
        // What is applied needs no more: the log, which is synced, brings it back.
        options.set_manual_wal_flush(true);
        options.set_max_total_wal_size(self.wal_bytes);
        // All memtables are flushed together, so that log files are of one size, and a file that
        // is used again hardly ever grows: a sync that makes its file larger writes the inode, too.
        options.set_atomic_flush(true);
        options.set_db_write_buffer_size(self.memtable_bytes);
        options.set_bytes_per_sync(self.bytes_per_sync);
        options.set_wal_bytes_per_sync(self.bytes_per_sync);
        options.set_enable_pipelined_write(self.pipelined_write);
        options.set_max_background_jobs(self.background_jobs);
        options.set_max_open_files(self.open_files);
        options.set_max_file_opening_threads(self.background_jobs);
        // An idle engine does nothing: no periodic statistics.
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        options.set_log_level(LogLevel::Info);
        options.set_max_log_file_size(4 << 20);
        options.set_keep_log_file_num(2);
        options.set_max_manifest_file_size(16 << 20);
        options
    }

    /// Written once, deleted soon and by range, read when a follower lags: large memtables, so
    /// that much of it never reaches a file; no filters.
    fn raft(&self, cache: &Cache) -> Options {
        let mut options = self.hinted(family());
        options.set_write_buffer_size(self.memtable_bytes / 2);
        options.set_max_write_buffer_number(4);
        options.set_block_based_table_factory(&table(cache, 16 << 10));
        options
    }

    /// RocksDB offers insert hints in options of text alone.
    fn hinted(&self, mut options: Options) -> Options {
        if self.log_prefix_bytes == 0 {
            return options;
        }
        let hint = format!(
            "memtable_insert_with_hint_prefix_extractor=rocksdb.FixedPrefix.{}",
            self.log_prefix_bytes
        );
        // Without it, everything works as well, a little slower.
        options.get_options_from_string(hint).unwrap_or(options)
    }

    /// A few hundred bytes a region, overwritten all the time: compaction keeps it tiny. Its memtable may
    /// grow as large as any: when it is full all are flushed, and each write adds an applied index.
    fn small(&self, cache: &Cache) -> Options {
        let mut options = family();
        options.set_write_buffer_size((self.memtable_bytes / 2).max(1 << 20));
        options.set_max_write_buffer_number(3);
        options.set_block_based_table_factory(&table(cache, 4 << 10));
        options
    }

    /// What users wrote: filters over whole keys, except in the last level, where most reads hit
    /// and most filter memory would go.
    fn data(&self, cache: &Cache) -> Options {
        let mut options = family();
        options.set_write_buffer_size(self.memtable_bytes / 2);
        options.set_max_write_buffer_number(4);
        options.set_optimize_filters_for_hits(true);
        options.set_block_based_table_factory(&filtered(cache));
        options
    }

    /// Asked again and again for keys that are not there: filters in every level.
    fn absent(&self, cache: &Cache) -> Options {
        let mut options = family();
        options.set_write_buffer_size((self.memtable_bytes / 4).max(1 << 20));
        options.set_max_write_buffer_number(4);
        options.set_block_based_table_factory(&filtered(cache));
        options
    }

    /// Looked through from some version of a key on: filters over keys without their version.
    fn versions(&self, cache: &Cache) -> Options {
        let mut options = family();
        options.set_write_buffer_size(self.memtable_bytes / 2);
        options.set_max_write_buffer_number(4);
        options.set_prefix_extractor(SliceTransform::create(
            "quorate.WithoutVersion",
            |key| without_version(key).unwrap_or(key),
            Some(|key| without_version(key).is_some()),
        ));
        let mut table = filtered(cache);
        table.set_whole_key_filtering(false);
        options.set_block_based_table_factory(&table);
        options
    }
}

/// A key of [`Cf::Write`] without the eight bytes that tell its version.
pub(super) fn without_version(key: &[u8]) -> Option<&[u8]> {
    key.split_last_chunk::<8>().map(|(key, _)| key)
}

fn family() -> Options {
    let mut options = Options::default();
    options.set_level_compaction_dynamic_level_bytes(true);
    options.set_target_file_size_base(FILE_BYTES);
    // Files of the first level live for minutes: not worth the CPU. All others are compressed, or a
    // compaction could need many times the room of the files that it reads.
    let (none, lz4) = (DBCompressionType::None, DBCompressionType::Lz4);
    options.set_compression_per_level(&[none, lz4, lz4, lz4, lz4, lz4, lz4]);
    options.set_compression_type(lz4);
    options
}

fn never_compress(options: &mut Options) {
    options.set_compression_per_level(&[]);
    options.set_compression_type(DBCompressionType::None);
}

fn table(cache: &Cache, block_bytes: usize) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_block_size(block_bytes);
    // The module `sst` reads this version, with the default checksum and index type.
    table.set_format_version(6);
    // Indexes and filters count against the cache, and are pinned, so that a read does not have
    // to look them up.
    table.set_cache_index_and_filter_blocks(true);
    table.set_unpartitioned_pinning_tier(BlockBasedTablePinningTier::All);
    table
}

/// With a filter over whole keys.
fn filtered(cache: &Cache) -> BlockBasedOptions {
    let mut table = table(cache, 4 << 10);
    table.set_bloom_filter(10.0, false);
    table.set_whole_key_filtering(true);
    table.set_optimize_filters_for_memory(true);
    table
}
