//! The counters and gauges of an engine.

/// Engine statistics. Counters start at zero with the process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// Completed fsyncs of the write-ahead log.
    pub syncs: u64,
    /// Batches written.
    pub batches: u64,
    /// Bytes of keys and values in those batches.
    pub written_bytes: u64,
    /// Bytes in memtables.
    pub memtable_bytes: u64,
    /// Bytes in the block cache.
    pub block_cache_bytes: u64,
    /// Bytes of memory for open files' indexes and filters outside of the block cache.
    pub table_reader_bytes: u64,
    /// Bytes of live SST files.
    pub sst_bytes: u64,
    /// Bytes of live blob files, which hold large values.
    pub blob_bytes: u64,
    /// The part of `blob_bytes` that is known to be overwritten or deleted.
    pub blob_garbage_bytes: u64,
    /// Bytes of write-ahead log files.
    pub wal_bytes: u64,
    /// Estimate of the bytes that compaction still has to rewrite.
    pub pending_compaction_bytes: u64,
    /// Number of open snapshots.
    pub snapshots: u64,
}

/// The counter that numbers a data directory's WAL syncs. It never decreases, even across a crash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SyncNumbers {
    /// The number of the last sync before the engine was opened.
    pub recovered: u64,
    /// The number of the last completed sync.
    pub durable: u64,
}
