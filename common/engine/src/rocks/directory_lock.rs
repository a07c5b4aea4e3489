//! Keeps other processes out of a data directory while it is verified and used.
//!
//! RocksDB takes its own lock only when it opens a database for writing. The integrity checks
//! before that would mistake the changing files of a running process for damage.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

/// An exclusive `flock` on the directory itself. Unlike a lock file, it cannot be deleted.
pub(super) struct DirectoryLock(File);

impl DirectoryLock {
    /// Locks the directory. Returns `None` if it is in use.
    pub(super) fn acquire(directory: &Path) -> io::Result<Option<Self>> {
        let file = File::open(directory)?;
        // SAFETY: the descriptor is open, and the call accesses no memory.
        let failed = unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) } != 0;
        // Errors other than `WouldBlock` mean that the file system cannot lock directories.
        // RocksDB's own lock still applies.
        if failed && io::Error::last_os_error().kind() == io::ErrorKind::WouldBlock {
            return Ok(None);
        }
        let lock = Self(file);
        Ok((!is_locked(&directory.join("db/LOCK"))).then_some(lock))
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Closing is not enough while a forked child has a copy of the descriptor.
        // SAFETY: the descriptor is open, and the call accesses no memory.
        unsafe { libc::flock(self.0.as_raw_fd(), libc::LOCK_UN) };
    }
}

/// Returns true if another process holds RocksDB's lock, the only one that earlier releases take.
fn is_locked(path: &Path) -> bool {
    let Ok(file) = File::open(path) else { return false };
    // SAFETY: flock is a plain structure of integers, valid when zeroed.
    let mut query: libc::flock = unsafe { std::mem::zeroed() };
    query.l_type = libc::F_WRLCK as libc::c_short;
    // SAFETY: the descriptor is open, and `query` outlives the call.
    let succeeded = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETLK, &raw mut query) } == 0;
    succeeded && query.l_type != libc::F_UNLCK as libc::c_short
}
