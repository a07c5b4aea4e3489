//! Disk capacity and free space.

use std::path::Path;

/// The space on a directory's file system, in bytes or in inodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Space {
    /// Total size.
    pub capacity: u64,
    /// Free space available to this process.
    pub available: u64,
}

/// Returns the bytes on the file system of a directory, or `None` if the query fails.
pub fn space(dir: &Path) -> Option<Space> {
    let stats = rustix::fs::statvfs(dir).ok()?;
    let block = stats.f_frsize;
    Some(Space { capacity: stats.f_blocks * block, available: stats.f_bavail * block })
}

/// Returns the inodes on the file system of a directory, or `None` if the query fails or there is
/// no limit, as on Btrfs.
pub fn inodes(dir: &Path) -> Option<Space> {
    let stats = rustix::fs::statvfs(dir).ok()?;
    (stats.f_files > 0).then_some(Space { capacity: stats.f_files, available: stats.f_favail })
}
