//! The layout of the data directory, and how it is opened.
//!
//! ```text
//! FORMAT    version of this layout, written before anything else
//! SYNCED    serial number of the last WAL fsync (see the module `synced`)
//! FAILURE   why the previous process stopped; kept until the next one has read it
//! PROBE     one block that a store overwrites to measure its fsync latency
//! db/       RocksDB, with its lock file
//! staged/   SST files that wait for ingestion
//! trial/    copies of torn logs, only while they are verified (see the module `torn`)
//! ```
//!
//! The module `verify` rejects a directory that has lost durable writes.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rocksdb::{Cache, DB, Env, ErrorKind};

use super::chain::SyncChain;
use super::compaction_limit::CompactionLimit;
use super::directory_lock::DirectoryLock;
use super::ffi::reopen_ignoring_damaged_ssts;
use super::message::{Symptom, reports};
use super::options::StagedOptions;
use super::synced::SyncedFile;
use super::{list, verify};
use crate::durable::{create_dir_durably, sync_dir, write_durably};
use crate::space::{inodes, space};
use crate::{EngineError, RocksOptions};

/// Version of the directory layout and data format. 2 added the MVCC families, 3 `Cf::Journal`.
/// Opening an older directory upgrades it, after which older programs cannot open it.
pub(super) const FORMAT: u32 = 3;

/// If less space is free than this, or than the memtables hold, a failed flush or compaction is
/// attributed to a full disk.
const LOW_SPACE_BYTES: u64 = 64 << 20;
/// The same for inodes. A flush writes one or two files for each family.
const LOW_INODES: u64 = 16;

/// An opened data directory.
pub(super) struct OpenedDatabase {
    pub(super) database: DB,
    pub(super) compaction_limit: CompactionLimit,
    pub(super) cache: Cache,
    pub(super) suspects: std::sync::Arc<super::suspects::SuspectQueue>,
    pub(super) poison: std::sync::Arc<std::sync::OnceLock<EngineError>>,
    pub(super) staged_options: Vec<StagedOptions>,
    pub(super) staged_dir: PathBuf,
    /// The next unused number for a segment (an SST file in `staged/`).
    pub(super) next_segment: u64,
    pub(super) synced_file: SyncedFile,
    pub(super) chain: SyncChain,
    pub(super) lock: DirectoryLock,
}

pub(super) fn open(path: &Path, options: &RocksOptions) -> Result<OpenedDatabase, EngineError> {
    let io = |error: io::Error| directory_error(path, "opening the data directory", &error);
    create_dir_durably(path).map_err(io)?;
    let lock = DirectoryLock::acquire(path).map_err(io)?;
    let lock = lock.ok_or_else(|| EngineError::Locked { path: path.display().to_string() })?;
    let database_dir = path.join("db");
    let found = check_format(path, &database_dir)?;
    let (synced, acknowledged) = SyncedFile::open(&path.join("SYNCED")).map_err(io)?;
    let recovery = verify::Recovery { path, options, format: found, synced: acknowledged };
    recovery.run()?;
    let staged_dir = path.join("staged");
    create_dir_durably(&staged_dir).map_err(io)?;

    let mut prepared = options.prepare();
    let env = options.env.clone().map_or_else(Env::new, Ok);
    let env = env.map_err(|error| open_failed(path, &error))?;
    let compaction_limit = CompactionLimit::install(&mut prepared.database, &env, &database_dir);
    let database = DB::open_cf_descriptors(&prepared.database, &database_dir, prepared.families)
        .or_else(|error| {
            let families = options.families(&prepared.cache);
            reopen_ignoring_damaged_ssts(
                error,
                &prepared.database,
                &database_dir,
                families,
                &prepared.suspects,
            )
        })
        .map_err(|error| open_failed(path, &error))
        .inspect_err(|error| {
            // Free the space of this attempt's files. If that fails too, the next start does it.
            if matches!(error, EngineError::Full { .. }) {
                let _ = recovery.run();
            }
        })?;
    let chain = verify::recover_chain(path, &database, acknowledged)?;
    sync_dir(path).map_err(io)?;
    if found < FORMAT {
        write_format(path)?;
    }
    let next_segment = list::remove_orphans(&staged_dir).map_err(io)?;
    let (cache, staged_options) = (prepared.cache, prepared.staged);
    Ok(OpenedDatabase {
        database,
        compaction_limit,
        cache,
        suspects: prepared.suspects,
        poison: prepared.poison,
        staged_options,
        staged_dir,
        next_segment,
        synced_file: synced,
        chain,
        lock,
    })
}

/// Checks that a directory which a process has open still holds a database, in a format that this
/// release opens. Changes nothing.
///
/// # Errors
/// The database is gone or cannot be read, or its format is damaged or too new.
pub fn check_reopen(path: &Path) -> Result<(), EngineError> {
    let database_dir = path.join("db");
    fs::File::open(database_dir.join("CURRENT"))
        .map_err(|error| unusable(path, &format!("db/CURRENT: {error}")))?;
    check_format(path, &database_dir).map(drop)
}

/// Returns the directory's format version. A new directory gets the latest one.
fn check_format(path: &Path, database_dir: &Path) -> Result<u32, EngineError> {
    let file = path.join("FORMAT");
    let corrupt = |reason: &str| EngineError::Corrupt {
        what: file.display().to_string(),
        reason: format!("{reason} (to repair it, copy this file from a node of the same release)"),
    };
    match fs::read_to_string(&file) {
        Ok(text) => {
            let found = text.trim().parse::<u32>().map_err(|_| corrupt("not a number"))?;
            if found > FORMAT {
                let path = path.display().to_string();
                return Err(EngineError::NewerFormat { path, found, supported: FORMAT });
            }
            Ok(found)
        }
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(corrupt("not a number")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            if database_dir.join("CURRENT").exists() {
                return Err(corrupt("missing although a database exists"));
            }
            write_format(path).map(|()| FORMAT)
        }
        Err(error) => Err(directory_error(path, "reading the file FORMAT", &error)),
    }
}

fn write_format(path: &Path) -> Result<(), EngineError> {
    write_durably(&path.join("FORMAT"), format!("{FORMAT}\n").as_bytes())
        .map_err(|error| directory_error(path, "writing the file FORMAT", &error))
}

/// Converts an OS error on the directory `path`. `during` names the operation.
pub(super) fn directory_error(path: &Path, during: &str, error: &io::Error) -> EngineError {
    match error.kind() {
        io::ErrorKind::PermissionDenied
        | io::ErrorKind::ReadOnlyFilesystem
        | io::ErrorKind::NotADirectory => unusable(path, &error.to_string()),
        _ => EngineError::from_io(during, error),
    }
}

fn unusable(path: &Path, reason: &str) -> EngineError {
    EngineError::Unusable { path: path.display().to_string(), reason: reason.to_owned() }
}

pub(super) fn open_failed(path: &Path, error: &rocksdb::Error) -> EngineError {
    let text = error.to_string();
    if reports(&text, Symptom::Locked) {
        return EngineError::Locked { path: path.display().to_string() };
    }
    if reports(&text, Symptom::Unwritable) {
        return unusable(path, &text);
    }
    // RocksDB reports a damaged MANIFEST or SST footer under any of these.
    let is_damage = matches!(
        error.kind(),
        ErrorKind::Corruption | ErrorKind::NotFound | ErrorKind::NotSupported
    );
    if is_damage || reports(&text, Symptom::MissingFile) {
        return EngineError::Corrupt { what: path.display().to_string(), reason: text };
    }
    EngineError::from_rocks("opening the database", error)
}

/// Returns the WAL files, or none if the directory cannot be read.
pub(super) fn log_files(database_dir: &Path) -> impl Iterator<Item = fs::DirEntry> {
    let entries = fs::read_dir(database_dir).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_name().as_encoded_bytes().ends_with(b".log"))
}

/// Returns the total size of the WAL files in bytes.
pub(super) fn wal_bytes(database_dir: &Path) -> u64 {
    log_files(database_dir).filter_map(|entry| entry.metadata().ok()).map(|it| it.len()).sum()
}

/// Infers why flushes and compactions fail. RocksDB reports the cause only in its own log. On a
/// full disk it keeps retrying while writes are stalled.
pub(super) fn background_failure(path: &Path, memtable_bytes: u64) -> EngineError {
    let during = "flushing or compacting".to_owned();
    if space(path).is_some_and(|space| space.available < LOW_SPACE_BYTES.max(memtable_bytes))
        || inodes(path).is_some_and(|inodes| inodes.available < LOW_INODES)
    {
        return EngineError::Full { during };
    }
    let reason = format!("see {} for the reason", path.join("LOG").display());
    EngineError::Fatal { during, reason }
}
