//! Bounds the output of a compaction whose input does not fit on the disk, but may be mostly
//! deleted. See `docs/design/engine.md#compactions`.
//!
//! The bound comes from the input files themselves. A read of the database would not do: it hides
//! the entries that snapshots need, and those whose tombstones are outside the compaction.

use std::io;

use quorate_proto::{KeyRange, RangeSet};

use super::RocksShared;
use super::damage::LiveSst;
use super::sst::SstFile;

/// Values of RocksDB's `ValueType`.
const DELETION: u8 = 0;
/// Maximum bytes that a block adds to an entry's key and value.
const ENTRY_OVERHEAD: usize = 16;
/// Further tombstones are ignored, which only raises the bound.
const MAX_RANGES: usize = 1 << 20;

/// Returns true if a compaction of `files` writes at most `space` bytes. Of two versions of a key,
/// the newer one must be in the earlier file. Returns false if a file cannot be read.
pub(super) fn fits(shared: &RocksShared, files: &[&LiveSst], space: u64) -> bool {
    let database = shared.database();
    let latest = database.latest_sequence_number();
    let Ok(Some(oldest)) = database.property_int_value("rocksdb.oldest-snapshot-sequence") else {
        return false;
    };
    // The entries of an ingested file are stored with the sequence number 0.
    let is_effective =
        |sequence: u64| oldest == 0 || if sequence == 0 { latest } else { sequence } <= oldest;
    let mut deleted = RangeSet::default();
    let subtract = |space: u64, file: &&LiveSst| {
        space.checked_sub(kept_bytes(file, &mut deleted, &is_effective).ok()?)
    };
    files.iter().try_fold(space, subtract).is_some()
}

/// Returns the bytes of a file that `deleted` leaves, and adds the file's tombstones to it.
fn kept_bytes(
    file: &LiveSst,
    deleted: &mut RangeSet,
    is_effective: &dyn Fn(u64) -> bool,
) -> io::Result<u64> {
    let sst = SstFile::open(&file.path, file.size)?;
    let file_end = file.end();
    let mut kept = 1;
    let mut total = 1;
    let mut tombstones = Vec::new();
    for block in &sst.blocks {
        let start = (&block.start).max(&file.smallest);
        let end = (&block.end).min(&file_end);
        let keys = KeyRange::new(start.clone(), end.clone());
        total += block.handle.size;
        if deleted.covers(&keys) {
            continue;
        }
        if file.deletions == 0 && !deleted.overlaps(&keys) {
            kept += block.handle.size;
            continue;
        }
        // What is left of a block may not compress at all.
        let mut uncompressed = 0;
        sst.visit_entries(block.handle, &mut |stored, value| {
            let (key, sequence, kind) = parse_key(stored);
            if !deleted.contains(key) {
                uncompressed += (stored.len() + value.len() + ENTRY_OVERHEAD) as u64;
            }
            if kind == DELETION && is_effective(sequence) && tombstones.len() < MAX_RANGES {
                tombstones.push(KeyRange::inclusive(key.to_vec(), key));
            }
        })?;
        kept += uncompressed.min(block.handle.size);
    }
    sst.visit_range_deletions(&mut |stored, end| {
        let (start, sequence, _) = parse_key(stored);
        // A range tombstone has no effect outside the bounds of its file.
        let start = start.max(&file.smallest);
        let end = end.min(&file.largest);
        // An empty end must not reach the set, where it would mean that there is no bound.
        if is_effective(sequence) && start < end {
            tombstones.push(KeyRange::new(start.to_vec(), end.to_vec()));
        }
    })?;
    for tombstone in tombstones {
        if deleted.len() < MAX_RANGES {
            deleted.insert(tombstone);
        }
    }
    // Indexes and filters shrink with the data.
    Ok((u128::from(file.size) * u128::from(kept) / u128::from(total)) as u64)
}

/// Splits an internal key into the user key, the sequence number and the type.
fn parse_key(stored: &[u8]) -> (&[u8], u64, u8) {
    let (key, tag) = stored.split_last_chunk().unwrap_or((stored, &[0xff; 8]));
    (key, u64::from_le_bytes(*tag) >> 8, tag[0])
}
