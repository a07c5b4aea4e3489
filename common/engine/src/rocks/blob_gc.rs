//! Decides when RocksDB collects the garbage in blob files.
//!
//! While its collection is enabled, RocksDB copies the live values of the oldest blob files in
//! every compaction, whether those files have garbage or not. That would rewrite as much as keeping
//! the values in SST files. So it is enabled only while a column family has too much garbage, and
//! only for as many files as are needed to free a part of it.
//!
//! RocksDB takes that number of files as a fraction, which selects more files as collection adds
//! new ones. If the disk has no room for that, this module runs the compactions itself, and sets
//! the fraction before each.

use parking_lot::Mutex;

use super::blob::{self, FAMILIES, FamilyBlobs, LiveBlob};
use super::damage::LiveSst;
use super::message::{Symptom, reports};
use super::stepwise::{self, Pause, STEP_BYTES, Step};
use super::{RocksShared, blob_damage, blob_orphans};
use crate::{Cf, EngineError, RocksEngine};

/// The limit on garbage under load. With uniform overwrites, collection then writes about 0.8 bytes
/// for each byte of new values.
const BUSY: GarbageLimit = GarbageLimit { percent: 30, bytes: 32 << 20 };
/// The limit on garbage if the engine is idle or the disk is nearly full.
const EAGER: GarbageLimit = GarbageLimit { percent: 10, bytes: 256 << 10 };
/// One round of collection frees `1 / ROUND_DIVISOR` of the garbage. Each round rewrites most SST
/// files of the family, and needs temporary space for the values that it copies.
const ROUND_DIVISOR: u64 = 4;
/// On a full disk, garbage is collected once it reaches `1 / FULL_DIVISOR` of the blob files or of
/// the free space. Less does not justify copying all older blobs.
const FULL_DIVISOR: u64 = 100;
/// Maximum number of rounds per family in one call of [`collect_on_full_disk`].
const MAX_FULL_ROUNDS: usize = 16;
/// Readahead of one compaction in bytes: for one blob file, and for all of them together.
const READAHEAD_BYTES: u64 = 256 << 10;
const TOTAL_READAHEAD_BYTES: u64 = 8 << 20;
/// Collection under the [`EAGER`] limit may copy all blobs, which a short pause in the writes does
/// not justify. The engine must first be idle for `blob bytes / BYTES_PER_IDLE_CALL` calls of
/// [`adjust`], at most [`MAX_IDLE_CALLS`].
const BYTES_PER_IDLE_CALL: u64 = 256 << 20;
const MAX_IDLE_CALLS: u64 = 100;

/// Garbage is collected if it exceeds both a share of all blob bytes and an absolute size.
struct GarbageLimit {
    percent: u64,
    bytes: u64,
}

/// The round that was last set for each family, indexed by [`Cf::index`].
#[derive(Default)]
pub(super) struct BlobCollector(Mutex<[Option<Round>; Cf::ALL.len()]>);

/// One round of collection, in the terms of RocksDB's options.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Round {
    /// The fraction of the blob files, from the oldest on, whose values are copied.
    age_cutoff: f64,
    /// RocksDB starts compactions while those files have this share of garbage. It is slightly
    /// below their current share, so that RocksDB does not also compact files with less garbage.
    force_threshold: f64,
    /// Readahead for each blob file. Without it, each value takes a disk read.
    readahead_bytes: u64,
}

impl Round {
    /// Returns a round for the oldest `count` of `total` files.
    fn new(count: usize, total: usize, force_threshold: f64) -> Self {
        Self {
            // RocksDB rounds the number of files down.
            age_cutoff: ((count as f64 + 0.5) / total as f64).min(1.0),
            force_threshold,
            readahead_bytes: READAHEAD_BYTES.min(TOTAL_READAHEAD_BYTES / count as u64),
        }
    }
}

/// Starts, adjusts or stops the collection, which usually runs on RocksDB's threads. Call it every
/// few seconds. `idle_calls` is the number of consecutive calls at which the engine was idle.
/// `free_bytes` returns the disk space that the collection may use.
pub(super) fn adjust(
    engine: &RocksEngine,
    idle_calls: u32,
    free_bytes: &dyn Fn() -> u64,
) -> Result<(), EngineError> {
    let shared = &*engine.shared;
    blob_orphans::refresh(shared)?;
    let has_failed = shared.damage.suspects.take_collection_failure();
    for cf in FAMILIES {
        let ((total, garbage), free) = (blob::usage(shared, cf), free_bytes());
        let is_idle = u64::from(idle_calls) > (total / BYTES_PER_IDLE_CALL).min(MAX_IDLE_CALLS);
        let limit = if is_idle || free < garbage { EAGER } else { BUSY };
        let is_due = garbage >= limit.bytes.max(total / 100 * limit.percent)
            && !has_failed
            && !is_damaged(shared, cf);
        let next = if is_due { plan(&blob::list(shared, cf)?, free / 2) } else { None };
        if let Some(round) = set_round(shared, cf, next)?.filter(|_| has_failed) {
            let files = blob::list(shared, cf)?.files;
            let count = (round.age_cutoff * files.len() as f64).ceil() as usize;
            blob_damage::unblock_collection(engine, cf, &files[..count.min(files.len())])?;
        }
        if is_due && next.is_none() {
            let space = || free_bytes().saturating_sub(shared.unflushed_bytes()) / 2;
            collect_oldest(engine, &mut Pause::new(shared), cf, &space)?;
        }
    }
    Ok(())
}

/// Collects nearly all garbage. `space` returns the bytes that a round may use; 0 ends the work.
pub(super) fn collect_on_full_disk(
    engine: &RocksEngine,
    space: &dyn Fn() -> u64,
) -> Result<(), EngineError> {
    let shared = &*engine.shared;
    let mut pause = Pause::new(shared);
    for cf in FAMILIES {
        for _ in 0..MAX_FULL_ROUNDS {
            let (total, garbage) = blob::usage(shared, cf);
            let is_due = garbage >= EAGER.bytes.max(total.min(space()) / FULL_DIVISOR);
            if !is_due || is_damaged(shared, cf) || !collect_oldest(engine, &mut pause, cf, space)?
            {
                break;
            }
        }
    }
    Ok(())
}

/// Disables collection until the next call of [`adjust`].
pub(super) fn stop(shared: &RocksShared) -> Result<(), EngineError> {
    FAMILIES.into_iter().try_for_each(|cf| set_round(shared, cf, None).map(drop))
}

/// Returns true if collection could fail on a damaged value whose key still exists.
fn is_damaged(shared: &RocksShared, cf: Cf) -> bool {
    shared.damage.lost.check(cf, |_| true).is_err()
        || shared.damage.findings.lock().blobs.list().any(|damage| damage.cf == cf)
}

/// Counts files, oldest first, until they hold `wanted` bytes of garbage or their live values would
/// exceed `space` bytes.
fn select(files: &[LiveBlob], wanted: u64, space: u64) -> usize {
    let (mut live, mut garbage) = (0, 0);
    let is_selected = |file: &&LiveBlob| {
        let is_wanted = garbage < wanted;
        (live, garbage) = (live + file.live(), garbage + file.garbage);
        is_wanted && live <= space
    };
    files.iter().take_while(is_selected).count()
}

/// Plans a round that frees `1 / ROUND_DIVISOR` of the garbage and copies at most `space` bytes.
/// Returns `None` if RocksDB cannot be left to run one.
fn plan(FamilyBlobs { files, referrers }: &FamilyBlobs, space: u64) -> Option<Round> {
    let wanted = files.iter().map(|file| file.garbage).sum::<u64>().div_ceil(ROUND_DIVISOR);
    let (total, fitting) = (files.len(), select(files, u64::MAX, space));
    // Before the oldest file is freed, the copies fill new files, and the compaction of each SST
    // file adds a partly filled one.
    let grown = total + fitting + referrers.len();
    let fits = |count: &usize| fitting == total || (2 * count + 1) * grown / (2 * total) <= fitting;
    let count = (1..=select(files, wanted, space)).rev().find(fits)?;
    let sum = |field: fn(&LiveBlob) -> u64| files[..count].iter().map(field).sum::<u64>();
    // RocksDB starts compactions only for the garbage that it has counted.
    let counted = sum(|file| file.garbage - file.orphaned);
    let threshold = 0.9 * counted as f64 / sum(|file| file.bytes).max(1) as f64;
    (counted >= sum(|file| file.orphaned)).then(|| Round::new(count, total, threshold))
}

/// Runs a round on the calling thread. Returns true if it has freed the oldest files.
fn collect_oldest(
    engine: &RocksEngine,
    pause: &mut Pause<'_>,
    cf: Cf,
    space: &dyn Fn() -> u64,
) -> Result<bool, EngineError> {
    let shared = &*engine.shared;
    if blob::list(shared, cf)?.files.first().is_none_or(|oldest| oldest.live() >= space()) {
        return Ok(false);
    }
    pause.begin()?;
    let (mut files, space) = (blob::list(shared, cf)?.files, space());
    let garbage = files.iter().map(|file| file.garbage).sum();
    files.truncate(select(&files, garbage, (space / 3 * 2).min(2 * STEP_BYTES)).max(1));
    let for_ssts = space.saturating_sub(files.iter().map(LiveBlob::live).sum());
    let newest = files.last().map_or(0, |file| file.number);
    let result = loop {
        let (blobs, ssts) = (blob::list(shared, cf)?, stepwise::list(shared, cf)?);
        let is_due =
            |sst: &LiveSst| blobs.referrers.get(&sst.number).is_some_and(|it| *it <= newest);
        let levels = ssts.chunk_by(|sst, next| sst.level == next.level);
        let mut runs = levels.flat_map(|level| level.split(|sst| !is_due(sst)));
        let Some(run) = runs.find(|run| !run.is_empty()) else { break Ok(true) };
        let steps = (1..=run.len()).map(|count| Step::in_place(&run[..count], &ssts));
        let Some(step) = steps.take_while(|step| step.input_bytes() <= for_ssts).last() else {
            break Ok(false);
        };
        let count = blobs.files.partition_point(|file| file.number <= newest).max(1);
        set_round(shared, cf, Some(Round::new(count, blobs.files.len(), 1.0)))?;
        let file_bytes = shared.sizing.current(cf).sst_file;
        if let Err(error) = pause.run(&step.files, step.level, file_bytes) {
            break Err(error);
        }
    };
    set_round(shared, cf, None)?;
    blob_orphans::refresh(shared)?;
    if result.as_ref().is_err_and(|error| reports(error, Symptom::BlobDamage)) {
        shared.compaction_limit.set_lifted(false);
        blob_damage::unblock_collection(engine, cf, &files)?;
        shared.compaction_limit.set_lifted(true);
    }
    // RocksDB handles any other error like that of an automatic compaction.
    Ok(result.unwrap_or(false))
}

/// Sets or ends a family's round, and returns the previous one.
fn set_round(
    shared: &RocksShared,
    cf: Cf,
    next: Option<Round>,
) -> Result<Option<Round>, EngineError> {
    let current = &mut shared.blob_collector.0.lock()[cf.index()];
    let before = std::mem::replace(current, next);
    if next != before {
        let Round { age_cutoff, force_threshold, readahead_bytes } = next.unwrap_or_default();
        let options = [
            ("blob_compaction_readahead_size", readahead_bytes.to_string()),
            ("enable_blob_garbage_collection", next.is_some().to_string()),
            ("blob_garbage_collection_age_cutoff", age_cutoff.to_string()),
            ("blob_garbage_collection_force_threshold", force_threshold.to_string()),
        ];
        shared.set_options(cf, options)?;
    }
    Ok(before)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns blob files of 100 bytes, to which `ssts` files refer.
    fn family(garbage: &[u64], ssts: u64) -> FamilyBlobs {
        let file = |garbage: &u64| LiveBlob {
            cf: Cf::Data,
            family_id: 0,
            number: 0,
            path: "".into(),
            bytes: 100,
            garbage: *garbage,
            orphaned: 0,
        };
        let referrers = (0..ssts).map(|number| (number, 0)).collect();
        FamilyBlobs { files: garbage.iter().map(file).collect(), referrers }
    }

    /// Returns the number of files that RocksDB would select at the start of a round.
    fn selected(garbage: &[u64], space: u64) -> Option<usize> {
        plan(&family(garbage, 0), space).map(|it| (it.age_cutoff * garbage.len() as f64) as usize)
    }

    #[test]
    fn a_round_frees_a_quarter_of_the_garbage_within_the_free_space() {
        assert_eq!(selected(&[60, 60, 50, 40, 30, 20], 1_000), Some(2));
        assert_eq!(selected(&[50], 1_000), Some(1));
        assert_eq!(selected(&[0, 0, 90, 90], 1_000), Some(3), "oldest first, garbage or not");
        assert_eq!(selected(&[0, 0, 90, 90], 150), Some(1));
        assert_eq!(selected(&[0, 0, 90, 90], 99), None);
    }

    #[test]
    fn a_round_stays_within_the_free_space_while_it_adds_files() {
        // There is room for the live values of 10 files, and 32 compactions add a file each.
        let round = plan(&family(&[50; 40], 32), 500).expect("a few files should fit");
        assert!((round.age_cutoff * 72.0) as usize <= 10, "{round:?}");
        assert_eq!(plan(&family(&[50; 4], 32), 100), None);
    }
}
