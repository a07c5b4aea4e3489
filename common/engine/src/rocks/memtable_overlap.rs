//! Flushes the memtables that overlap a staged file, ahead of its ingest.
//!
//! RocksDB ingests a file only if no memtable has an entry in the file's range. Tombstones count,
//! such as those of a replica that has left the store and now returns.

use std::collections::VecDeque;

use parking_lot::Mutex;
use quorate_proto::KeyRange;
use rocksdb::ReadTier;

use super::{RocksShared, read, stage};
use crate::{Cf, EngineError, Op, check_staged_name};

/// Range tombstones remembered for each family. The ingest itself flushes one that was forgotten.
const MAX_RANGES: usize = 256;

/// The range tombstones that may be in the memtables, which no read reveals. RocksDB's own flushes
/// go unnoticed, so an entry can cause one needless flush.
#[derive(Default)]
pub(super) struct RangeTombstones {
    /// Indexed by [`Cf::index`].
    families: [Mutex<FamilyTombstones>; Cf::ALL.len()],
}

#[derive(Default)]
struct FamilyTombstones {
    /// The newest ranges, each with the value of `count` before it.
    ranges: VecDeque<(u64, KeyRange)>,
    count: u64,
}

impl RangeTombstones {
    /// Records the range deletions among `ops`. They must already be in the memtables, because the
    /// next flush forgets them.
    pub(super) fn record(&self, ops: &[Op]) {
        for op in ops {
            if let Op::DeleteRange { cf, start, end } = op
                && Cf::REGIONAL.contains(cf)
            {
                let FamilyTombstones { ranges, count } = &mut *self.families[cf.index()].lock();
                if ranges.len() == MAX_RANGES {
                    ranges.pop_front();
                }
                ranges.push_back((*count, KeyRange::new(start.to_vec(), end.to_vec())));
                *count += 1;
            }
        }
    }
}

/// See [`Engine::prepare_ingest`](crate::Engine::prepare_ingest).
pub(super) fn flush_overlapping(shared: &RocksShared, name: &str) -> Result<(), EngineError> {
    check_staged_name(name);
    shared.check_writable()?;
    for part in stage::load_finished(shared, name)?.parts {
        let range = part.range();
        let tombstones = &shared.range_tombstones.families[part.cf.index()];
        let is_deleted = tombstones.lock().ranges.iter().any(|(_, it)| it.overlaps(&range));
        if is_deleted || has_point_entry(shared, part.cf, &range)? {
            let count = tombstones.lock().count;
            shared.database().flush_cf(shared.family(part.cf)).map_err(|error| {
                shared
                    .poison(EngineError::from_rocks("flushing memtables before an ingest", &error))
            })?;
            // Until now, the preparation of another file had to see them too.
            tombstones.lock().ranges.retain(|(number, _)| *number >= count);
        }
    }
    Ok(())
}

/// Returns true if a memtable has a value or a tombstone for a key in `range`.
fn has_point_entry(shared: &RocksShared, cf: Cf, range: &KeyRange) -> Result<bool, EngineError> {
    let before = read::skipped_tombstones();
    let live_key = read::last_key(shared, cf, &range.start, &range.end, ReadTier::Memtable)?;
    Ok(live_key.is_some() || read::skipped_tombstones() > before)
}
