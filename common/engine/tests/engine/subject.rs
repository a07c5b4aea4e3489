//! A restartable engine under test, of either implementation.

use std::sync::Arc;

use bytes::Bytes;
use quorate_engine::{Cf, Direction, Engine, MemoryEngine, Reader, RocksEngine, RocksOptions};
use tempfile::TempDir;

/// Returns options with small memtables and WAL files, so that short tests cause flushes.
pub(crate) fn small_options() -> RocksOptions {
    RocksOptions {
        block_cache_bytes: 1 << 20,
        memtable_bytes: 4 << 20,
        wal_bytes: 4 << 20,
        background_jobs: 1,
        ..RocksOptions::default()
    }
}

pub(crate) enum Subject {
    Memory(MemoryEngine),
    Rocks { engine: Option<RocksEngine>, dir: TempDir },
}

impl Subject {
    pub(crate) fn memory() -> Self {
        Subject::Memory(MemoryEngine::new())
    }

    pub(crate) fn rocks() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(dir.path(), &small_options()).unwrap();
        Subject::Rocks { engine: Some(engine), dir }
    }

    pub(crate) fn name(&self) -> &'static str {
        match self {
            Subject::Memory(_) => "memory",
            Subject::Rocks { .. } => "rocks",
        }
    }

    pub(crate) fn engine(&self) -> Arc<dyn Engine> {
        match self {
            Subject::Memory(engine) => Arc::new(engine.clone()),
            Subject::Rocks { engine, .. } => Arc::new(engine.clone().unwrap()),
        }
    }

    /// Simulates a process restart without a power failure, so nothing is lost. No handle or
    /// snapshot may be held.
    pub(crate) fn restart(&mut self) {
        match self {
            Subject::Memory(engine) => *engine = engine.crash(|unsynced| unsynced),
            Subject::Rocks { engine, dir } => {
                drop(engine.take());
                *engine = Some(RocksEngine::open(dir.path(), &small_options()).unwrap());
            }
        }
    }
}

/// Returns up to `limit` entries of `[start, end)`.
pub(crate) fn collect(
    reader: &dyn Reader,
    cf: Cf,
    (start, end): (&[u8], &[u8]),
    direction: Direction,
    limit: usize,
) -> Vec<(Bytes, Bytes)> {
    let mut entries = Vec::new();
    let visit = &mut |key: &[u8], value: &[u8]| {
        entries.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        if entries.len() < limit {
            std::ops::ControlFlow::Continue(())
        } else {
            std::ops::ControlFlow::Break(())
        }
    };
    reader.scan(cf, start, end, direction, visit).unwrap();
    entries
}
