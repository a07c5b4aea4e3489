//! Finds what a crash has left incomplete in the MANIFEST and the WAL, and cuts it off.
//!
//! A power cut keeps any subset of the unsynced sectors and directory entries. RocksDB cannot be
//! given that: it replays across zeroed sectors and from a shortened WAL file into the next one,
//! rejects a torn MANIFEST record, and loops forever on some invalid headers. So both logs are cut
//! before their first gap, and RocksDB reads only whole records.
//!
//! Damage to synced bytes looks the same as a gap. The cut is therefore first made in a [`Trial`]
//! directory, where the module `verify` checks that nothing durable is lost. See
//! `docs/design/engine.md#crash-recovery`.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use prost::encoding::decode_varint;

use super::open::log_files;
use super::{chain, log_file, manifest};
use crate::write_durably;

/// The logs that recovery reads, and how much of each it keeps.
#[derive(Debug)]
pub(super) struct Logs {
    pub(super) manifest_number: u64,
    /// False if `CURRENT` names a later MANIFEST, whose directory entry was lost.
    is_current: bool,
    manifest: Log,
    /// The WAL files that the MANIFEST needs, oldest first.
    wals: Vec<Log>,
    /// The highest sync number in those files, also beyond a gap. All earlier syncs had completed.
    pub(super) last_begun_sync: u64,
}

#[derive(Debug)]
struct Log {
    path: PathBuf,
    length: u64,
    kept: u64,
}

/// A temporary directory with the logs as they would be after the cut. It is removed on drop.
pub(super) struct Trial {
    pub(super) dir: PathBuf,
}

impl Logs {
    /// Reads a MANIFEST of the database in `dir`, and its WAL files.
    pub(super) fn scan(dir: &Path, manifest_number: u64, is_current: bool) -> io::Result<Self> {
        let mut oldest_wal = 0;
        let mut manifest = Log::whole(manifest::path(dir, manifest_number))?;
        let visit = |edit: &[u8], is_kept: bool| {
            oldest_wal = oldest_wal.max(oldest_needed_wal(edit).filter(|_| is_kept).unwrap_or(0));
        };
        manifest.kept = log_file::scan(File::open(&manifest.path)?, visit)?.bytes;
        let mut last_begun_sync = 0;
        let wals = scan_wals(dir, oldest_wal, |record, _| {
            last_begun_sync = last_begun_sync.max(chain::sync_number_in(record).unwrap_or(0));
        })?;
        Ok(Self { manifest_number, is_current, manifest, wals, last_begun_sync })
    }

    /// Returns true if there is nothing to cut.
    pub(super) fn are_whole(&self) -> bool {
        !self.drops_edits() && self.wals.iter().all(Log::is_whole)
    }

    /// Returns true if RocksDB had begun to write MANIFEST records that the cut does not keep.
    pub(super) fn drops_edits(&self) -> bool {
        !self.is_current || !self.manifest.is_whole()
    }

    /// Keeps at least this many bytes of the MANIFEST. RocksDB ignores an incomplete last record.
    pub(super) fn keep_manifest_bytes(&mut self, bytes: u64) {
        self.manifest.kept = self.manifest.kept.max(bytes);
    }

    /// Makes the cut in the new directory `dir`, and leaves the database unchanged.
    pub(super) fn try_in(&self, dir: PathBuf) -> io::Result<Trial> {
        fs::create_dir(&dir)?;
        let trial = Trial { dir };
        fs::write(trial.dir.join("CURRENT"), manifest::current_text(self.manifest_number))?;
        for log in self.wals.iter().chain([&self.manifest]) {
            let copy = trial.dir.join(log.path.file_name().unwrap_or_default());
            if !log.is_whole() || fs::hard_link(&log.path, &copy).is_err() {
                io::copy(&mut File::open(&log.path)?.take(log.kept), &mut File::create(copy)?)?;
            }
        }
        Ok(trial)
    }

    /// Durably makes the cut in the database in `dir`. The newest file is cut first, so that the
    /// next start finds the same gap if this one is interrupted.
    pub(super) fn cut(&self, dir: &Path) -> io::Result<()> {
        for log in self.wals.iter().rev().chain([&self.manifest]).filter(|log| !log.is_whole()) {
            let (path, bytes) = (log.path.display(), log.length - log.kept);
            tracing::info!(%path, bytes, "dropping unsynced bytes that a crash left incomplete");
            let file = File::options().write(true).open(&log.path)?;
            file.set_len(log.kept)?;
            file.sync_all()?;
        }
        if !self.is_current {
            let text = manifest::current_text(self.manifest_number);
            write_durably(&dir.join("CURRENT"), text.as_bytes())?;
        }
        Ok(())
    }
}

impl Log {
    fn whole(path: PathBuf) -> io::Result<Self> {
        let length = path.metadata()?.len();
        Ok(Self { path, length, kept: length })
    }

    fn is_whole(&self) -> bool {
        self.kept == self.length
    }
}

impl Drop for Trial {
    fn drop(&mut self) {
        // If this fails, the next start removes the directory.
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// Reads the WAL files from number `oldest` on. Nothing is kept after the first gap: an invalid
/// record, or a file whose predecessor is missing or has lost its end.
fn scan_wals(dir: &Path, oldest: u64, mut visit: impl FnMut(&[u8], bool)) -> io::Result<Vec<Log>> {
    let numbered = |path: PathBuf| Some((path.file_stem()?.to_str()?.parse().ok()?, path));
    let mut files: Vec<(u64, _)> = log_files(dir).filter_map(|it| numbered(it.path())).collect();
    files.sort();
    let (mut wals, mut previous, mut has_gap) = (Vec::new(), None, false);
    for (number, path) in files.into_iter().filter(|(number, _)| *number >= oldest) {
        let mut wal = Log::whole(path)?;
        let prefix = log_file::scan(File::open(&wal.path)?, &mut visit)?;
        has_gap |= prefix.predecessor.is_some_and(|it| it.0 >= oldest && Some(it) != previous);
        if has_gap {
            wal.kept = 0;
        } else if !prefix.is_recyclable {
            wal.kept = prefix.bytes;
        }
        has_gap |= !wal.is_whole();
        previous = Some((number, wal.kept));
        wals.push(wal);
    }
    Ok(wals)
}

/// Returns the number below which a MANIFEST record declares all WAL files obsolete, if it does.
/// Only a few fields can precede that one; see `VersionEdit::EncodeTo` in RocksDB.
fn oldest_needed_wal(mut edit: &[u8]) -> Option<u64> {
    const MIN_LOG_NUMBER_TO_KEEP: u64 = 10;
    /// The log number, the previous one, the next file number and the highest family id.
    const NUMBERS: [u64; 4] = [2, 9, 3, 203];
    /// The database's id and the comparator's name.
    const STRINGS: [u64; 2] = [8193, 1];
    loop {
        let (tag, value) = (decode_varint(&mut edit).ok()?, decode_varint(&mut edit).ok()?);
        if tag == MIN_LOG_NUMBER_TO_KEEP {
            return Some(value);
        } else if STRINGS.contains(&tag) {
            edit = edit.get(usize::try_from(value).ok()?..)?;
        } else if !NUMBERS.contains(&tag) {
            return None;
        }
    }
}
