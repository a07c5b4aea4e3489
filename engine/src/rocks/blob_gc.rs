//! Decides when RocksDB collects the garbage in blob files.
//!
//! While its collection is enabled, RocksDB copies the live values of the oldest blob files in
//! every compaction, whether those files have garbage or not. That would rewrite as much as keeping
//! the values in SST files. So it is enabled only while a column family has too much garbage, and
//! only for as many files as are needed to free a part of it.
//!
//! A value becomes garbage when a compaction drops its reference. References are small, so the
//! levels fill slowly and are rarely compacted. Their target sizes are therefore scaled down by the
//! ratio of SST bytes to all bytes. Otherwise the upper levels could hold a newer version of every
//! key in the last level. The overwritten values would still count as live, and collection would
//! copy them.
//!
//! SST files are scaled down too. One compaction collects the blobs of one SST file, and RocksDB
//! deletes no blob file of the family during that compaction, so a long compaction would delay
//! freeing disk space.

use parking_lot::Mutex;

use super::blob::{self, FAMILIES, LiveBlob};
use super::{RocksShared, blob_damage};
use crate::{Cf, EngineError, RocksEngine, RocksOptions};

/// The limit on garbage under load. With uniform overwrites, collection then writes about 0.8 bytes
/// for each byte of new values.
const BUSY: GarbageLimit = GarbageLimit { percent: 30, bytes: 32 << 20 };
/// The limit on garbage if the engine is idle or the disk is nearly full.
const EAGER: GarbageLimit = GarbageLimit { percent: 10, bytes: 256 << 10 };
/// One round of collection frees `1 / ROUND_DIVISOR` of the garbage. Each round rewrites most SST
/// files of the family, and needs temporary space for the values that it copies.
const ROUND_DIVISOR: u64 = 4;
/// Lower bound of the scaled size of the first level below level 0.
const MIN_LEVEL_BASE_BYTES: u64 = 16 << 10;

/// A family is divided into about this many SST files. More would make the blob files that
/// collection writes too small.
const FILES_PER_FAMILY: u64 = 32;
/// The size of an SST file is within this factor of the size of the first level below level 0. It
/// then refers to between about 64 MiB and 1 GiB of blobs.
const MAX_FILE_RATIO: u64 = 4;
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

/// The options that were last set for each of [`FAMILIES`].
pub(super) struct BlobCollector {
    /// The unscaled size of the first level below level 0.
    level_base_bytes: u64,
    /// The unscaled target size of an SST file.
    file_bytes: u64,
    current: Mutex<[FamilyOptions; FAMILIES.len()]>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct FamilyOptions {
    level_base_bytes: u64,
    file_bytes: u64,
    round: Option<Round>,
}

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

impl BlobCollector {
    pub(super) fn new(options: &RocksOptions) -> Self {
        let (level_base_bytes, file_bytes) = (options.level_base_bytes(), options.file_bytes());
        let options = FamilyOptions { level_base_bytes, file_bytes, round: None };
        Self { level_base_bytes, file_bytes, current: Mutex::new([options; FAMILIES.len()]) }
    }
}

/// Starts, adjusts or stops the collection, which runs on RocksDB's threads. Call it every few
/// seconds. `idle_calls` is the number of consecutive calls at which the engine was idle.
/// `free_bytes` returns the disk space that the collection may use.
pub(super) fn adjust(
    engine: &RocksEngine,
    idle_calls: u32,
    free_bytes: &dyn Fn() -> u64,
) -> Result<(), EngineError> {
    let shared = &*engine.shared;
    let mut current = shared.blob_collector.current.lock();
    let has_failed = shared.damage.suspects.take_collection_failure();
    let lost = shared.damage.lost.list();
    for (cf, current) in FAMILIES.into_iter().zip(current.iter_mut()) {
        let (total, garbage) = blob::usage(shared, cf);
        let mut next = scaled_options(shared, cf);
        // Collection fails on a damaged value until `Engine::excise` has deleted its key.
        if garbage >= EAGER.bytes && !has_failed && lost.iter().all(|range| range.cf != cf) {
            let free = free_bytes();
            let is_idle = u64::from(idle_calls) > (total / BYTES_PER_IDLE_CALL).min(MAX_IDLE_CALLS);
            let limit = if is_idle || free < garbage { EAGER } else { BUSY };
            if garbage >= limit.bytes && garbage >= total / 100 * limit.percent {
                next.round = plan(&blob::list(shared, cf)?.files, free / 2);
            }
        }
        let before = *current;
        if next != before {
            set_options(shared, cf, next)?;
            *current = next;
        }
        if let Some(round) = before.round.filter(|_| has_failed) {
            let files = blob::list(shared, cf)?.files;
            let count = (round.age_cutoff * files.len() as f64).ceil() as usize;
            blob_damage::unblock_collection(engine, &files[..count.min(files.len())])?;
        }
    }
    Ok(())
}

/// Selects files, oldest first, until they hold `1 / ROUND_DIVISOR` of the garbage or their live
/// values would exceed `space` bytes. Returns `None` if no file is selected.
fn plan(files: &[LiveBlob], space: u64) -> Option<Round> {
    let wanted = files.iter().map(|file| file.garbage).sum::<u64>().div_ceil(ROUND_DIVISOR);
    let (mut count, mut bytes, mut garbage) = (0_u32, 0, 0);
    for file in files {
        if garbage >= wanted || (bytes + file.bytes).saturating_sub(garbage + file.garbage) > space
        {
            break;
        }
        (count, bytes, garbage) = (count + 1, bytes + file.bytes, garbage + file.garbage);
    }
    (count > 0).then(|| Round {
        // RocksDB rounds the number of files down.
        age_cutoff: ((f64::from(count) + 0.5) / files.len() as f64).min(1.0),
        force_threshold: 0.9 * garbage as f64 / bytes.max(1) as f64,
        readahead_bytes: READAHEAD_BYTES.min(TOTAL_READAHEAD_BYTES / u64::from(count)),
    })
}

/// Returns a family's options without collection. Sizes are scaled by powers of two, so that they
/// rarely change.
fn scaled_options(shared: &RocksShared, cf: Cf) -> FamilyOptions {
    let name = rocksdb::properties::LIVE_SST_FILES_SIZE;
    let sst_bytes = shared.database().property_int_value_cf(shared.family(cf), name).ok().flatten();
    let (total, garbage) = blob::usage(shared, cf);
    let sst_bytes = sst_bytes.unwrap_or(0).max(1);
    let factor = 1 + total.saturating_sub(garbage) / sst_bytes;
    let level_base_bytes =
        (shared.blob_collector.level_base_bytes >> factor.ilog2()).max(MIN_LEVEL_BASE_BYTES);
    let file_bytes = (sst_bytes / FILES_PER_FAMILY)
        .next_power_of_two()
        .clamp(level_base_bytes / MAX_FILE_RATIO, level_base_bytes.saturating_mul(MAX_FILE_RATIO))
        .min(shared.blob_collector.file_bytes);
    FamilyOptions { level_base_bytes, file_bytes, round: None }
}

fn set_options(shared: &RocksShared, cf: Cf, options: FamilyOptions) -> Result<(), EngineError> {
    let Round { age_cutoff, force_threshold, readahead_bytes } = options.round.unwrap_or_default();
    let values = [
        ("target_file_size_base", options.file_bytes.to_string()),
        ("blob_compaction_readahead_size", readahead_bytes.to_string()),
        ("max_bytes_for_level_base", options.level_base_bytes.to_string()),
        ("enable_blob_garbage_collection", options.round.is_some().to_string()),
        ("blob_garbage_collection_age_cutoff", age_cutoff.to_string()),
        ("blob_garbage_collection_force_threshold", force_threshold.to_string()),
    ];
    let values = values.each_ref().map(|(name, value)| (*name, value.as_str()));
    let set = shared.database().set_options_cf(shared.family(cf), &values);
    set.map_err(|error| EngineError::from_rocks("adjusting the collection of blob files", &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans a round for files of 100 bytes. Returns the number of files that RocksDB would select.
    fn selected(garbage: &[u64], space: u64) -> Option<usize> {
        let file = |garbage: &u64| LiveBlob {
            cf: Cf::Data,
            number: 0,
            path: "".into(),
            bytes: 100,
            garbage: *garbage,
        };
        let files: Vec<_> = garbage.iter().map(file).collect();
        plan(&files, space).map(|round| (round.age_cutoff * files.len() as f64) as usize)
    }

    #[test]
    fn a_round_frees_a_quarter_of_the_garbage_within_the_free_space() {
        assert_eq!(selected(&[60, 60, 50, 40, 30, 20], 1_000), Some(2));
        assert_eq!(selected(&[50], 1_000), Some(1));
        assert_eq!(selected(&[0, 0, 90, 90], 1_000), Some(3), "oldest first, garbage or not");
        assert_eq!(selected(&[0, 0, 90, 90], 150), Some(1));
        assert_eq!(selected(&[0, 0, 90, 90], 99), None);
    }
}
