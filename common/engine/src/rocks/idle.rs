//! Reclaims the disk space of deleted data while the engine is nearly idle.
//!
//! RocksDB compacts only as writes fill its memtables and levels. Once writes have nearly stopped,
//! this module estimates the bytes that recent deletions made obsolete, and compacts each key range
//! in which they are a large enough fraction of the files to be rewritten. Without new deletions it
//! does no IO. Compacting drops only the references to blobs; the module `blob_gc` frees the blobs
//! themselves.

use std::mem;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use rocksdb::LiveFile;

use super::deletions::{Deletions, FamilyDeletions, SampledKey};
use super::message::sst_number;
use super::{blob, blob_gc, ffi, manifest, reclaim, size, sizing};
use crate::{Cf, EngineError, Op, Reader, RocksEngine};

/// A call of [`maintain`] is *quiet* if fewer bytes than this were written since the previous one.
const QUIET_BYTES: u64 = 256 << 10;
/// Number of consecutive quiet calls after which reclaimable space is estimated.
const QUIET_CALLS: u32 = 4;
/// Minimum bytes that a compaction must be expected to free.
const MIN_GAIN_BYTES: u64 = 256 << 10;
/// Maximum number of bytes rewritten for each byte freed.
const MAX_COST_RATIO: u64 = 8;
/// After this many further bytes of writes, RocksDB has probably compacted a deleted key by itself.
const STALE_BYTES: u64 = 1 << 30;

/// Half of a data block, which is the error of RocksDB's size estimates.
const HALF_BLOCK_BYTES: u64 = 2 << 10;

/// State kept between calls of [`maintain`].
#[derive(Debug, Default)]
pub(super) struct IdleReclaimer {
    deletions: Mutex<Deletions>,
    activity: Mutex<WriteActivity>,
}

#[derive(Debug, Default)]
struct WriteActivity {
    /// Bytes written as of the last call.
    written: u64,
    quiet_calls: u32,
    /// Calls since reclaimable space was last estimated.
    calls_since_pass: u32,
    /// True once the SST files have been searched for data deleted before the last restart.
    has_scanned_ssts: bool,
}

/// A key range that holds only deleted data.
struct DeletedSpan {
    start: Vec<u8>,
    end: Vec<u8>,
    /// Estimated bytes that a compaction frees.
    reclaimable_bytes: u64,
    /// The sampled deleted key at `start`, or `None` for a range deletion.
    key: Option<SampledKey>,
}

impl IdleReclaimer {
    /// Records the deletions of a batch that has been written.
    pub(super) fn record_deletions(&self, ops: &[Op], written: u64) {
        if ops.iter().any(|op| !matches!(op, Op::Put { .. })) {
            self.deletions.lock().add(ops, written);
        }
    }
}

/// See [`Engine::maintain`](crate::Engine::maintain).
pub(super) fn maintain(
    engine: &RocksEngine,
    free_bytes: &dyn Fn() -> u64,
) -> Result<(), EngineError> {
    let shared = &*engine.shared;
    manifest::record_checksum(shared)?;
    let written = shared.written_bytes.load(Ordering::Relaxed);
    let mut activity = shared.idle_reclaimer.activity.lock();
    let is_quiet =
        written.saturating_sub(mem::replace(&mut activity.written, written)) < QUIET_BYTES;
    activity.quiet_calls = if is_quiet { activity.quiet_calls.saturating_add(1) } else { 0 };
    let idle_calls = activity.quiet_calls.saturating_sub(QUIET_CALLS - 1);
    let mut result = sizing::adjust(shared)
        .and(reclaim::compact_refused(shared, free_bytes))
        .and(blob_gc::adjust(engine, idle_calls, free_bytes));
    activity.calls_since_pass = activity.calls_since_pass.saturating_add(1);
    let is_due = idle_calls > 0 && activity.calls_since_pass >= QUIET_CALLS;
    let has_work = !activity.has_scanned_ssts || shared.idle_reclaimer.deletions.lock().changed;
    if !is_due || !has_work || has_old_snapshot(engine) {
        return result;
    }
    activity.calls_since_pass = 0;
    let is_first_pass = !mem::replace(&mut activity.has_scanned_ssts, true);
    let Deletions { families, .. } = mem::take(&mut *shared.idle_reclaimer.deletions.lock());
    for (cf, deletions) in Cf::ALL.into_iter().zip(families) {
        // A failure in one family must not skip the others.
        result = result.and(reclaim_family(engine, cf, deletions, is_first_pass, free_bytes));
    }
    result.and(manifest::record_checksum(shared))
}

/// Returns true if a snapshot may still see deleted data, which a compaction would have to keep.
fn has_old_snapshot(engine: &RocksEngine) -> bool {
    let database = engine.shared.database();
    let oldest = database.property_int_value("rocksdb.oldest-snapshot-sequence").ok().flatten();
    oldest.is_some_and(|oldest| oldest != 0 && oldest < database.latest_sequence_number())
}

fn reclaim_family(
    engine: &RocksEngine,
    cf: Cf,
    mut deletions: FamilyDeletions,
    is_first_pass: bool,
    free_bytes: &dyn Fn() -> u64,
) -> Result<(), EngineError> {
    let shared = &*engine.shared;
    let files = shared.database().live_files();
    let mut files = files.map_err(|error| EngineError::from_rocks("listing SST files", &error))?;
    files.retain(|file| file.column_family_name == cf.name());
    if is_first_pass {
        // Deletions from before the restart are not recorded. Treat each file's first key as
        // possibly deleted; `estimate` drops the keys that still exist.
        for key in files.iter().filter_map(|file| file.start_key.as_ref()) {
            deletions.add_key(key, SampledKey { level: 0, written: 0 });
        }
    }
    let spans = estimate(engine, cf, deletions, &files)?;
    let mut pending = vec![spans.as_slice()];
    while let Some(spans) = pending.pop() {
        let (Some(first), Some(end)) = (spans.first(), spans.iter().map(|it| &it.end).max()) else {
            continue;
        };
        let gain: u64 = spans.iter().map(|span| span.reclaimable_bytes).sum();
        let cost: u64 = overlapping(&files, &first.start, end).map(|file| file.size as u64).sum();
        let is_worthwhile = gain >= MIN_GAIN_BYTES && cost / MAX_COST_RATIO <= gain;
        if is_worthwhile {
            tracing::debug!(family = cf.name(), gain, cost, "compacting deleted data");
            if reclaim::compact_range(shared, cf, (&first.start, end), cost, free_bytes)? {
                continue;
            }
        } else if gain >= MIN_GAIN_BYTES && spans.len() > 1 {
            let (left, right) = spans.split_at(spans.len() / 2);
            pending.extend([right, left]);
            continue;
        }
        // Keep these spans: later deletions may make them worth a compaction.
        let mut deletions = shared.idle_reclaimer.deletions.lock();
        deletions.changed |= is_worthwhile;
        let family = &mut deletions.families[cf.index()];
        for span in spans {
            match span.key {
                Some(key) => family.add_key(&span.start, key),
                None => family.add_range(&span.start, &span.end),
            }
        }
    }
    Ok(())
}

/// Returns the deleted spans that still take space in SST files, sorted by start key.
fn estimate(
    engine: &RocksEngine,
    cf: Cf,
    deletions: FamilyDeletions,
    files: &[LiveFile],
) -> Result<Vec<DeletedSpan>, EngineError> {
    let shared = &*engine.shared;
    let Some(last) = files.iter().filter_map(|file| file.end_key.as_ref()).max() else {
        return Ok(Vec::new());
    };
    let past_last = [last.as_slice(), &[0]].concat();
    // Scale up the sizes in SST files that refer to blobs, to include the blobs themselves.
    let blobs = blob::list(shared, cf)?;
    let has_blobs = |file: &&LiveFile| {
        sst_number(&file.name).is_some_and(|it| blobs.referrers.contains_key(&it))
    };
    let referrers: Vec<_> = files.iter().filter(has_blobs).cloned().collect();
    let blob_bytes: u64 = blobs.files.iter().map(blob::LiveBlob::live).sum();
    let factor = 1 + blob_bytes / referrers.iter().map(|it| it.size as u64).sum::<u64>().max(1);
    let weight = |start: &[u8], end: &[u8]| match overlapping(&referrers, start, end).next() {
        Some(_) => factor,
        None => 1,
    };
    let size = |start: &[u8], end: &[u8]| size::sst_bytes(shared, cf, start, end);
    let mut spans = Vec::new();
    for (start, end) in deletions.ranges {
        let weight = weight(&start, &end);
        // A range within one block has an estimated size of 0, but may refer to many large values.
        let gain = size(&start, &end) * weight + HALF_BLOCK_BYTES * (weight - 1);
        spans.push(DeletedSpan { reclaimable_bytes: gain, start, end, key: None });
    }
    let written = shared.written_bytes.load(Ordering::Relaxed);
    let mut keys = deletions.keys.into_iter().filter(|(key, _)| *key < past_last).peekable();
    while let Some((start, key)) = keys.next() {
        // The span ends at the next live key or the next sample, whichever comes first.
        let limit = keys.peek().map_or(&past_last, |(next, _)| next);
        let end = first_key(engine, cf, &start, limit)?.unwrap_or_else(|| limit.clone());
        if end == start {
            continue;
        }
        // The span's size covers only consecutive deleted keys. For scattered deletions,
        // extrapolate from the sample.
        let is_recent = written.saturating_sub(key.written) < STALE_BYTES;
        // `level` is the sampling level, not an LSM level: the key stands for `2^level` deletions.
        let scattered = if is_recent { entry_bytes(files, &start) << key.level } else { 0 };
        spans.push(DeletedSpan {
            reclaimable_bytes: size(&start, &end).max(scattered) * weight(&start, &end),
            start,
            end,
            key: Some(key),
        });
    }
    spans.retain(|span| span.reclaimable_bytes > 0);
    spans.sort_by(|left, right| left.start.cmp(&right.start));
    Ok(spans)
}

/// Returns the first key of `[start, end)`. Reads no blob, which could be large or damaged.
fn first_key(
    engine: &RocksEngine,
    cf: Cf,
    start: &[u8],
    end: &[u8],
) -> Result<Option<Vec<u8>>, EngineError> {
    let (shared, mut first) = (&*engine.shared, None);
    let mut visit = |key: &[u8]| {
        first = Some(key.to_vec());
        ControlFlow::Break(())
    };
    if blob::FAMILIES.contains(&cf) {
        // Damage to an SST file only makes the estimate too high.
        let _ = ffi::scan_keys(shared.database(), shared.family(cf), start, end, &mut |key, _| {
            visit(key)
        });
    } else {
        engine.scan_uncached(cf, start, end, &mut |key, _| visit(key))?;
    }
    Ok(first)
}

/// Returns the greatest average size of an entry among the files that may hold `key`.
fn entry_bytes(files: &[LiveFile], key: &[u8]) -> u64 {
    let average = |file: &LiveFile| (file.size as u64).checked_div(file.num_entries);
    overlapping(files, key, key).filter_map(average).max().unwrap_or(0)
}

/// Returns the files that overlap the inclusive range from `start` to `end`.
fn overlapping<'a>(
    files: &'a [LiveFile],
    start: &'a [u8],
    end: &'a [u8],
) -> impl Iterator<Item = &'a LiveFile> {
    files.iter().filter(move |file| {
        file.start_key.as_deref().unwrap_or_default() <= end
            && start <= file.end_key.as_deref().unwrap_or_default()
    })
}
