//! The counters and gauges of an engine.

/// What an engine says about itself. Counters start at zero with the process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// Syncs of the write-ahead log that reached the disk.
    pub syncs: u64,
    /// Batches written.
    pub batches: u64,
    /// Bytes of keys and values in those batches.
    pub written_bytes: u64,
    /// Bytes of memory that hold what is not flushed to sorted files yet.
    pub memtable_bytes: u64,
    /// Bytes in the block cache.
    pub block_cache_bytes: u64,
    /// Bytes of memory for open files' indexes and filters outside of the block cache.
    pub table_reader_bytes: u64,
    /// Bytes of live sorted files.
    pub sst_bytes: u64,
    /// Bytes of write-ahead log files, preallocated and recycled ones included.
    pub wal_bytes: u64,
    /// Estimate of the bytes that compaction still has to rewrite.
    pub pending_compaction_bytes: u64,
    /// Snapshots that are held.
    pub snapshots: u64,
}

/// Positions in the sequence of all syncs of a data directory. No crash takes one back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SyncNumbers {
    /// The last sync before the engine was opened.
    pub recovered: u64,
    /// The last completed sync.
    pub durable: u64,
}
