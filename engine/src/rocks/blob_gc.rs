//! Decides when RocksDB collects the garbage in blob files.
//!
//! While its collection is enabled, RocksDB copies the live values of the oldest blob files in
//! every compaction, whether those files have garbage or not. That would rewrite as much as keeping
//! the values in SST files. So it is enabled only while a family has too much garbage, and only for
//! as many files as are needed to free a part of it.
//!
//! A value becomes garbage when a compaction drops its reference. References are small, so the
//! levels are scaled down by the ratio of SST bytes to all bytes. Otherwise the upper levels could
//! hide as much overwritten data as the last level holds.

use parking_lot::Mutex;

use super::blob::{self, FAMILIES, LiveBlob};
use super::{RocksShared, blob_damage};
use crate::{Cf, EngineError, RocksEngine, RocksOptions};

/// The limit on garbage under load. With uniform overwrites, collection then writes about 0.6 bytes
/// for each byte of new values.
const BUSY: GarbageLimit = GarbageLimit { percent: 40, bytes: 32 << 20 };
/// The limit on garbage if the engine is idle or the disk is nearly full.
const EAGER: GarbageLimit = GarbageLimit { percent: 10, bytes: 256 << 10 };
/// One round of collection frees this fraction of the garbage (as a divisor). Each round rewrites
/// most SST files of the family, and needs temporary space for the values that it copies.
const ROUND_DIVISOR: u64 = 3;
/// Lower bound of the scaled size of the first level below level 0.
const MIN_LEVEL_BASE_BYTES: u64 = 128 << 10;

/// An SST file is at most this many times that level. It then refers to about 1 GiB of blobs, which
/// bounds the duration of one compaction that collects garbage.
const MAX_FILE_RATIO: u64 = 4;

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
}

impl BlobCollector {
    pub(super) fn new(options: &RocksOptions) -> Self {
        let (level_base_bytes, file_bytes) = (options.level_base_bytes(), options.file_bytes());
        let options = FamilyOptions { level_base_bytes, round: None };
        Self { level_base_bytes, file_bytes, current: Mutex::new([options; FAMILIES.len()]) }
    }
}

/// Starts, adjusts or stops the collection, which runs on RocksDB's threads. Call it every few
/// seconds. `free_bytes` returns the disk space that it may use.
pub(super) fn adjust(
    engine: &RocksEngine,
    is_idle: bool,
    free_bytes: &dyn Fn() -> u64,
) -> Result<(), EngineError> {
    let shared = &*engine.shared;
    let mut current = shared.blobs.current.lock();
    let has_failed = shared.damage.suspects.take_collection_failure();
    let lost = shared.damage.lost.list();
    for (cf, current) in FAMILIES.into_iter().zip(current.iter_mut()) {
        let (total, garbage) = blob::usage(shared, cf);
        let mut next = FamilyOptions { level_base_bytes: level_base(shared, cf), round: None };
        // Collection fails on a damaged value until that is excised.
        if garbage >= EAGER.bytes && !has_failed && lost.iter().all(|range| range.cf != cf) {
            let free = free_bytes();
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

/// Selects the fewest oldest files that hold a round's share of the garbage, but no more than can
/// be copied in `space` bytes. Returns `None` if not even one can.
fn plan(files: &[LiveBlob], space: u64) -> Option<Round> {
    let wanted = files.iter().map(|file| file.garbage).sum::<u64>().div_ceil(ROUND_DIVISOR);
    let (mut count, mut bytes, mut garbage) = (0, 0, 0);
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
    })
}

/// Returns the size of a family's first level below level 0. It is scaled by a power of two, so
/// that it rarely changes.
fn level_base(shared: &RocksShared, cf: Cf) -> u64 {
    let name = rocksdb::properties::LIVE_SST_FILES_SIZE;
    let ssts = shared.database().property_int_value_cf(shared.family(cf), name).ok().flatten();
    let (total, garbage) = blob::usage(shared, cf);
    let factor = 1 + total.saturating_sub(garbage) / ssts.unwrap_or(0).max(1);
    (shared.blobs.level_base_bytes >> factor.ilog2()).max(MIN_LEVEL_BASE_BYTES)
}

fn set_options(shared: &RocksShared, cf: Cf, options: FamilyOptions) -> Result<(), EngineError> {
    let Round { age_cutoff, force_threshold } = options.round.unwrap_or_default();
    let file_bytes = shared.blobs.file_bytes.min(options.level_base_bytes * MAX_FILE_RATIO);
    let values = [
        ("target_file_size_base", file_bytes.to_string()),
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
    fn a_round_frees_a_third_of_the_garbage_within_the_free_space() {
        assert_eq!(selected(&[70, 60, 50, 40, 30, 20], 1_000), Some(2));
        assert_eq!(selected(&[50], 1_000), Some(1));
        assert_eq!(selected(&[0, 0, 90, 90], 1_000), Some(3), "cold files come first");
        assert_eq!(selected(&[0, 0, 90, 90], 150), Some(1));
        assert_eq!(selected(&[0, 0, 90, 90], 99), None);
    }
}
