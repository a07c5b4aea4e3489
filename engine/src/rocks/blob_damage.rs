//! Finds the keys whose values are in damaged parts of blob files. See `docs/adr/0063`.
//!
//! RocksDB's errors name neither the key nor, usually, the file. So this module reads each key that
//! may be affected, and records those that fail as lost (module `lost`). Damage to a value that was
//! overwritten or deleted loses no data. Deleting a lost range (`Engine::excise`) drops its blob
//! references, so no blob file is ever patched; garbage collection removes the damaged one. A
//! damaged value that is still cached is written again instead.

use std::collections::BTreeSet;
use std::io;
use std::ops::{ControlFlow, Range};

use rocksdb::ReadOptions;
use tracing::warn;

use super::blob::{self, BlobVerifier, LiveBlob};
use super::damage::{LiveSst, live_files};
use super::sst::{self, SstFile};
use super::suspects::{BlobSuspects, is_blob_damage};
use super::{RocksShared, ffi, lost};
use crate::{Cf, Damage, EngineError, RocksEngine, WriteBatch};

/// Maximum number of lost ranges recorded for one damaged file or failed read. If more keys are
/// unreadable, they are merged into wider ranges, which also contain intact keys.
const MAX_RANGES: usize = 64;
/// How long a repair waits for the writes in flight before it is postponed.
const WRITE_GATE_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(100);

type Keys = BTreeSet<Vec<u8>>;

/// Examines the blob files and key ranges on which errors were reported. The caller holds the lock
/// `DamageTracker::findings`.
pub(super) fn examine(engine: &RocksEngine, suspects: BlobSuspects) -> Result<(), EngineError> {
    let shared = &*engine.shared;
    if suspects.files.is_empty() && suspects.reads.is_empty() {
        return Ok(());
    }
    // With an injected file system, the files cannot be read directly.
    for file in blob::list_all(shared)?.iter().filter(|_| shared.can_link()) {
        // After a failed read, also examine each file that cannot be opened, so that all of its
        // keys are found now instead of one failed read at a time.
        if suspects.files.contains(&file.number)
            || (!suspects.reads.is_empty() && BlobVerifier::open(file).is_err())
        {
            examine_file(engine, file)?;
        }
    }
    for (cf, start, end) in suspects.reads {
        let mut keys = Keys::new();
        ffi::scan_keys(shared.database(), shared.family(cf), &start, &end, &mut |key, is_blob| {
            keys.extend(is_blob.then(|| key.to_vec()));
            ControlFlow::Continue(())
        });
        let dir = shared.database().path().display();
        record_unreadable(engine, cf, &keys, &format!("{dir}: a value in a blob file is invalid"))?;
    }
    Ok(())
}

/// Queues for verification the blob files that are missing or have the wrong size.
pub(super) fn check_sizes(shared: &RocksShared) -> Result<(), EngineError> {
    for file in blob::list_all(shared)? {
        if !file.path.metadata().is_ok_and(|found| found.len() == file.size()) {
            shared.damage.suspects.add_blob_file(file.number);
        }
    }
    Ok(())
}

/// Examines the files on which blob garbage collection (GC) has failed. GC also fails on damaged
/// values that were overwritten or deleted but are still referenced, so this function compacts
/// those references away. The caller must have disabled blob GC.
pub(super) fn unblock_collection(
    engine: &RocksEngine,
    files: &[LiveBlob],
) -> Result<(), EngineError> {
    let shared = &*engine.shared;
    for file in files {
        let keys = {
            let _findings = shared.damage.findings.lock();
            examine_file(engine, file)?
        };
        if !keys.is_empty() {
            shared.database().compact_range_cf(shared.family(file.cf), keys.first(), keys.last());
        }
    }
    Ok(())
}

/// Verifies a file, and records the keys that it makes unreadable. Returns all keys that have a
/// version in its damaged part.
fn examine_file(engine: &RocksEngine, file: &LiveBlob) -> Result<Keys, EngineError> {
    let (shared, path) = (&*engine.shared, file.path.display());
    let (offsets, error) = match damaged_part(file) {
        Ok(Some(found)) => found,
        Ok(None) => return Ok(Keys::new()),
        Err(error) => {
            warn!(%path, %error, "cannot verify a blob file");
            return Ok(Keys::new());
        }
    };
    let mut keys = Keys::new();
    // A concurrent compaction may delete a listed SST file and move its blob references to a new
    // one. So if a file cannot be searched, list the files again and search the new ones.
    let mut searched = BTreeSet::new();
    loop {
        let (referrers, live) = (blob::list(shared, file.cf)?.referrers, live_files(shared)?);
        let mut is_complete = true;
        for number in referrers.into_iter().filter(|number| searched.insert(*number)) {
            // An unreadable SST file is not retried or reported here. The background scrub or a
            // read detects its damage.
            is_complete &= live
                .get(&number)
                .is_some_and(|sst| find_references(sst, file.number, &offsets, &mut keys).is_ok());
        }
        if is_complete {
            break;
        }
    }
    rewrite_readable(engine, file, &keys)?;
    if !record_unreadable(engine, file.cf, &keys, &format!("{path}: {error}"))? && !keys.is_empty()
    {
        warn!(
            %path,
            %error,
            "a blob file is damaged, but the affected keys are still readable or already recorded \
             as lost; check the disk"
        );
    }
    Ok(keys)
}

/// Returns a range of offsets that contains all damage to the file, and the first error.
fn damaged_part(file: &LiveBlob) -> io::Result<Option<(Range<u64>, io::Error)>> {
    let mut verifier = match BlobVerifier::open(file) {
        Err(error) if sst::is_damage(&error) => return Ok(Some((0..file.size(), error))),
        result => result?,
    };
    let mut found = None;
    while !verifier.is_finished() {
        let start = verifier.offset;
        match verifier.verify_next() {
            Ok(()) => {}
            Err(error) if sst::is_damage(&error) => {
                found.get_or_insert((start..start, error)).0.end = verifier.offset;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

/// Adds the keys for which an SST file refers to `offsets` of the blob file `number`.
fn find_references(
    file: &LiveSst,
    number: u64,
    offsets: &Range<u64>,
    keys: &mut Keys,
) -> io::Result<()> {
    let sst = SstFile::open(&file.path, file.size)?;
    for block in &sst.blocks {
        // A block that is damaged, or that a repair has emptied, has no usable references.
        let _ = sst.visit_entries(block.handle, &mut |key, value| {
            let reference = blob::decode_reference(key, value);
            let inside = reference.filter(|(_, file, at)| *file == number && offsets.contains(at));
            keys.extend(inside.map(|(key, ..)| key.to_vec()));
        });
    }
    Ok(())
}

/// Writes the current values of the keys again if they are readable. The cache may hold the only
/// intact copy of such a value.
fn rewrite_readable(engine: &RocksEngine, file: &LiveBlob, keys: &Keys) -> Result<(), EngineError> {
    let (shared, cf) = (&*engine.shared, file.cf);
    for key in keys {
        if shared.damage.lost.check(cf, |range| range.range().contains(key)).is_err() {
            continue;
        }
        // Do not wait for a write stall to end. Its cause may be a damaged SST file, which is
        // examined only after this function returns.
        let exclusive = shared.damage.write_gate.try_write_for(WRITE_GATE_TIMEOUT);
        if exclusive.is_none() || shared.sum_property(rocksdb::properties::IS_WRITE_STOPPED) > 0 {
            shared.damage.suspects.add_blob_file(file.number);
            break;
        }
        if let Ok(Some(value)) = shared.database().get_cf(shared.family(cf), key) {
            let mut batch = WriteBatch::new();
            batch.put(cf, key.clone(), value);
            shared.write_ungated(&batch, None)?;
        }
    }
    Ok(())
}

/// Reads the keys, and records those whose values are damaged as lost. Returns true if it recorded
/// any.
fn record_unreadable(
    engine: &RocksEngine,
    cf: Cf,
    keys: &Keys,
    reason: &str,
) -> Result<bool, EngineError> {
    let shared = &*engine.shared;
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    let is_unreadable = |key: &&Vec<u8>| {
        let read = || shared.database().get_pinned_cf_opt(shared.family(cf), key, &options);
        shared.damage.lost.check(cf, |range| range.range().contains(key)).is_ok()
            && read().is_err_and(|error| is_blob_damage(error.as_ref()))
    };
    let unreadable: Vec<_> = keys.iter().filter(is_unreadable).collect();
    if unreadable.is_empty() {
        return Ok(false);
    }
    let range = |run: &[&Vec<u8>]| Damage {
        cf,
        start: run[0].clone().into(),
        end: [&run[run.len() - 1][..], &[0]].concat().into(),
        reason: reason.to_owned(),
    };
    let ranges = unreadable.chunks(unreadable.len().div_ceil(MAX_RANGES)).map(range);
    lost::add(engine, ranges.collect()).map(|()| true)
}
