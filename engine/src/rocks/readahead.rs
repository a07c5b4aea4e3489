//! Prefetches a recycled WAL file ahead of the write position.
//!
//! A partial write to an uncached page must read the page first, which delays the fsync. Under
//! memory pressure, the pages of a recycled file have been evicted since its last use. With one
//! client, readahead reduces such delays from one fsync in five to one in fifty (counted in the
//! block layer, with the files dropped from the page cache).
//!
//! Large writes leave large folios (groups of pages) in the page cache. After each fsync, a small
//! write dirties a whole folio again, so the kernel traverses all of it and counts it as written.
//! This module therefore drops a file from the page cache before first prefetching it: prefetching
//! then reloads the file as single pages.
//!
//! RocksDB exposes neither the current WAL file nor the write position. This module assumes that
//! the file with the highest number is current, and estimates the position as the bytes logged
//! since the previous file stopped changing. It only issues hints, so a wrong guess is harmless.

use std::collections::BTreeSet;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::open::log_files;
use super::sst::evict;

/// Size of the header that RocksDB writes before each batch in a recyclable WAL file.
pub(super) const RECORD_HEADER: u64 = 11;
/// Bytes written between checks. Also the kernel's default maximum readahead per hint.
const STEP: u64 = 128 << 10;
/// Readahead distance. With small batches the estimated position lags by at most one step, and the
/// next check is one step later, so the distance must exceed two steps.
const DISTANCE: u64 = 4 * STEP;
/// Minimum size of a *bulk write*: a series of fsyncs that each cover at least a [`STEP`].
/// Readahead stops during a bulk write, because nearly all pages are overwritten completely and
/// need not be read.
const BULK_BYTES: u64 = 16 * STEP;
/// Readahead resumes this many bytes after the end of a bulk write (see [`BULK_BYTES`]).
const BULK_PAUSE: u64 = 128 * STEP;
/// Minimum bytes written between directory listings. Modification times are coarse, so a file that
/// is being written may appear unchanged, which could otherwise cause a listing at every check.
const LISTING_INTERVAL: u64 = 32 * STEP;

/// Tracks the estimated WAL write position and the range already prefetched.
#[derive(Debug, Default)]
pub(super) struct LogReadahead {
    file: PathBuf,
    /// The file's modification time at the last check.
    modified: Option<SystemTime>,
    /// Bytes logged since the engine was opened, at three times: when the file was started, when it
    /// was last seen to change, and at the last check.
    file_start: u64,
    last_change: u64,
    last_check: u64,
    /// The directory is not listed until this many bytes are logged.
    list_from: u64,
    /// Bytes logged at the last fsync, and at the last one that covered less than a [`STEP`].
    last_sync: u64,
    last_small_sync: u64,
    /// Nothing is prefetched until this many bytes are logged.
    paused_until: u64,
    /// The inodes of the files that were dropped from the page cache since the last bulk write.
    evicted: BTreeSet<u64>,
    /// File offset up to which readahead was requested.
    requested_offset: u64,
}

impl LogReadahead {
    /// Prefetches if needed; call it after each fsync. `logged` is the total of bytes logged.
    pub(super) fn after_sync(&mut self, dir: &Path, logged: u64) {
        let range = self.next_range(dir, logged);
        if !range.is_empty()
            && let Ok(file) = File::open(&self.file)
            && let Ok(metadata) = file.metadata()
            // A new file has nothing to prefetch.
            && range.end <= metadata.len()
        {
            if self.evicted.insert(metadata.ino()) {
                evict(&file, range.start, metadata.len());
            }
            range.step_by(STEP as usize).for_each(|offset| will_need(&file, offset));
        }
    }

    /// Returns the file range that will be written soon and has not been prefetched.
    fn next_range(&mut self, dir: &Path, logged: u64) -> Range<u64> {
        if logged < std::mem::replace(&mut self.last_sync, logged) + STEP {
            self.last_small_sync = logged;
        } else if logged >= self.last_small_sync + BULK_BYTES {
            self.paused_until = logged + BULK_PAUSE;
            self.evicted.clear();
        }
        if logged < self.last_check + STEP {
            return 0..0;
        }
        self.last_check = logged;
        self.find_file(dir);
        if logged < self.paused_until {
            return 0..0;
        }
        let at = (logged - self.file_start) / STEP * STEP;
        std::mem::replace(&mut self.requested_offset, at + DISTANCE).max(at)..at + DISTANCE
    }

    /// Finds the current WAL file. Lists the directory, which may be large, only if the known file
    /// seems to have stopped changing.
    fn find_file(&mut self, dir: &Path) {
        let modified = |file: &Path| file.metadata().and_then(|it| it.modified()).ok();
        let before = std::mem::replace(&mut self.modified, modified(&self.file));
        if self.modified.is_some() && self.modified != before {
            self.last_change = self.last_check;
        }
        if self.last_change == self.last_check || self.last_check < self.list_from {
            return;
        }
        self.list_from = self.last_check + LISTING_INTERVAL;
        let newest = log_files(dir).map(|entry| entry.path()).max_by_key(|it| number(it));
        if let Some(file) = newest.filter(|file| *file != self.file) {
            (self.modified, self.file_start, self.requested_offset) =
                (modified(&file), self.last_change, 0);
            self.file = file;
        }
    }
}

fn number(log: &Path) -> Option<u64> {
    log.file_stem()?.to_str()?.parse().ok()
}

/// Starts readahead without blocking.
#[cfg(target_os = "linux")]
fn will_need(file: &File, offset: u64) {
    let (descriptor, advice) = (std::os::fd::AsRawFd::as_raw_fd(file), libc::POSIX_FADV_WILLNEED);
    // SAFETY: the descriptor is open, and the call accesses no memory.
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
    fn the_newest_wal_is_prefetched_once_while_syncs_are_small() {
        let dir = tempfile::tempdir().unwrap();
        let (mut readahead, mut logged) = (LogReadahead::default(), 0);
        // Writes `STEP` bytes to a file with `syncs` fsyncs. Returns the prefetched offsets, in
        // units of `STEP`.
        let mut write = |name: &str, syncs: u64| {
            let file = File::create(dir.path().join(name)).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(logged)).unwrap();
            let sync = |_| {
                logged += STEP / syncs;
                readahead.next_range(dir.path(), logged).step_by(STEP as usize).map(|at| at / STEP)
            };
            (0..syncs).flat_map(sync).collect::<Vec<_>>()
        };
        assert_eq!(write("999999.log", 64), [1, 2, 3, 4]);
        assert_eq!(write("999999.log", 64), [5]);
        (6..21).for_each(|step| assert_eq!(write("999999.log", 1), [step]));
        assert_eq!(write("999999.log", 1), [0; 0], "no readahead during a bulk write");
        (0..127).for_each(|_| assert_eq!(write("1000000.log", 2), [0; 0]));
        assert_eq!(write("1000000.log", 2), [128, 129, 130, 131], "offsets in the new WAL file");
        assert_eq!(readahead.file, dir.path().join("1000000.log"));
    }
}
