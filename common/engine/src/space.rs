//! Disk capacity and free space.

use std::ffi::CString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The space on a directory's file system, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Space {
    /// Total size.
    pub capacity: u64,
    /// Free space available to this process.
    pub available: u64,
}

/// Returns the space on the file system of a directory, or `None` if the query fails.
pub fn space(dir: &Path) -> Option<Space> {
    let path = CString::new(dir.as_os_str().as_bytes()).ok()?;
    // SAFETY: statvfs is a plain structure of integers, valid when zeroed.
    let mut stats: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: `path` ends with a zero byte, and `path` and `stats` outlive the call.
    let failed = unsafe { libc::statvfs(path.as_ptr(), &mut stats) } != 0;
    let block = stats.f_frsize as u64;
    (!failed).then(|| Space {
        capacity: stats.f_blocks as u64 * block,
        available: stats.f_bavail as u64 * block,
    })
}
