//! Finds the keys whose values are in damaged parts of blob files. See
//! `docs/design/damage.md#damaged-files`.
//!
//! RocksDB's errors name neither the key nor, usually, the file. So this module follows the
//! references to a suspect file, and reads the keys of those that are broken. A damaged value that
//! is still cached is written again. The other keys are listed by `Engine::damage`.
//!
//! No blob file is ever patched, so RocksDB itself fails exactly the reads of damaged values. The
//! findings are therefore neither persisted nor checked by reads. A key is readable again once it
//! is overwritten or deleted, or once the file is restored.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use rocksdb::ReadOptions;

use super::blob::{self, BlobVerifier, LiveBlob};
use super::blob_references::{self, ReferenceVerifier};
use super::message::{Symptom, reports};
use super::suspects::{BlobSuspects, SuspectBlobFiles};
use super::{RocksShared, damage, ffi, sst};
use crate::{Cf, Damage, Engine, EngineError, RocksEngine, WriteBatch};

/// How long a repair waits for the writes in flight before it is postponed.
const WRITE_GATE_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(100);

type Keys = BTreeSet<Bytes>;

/// The known damage to blob files.
#[derive(Default)]
pub(super) struct BlobFindings {
    /// The unreadable keys by family and file number, which is `None` if the file is unknown.
    unreadable: BTreeMap<(Cf, Option<u64>), Damage>,
    /// The damaged files. Each is reported once, although every pass of the scrub finds it.
    reported: BTreeSet<u64>,
}

impl BlobFindings {
    pub(super) fn list(&self) -> impl Iterator<Item = &Damage> {
        self.unreadable.values()
    }

    fn contains(&self, cf: Cf, key: &[u8]) -> bool {
        self.list().any(|damage| damage.cf == cf && damage.contains(key))
    }

    /// Replaces the unreadable keys of a file. The first reason is kept.
    fn set(&mut self, cf: Cf, file: Option<u64>, keys: Arc<[Bytes]>, reason: String) {
        let reason = self.unreadable.remove(&(cf, file)).map_or(reason, |known| known.reason);
        self.unreadable.extend(Damage::of_keys(cf, keys, reason).map(|it| ((cf, file), it)));
    }
}

/// Examines the blob files and key ranges on which errors were reported, and drops the findings
/// whose keys are readable again.
pub(super) fn examine(
    engine: &RocksEngine,
    findings: &mut BlobFindings,
    BlobSuspects { files, reads }: BlobSuspects,
) -> Result<(), EngineError> {
    let shared = &*engine.shared;
    // Stop at a file's first unreadable key, so that lasting damage costs one read per call.
    for ((cf, file), Damage { keys, reason, .. }) in findings.unreadable.clone() {
        let keys = keys.unwrap_or_default();
        let readable = keys.iter().take_while(|key| !is_unreadable(shared, cf, key)).count();
        if readable > 0 {
            findings.set(cf, file, keys[readable..].into(), reason);
        }
    }
    for cf in blob::FAMILIES.into_iter().filter(|_| !files.is_empty()) {
        examine_files(engine, findings, cf, &files)?;
    }
    reads.iter().try_for_each(|(cf, start, end)| examine_read(engine, findings, *cf, start, end))
}

/// Queues for verification the blob files that are missing or have the wrong size.
pub(super) fn check_sizes(shared: &RocksShared) -> Result<(), EngineError> {
    for file in blob::list_all(shared)? {
        if !file.path.metadata().is_ok_and(|found| found.len() == file.size()) {
            shared.damage.suspects.add_blob_file(file.number, None);
        }
    }
    Ok(())
}

/// Deletes the unreadable keys that `damage` contains.
pub(super) fn excise(
    engine: &RocksEngine,
    findings: &mut BlobFindings,
    damage: &Damage,
) -> Result<(), EngineError> {
    for ((cf, file), Damage { keys, reason, .. }) in findings.unreadable.clone() {
        let (inside, outside): (Vec<_>, Vec<_>) = (keys.unwrap_or_default().iter().cloned())
            .partition(|key| cf == damage.cf && damage.contains(key));
        if !inside.is_empty() {
            let mut batch = WriteBatch::new();
            inside.iter().for_each(|key| batch.delete(cf, key.clone()));
            engine.write_synced(batch)?;
            findings.set(cf, file, outside.into(), reason);
        }
    }
    Ok(())
}

/// Examines the files of a family on which blob garbage collection (GC) has failed. GC also fails
/// on damaged values that were overwritten or deleted but are still referenced, so this function
/// compacts those references away. The caller must have disabled blob GC.
pub(super) fn unblock_collection(
    engine: &RocksEngine,
    cf: Cf,
    files: &[LiveBlob],
) -> Result<(), EngineError> {
    let shared = &*engine.shared;
    let suspects = files.iter().map(|file| (file.number, None)).collect();
    let keys = examine_files(engine, &mut shared.damage.findings.lock().blobs, cf, &suspects)?;
    if !keys.is_empty() {
        shared.database().compact_range_cf(shared.family(cf), keys.first(), keys.last());
    }
    Ok(())
}

/// Finds the first unreadable key of a range, and examines its file, unless known damage explains
/// why a read of the range has failed.
fn examine_read(
    engine: &RocksEngine,
    findings: &mut BlobFindings,
    cf: Cf,
    start: &[u8],
    end: &[u8],
) -> Result<(), EngineError> {
    let (shared, mut first) = (&*engine.shared, None);
    let range = quorate_proto::KeyRange::new(start.to_vec(), end.to_vec());
    if findings.list().any(|damage| damage.intersection(cf, &range).is_some()) {
        return Ok(());
    }
    // An error concerns an SST file, which other reads or the scrub report.
    let _ =
        ffi::scan_keys(shared.database(), shared.family(cf), start, end, &mut |key, is_blob| {
            first =
                (is_blob && is_unreadable(shared, cf, key)).then(|| Bytes::copy_from_slice(key));
            if first.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
    let Some(key) = first else { return Ok(()) };
    let (_, files) = blob_references::search_family(shared, cf, |sst| {
        blob_references::in_file(sst, Some(&key)).map(|it| (it.file, None)).collect::<Vec<_>>()
    })?;
    examine_files(engine, findings, cf, &files.into_iter().flatten().collect())?;
    // RocksDB may still have a damaged file open after an intact one was moved over it.
    if !findings.contains(cf, &key) && is_unreadable(shared, cf, &key) {
        let known = findings.unreadable.get(&(cf, None)).and_then(|damage| damage.keys.clone());
        let keys: Keys = known.unwrap_or_default().iter().cloned().chain([key]).collect();
        let dir = shared.database().path().display();
        let reason = format!("{dir}: a value in a blob file is invalid");
        findings.set(cf, None, keys.into_iter().collect(), reason);
    }
    Ok(())
}

/// Verifies the suspect files of a family, and records the keys that they make unreadable. Returns
/// all keys that have a damaged version in them.
fn examine_files(
    engine: &RocksEngine,
    findings: &mut BlobFindings,
    cf: Cf,
    suspects: &SuspectBlobFiles,
) -> Result<Keys, EngineError> {
    let (shared, mut all) = (&*engine.shared, Keys::new());
    for (number, (error, keys)) in find_damage(shared, cf, suspects)? {
        let path = blob::path(shared, number);
        let (unreadable, readable): (Vec<_>, Vec<_>) =
            keys.iter().cloned().partition(|key| is_unreadable(shared, cf, key));
        let is_rewritten = rewrite(engine, cf, &readable)?;
        if !is_rewritten {
            shared.damage.suspects.add_blob_file(number, Some(error.clone()));
        }
        if !unreadable.is_empty() {
            findings.reported.insert(number);
        } else if is_rewritten && findings.reported.insert(number) {
            damage::report_repair(shared, &path);
        }
        findings.set(cf, Some(number), unreadable.into(), format!("{}: {error}", path.display()));
        all.extend(keys);
    }
    Ok(all)
}

/// Returns the suspects that are live and damaged, each with an error and the keys of its broken
/// references.
fn find_damage(
    shared: &RocksShared,
    cf: Cf,
    suspects: &SuspectBlobFiles,
) -> Result<BTreeMap<u64, (String, Keys)>, EngineError> {
    let mut files = blob::list(shared, cf)?.files;
    // With an injected file system, the files cannot be read directly.
    files.retain(|file| suspects.contains_key(&file.number) && shared.can_link());
    let (mut damaged, mut unopenable) = (BTreeMap::new(), BTreeSet::new());
    if files.is_empty() {
        return Ok(damaged);
    }
    for file in files {
        let error = BlobVerifier::open(&file).err().filter(sst::is_damage);
        unopenable.extend(error.is_some().then_some(file.number));
        let error = error.map(|it| it.to_string()).or_else(|| suspects[&file.number].clone());
        damaged.extend(error.map(|error| (file.number, (error, Keys::new()))));
    }
    let mut verifier = ReferenceVerifier::default();
    let (live, _) = blob_references::search_family(shared, cf, |sst| {
        for it in blob_references::in_file(sst, None).filter(|it| suspects.contains_key(&it.file)) {
            if !unopenable.contains(&it.file) {
                let Some(error) = verifier.damage(shared, &it, true) else { continue };
                damaged.entry(it.file).or_insert_with(|| (error.to_string(), Keys::new()));
            }
            if let Some((_, keys)) = damaged.get_mut(&it.file) {
                keys.insert(it.key.into());
            }
        }
    })?;
    // A file that collection has just removed is missing, but not damaged.
    damaged.retain(|number, _| live.iter().any(|file| file.number == *number));
    Ok(damaged)
}

/// Durably writes the current values of the keys again, because the cache may hold their only
/// intact copy. Returns false if it has to be repeated.
fn rewrite(engine: &RocksEngine, cf: Cf, keys: &[Bytes]) -> Result<bool, EngineError> {
    let (shared, mut is_complete) = (&*engine.shared, true);
    for key in keys {
        if shared.damage.lost.check(cf, |range| range.contains(key)).is_err() {
            continue;
        }
        // Do not wait for a write stall to end. Its cause may be a damaged SST file, which is
        // examined only after this function returns.
        let exclusive = shared.damage.write_gate.try_write_for(WRITE_GATE_TIMEOUT);
        if exclusive.is_none() || shared.sum_property(rocksdb::properties::IS_WRITE_STOPPED) > 0 {
            return Ok(false);
        }
        match shared.database().get_cf(shared.family(cf), key) {
            Ok(Some(value)) => {
                let mut batch = WriteBatch::new();
                batch.put(cf, key.clone(), value);
                shared.write_ungated(&batch, None)?;
            }
            Ok(None) => {}
            Err(error) => is_complete &= !reports(error.as_ref(), Symptom::BlobDamage),
        }
    }
    if keys.is_empty() { Ok(true) } else { engine.sync().map(|()| is_complete) }
}

fn is_unreadable(shared: &RocksShared, cf: Cf, key: &[u8]) -> bool {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    let read = shared.database().get_pinned_cf_opt(shared.family(cf), key, &options);
    read.is_err_and(|error| reports(error.as_ref(), Symptom::BlobDamage))
}
