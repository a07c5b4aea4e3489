//! Verifies, before anything is written, that a database has lost no durable writes.
//!
//! Opening RocksDB for writing makes a loss permanent: it writes a new MANIFEST and deletes the
//! files that the recovered state does not use. So recovery first runs read-only, on the logs as
//! they would be without their torn ends (module `torn`). A rejected directory is left unchanged,
//! and every later start rejects it for the same reason.
//!
//! | Loss | Detected by |
//! |---|---|
//! | the end of the WAL, or all of `db/` | the last WAL sync's number in `SYNCED` (`synced`) |
//! | a part of the WAL before later syncs | their numbers in the records beyond the gap |
//! | a flush, or a part of the WAL before its end | the sync chain of marker keys (`chain`) |
//! | a closed WAL file, or its end | RocksDB, which tracks their sizes in the MANIFEST |
//! | the end of the MANIFEST, which may list SST ingests | the MANIFEST's checksum (`manifest`) |
//! | a compaction at the end of the MANIFEST | its deleted input files |
//! | an SST file of the Raft log or of metadata, or its end | its size in the MANIFEST |
//!
//! A lost SST or blob file of region data is not fatal (module `damage`).
//!
//! The contents of SST files are not read here. RocksDB checks a file's unique id when it first
//! opens the file, and a block's checksum when it reads the block.

use std::path::Path;
use std::{fs, io};

use rocksdb::{DB, DBPath};

use super::chain::SyncChain;
use super::leftovers::LiveFiles;
use super::open::{FORMAT, directory_error, open_failed};
use super::torn::Logs;
use super::{expendable, ffi, manifest};
use crate::{Cf, EngineError, RocksOptions, remove_durably};

/// A data directory that is about to be opened.
pub(super) struct Recovery<'a> {
    pub(super) path: &'a Path,
    pub(super) options: &'a RocksOptions,
    /// The number in the file `FORMAT`.
    pub(super) format: u32,
    /// The number in the file `SYNCED`.
    pub(super) synced: u64,
}

/// What the verification has found.
struct Verified {
    /// The bytes of the MANIFEST that are known to be durable.
    durable_bytes: u64,
    files: Option<LiveFiles>,
}

impl Recovery<'_> {
    /// Verifies the database, and only then removes what a crash has left incomplete.
    pub(super) fn run(&self) -> Result<(), EngineError> {
        let dir = self.path.join("db");
        let current = dir.join("CURRENT");
        if self.synced == 0 && !has_data_files(&dir) {
            // A new directory, or a first start that was interrupted and now begins again.
            let removed = remove_durably(&current).and_then(|()| manifest::remove_after(&dir, 0));
            return removed.map_err(|error| self.failed(&error));
        }
        let named = manifest::current(&dir).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound if dir.exists() => corrupt(&current, "the file is missing"),
            io::ErrorKind::NotFound => corrupt(&dir, "the directory is missing"),
            io::ErrorKind::InvalidData => corrupt(&current, "it does not name a MANIFEST"),
            _ => directory_error(self.path, "reading the file CURRENT", &error),
        })?;
        // One fsync of the directory covers a new MANIFEST and the new `CURRENT`. Until it returns
        // either can be lost, and the previous MANIFEST is kept.
        let numbers = manifest::list(&dir).map_err(|error| self.failed(&error))?;
        let Some(number) = numbers.into_iter().filter(|number| *number <= named).max() else {
            return Err(corrupt(&current, "the MANIFEST that it names is missing"));
        };
        let Verified { files, .. } = self.recover_from(&dir, number, number == named)?;
        // A later one is unfinished, and the next start must not take it for the previous one.
        manifest::remove_after(&dir, number)
            .and_then(|()| files.map_or(Ok(()), |live| live.remove_others(&dir, number)))
            .map_err(|error| self.failed(&error))
    }

    fn recover_from(
        &self,
        dir: &Path,
        manifest: u64,
        is_current: bool,
    ) -> Result<Verified, EngineError> {
        let (io, trial_dir) = (|error| self.failed(&error), self.path.join("trial"));
        if trial_dir.exists() {
            fs::remove_dir_all(&trial_dir).map_err(io)?;
        }
        let mut logs = Logs::scan(dir, manifest, is_current).map_err(io)?;
        if logs.are_whole() {
            return self.verify(dir, dir, &logs);
        }
        let trial = logs.try_in(trial_dir).map_err(io)?;
        let verified = self
            .verify(dir, &trial.dir, &logs)
            .map_err(|error| relocate(error, &trial.dir, dir))?;
        logs.keep_manifest_bytes(verified.durable_bytes);
        logs.cut(dir).map(|()| verified).map_err(io)
    }

    /// Verifies the database with the SST files in `dir` and the logs in `log_dir`.
    fn verify(&self, dir: &Path, log_dir: &Path, logs: &Logs) -> Result<Verified, EngineError> {
        let prepared = self.options.prepare();
        let failed = |error| open_failed(self.path, &error);
        let names = DB::list_cf(&prepared.database, log_dir).map_err(failed)?;
        let (families, missing): (Vec<_>, Vec<_>) = prepared
            .families
            .into_iter()
            .partition(|it| names.iter().any(|name| name == it.name()));
        let mut lazy = ffi::without_opening_files(&prepared.database);
        lazy.set_db_paths(&[DBPath::new(dir, u64::MAX).map_err(failed)?]);
        let database =
            DB::open_cf_descriptors_read_only(&lazy, log_dir, families, false).map_err(failed)?;

        let durable_bytes = manifest::verify(&database, dir, logs.manifest_number)?;
        // After a power cut the file `SYNCED` may lack the latest syncs.
        let synced = self.synced.max(logs.last_begun_sync.saturating_sub(1));
        recover_chain(self.path, &database, synced)?;
        // Missing families are expected in an older format, or if the database was never synced.
        if let Some(family) = missing.first().filter(|_| self.format == FORMAT && self.synced > 0) {
            return Err(corrupt(dir, &format!("column family {} is missing", family.name())));
        }
        self.verify_ssts(dir, &database, logs)?;
        Ok(Verified { durable_bytes, files: LiveFiles::of(&database, &names) })
    }

    /// Checks the sizes of the SST files of the Raft log and of metadata. A lost file of region
    /// data affects only the replicas in its key range, unless it shows that the dropped end of the
    /// MANIFEST was synced: RocksDB deletes the inputs of a compaction only after that.
    fn verify_ssts(&self, dir: &Path, database: &DB, logs: &Logs) -> Result<(), EngineError> {
        for live in database.live_files().map_err(|error| open_failed(self.path, &error))? {
            let is_regional = Cf::REGIONAL.iter().any(|cf| cf.name() == live.column_family_name);
            let may_be_lost = is_regional || expendable::fills(&live);
            if may_be_lost && !logs.drops_edits() {
                continue;
            }
            let file = dir.join(live.name.trim_start_matches('/'));
            let reason = match fs::metadata(&file) {
                Ok(found) if may_be_lost || found.len() == live.size as u64 => continue,
                Ok(found) => format!("it has {} bytes instead of {}", found.len(), live.size),
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(directory_error(self.path, "checking the SST files", &error));
                }
                Err(_) if logs.drops_edits() => {
                    "the file is missing, and the MANIFEST has an invalid record".to_owned()
                }
                Err(_) => "the file is missing".to_owned(),
            };
            return Err(corrupt(&file, &reason));
        }
        Ok(())
    }

    fn failed(&self, error: &io::Error) -> EngineError {
        directory_error(self.path, "recovering the database", error)
    }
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

/// Makes an error name the original files instead of their copies in the directory `copies`.
fn relocate(error: EngineError, copies: &Path, originals: &Path) -> EngineError {
    let EngineError::Corrupt { what, reason } = error else { return error };
    let (copies, originals) = (copies.to_string_lossy(), originals.to_string_lossy());
    let [what, reason] = [what, reason].map(|text| text.replace(&*copies, &originals));
    EngineError::Corrupt { what, reason }
}

/// Returns true if there are WAL or SST files, which RocksDB creates only after `CURRENT`, or if
/// the directory cannot be read.
fn has_data_files(dir: &Path) -> bool {
    let is_data =
        |entry: fs::DirEntry| entry.path().extension().is_some_and(|it| it == "log" || it == "sst");
    match fs::read_dir(dir) {
        Ok(mut entries) => entries.any(|entry| entry.map_or(true, is_data)),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

fn corrupt(file: &Path, reason: &str) -> EngineError {
    EngineError::Corrupt { what: file.display().to_string(), reason: reason.to_owned() }
}
