//! Estimates of how many bytes a key range takes in RocksDB.

use std::ops::ControlFlow;

use rocksdb::ReadTier;

use super::{RocksShared, blob, ffi, read};
use crate::{Cf, Direction, EngineError, Reader, RocksEngine};

/// Ranges with fewer entries are measured exactly by a scan. Larger ones use RocksDB's estimate.
const COUNTED_ENTRIES: usize = 256;
/// Maximum number of keys that are scanned to count the blobs of a range.
const COUNTED_KEYS: usize = 16_384;
/// Maximum number of blobs that are read to estimate their average size.
const SAMPLED_BLOBS: usize = 32;

/// See [`Engine::approximate_size`](crate::Engine::approximate_size).
pub(super) fn approximate_size(
    engine: &RocksEngine,
    cf: Cf,
    start: &[u8],
    end: &[u8],
) -> Result<u64, EngineError> {
    let (mut counted, mut entries) = (0, 0);
    engine.scan(cf, start, end, Direction::Forward, &mut |key, value| {
        counted += (key.len() + value.len()) as u64;
        entries += 1;
        if entries < COUNTED_ENTRIES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    if entries < COUNTED_ENTRIES {
        return Ok(counted);
    }
    let last = if end.is_empty() {
        read::last_key(&engine.shared, cf, start, end, ReadTier::All)?
    } else {
        None
    };
    let end = last.as_deref().unwrap_or(end);
    let stored = sst_bytes(&engine.shared, cf, start, end) + blob_bytes(engine, cf, start, end)?;
    Ok(stored.max(counted))
}

/// Estimates the bytes of SST files in `[start, end)`, to the nearest block.
pub(super) fn sst_bytes(shared: &RocksShared, cf: Cf, start: &[u8], end: &[u8]) -> u64 {
    let range = [rocksdb::Range::new(start, end)];
    shared.database().get_approximate_sizes_cf(shared.family(cf), &range).into_iter().sum()
}

/// Estimates the bytes of the values in `[start, end)` that are in blob files, by counting them and
/// reading a few. RocksDB's own estimate assumes that all ranges have the same share of blobs.
fn blob_bytes(engine: &RocksEngine, cf: Cf, start: &[u8], end: &[u8]) -> Result<u64, EngineError> {
    let shared = &*engine.shared;
    if blob::usage(shared, cf).0 == 0 {
        return Ok(0);
    }
    let (mut keys, mut blobs, mut stopped_at) = (0, 0_u64, None);
    // Every `step`-th blob. The step doubles whenever the sample is full.
    let (mut sample, mut step) = (Vec::new(), 1);
    // Damage to an SST file only makes the estimate too low.
    let _ =
        ffi::scan_keys(shared.database(), shared.family(cf), start, end, &mut |key, is_blob| {
            if keys == COUNTED_KEYS {
                stopped_at = Some(key.to_vec());
                return ControlFlow::Break(());
            }
            if is_blob && blobs.is_multiple_of(step) {
                if sample.len() == SAMPLED_BLOBS {
                    sample = std::mem::take(&mut sample).into_iter().step_by(2).collect();
                    step *= 2;
                }
                sample.push(key.to_vec());
            }
            (keys, blobs) = (keys + 1, blobs + u64::from(is_blob));
            ControlFlow::Continue(())
        });
    let mut sampled = 0;
    for key in &sample {
        sampled += engine.get(cf, key)?.map_or(0, |value| value.len() as u64);
    }
    let counted = blobs * sampled / sample.len().max(1) as u64;
    let Some(stopped_at) = stopped_at else { return Ok(counted) };
    // Assume that the rest of the range is like the part that was counted.
    let (all, part) =
        (sst_bytes(shared, cf, start, end), sst_bytes(shared, cf, start, &stopped_at));
    Ok(if part == 0 { counted } else { (counted as f64 * all as f64 / part as f64) as u64 })
}
