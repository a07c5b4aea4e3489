//! Has the kernel read a recycled log file ahead of where it is written.
//!
//! A write to a part of a page that is not in memory reads that page first, and the sync waits for it. A
//! file that is recycled was last touched a whole log ago: where memory is scarce, its pages are gone.
//! With one client, a sync in five waited for such a read without this, and one in fifty does with it
//! (counted in the block layer, the files dropped from the page cache).
//!
//! RocksDB says neither which file it writes nor where. That is the one with the highest number, and as
//! far in as was written since the one before stood still. All of this is a hint: an error costs only time.

use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::rocks_open::log_files;

/// What RocksDB writes ahead of each batch in a file that can be recycled.
pub(super) const RECORD_HEADER: u64 = 11;
/// Written between two looks; also what the kernel reads at most for one hint, by default.
const STEP: u64 = 128 << 10;
/// While batches are small, a file is at most a step further than it seems; the next look is a step later.
const AHEAD: u64 = 4 * STEP;
/// With fewer syncs in a step most pages are written whole, and need not be read.
const SMALL_SYNCS: u64 = 16;
/// Written between two listings of the folder. A file's time moves in ticks: it may only seem to stand still.
const LISTINGS_APART: u64 = 32 * STEP;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct LogReadahead {
    file: PathBuf,
    /// Of that file, at the last look.
    modified: Option<SystemTime>,
    /// Bytes of log since the engine was opened: when that file began, when it was last seen to be
    /// written, and at the last look.
    began: u64,
    written: u64,
    looked: u64,
    /// The folder is not listed before so many.
    list_from: u64,
    /// Since the last look.
    syncs: u64,
    /// Up to where in the file the kernel was asked.
    asked: u64,
}

impl LogReadahead {
    /// After each sync. So many bytes were `logged` in that folder since the engine was opened.
    pub(super) fn synced(&mut self, folder: &Path, logged: u64) {
        let range = self.wanted(folder, logged);
        if !range.is_empty()
            && let Ok(file) = File::open(&self.file)
        {
            range.step_by(STEP as usize).for_each(|offset| will_need(&file, offset));
        }
    }

    /// What of the file is written soon and was not asked for.
    fn wanted(&mut self, folder: &Path, logged: u64) -> Range<u64> {
        self.syncs += 1;
        if logged < self.looked + STEP {
            return 0..0;
        }
        self.looked = logged;
        self.find_file(folder);
        if std::mem::take(&mut self.syncs) < SMALL_SYNCS {
            return 0..0;
        }
        let at = (logged - self.began) / STEP * STEP;
        std::mem::replace(&mut self.asked, at + AHEAD).max(at)..at + AHEAD
    }

    /// The folder may have very many files: it is listed only where the known one seems to stand still.
    fn find_file(&mut self, folder: &Path) {
        let modified = |file: &Path| file.metadata().and_then(|it| it.modified()).ok();
        let before = std::mem::replace(&mut self.modified, modified(&self.file));
        if self.modified.is_some() && self.modified != before {
            self.written = self.looked;
        }
        if self.written == self.looked || self.looked < self.list_from {
            return;
        }
        self.list_from = self.looked + LISTINGS_APART;
        let newest = log_files(folder).map(|entry| entry.path()).max_by_key(|it| number(it));
        if let Some(file) = newest.filter(|file| *file != self.file) {
            (self.modified, self.began, self.asked) = (modified(&file), self.written, 0);
            self.file = file;
        }
    }
}

fn number(log: &Path) -> Option<u64> {
    log.file_stem()?.to_str()?.parse().ok()
}

/// Does not wait for the disk.
#[cfg(target_os = "linux")]
fn will_need(file: &File, offset: u64) {
    let (descriptor, advice) = (std::os::fd::AsRawFd::as_raw_fd(file), libc::POSIX_FADV_WILLNEED);
    // SAFETY: the descriptor is open, and no memory is named.
    unsafe { libc::posix_fadvise(descriptor, offset as libc::off_t, STEP as libc::off_t, advice) };
}

#[cfg(not(target_os = "linux"))]
fn will_need(_: &File, _: u64) {}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::time::Duration;

    use super::*;

    #[test]
    fn each_part_of_the_newest_file_is_asked_for_once_while_syncs_are_small() {
        let folder = tempfile::tempdir().unwrap();
        let (mut ahead, mut logged) = (LogReadahead::default(), 0);
        // A step is written to a file, with so many syncs. Returns the steps that are asked for.
        let mut write = |name: &str, syncs: u64| {
            let file = File::create(folder.path().join(name)).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(logged)).unwrap();
            let sync = |_| {
                logged += STEP / syncs;
                ahead.wanted(folder.path(), logged).step_by(STEP as usize).map(|at| at / STEP)
            };
            (0..syncs).flat_map(sync).collect::<Vec<_>>()
        };
        assert_eq!(write("999999.log", 64), [1, 2, 3, 4]);
        assert_eq!(write("999999.log", 64), [5]);
        (0..10).for_each(|_| assert_eq!(write("999999.log", 8), [0; 0]));
        assert_eq!(write("999999.log", 16), [13, 14, 15, 16]);
        (0..19).for_each(|_| assert_eq!(write("1000000.log", 8), [0; 0]));
        assert_eq!(write("1000000.log", 64), [20, 21, 22, 23], "found late, and in its place");
        assert_eq!(ahead.file, folder.path().join("1000000.log"));
    }
}
