//! Bounds the output of a compaction whose input does not fit on the disk, but may be mostly
//! deleted. See `docs/design/engine.md#compactions`.
//!
//! The bound comes from the input files themselves. A read of the database would not do: it hides
//! the entries that snapshots need, and those whose tombstones are outside the compaction.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound::{Excluded, Included, Unbounded};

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
    let mut deleted = DeletedRanges::default();
    let subtract = |space: u64, file: &&LiveSst| {
        space.checked_sub(kept_bytes(file, &mut deleted, &is_effective).ok()?)
    };
    files.iter().try_fold(space, subtract).is_some()
}

/// Returns the bytes of a file that `deleted` leaves, and adds the file's tombstones to it.
fn kept_bytes(
    file: &LiveSst,
    deleted: &mut DeletedRanges,
    is_effective: &dyn Fn(u64) -> bool,
) -> io::Result<u64> {
    let sst = SstFile::open(&file.path, file.size)?;
    let (mut kept, mut total, mut tombstones, file_end) = (1, 1, Vec::new(), file.end());
    for block in &sst.blocks {
        let (start, end) = ((&block.start).max(&file.smallest), (&block.end).min(&file_end));
        total += block.handle.size;
        if deleted.covers(start, end) {
            continue;
        }
        if file.deletions == 0 && !deleted.overlaps(start, end) {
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
                tombstones.push((key.to_vec(), [key, &[0]].concat()));
            }
        })?;
        kept += uncompressed.min(block.handle.size);
    }
    sst.visit_range_deletions(&mut |stored, end| {
        let (start, sequence, _) = parse_key(stored);
        // A range tombstone has no effect outside the bounds of its file.
        if is_effective(sequence) {
            tombstones.push((start.max(&file.smallest).to_vec(), end.min(&file.largest).to_vec()));
        }
    })?;
    tombstones.into_iter().for_each(|(start, end)| deleted.add(start, end));
    // Indexes and filters shrink with the data.
    Ok((u128::from(file.size) * u128::from(kept) / u128::from(total)) as u64)
}

/// Splits an internal key into the user key, the sequence number and the type.
fn parse_key(stored: &[u8]) -> (&[u8], u64, u8) {
    let (key, tag) = stored.split_last_chunk().unwrap_or((stored, &[0xff; 8]));
    (key, u64::from_le_bytes(*tag) >> 8, tag[0])
}

/// Key ranges that neither overlap nor touch: the exclusive end for each start.
#[derive(Default)]
struct DeletedRanges(BTreeMap<Vec<u8>, Vec<u8>>);

impl DeletedRanges {
    fn add(&mut self, mut start: Vec<u8>, mut end: Vec<u8>) {
        if start >= end || self.0.len() >= MAX_RANGES {
            return;
        }
        while let Some((from, to)) = self.last_from(&end).filter(|(_, to)| **to >= start) {
            let from = from.clone();
            end = end.max(to.clone());
            self.0.remove(&from);
            start = start.min(from);
        }
        self.0.insert(start, end);
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.last_from(key).is_some_and(|(_, to)| *key < **to)
    }

    fn covers(&self, start: &[u8], end: &[u8]) -> bool {
        self.last_from(start).is_some_and(|(_, to)| *end <= **to)
    }

    fn overlaps(&self, start: &[u8], end: &[u8]) -> bool {
        let last = self.0.range::<[u8], _>((Unbounded, Excluded(end))).next_back();
        last.is_some_and(|(_, to)| *start < **to)
    }

    /// Returns the last range that starts at or below `key`.
    fn last_from(&self, key: &[u8]) -> Option<(&Vec<u8>, &Vec<u8>)> {
        self.0.range::<[u8], _>((Unbounded, Included(key))).next_back()
    }
}
