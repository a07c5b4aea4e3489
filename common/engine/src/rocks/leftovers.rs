//! Removes the files that a crash or a failed start has left in the database's directory.
//!
//! RocksDB does that only after it has opened, for which it must flush the recovered writes. On a
//! full disk each attempt would add its own files, and so take the space that an operator frees.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use rocksdb::DB;

use super::message::sst_number;
use super::{blob, manifest};
use crate::durable::sync_dir;

/// Each start renames RocksDB's info log. The oldest ones are those of the last successful run.
const KEPT_INFO_LOGS: usize = 2;

/// The numbers of the SST and blob files that a MANIFEST lists.
pub(super) struct LiveFiles(BTreeSet<u64>);

impl LiveFiles {
    /// Lists the files of a database with these families. Returns `None` if any may be left out.
    pub(super) fn of(database: &DB, families: &[String]) -> Option<Self> {
        let ssts = database.live_files().ok()?;
        let mut numbers: BTreeSet<u64> =
            ssts.iter().map(|file| sst_number(&file.name)).collect::<Option<_>>()?;
        for name in families {
            numbers.extend(blob::numbers(database, database.cf_handle(name)?)?);
        }
        Some(Self(numbers))
    }

    /// Removes all other SST and blob files from `dir`, with temporary files and surplus info logs.
    pub(super) fn remove_others(&self, dir: &Path, manifest_number: u64) -> io::Result<()> {
        let (mut unused, mut info_logs) = (Vec::new(), BTreeSet::new());
        for entry in fs::read_dir(dir)? {
            let Ok(name) = entry?.file_name().into_string() else { continue };
            match name.rsplit_once('.') {
                Some((number, "sst" | "blob")) if self.excludes(number) => unused.push(name),
                Some((_, "dbtmp")) => unused.push(name),
                Some(("LOG.old", _)) => _ = info_logs.insert(name),
                _ => {}
            }
        }
        unused.extend(info_logs.into_iter().skip(KEPT_INFO_LOGS));
        if unused.is_empty() {
            return Ok(());
        }
        // A killed process may not have fsynced the record that made a file obsolete.
        File::open(manifest::path(dir, manifest_number))?.sync_all()?;
        sync_dir(dir)?;
        unused.iter().try_for_each(|name| fs::remove_file(dir.join(name)))?;
        // RocksDB may use the numbers again.
        sync_dir(dir)
    }

    fn excludes(&self, number: &str) -> bool {
        number.parse::<u64>().is_ok_and(|number| !self.0.contains(&number))
    }
}
