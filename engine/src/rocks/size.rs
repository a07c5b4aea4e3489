//! Estimates of how many bytes a key range takes in RocksDB.

use std::ops::ControlFlow;

use rocksdb::ReadTier;

use super::read;
use crate::{Cf, Direction, EngineError, Reader, RocksEngine};

/// Ranges with fewer entries are measured exactly by a scan. Larger ones use RocksDB's estimate.
const COUNTED_ENTRIES: usize = 256;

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
    let range = rocksdb::Range::new(start, last.as_deref().unwrap_or(end));
    let family = engine.shared.family(cf);
    let files = engine.shared.database().get_approximate_sizes_cf(&family, &[range]);
    Ok(files.into_iter().sum::<u64>().max(counted))
}
