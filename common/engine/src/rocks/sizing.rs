//! Adapts the sizes of memtables, files and levels to the free disk space and the share of blobs.
//!
//! **Space.** The configured sizes follow from memory. They are reduced as the disk fills, so that
//! flushes and compactions still fit (`docs/design/engine.md#compactions`).
//!
//! **Blobs.** A value becomes garbage when a compaction drops its reference. References are small,
//! so the levels fill slowly and are rarely compacted. Their target sizes are therefore scaled down
//! by the ratio of SST bytes to all bytes. Otherwise the upper levels could hold a newer version of
//! every key in the last level. The overwritten values would still count as live, and collection
//! would copy them.
//!
//! SST files are scaled down too. One compaction collects the blobs of one SST file, and RocksDB
//! deletes no blob file of the family during that compaction, so a long compaction would delay
//! freeing disk space.

use parking_lot::Mutex;
use rocksdb::properties;

use super::{RocksShared, blob};
use crate::{Cf, EngineError, RocksOptions};

/// Lower bound of the first level below level 0, after scaling for blobs.
const MIN_LEVEL_BASE_BYTES: u64 = 16 << 10;
/// A family with blobs is divided into about this many SST files. More would make the blob files
/// that collection writes too small.
const FILES_PER_FAMILY: u64 = 32;
/// The size of an SST file is within this factor of the size of the first level below level 0, as
/// far as [`MAX_FILE_SCALING`] allows. It then refers to between about 64 MiB and 1 GiB of blobs.
const MAX_FILE_RATIO: u64 = 4;
/// Blobs reduce the size of SST files by at most this factor. The next flush may hold only small
/// values, and is then cut into about 64 files.
const MAX_FILE_SCALING: u64 = 16;
/// Less free space, or a smaller reserve, reduces the sizes no further.
const MIN_SPACE_BYTES: u64 = 64 << 20;

/// The sizes of one family in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FamilySizes {
    pub(super) memtable: u64,
    pub(super) sst_file: u64,
    pub(super) blob_file: u64,
    /// The first level below level 0.
    pub(super) level_base: u64,
    /// The input of a compaction. RocksDB does not apply it to level 0.
    pub(super) compaction: u64,
}

/// The sizes of all families, indexed by [`Cf::index`].
pub(super) struct Sizing {
    configured: [FamilySizes; Cf::ALL.len()],
    state: Mutex<SizingState>,
}

struct SizingState {
    /// The configured sizes, reduced to the disk space.
    fitted: [FamilySizes; Cf::ALL.len()],
    /// The sizes that RocksDB uses.
    current: [FamilySizes; Cf::ALL.len()],
}

impl Sizing {
    pub(super) fn new(options: &RocksOptions) -> Self {
        let configured = Cf::ALL.map(|cf| options.sizes(cf));
        Self { configured, state: SizingState { fitted: configured, current: configured }.into() }
    }

    pub(super) fn current(&self, cf: Cf) -> FamilySizes {
        self.state.lock().current[cf.index()]
    }
}

/// See [`Engine::fit_to_disk`](crate::Engine::fit_to_disk).
pub(super) fn fit_to_disk(
    shared: &RocksShared,
    free: u64,
    reserve: u64,
) -> Result<(), EngineError> {
    let after_flush = free.saturating_sub(shared.unflushed_bytes());
    shared.compaction_limit.set_free_bytes(after_flush);
    // A smaller memtable size causes a flush.
    if after_flush == 0 {
        return Ok(());
    }
    let fitted = shared.sizing.configured.map(|sizes| sizes.fitted(free, reserve));
    let before = std::mem::replace(&mut shared.sizing.state.lock().fitted, fitted);
    if before == fitted { Ok(()) } else { adjust(shared) }
}

/// Passes the sizes that have changed to RocksDB.
pub(super) fn adjust(shared: &RocksShared) -> Result<(), EngineError> {
    let mut state = shared.sizing.state.lock();
    for cf in Cf::ALL {
        let mut next = state.fitted[cf.index()];
        if blob::FAMILIES.contains(&cf) {
            let (total, garbage) = blob::usage(shared, cf);
            let sst_bytes = shared.property(cf, properties::LIVE_SST_FILES_SIZE);
            next = next.scaled(sst_bytes, total.saturating_sub(garbage));
        }
        if next != state.current[cf.index()] {
            let options = [
                ("write_buffer_size", next.memtable),
                ("target_file_size_base", next.sst_file),
                ("blob_file_size", next.blob_file),
                ("max_bytes_for_level_base", next.level_base),
                ("max_compaction_bytes", next.compaction),
            ];
            shared.set_options(cf, options.map(|(name, bytes)| (name, bytes.to_string())))?;
            state.current[cf.index()] = next;
        }
    }
    Ok(())
}

impl FamilySizes {
    /// Reduces the sizes to the disk space. Files outlive the free space at which they were
    /// written, so they must fit into the reserve, if there is one.
    fn fitted(self, free: u64, reserve: u64) -> Self {
        // Round to a power of two, so that the sizes rarely change.
        let free = 1_u64 << free.max(MIN_SPACE_BYTES).ilog2();
        let reserve = if reserve == 0 { u64::MAX } else { reserve.max(MIN_SPACE_BYTES) };
        Self {
            memtable: self.memtable.min(free / 16).min(reserve / 2),
            sst_file: self.sst_file.min(reserve / 16),
            blob_file: self.blob_file.min(reserve / 4),
            level_base: self.level_base.min(free / 8),
            compaction: self.compaction.min(free / 8),
        }
    }

    /// Scales the sizes, by powers of two, for a family with live blobs.
    fn scaled(self, sst_bytes: u64, blob_bytes: u64) -> Self {
        let factor = 1 + blob_bytes / sst_bytes.max(1);
        let level_base = (self.level_base >> factor.ilog2()).max(MIN_LEVEL_BASE_BYTES);
        let sst_file = (sst_bytes / FILES_PER_FAMILY)
            .next_power_of_two()
            .clamp(level_base / MAX_FILE_RATIO, level_base.saturating_mul(MAX_FILE_RATIO))
            .clamp(self.sst_file / MAX_FILE_SCALING, self.sst_file);
        Self { level_base, sst_file, ..self }
    }
}
