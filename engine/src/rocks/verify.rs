//! Verifies, before anything is written, that a database has lost no durable writes.
//!
//! Opening RocksDB for writing makes a loss permanent: it writes a new MANIFEST and deletes the
//! files that the recovered state does not use. So recovery first runs read-only. A rejected
//! directory is left unchanged, and every later start rejects it for the same reason.
//!
//! | Loss | Detected by |
//! |---|---|
//! | the end of the WAL, or all of `db/` | the last WAL sync's number in `SYNCED` (`synced`) |
//! | a flush, or a part of the WAL before its end | the sync chain of marker keys (`chain`) |
//! | a closed WAL file, or its end | RocksDB, which tracks their sizes in the MANIFEST |
//! | the end of the MANIFEST, which may list SST ingests | the MANIFEST's checksum (`manifest`) |
//! | an SST file of the Raft log or of metadata, or its end | its size in the MANIFEST |
//!
//! A lost SST or blob file of region data is not fatal (module `damage`).
//!
//! The contents of SST files are not read here. RocksDB checks a file's unique id when it first
//! opens the file, and a block's checksum when it reads the block.

use std::path::Path;
use std::{fs, io};

use rocksdb::DB;

use super::chain::SyncChain;
use super::open::{FORMAT, directory_error, open_failed};
use super::{ffi, manifest};
use crate::{Cf, EngineError, RocksOptions};

/// Verifies the database in the data directory `path`. `synced` is the number in the file `SYNCED`.
pub(super) fn verify(
    path: &Path,
    options: &RocksOptions,
    format: u32,
    synced: u64,
) -> Result<(), EngineError> {
    let dir = path.join("db");
    let current = dir.join("CURRENT");
    if let Err(error) = manifest::open_current(&dir) {
        return Err(match error.kind() {
            io::ErrorKind::NotFound if current.exists() => {
                corrupt(&current, "the MANIFEST that it names is missing")
            }
            // A new directory, or a first start that was interrupted.
            io::ErrorKind::NotFound if synced == 0 && !has_data_files(&dir) => return Ok(()),
            io::ErrorKind::NotFound if dir.exists() => corrupt(&current, "the file is missing"),
            io::ErrorKind::NotFound => corrupt(&dir, "the directory is missing"),
            io::ErrorKind::InvalidData => corrupt(&current, "it does not name a MANIFEST"),
            _ => directory_error(path, "reading the file CURRENT", &error),
        });
    }

    let prepared = options.prepare();
    let failed = |error| open_failed(path, &error);
    let names = DB::list_cf(&prepared.database, &dir).map_err(failed)?;
    let (families, missing): (Vec<_>, Vec<_>) =
        prepared.families.into_iter().partition(|it| names.iter().any(|name| name == it.name()));
    let lazy = ffi::without_opening_files(&prepared.database);
    let database =
        DB::open_cf_descriptors_read_only(&lazy, &dir, families, false).map_err(failed)?;

    manifest::verify(&database)?;
    recover_chain(path, &database, synced)?;
    // Missing families are expected in an older format, or if the database was never synced.
    if let Some(family) = missing.first().filter(|_| format == FORMAT && synced > 0) {
        return Err(corrupt(&dir, &format!("column family {} is missing", family.name())));
    }
    verify_sst_sizes(path, &database)
}

/// Reads the sync chain, and checks that it reaches the sync number `synced`.
pub(super) fn recover_chain(
    path: &Path,
    database: &DB,
    synced: u64,
) -> Result<SyncChain, EngineError> {
    let chain = SyncChain::recover(database)?;
    if chain.number < synced {
        let path = path.display().to_string();
        return Err(EngineError::LostWrites { path, synced, recovered: chain.number });
    }
    Ok(chain)
}

/// Checks the sizes of the SST files of the Raft log and of metadata. A lost file of region data is
/// not fatal: it affects only the replicas in its key range.
fn verify_sst_sizes(path: &Path, database: &DB) -> Result<(), EngineError> {
    for live in database.live_files().map_err(|error| open_failed(path, &error))? {
        if Cf::REGIONAL.iter().any(|cf| cf.name() == live.column_family_name) {
            continue;
        }
        let file = database.path().join(live.name.trim_start_matches('/'));
        let reason = match fs::metadata(&file) {
            Ok(found) if found.len() == live.size as u64 => continue,
            Ok(found) => format!("it has {} bytes instead of {}", found.len(), live.size),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                "the file is missing".to_owned()
            }
            Err(error) => return Err(directory_error(path, "checking the SST files", &error)),
        };
        return Err(corrupt(&file, &reason));
    }
    Ok(())
}

/// Returns true if there are WAL or SST files, which RocksDB creates only after `CURRENT`.
fn has_data_files(dir: &Path) -> bool {
    let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.any(|entry| entry.path().extension().is_some_and(|it| it == "log" || it == "sst"))
}

fn corrupt(file: &Path, reason: &str) -> EngineError {
    EngineError::Corrupt { what: file.display().to_string(), reason: reason.to_owned() }
}
