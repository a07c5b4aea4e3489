//! The scrub: verifies every block and record of the live SST and blob files, a few at a time.
//!
//! It reads the files directly, so it also covers overwritten data and bypasses the block cache. A
//! pass covers the files that were live when it began. It also follows each blob reference to the
//! header of its record, as a read would.

use std::collections::BTreeSet;
use std::io;

use tracing::warn;

use super::blob::{self, BlobVerifier, LiveBlob};
use super::blob_references::{self, BlobReference, ReferenceVerifier};
use super::damage::{self, LiveSst};
use super::sst::{self, SstFile, TRAILER_BYTES};
use crate::{EngineError, RocksEngine, ScrubStep};

/// References are sorted in batches of this size, so that they are followed in file order.
const REFERENCE_BATCH: usize = 16_384;
/// The bytes that reading a record's header takes from the disk.
const PAGE_BYTES: u64 = 4_096;

/// The position of the scrub within a pass.
#[derive(Default)]
pub(super) struct ScrubCursor {
    /// The files left in this pass; the last one is being verified.
    files: Vec<LiveSst>,
    /// The file being verified (once its metadata is verified), and the index of its next block.
    open: Option<(SstFile, usize)>,
    /// The files of this pass that refer to blobs.
    referrers: BTreeSet<u64>,
    /// The references in the blocks verified since the last batch.
    references: Vec<BlobReference>,
    /// The references to follow next, from the last one on.
    batch: Vec<BlobReference>,
    /// The blob files to which a broken reference was found in this pass.
    suspected: BTreeSet<u64>,
    /// The blob files left in this pass. They are verified after the SST files.
    blobs: Vec<LiveBlob>,
    open_blob: Option<BlobVerifier>,
}

/// See [`Engine::scrub`](crate::Engine::scrub).
pub(super) fn scrub(engine: &RocksEngine, budget_bytes: u64) -> Result<ScrubStep, EngineError> {
    let shared = &*engine.shared;
    shared.check_writable()?;
    let ScrubCursor { files, open, referrers, references, batch, suspected, blobs, open_blob } =
        &mut *shared.damage.scrub.lock();
    // With an injected file system, the files cannot be read directly.
    if files.is_empty() && blobs.is_empty() && shared.can_link() {
        files.extend(damage::live_files(shared)?.into_values().rev());
        referrers.clear();
        suspected.clear();
        for cf in blob::FAMILIES {
            let family = blob::list(shared, cf)?;
            blobs.extend(family.files);
            referrers.extend(family.referrers.into_keys());
        }
    }
    let (mut bytes, mut lookup_bytes, mut found_damage) = (0, 0, false);
    let mut verifier = ReferenceVerifier::default();
    while bytes < budget_bytes {
        if batch.is_empty() && (references.len() >= REFERENCE_BATCH || files.is_empty()) {
            *batch = std::mem::take(references);
            batch.sort_unstable_by(|left, right| right.cmp(left));
        }
        if let Some(reference) = batch.pop() {
            let cost = blob::record_bytes(&reference).min(PAGE_BYTES);
            (bytes, lookup_bytes) = (bytes + cost, lookup_bytes + cost);
            if !suspected.contains(&reference.file)
                && verifier.damage(shared, &reference, false).is_some()
            {
                suspected.insert(reference.file);
                shared.damage.suspects.add_blob_file(reference.file, None);
                found_damage = true;
            }
            continue;
        }
        let Some(file) = files.last() else { break };
        let references = referrers.contains(&file.number).then_some(&mut *references);
        match advance(file, open, references, budget_bytes, &mut bytes) {
            Ok(false) => continue,
            Ok(true) => {}
            // A file that a compaction has removed also ends up here; `examine` ignores it.
            Err(error) if sst::is_damage(&error) => {
                shared.damage.suspects.add(Some(file.number), &error.to_string());
                found_damage = true;
            }
            Err(error) => warn!(path = %file.path.display(), %error, "cannot scrub an SST file"),
        }
        *open = None;
        files.pop();
    }
    while bytes < budget_bytes
        && let Some(file) = blobs.last()
    {
        match advance_blob(file, open_blob, budget_bytes, &mut bytes) {
            Ok(false) => continue,
            Ok(true) => {}
            Err(error) if sst::is_damage(&error) => {
                shared.damage.suspects.add_blob_file(file.number, Some(error.to_string()));
                found_damage = true;
            }
            Err(error) => warn!(path = %file.path.display(), %error, "cannot scrub a blob file"),
        }
        *open_blob = None;
        blobs.pop();
    }
    if found_damage {
        damage::examine(engine, &mut shared.damage.findings.lock())?;
        // Another thread may have examined the file first and poisoned the engine.
        shared.check_writable()?;
    }
    Ok(ScrubStep {
        bytes: bytes - lookup_bytes,
        lookup_bytes,
        pass_complete: files.is_empty() && blobs.is_empty(),
    })
}

/// Verifies the file's metadata, or data blocks until `bytes` reaches `budget`. Returns whether the
/// file is finished. Adds the blob references in those blocks to `references`.
fn advance(
    file: &LiveSst,
    open: &mut Option<(SstFile, usize)>,
    mut references: Option<&mut Vec<BlobReference>>,
    budget: u64,
    bytes: &mut u64,
) -> io::Result<bool> {
    let stored_size = |block: &sst::DataBlock| block.handle.size + TRAILER_BYTES as u64;
    let Some((sst, next)) = open else {
        let sst = SstFile::open(&file.path, file.size)?;
        // Count the bytes outside the data blocks, up to the budget. They are metadata, except in
        // the empty file that replaces a damaged one, where they include padding that is not read.
        *bytes += file.size.saturating_sub(sst.blocks.iter().map(stored_size).sum()).min(budget);
        *open = Some((sst, 0));
        return Ok(false);
    };
    if let Some(block) = sst.blocks.get(*next) {
        sst.evict(block.handle.offset, (budget - *bytes).min(file.size));
    }
    while *bytes < budget
        && let Some(block) = sst.blocks.get(*next)
    {
        *bytes += stored_size(block);
        *next += 1;
        if !sst.is_intact(block.handle)? {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "block checksum mismatch"));
        }
        if let Some(references) = &mut references {
            references.extend(blob_references::in_block(sst, block.handle));
        }
    }
    Ok(*next == sst.blocks.len())
}

/// Works like [`advance`], for a blob file.
fn advance_blob(
    file: &LiveBlob,
    open: &mut Option<BlobVerifier>,
    budget: u64,
    bytes: &mut u64,
) -> io::Result<bool> {
    let Some(verifier) = open else {
        *open = Some(BlobVerifier::open(file)?);
        *bytes += file.size() - file.bytes;
        return Ok(false);
    };
    verifier.evict(budget - *bytes);
    while *bytes < budget && !verifier.is_finished() {
        let start = verifier.offset;
        verifier.verify_next()?;
        *bytes += verifier.offset - start;
    }
    Ok(verifier.is_finished())
}
