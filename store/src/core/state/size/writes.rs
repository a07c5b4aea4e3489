//! What applied entries have changed in a region's data.

use quorate_engine::Op;

use super::RegionSize;
use super::live::{LiveChange, VersionRemoval};
use super::sample::SizedRecord;

/// The writes of a region in one batch.
#[derive(Debug, Default)]
pub(in crate::core) struct RegionWrites {
    /// The bytes of the keys and values that were put or ingested.
    pub(in crate::core) bytes: u64,
    /// The number of records that were put, deleted or ingested. A range tombstone counts as one.
    pub(in crate::core) records: u64,
    /// The puts and deletes, in order.
    pub(super) changes: Vec<Change>,
    /// Set if records changed whose keys are unknown. Holds what was added at most.
    pub(super) unlisted: Option<RegionSize>,
}

/// What one put or delete means for each size.
#[derive(Clone, Copy, Debug)]
pub(super) struct Change {
    pub(super) record: SizedRecord,
    pub(super) live: Option<LiveChange>,
}

impl RegionWrites {
    /// Adds the operations on user data among `ops`, which must all belong to the region.
    pub(in crate::core) fn add_ops(&mut self, ops: &[Op], removal: VersionRemoval) {
        for op in ops {
            let (cf, key, value) = match op {
                Op::Put { cf, key, value } => (cf, key, Some(&value[..])),
                Op::Delete { cf, key } | Op::DeleteRange { cf, start: key, .. } => (cf, key, None),
            };
            let Some(record) = SizedRecord::new(*cf, key, value) else { continue };
            self.bytes += record.size().bytes;
            self.records += 1;
            self.changes.push(Change { record, live: LiveChange::of(op, removal) });
            if matches!(op, Op::DeleteRange { .. }) {
                self.unlisted.get_or_insert_default();
            }
        }
    }

    /// Adds ingested SST files of this size.
    pub(in crate::core) fn add_files(&mut self, size: RegionSize) {
        self.bytes += size.bytes;
        self.records += size.keys;
        *self.unlisted.get_or_insert_default() += size;
    }
}
