//! Removes damage from SST files while the database stays open. See
//! `docs/design/damage.md#damaged-files`.
//!
//! To *excise* a damaged range is to delete its keys and overwrite its blocks with empty ones
//! (*blank* them). The range is always durably deleted, or recorded as *lost* (so that reads of it
//! fail), before its blocks are blanked. Otherwise the older versions that they shadowed would
//! reappear, and at an unpredictable time if a block is still cached.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::RocksShared;
use super::damage::{self, DamagedFile, DamagedPart, LiveSst, live_files};
use super::message::{Symptom, reports};
use super::sst::{self, DataBlock, SstFile};
use super::{blob_damage, blob_orphans, expendable, ffi, lost, sst_empty};
use crate::{Cf, Damage, Direction, Engine, EngineError, Reader, RocksEngine, WriteBatch};

const OPERATION: &str = "excising a damaged SST file";
/// Maximum attempts to rewrite a file that another compaction is using; [`REWRITE_PAUSE`] apart.
const REWRITE_ATTEMPTS: u32 = 100;
const REWRITE_PAUSE: Duration = Duration::from_millis(50);

/// The ranges that this process has excised, in order. Excising changes files that running reads
/// and older snapshots still use. Those reads must fail instead of silently missing keys.
#[derive(Default)]
pub(super) struct ExcisedRanges {
    count: AtomicUsize,
    ranges: Mutex<Vec<Damage>>,
}

impl ExcisedRanges {
    /// Returns the number of excised ranges. A read or snapshot records it before it begins.
    pub(super) fn count(&self) -> usize {
        self.count.load(Ordering::SeqCst)
    }

    /// Fails if a range for which `overlaps` is true has been excised since [`Self::count`]
    /// returned `since`.
    pub(super) fn check(
        &self,
        since: usize,
        cf: Cf,
        overlaps: impl Fn(&Damage) -> bool,
    ) -> Result<(), EngineError> {
        if self.count() == since {
            return Ok(());
        }
        let ranges = self.ranges.lock();
        let overlapping = ranges[since..].iter().find(|range| range.cf == cf && overlaps(range));
        overlapping.map_or(Ok(()), |range| Err(EngineError::unreadable(cf, range.reason.clone())))
    }

    pub(super) fn add(&self, added: Vec<Damage>) {
        let mut ranges = self.ranges.lock();
        ranges.extend(added);
        self.count.store(ranges.len(), Ordering::SeqCst);
    }
}

/// Implements [`Engine::excise`]. Deletes only keys that lie in `damage` and are currently known to
/// be damaged.
pub(super) fn excise(engine: &RocksEngine, damage: &Damage) -> Result<(), EngineError> {
    let shared = &*engine.shared;
    shared.check_writable()?;
    let mut findings = shared.damage.findings.lock();
    damage::examine(engine, &mut findings)?;
    if damage.keys.is_some() {
        return blob_damage::excise(engine, &mut findings.blobs, damage);
    }
    // If `damage` is only a part of a file's damaged range, the rest must stay unreadable after its
    // blocks are blanked. So all damaged ranges of that file are first recorded as lost.
    let is_partly_excised =
        |file: &DamagedFile| file.ranges().iter().any(|range| damage.is_part_of(range));
    if let Some(number) =
        findings.files.values().find(|it| is_partly_excised(it)).map(|it| it.file.number)
    {
        lost::add(engine, findings.files[&number].ranges())?;
        findings.unexplained.remove(&Some(number));
        if let Some(damaged) = findings.files.remove(&number) {
            drop_damaged_part(shared, &damaged)
                .inspect_err(|_| shared.damage.suspects.add(Some(number), &damage.reason))?;
        }
        rewrite(shared, number)?;
    }
    let covers = |start: &[u8], end: &[u8]| {
        *damage.start <= *start && (damage.end.is_empty() || *end <= *damage.end)
    };
    let mut covered = Vec::new();
    for DamagedFile { file, part } in findings.files.values() {
        let (part, is_only_damage) = match part {
            _ if file.cf != Some(damage.cf) => continue,
            DamagedPart::Whole(_) if !covers(&file.smallest, &file.end()) => continue,
            DamagedPart::Whole(reason) => (DamagedPart::Whole(reason.clone()), true),
            DamagedPart::Blocks(blocks) => {
                let inside = blocks.iter().filter(|block| covers(&block.start, &block.end));
                let inside: Vec<_> = inside.cloned().collect();
                if inside.is_empty() {
                    continue;
                }
                let is_only_damage = inside.len() == blocks.len();
                (DamagedPart::Blocks(inside), is_only_damage)
            }
        };
        covered.push((DamagedFile { file: file.clone(), part }, is_only_damage));
    }
    for (damaged, is_only_damage) in covered {
        let number = damaged.file.number;
        // If damage remains, the file is queued for verification again below.
        findings.files.remove(&number);
        findings.unexplained.remove(&Some(number));
        let result = remove(engine, &damaged, is_only_damage, WriteBatch::new());
        if !is_only_damage || result.is_err() {
            shared.damage.suspects.add(Some(number), &damage.reason);
        }
        result?;
    }
    if super::blob::FAMILIES.contains(&damage.cf) {
        blob_orphans::request_count(shared)?;
    }
    lost::delete(engine, damage)
}

/// Repairs a file by dropping the expendable keys. Returns false if other keys would be lost.
pub(super) fn drop_expendable(
    engine: &RocksEngine,
    damaged: &DamagedFile,
) -> Result<bool, EngineError> {
    let Some(replacement) = expendable::replacement(&engine.shared, damaged) else {
        return Ok(false);
    };
    if expendable::covers(damaged) {
        return remove(engine, damaged, true, replacement).map(|()| true);
    }
    let DamagedPart::Blocks(blocks) = &damaged.part else { return Ok(false) };
    // The other keys may still be readable.
    engine.write(replacement)?;
    copy_forward(engine, Cf::Meta, &damaged.file, blocks)
}

/// Atomically replaces the keys of a damaged part with `replacement`, and patches the file.
/// `is_only_damage` means that the file has no other damage.
fn remove(
    engine: &RocksEngine,
    damaged: &DamagedFile,
    is_only_damage: bool,
    replacement: WriteBatch,
) -> Result<(), EngineError> {
    let (shared, file) = (&*engine.shared, &damaged.file);
    let ranges = damaged.ranges();
    let mut batch = WriteBatch::new();
    for range in &ranges {
        batch.delete_range(range.cf, range.start.clone(), range.end.clone());
    }
    batch.append(replacement);
    shared.damage.excised.add(ranges);
    engine.write_synced(batch)?;
    drop_damaged_part(shared, damaged)?;
    // The file is valid now. If this rewrite fails, an ordinary compaction replaces it later.
    if is_only_damage
        && !rewrite(shared, file.number)?
        && matches!(damaged.part, DamagedPart::Whole(_))
    {
        // The rewrite may have failed because RocksDB still has the damaged original open. All keys
        // in the file's range are deleted, so drop the SST files within that range instead. This
        // has no effect on files of level 0, nor on `replacement`, which is in the memtable.
        let (database, family) = (shared.database(), file.family(shared));
        let drop_files = || database.delete_file_in_range_cf(family, &file.smallest, &file.largest);
        let result = shared.row_cache.clear(drop_files);
        result.map_err(|error| shared.poison(EngineError::from_rocks(OPERATION, &error)))?;
    }
    Ok(())
}

/// Makes a file valid by dropping its damaged part.
fn drop_damaged_part(
    shared: &RocksShared,
    DamagedFile { file, part }: &DamagedFile,
) -> Result<(), EngineError> {
    match part {
        DamagedPart::Blocks(blocks) => empty_blocks(shared, file, blocks),
        DamagedPart::Whole(_) => match sst_empty::replace(&file.path, file.number, file.size) {
            Err(error) if live_files(shared)?.contains_key(&file.number) => {
                Err(shared.poison(EngineError::from_io(OPERATION, &error)))
            }
            Ok(_) | Err(_) => Ok(()),
        },
    }
}

fn empty_blocks(
    shared: &RocksShared,
    file: &LiveSst,
    blocks: &[DataBlock],
) -> Result<(), EngineError> {
    let blanked =
        SstFile::open(&file.path, file.size).and_then(|sst| sst.empty_blocks(&file.path, blocks));
    // A file staged for ingestion can be a hard link to this one, so its checksum must be verified
    // again.
    shared.verified().lock().clear();
    match blanked {
        Ok(()) => Ok(()),
        Err(_) if !live_files(shared)?.contains_key(&file.number) => Ok(()),
        // The file's metadata was damaged after it was last verified.
        Err(error) if sst::is_damage(&error) => {
            let reason = format!("{}: {error}", file.path.display());
            Err(EngineError::unreadable(file.cf.unwrap_or(Cf::Meta), reason))
        }
        Err(error) => Err(shared.poison(EngineError::from_io(OPERATION, &error))),
    }
}

/// Compacts a file into a new one. Returns whether the old file is gone.
pub(super) fn rewrite(shared: &RocksShared, number: u64) -> Result<bool, EngineError> {
    for _ in 0..REWRITE_ATTEMPTS {
        let Some(file) = live_files(shared)?.remove(&number) else { return Ok(true) };
        let (database, family) = (shared.database(), file.family(shared));
        match ffi::compact_files(database, family, &[number], file.level, u64::MAX, &|| false) {
            // Another compaction has the file, or all were aborted for lack of space.
            Err(error) if reports(&error, Symptom::Aborted) => std::thread::sleep(REWRITE_PAUSE),
            Ok(()) | Err(_) => break,
        }
    }
    Ok(!live_files(shared)?.contains_key(&number))
}

/// Repairs damaged blocks without loss, by writing their key ranges again and then blanking them.
/// This works only if the ranges are still readable, because the blocks are cached or a newer range
/// deletion covers them (as in a truncated log). Returns true on success. Writers are blocked while
/// the ranges are read and written back.
pub(super) fn copy_forward(
    engine: &RocksEngine,
    cf: Cf,
    file: &LiveSst,
    blocks: &[DataBlock],
) -> Result<bool, EngineError> {
    let shared = &*engine.shared;
    {
        let _exclusive = shared.damage.write_gate.write();
        let mut batch = WriteBatch::new();
        for DataBlock { start, end, .. } in blocks {
            batch.delete_range(cf, start.clone(), end.clone());
            let read = engine.scan(cf, start, end, Direction::Forward, &mut |key, value| {
                batch.put(cf, key.to_vec(), value.to_vec());
                ControlFlow::Continue(())
            });
            if read.is_err() {
                return Ok(false);
            }
        }
        shared.write_ungated(&batch, None)?;
    }
    engine.sync()?;
    let damaged = DamagedFile { file: file.clone(), part: DamagedPart::Blocks(blocks.to_vec()) };
    shared.damage.excised.add(damaged.ranges());
    empty_blocks(shared, file, blocks)?;
    rewrite(shared, file.number)?;
    Ok(true)
}
