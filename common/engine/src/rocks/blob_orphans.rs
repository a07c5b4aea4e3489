//! Counts *orphans*: blobs whose references were dropped with a damaged part of an SST file.
//!
//! RocksDB counts a blob as garbage only if a compaction drops its reference, so it takes orphans
//! for live values. Collection does free them. Counting reads all SST files that refer to blobs, so
//! it happens only after an excision, and after each start until no orphans are left.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::blob::{self, FAMILIES};
use super::{RocksShared, blob_references};
use crate::{Cf, EngineError};

/// This key of the default column family exists while there may be orphans.
const KEY: &[u8] = b"orphans";

/// The orphans of all families.
#[derive(Default)]
pub(super) struct Orphans {
    /// False if [`refresh`] has to count again. Held while [`KEY`] is changed.
    is_counted: Mutex<bool>,
    /// The bytes of orphans, by family and blob file.
    bytes: Mutex<BTreeMap<(Cf, u64), u64>>,
}

impl Orphans {
    pub(super) fn in_file(&self, cf: Cf, number: u64) -> u64 {
        self.bytes.lock().get(&(cf, number)).copied().unwrap_or(0)
    }

    pub(super) fn in_family(&self, cf: Cf) -> u64 {
        self.bytes.lock().range((cf, 0)..(cf, u64::MAX)).map(|(_, bytes)| bytes).sum()
    }
}

/// Records that references may have been dropped. The record is durable with the next sync.
pub(super) fn request_count(shared: &RocksShared) -> Result<(), EngineError> {
    let mut is_counted = shared.orphans.is_counted.lock();
    *is_counted = false;
    shared.database().put(KEY, []).map_err(|error| shared.poison(failed(&error)))
}

/// Counts the orphans if necessary, and forgets those whose files are gone.
pub(super) fn refresh(shared: &RocksShared) -> Result<(), EngineError> {
    let Orphans { is_counted, bytes } = &shared.orphans;
    let was_counted = std::mem::replace(&mut *is_counted.lock(), true);
    if !was_counted && shared.database().get(KEY).map_err(|error| failed(&error))?.is_some() {
        let counted = count(shared)?;
        *bytes.lock() = counted;
    } else if bytes.lock().is_empty() {
        return Ok(());
    }
    let files = blob::list_all(shared)?.into_iter().filter(|file| file.orphaned > 0);
    *bytes.lock() = files.map(|file| ((file.cf, file.number), file.orphaned)).collect();
    let is_counted = is_counted.lock();
    if *is_counted && bytes.lock().is_empty() {
        shared.database().delete(KEY).map_err(|error| shared.poison(failed(&error)))?;
    }
    Ok(())
}

fn count(shared: &RocksShared) -> Result<BTreeMap<(Cf, u64), u64>, EngineError> {
    let mut orphans = BTreeMap::new();
    for cf in FAMILIES {
        let (files, referenced) = blob_references::search_family(shared, cf, |sst| {
            let mut bytes = BTreeMap::<u64, u64>::new();
            for reference in blob_references::in_file(sst, None) {
                *bytes.entry(reference.file).or_default() += blob::record_bytes(&reference);
            }
            bytes
        })?;
        for file in files {
            let used = referenced.iter().filter_map(|bytes| bytes.get(&file.number)).sum();
            orphans.insert((cf, file.number), (file.live() + file.orphaned).saturating_sub(used));
        }
    }
    Ok(orphans)
}

fn failed(error: &rocksdb::Error) -> EngineError {
    EngineError::from_rocks("recording unreferenced blobs", error)
}
