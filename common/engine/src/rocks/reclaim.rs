//! Starts the compactions that RocksDB would run too late, or has no space for.

use std::slice::from_ref;
use std::sync::atomic::{AtomicU64, Ordering};

use rocksdb::{FlushOptions, properties};

use super::compaction_limit::FREE_DIVISOR;
use super::damage::LiveSst;
use super::stepwise::{self, Step};
use super::{RocksShared, blob_gc, debt};
use crate::{Cf, EngineError, RocksEngine};

/// Counters as of the previous call, which show whether there is new work.
#[derive(Default)]
pub(super) struct ReclaimState {
    /// The bytes that had been written at the last forced flush.
    flushed_at: AtomicU64,
    /// RocksDB's count of failed or refused background jobs.
    background_errors: AtomicU64,
}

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
pub(super) fn reclaim_space(
    engine: &RocksEngine,
    free_bytes: &dyn Fn() -> u64,
) -> Result<(), EngineError> {
    let shared = &*engine.shared;
    flush_deletions(shared, free_bytes())?;
    // Only deletes are written meanwhile, so a quarter of the free space is enough for the WAL.
    let space = || free_bytes().saturating_sub(shared.unflushed_bytes()) / 4 * 3;
    stepwise::compact(shared, &|file, _| file.deletions > 0, &space)?;
    blob_gc::collect_on_full_disk(engine, &space)
}

/// Compacts the deletions from `start` to `end`, inclusive. `cost` is the size of the files in that
/// range. Returns false if work is left.
pub(super) fn compact_range(
    shared: &RocksShared,
    cf: Cf,
    (start, end): (&[u8], &[u8]),
    cost: u64,
    free_bytes: &dyn Fn() -> u64,
) -> Result<bool, EngineError> {
    let (space, sizes) = (|| free_bytes() / FREE_DIVISOR, shared.sizing.current(cf));
    // RocksDB divides the work, except that it may take all of level 0 and of the next level.
    let needed = cost.min(2 * sizes.compaction) + level_0_input(&stepwise::list(shared, cf)?);
    if needed + shared.unflushed_bytes() <= space().min(shared.compaction_limit.bytes()) {
        shared.database().compact_range_cf(shared.family(cf), Some(start), Some(end));
        return Ok(true);
    }
    let is_flushed = flush_deletions(shared, free_bytes())?;
    let is_due = |file: &LiveSst, _: &[LiveSst]| {
        file.cf == Some(cf)
            && file.deletions > 0
            && *file.smallest <= *end
            && *start <= *file.largest
    };
    Ok(stepwise::compact(shared, &is_due, &space)? && is_flushed)
}

/// Runs, in smaller steps, the compactions that were refused for their size. Otherwise level 0
/// would grow until writes stall.
pub(super) fn compact_refused(
    shared: &RocksShared,
    free_bytes: &dyn Fn() -> u64,
) -> Result<(), EngineError> {
    let errors = shared.sum_property(properties::BACKGROUND_ERRORS);
    if shared.reclaim.background_errors.swap(errors, Ordering::Relaxed) == errors {
        return Ok(());
    }
    let is_refused = |file: &LiveSst, all: &[LiveSst]| {
        let (limit, step) = (shared.compaction_limit.bytes(), Step::down(from_ref(file), all));
        match file.level {
            0 => level_0_input(all) > limit,
            level => step.level == level + 1 && step.input_bytes() > limit,
        }
    };
    let space = || free_bytes().saturating_sub(shared.unflushed_bytes()) / 2;
    stepwise::compact(shared, &is_refused, &space).map(drop)
}

/// Returns the input size of a compaction of all of level 0.
fn level_0_input(all: &[LiveSst]) -> u64 {
    match all.partition_point(|file| file.level == 0) {
        0 => 0,
        count => Step::down(&all[..count], all).input_bytes(),
    }
}

/// Flushes recent writes, so that compactions see the deletions among them. Returns false if that
/// could fill the disk or lead to a write stall.
fn flush_deletions(shared: &RocksShared, free: u64) -> Result<bool, EngineError> {
    if shared.unflushed_bytes() >= free || debt::measure(shared).level0_files.percent() > 0 {
        return Ok(false);
    }
    let written = shared.written_bytes.load(Ordering::Relaxed);
    if shared.reclaim.flushed_at.swap(written, Ordering::Relaxed) != written {
        flush_all(shared).map_err(|error| EngineError::from_rocks("flushing memtables", &error))?;
    }
    Ok(true)
}
