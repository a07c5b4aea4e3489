//! Ingests staged files (sets of external SST files) into RocksDB.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::{fs, io};

use quorate_proto::KeyRange;
use rocksdb::{IngestExternalFileOptions, ReadTier, SstFileWriter};

use super::RocksShared;
use super::damage::{failed_on_live_file, read_failed};
use super::list::{StagedFamily, StagedSegment, segment_path};
use super::message::{Symptom, reports};
use super::stage::{WRITING, load_finished, open, remove, write_error};
use super::{manifest, read};
use crate::{Cf, Engine, EngineError, RocksEngine, check_staged_name};

/// Clears the `replaced` ranges, then ingests the staged file.
pub(super) fn ingest(
    engine: &RocksEngine,
    name: &str,
    replaced: &[(Cf, KeyRange)],
) -> Result<(), EngineError> {
    check_staged_name(name);
    let shared = &*engine.shared;
    shared.check_writable()?;
    let list = load_finished(shared, name)?;
    // Ingested data is durable immediately, so earlier writes must be durable first.
    engine.sync()?;
    shared.row_cache.clear(|| {
        for (cf, KeyRange { start, end }) in replaced {
            // Delete only up to the last existing key, because `end` may be unbounded. If the range
            // has no keys (the usual case), write no tombstone: it would overlap the ingested file
            // and keep it out of the last level.
            if let Some(mut last) = read::last_key(shared, *cf, start, end, ReadTier::All)? {
                last.push(0);
                clear(shared, name, *cf, (start, &last))?;
            }
        }
        list.parts.iter().try_for_each(|part| add_part(shared, name, part))
    })?;
    // An ingest is recorded only in the MANIFEST. Save the MANIFEST's checksum, so that losing that
    // record is detected. It is durable by the time the caller's own record of the ingest is.
    manifest::record_checksum(shared)
}

/// Removes the keys from `start` up to `end` from a family.
///
/// Ingests an SST file with only a range tombstone instead of writing the tombstone to the
/// memtable. A tombstone in the memtable would force a flush before the ingest, and the flushed
/// file, which also holds writes to all other regions, would be compacted with the whole next
/// level.
fn clear(
    shared: &RocksShared,
    name: &str,
    cf: Cf,
    (start, end): (&[u8], &[u8]),
) -> Result<(), EngineError> {
    let number = shared.next_segment().fetch_add(1, Ordering::Relaxed);
    let path = segment_path(shared.staged_dir(), name, number);
    let mut writer = SstFileWriter::create(&shared.staged_options(cf).compressed);
    let opened = open(&writer, &path);
    let added = opened
        .and_then(|()| writer.delete_range(start, end).map_err(write_error))
        .and_then(|()| writer.finish().map_err(write_error))
        .and_then(|()| add(shared, name, cf, std::slice::from_ref(&path), shared.can_link()));
    // The file remains if the ingest failed or the file system has no hard links.
    remove(&path).map_err(|error| EngineError::from_io(WRITING, &error))?;
    added
}

/// Ingests the segments (SST files) of one family of a staged file on top of all earlier writes.
/// The staged file is kept.
fn add_part(shared: &RocksShared, name: &str, part: &StagedFamily) -> Result<(), EngineError> {
    let dir = shared.staged_dir();
    let segment = |segment: &StagedSegment| segment_path(dir, name, segment.number);
    let paths: Vec<_> = part.segments.iter().map(segment).collect();
    let links: Vec<_> = paths.iter().map(|path| path.with_extension("link")).collect();
    // Give RocksDB hard links instead of copies if the file system supports them.
    let linked = || paths.iter().zip(&links).all(|(path, link)| replace_link(path, link).is_ok());
    if shared.can_link() && linked() {
        add(shared, name, part.cf, &links, true)
    } else {
        add(shared, name, part.cf, &paths, false)
    }
}

/// Ingests SST files. If `move_files`, RocksDB unlinks the given paths.
///
/// If a memtable overlaps the files, RocksDB would stall all writers to flush it. This function
/// flushes it beforehand instead, without a write stall.
fn add(
    shared: &RocksShared,
    name: &str,
    cf: Cf,
    paths: &[PathBuf],
    move_files: bool,
) -> Result<(), EngineError> {
    let during = "ingesting a staged file";
    let mut result = try_add(shared, cf, paths, move_files, false);
    if result.as_ref().is_err_and(|error| reports(error.as_ref(), Symptom::NeedsFlush)) {
        let flushed = shared.database().flush_cf(&shared.family(cf));
        flushed.map_err(|error| shared.poison(EngineError::from_rocks(during, &error)))?;
        result = try_add(shared, cf, paths, move_files, true);
    }
    result.map_err(|error| match error.kind() {
        _ if failed_on_live_file(shared, &error) => read_failed(shared, cf, &error),
        rocksdb::ErrorKind::Corruption | rocksdb::ErrorKind::InvalidArgument => {
            EngineError::BadStaged { name: name.to_owned(), reason: error.to_string() }
        }
        _ => shared.poison(EngineError::from_rocks(during, &error)),
    })
}

fn try_add(
    shared: &RocksShared,
    cf: Cf,
    paths: &[PathBuf],
    move_files: bool,
    may_flush: bool,
) -> Result<(), rocksdb::Error> {
    let mut options = IngestExternalFileOptions::default();
    options.set_move_files(move_files);
    options.set_allow_blocking_flush(may_flush);
    let family = shared.family(cf);
    let _write_gate = shared.damage.write_gate.read();
    shared.database().ingest_external_file_cf_opts(&family, &options, paths.to_vec())
}

fn replace_link(original: &Path, link: &Path) -> io::Result<()> {
    remove(link)?;
    fs::hard_link(original, link)
}
