//! Keeps other processes out of a data directory while it is verified and used.
//!
//! RocksDB takes its own lock only when it opens a database for writing. The integrity checks
//! before that would mistake the changing files of a running process for damage.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::process::{FlockType, fcntl_getlk};

/// An exclusive `flock` on the directory itself. Unlike a lock file, it cannot be deleted.
pub(super) struct DirectoryLock(File);

impl DirectoryLock {
    /// Locks the directory. Returns `None` if it is in use.
    pub(super) fn acquire(directory: &Path) -> io::Result<Option<Self>> {
        let file = File::open(directory)?;
        // Errors other than `WouldBlock` mean that the file system cannot lock directories.
        // RocksDB's own lock still applies.
        if flock(&file, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
            return Ok(None);
        }
        let lock = Self(file);
        Ok((!is_locked(&directory.join("db/LOCK"))).then_some(lock))
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Closing is not enough while a forked child has a copy of the descriptor.
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

/// Returns true if another process holds RocksDB's lock, the only one that earlier releases take.
fn is_locked(path: &Path) -> bool {
    let Ok(file) = File::open(path) else { return false };
    matches!(fcntl_getlk(&file, &FlockType::WriteLock.into()), Ok(Some(_)))
}
