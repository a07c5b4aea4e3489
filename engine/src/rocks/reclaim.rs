//! Compacts deleted data sooner than RocksDB would.

use std::collections::BTreeSet;

use rocksdb::{FlushOptions, LiveFile};

use super::RocksShared;
use crate::{Cf, EngineError, RocksEngine};

/// Maximum input of one step of a range compaction. RocksDB deletes the input files after each
/// step, so this bounds the extra disk space.
pub(super) const STEP_BYTES: u64 = 512 << 20;

impl RocksEngine {
    /// Flushes all memtables atomically. Only for tests and benchmarks; RocksDB flushes on its own.
    ///
    /// # Errors
    /// As [`Engine::write`](crate::Engine::write).
    pub fn flush(&self) -> Result<(), EngineError> {
        flush_all(&self.shared).map_err(|error| {
            self.shared.poison(EngineError::from_rocks("flushing memtables", &error))
        })
    }
}

/// Flushes all column families. This includes the default one, where each WAL sync writes a marker
/// key (module `chain`). If the flush is lost, the markers are then lost with the data, which makes
/// the loss detectable.
fn flush_all(shared: &RocksShared) -> Result<(), rocksdb::Error> {
    let mut families = Cf::ALL.map(|cf| shared.family(cf)).to_vec();
    families.push(shared.default);
    shared.database().flush_cfs_opt(&families, &FlushOptions::default())
}

/// See [`Engine::purge_deletions`](crate::Engine::purge_deletions).
pub(super) fn purge_deletions(shared: &RocksShared, cf: Cf) {
    // Flushing is enough: RocksDB compacts a file of mostly tombstones automatically. A failure
    // surfaces on the next write.
    let mut options = FlushOptions::default();
    options.set_wait(false);
    let _ = shared.database().flush_cf_opt(shared.family(cf), &options);
}

/// See [`Engine::reclaim_space`](crate::Engine::reclaim_space).
pub(super) fn reclaim_space(shared: &RocksShared, free_bytes: &dyn Fn() -> u64) {
    let database = shared.database();
    // A failure surfaces on the next write.
    if flush_all(shared).is_err() {
        return;
    }
    let with_deletions = || {
        let files = database.live_files().unwrap_or_default();
        files.into_iter().filter(|file| file.num_deletions > 0)
    };
    // Consider only the files that exist now. Those that compactions create wait for the next call.
    let mut due: BTreeSet<String> = with_deletions().map(|file| file.name).collect();
    while free_bytes() > 0
        && let Some(file) = with_deletions().find(|file| due.remove(&file.name))
    {
        let needed = space_needed(&file, &database.live_files().unwrap_or_default());
        // A quarter of the free space is left for the WAL.
        if needed <= free_bytes() / 4 * 3
            && let Some(family) = database.cf_handle(&file.column_family_name)
        {
            database.compact_range_cf(family, file.start_key, file.end_key);
        }
    }
}

/// Returns the worst-case temporary space in bytes for compacting a file's key range.
fn space_needed(file: &LiveFile, all: &[LiveFile]) -> u64 {
    let family = all.iter().filter(|it| it.column_family_name == file.column_family_name);
    let inputs = family.filter(|it| {
        it.level == 0 || (it.start_key <= file.end_key && file.start_key <= it.end_key)
    });
    inputs.map(|it| it.size as u64).sum::<u64>().min(STEP_BYTES)
}
